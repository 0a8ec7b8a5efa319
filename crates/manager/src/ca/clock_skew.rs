//! Detects clock skew between managers. Certificates have validity periods, so two managers with different clocks
//! reject each other, and neither can tell by itself which clock is wrong.

use crate::node_name::node_name_by_id;
use crate::raft::RaftNode;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use skep_identity::{Identity, connect_with_tls_config};
use skep_model::{Error, Timestamp};
use skep_os::now;
use skep_proto::ca::GetRootCaCertificateRequest;
use skep_proto::ca::ca_client::CaClient;
use std::sync::Arc;
use std::time::Duration;

/// Timeout for querying one manager's time.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum tolerated difference between two managers' clocks. This much skew does no harm, because certificates are
/// backdated by an hour.
const SKEW_MAX: Duration = Duration::from_secs(10 * 60);
/// Maximum number of certificates in a chain, each of which has its own validity period.
const CHAIN_LENGTH_MAX: usize = 8;

/// Another manager's time, and the local time when it was received.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ClockReading {
    pub(crate) manager: String,
    pub(crate) theirs: Timestamp,
    pub(crate) ours: Timestamp,
}

impl ClockReading {
    fn is_skewed(&self) -> bool {
        self.theirs.duration_since(self.ours).max(self.ours.duration_since(self.theirs)) > SKEW_MAX
    }
}

/// The result of comparing the clocks.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ClockSkewVerdict {
    /// There are other managers, but none responded.
    Unknown,
    /// This host's clock agrees with those of all managers that responded.
    Right,
    /// This host's clock is wrong, since most other managers disagree with it. Holds one of their readings.
    Wrong(ClockReading),
    /// These other managers' clocks are wrong.
    OthersWrong(Vec<ClockReading>),
}

/// Decides whose clock is wrong. `others` is the number of other managers, and `clocks` holds the times of those that
/// responded.
pub(crate) fn find_skewed_clock(others: usize, mut clocks: Vec<ClockReading>) -> ClockSkewVerdict {
    if clocks.is_empty() {
        return if others == 0 { ClockSkewVerdict::Right } else { ClockSkewVerdict::Unknown };
    }
    let asked = clocks.len();
    clocks.retain(ClockReading::is_skewed);
    match clocks.len() {
        0 => ClockSkewVerdict::Right,
        apart if apart * 2 > asked => ClockSkewVerdict::Wrong(clocks.swap_remove(0)),
        _ => ClockSkewVerdict::OthersWrong(clocks),
    }
}

/// Queries all other managers concurrently and compares their clocks with this one.
pub(crate) async fn compare_clocks(replicator: &RaftNode, identity: &Identity) -> ClockSkewVerdict {
    let store = replicator.store().snapshot();
    let members = replicator.members();
    let others = members.voters_and_learners().filter(|(id, _)| **id != replicator.raft_id());
    let asked = others.map(|(_, member)| {
        let manager = node_name_by_id(&store, &member.node_id);
        let root_pem = identity.root_pem();
        async move {
            let theirs = query_manager_time(&member.address, &root_pem).await;
            let theirs =
                theirs.inspect_err(|error| tracing::debug!(manager, %error, "cannot get the time from a manager"));
            theirs.ok().map(|theirs| ClockReading { manager, theirs, ours: now() })
        }
    });
    let readings = futures_util::future::join_all(asked).await;
    find_skewed_clock(readings.len(), readings.into_iter().flatten().collect())
}

/// Returns the time in the `Date` header of a response from the manager at `address`. The manager must present a
/// certificate of this swarm, but its validity period is ignored.
pub(crate) async fn query_manager_time(address: &str, root_pem: &str) -> Result<Timestamp, Error> {
    let failed = |reason: String| Error::unavailable(format!("cannot ask {address} for the time: {reason}"));
    let response = async {
        let config = tls_client_config(root_pem).map_err(|e| e.to_string())?;
        let channel = connect_with_tls_config(address, config).await.map_err(|e| e.to_string())?;
        let response = CaClient::new(channel).get_root_ca_certificate(GetRootCaCertificateRequest::default()).await;
        response.map_err(|status| status.message().to_owned())
    };
    let response = tokio::time::timeout(QUERY_TIMEOUT, response).await;
    let response = response.unwrap_or_else(|_| Err("no response in time".into())).map_err(failed)?;
    let date = response.metadata().get(http::header::DATE.as_str()).and_then(|date| date.to_str().ok());
    let date = date.and_then(|date| chrono::DateTime::parse_from_rfc2822(date).ok());
    date.map(|date| Timestamp::from_chrono(date.to_utc())).ok_or_else(|| failed("its response has no date".into()))
}

fn tls_client_config(root_pem: &str) -> Result<ClientConfig, rustls::Error> {
    let mut roots = RootCertStore::empty();
    for der in CertificateDer::pem_slice_iter(root_pem.as_bytes()).take(CHAIN_LENGTH_MAX) {
        roots.add(der.map_err(|e| rustls::Error::General(e.to_string()))?)?;
    }
    let provider = skep_identity::crypto_provider();
    let inner = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider.clone());
    let inner = inner.build().map_err(|e| rustls::Error::General(e.to_string()))?;
    let mut config = ClientConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(IgnoreValidityVerifier { inner, provider }))
        .with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(config)
}

/// A certificate verifier that trusts the swarm's roots but ignores validity periods. Only for queries whose response
/// is not secret and is merely displayed.
#[derive(Debug)]
struct IgnoreValidityVerifier {
    inner: Arc<WebPkiServerVerifier>,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for IgnoreValidityVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let verify = |at| self.inner.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, at);
        let mut verified = verify(now);
        // Each validity error names a time at which that certificate is valid; retry with it.
        for _ in 0..CHAIN_LENGTH_MAX {
            let at = match &verified {
                Err(rustls::Error::InvalidCertificate(CertificateError::ExpiredContext { not_after, .. })) => {
                    *not_after
                }
                Err(rustls::Error::InvalidCertificate(CertificateError::NotValidYetContext { not_before, .. })) => {
                    *not_before
                }
                _ => break,
            };
            verified = verify(at);
        }
        verified
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls12_signature(message, cert, dss, &self.provider.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls13_signature(message, cert, dss, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clock_that_most_others_contradict_is_wrong() {
        const NOW: Timestamp = Timestamp(1_800_000_000_000_000_000);
        let clock = |minutes: u64| {
            let theirs = NOW.saturating_add(Duration::from_secs(60 * minutes));
            ClockReading { manager: format!("m{minutes}"), theirs, ours: NOW }
        };
        let check = |others: usize, minutes: &[u64], expect: ClockSkewVerdict| {
            assert_eq!(
                find_skewed_clock(others, minutes.iter().map(|minutes| clock(*minutes)).collect()),
                expect,
                "{minutes:?}"
            );
        };
        check(0, &[], ClockSkewVerdict::Right);
        check(2, &[], ClockSkewVerdict::Unknown);
        check(2, &[0, 5], ClockSkewVerdict::Right);
        check(2, &[500_000], ClockSkewVerdict::Wrong(clock(500_000)));
        check(2, &[500_000, 500_001], ClockSkewVerdict::Wrong(clock(500_000)));
        check(2, &[0, 500_000], ClockSkewVerdict::OthersWrong(vec![clock(500_000)]));
    }
}
