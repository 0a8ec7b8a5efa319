//! Requests certificates from external CAs over HTTPS, trying each in turn. Their responses are verified as untrusted
//! input.

use crate::ca::root_certificate::{RootCaCertificate, external_cas_for_root};
use crate::ca::root_rotation;
use skep_identity::{
    CA_RESPONSE_BYTES_MAX, CertificateRequest, Identity, NodeCertificateSubject, RootCaDigest, anonymous_https_config,
    build_cross_sign_request, build_sign_request, parse_sign_response, root_cause_message, verify_issued_chain,
};
use skep_model::cluster::{Cluster, ClusterSpec, ExternalCa, RootRotation};
use skep_model::node::Role;
use skep_model::stored::UnknownFields;
use skep_model::{Error, Result, Timestamp};
use std::time::Duration;

/// Timeout for one signing request, including the connection.
const SIGN_TIMEOUT: Duration = Duration::from_secs(10);

/// A client for external CAs. Authenticates with this manager's certificate, if it has one yet.
#[derive(Clone)]
pub(crate) struct ExternalCaClient {
    identity: Option<Identity>,
}

impl ExternalCaClient {
    pub(crate) fn new(identity: Identity) -> Self {
        Self { identity: Some(identity) }
    }

    pub(crate) fn without_client_certificate() -> Self {
        Self { identity: None }
    }

    pub(crate) fn has_client_certificate(&self) -> bool {
        self.identity.is_some()
    }

    /// Has an external CA sign a certificate signing request. Tries the CAs in turn, and returns the first certificate
    /// chain that validates against `root_pem`.
    pub(crate) async fn sign_csr(
        &self,
        externals: &[&ExternalCa],
        root_pem: &str,
        csr_pem: &str,
        subject: &NodeCertificateSubject,
    ) -> Result<String> {
        let body = build_sign_request(csr_pem, subject);
        self.try_each_ca(externals, root_pem, &body, |chain_pem| {
            Ok(verify_issued_chain(chain_pem, csr_pem, subject, root_pem)?)
        })
        .await
    }

    /// During a root CA rotation, asks the external CAs to cross-sign the new root with the current root's private key.
    /// Returns `None` if no rotation is requested, or if the managers have that key and can cross-sign by themselves.
    pub(crate) async fn cross_sign_next_root(
        &self,
        cluster: &Cluster,
        spec: &ClusterSpec,
        key_pem: &str,
        now: Timestamp,
    ) -> Result<Option<RootRotation>> {
        let present = &cluster.root_ca;
        if !present.key_pem.is_empty() {
            return Ok(None);
        }
        let Some(RootCaCertificate::Here(new)) = root_rotation::requested_root_ca(present, spec, key_pem, now)? else {
            return Ok(None);
        };
        let digest = new.root_ca_digest()?.as_str().to_owned();
        let externals = external_cas_for_root(&cluster.spec.external_cas, &present.digest, &present.digest);
        let body = build_cross_sign_request(&new.build_cross_signing_csr()?);
        let check = |pem: &str| Ok(new.verify_cross_signed(pem, &present.cert_pem, now)?);
        let cross_signed_pem = self.try_each_ca(&externals, &present.cert_pem, &body, check).await?;
        let cert_pem = new.cert_pem().to_owned();
        let key_pem = new.key_pem().to_owned();
        Ok(Some(RootRotation { cert_pem, key_pem, digest, cross_signed_pem, unknown: UnknownFields::NONE }))
    }

    /// Sends `body` to each external CA in turn, and returns the first chain that passes `check`.
    async fn try_each_ca(
        &self,
        externals: &[&ExternalCa],
        root_pem: &str,
        body: &[u8],
        check: impl Fn(&str) -> Result<()>,
    ) -> Result<String> {
        let mut reasons = Vec::new();
        for external in externals {
            let asked = async {
                let config = match &self.identity {
                    Some(identity) => identity.https_client_config(&external.ca_cert)?,
                    None => anonymous_https_config(root_pem)?,
                };
                let response_body = https_post(&external.url, body.to_vec(), config).await?;
                let chain_pem = format!("{}\n", parse_sign_response(&response_body)?.trim_end());
                check(&chain_pem)?;
                Ok::<_, Error>(chain_pem)
            };
            match asked.await {
                Ok(chain_pem) => return Ok(chain_pem),
                Err(error) => reasons.push(format!("{}: {error}", external.url)),
            }
        }
        Err(Error::unavailable(format!("no external CA has signed: {}", reasons.join("; "))))
    }

    /// Checks that node certificates can still be issued with the CA settings in `spec`. If the managers lack the root
    /// CA's private key, an external CA is required, and newly added ones must sign a test request. If they have the
    /// key, nothing is tested, because the user can remove a faulty external CA at any time.
    pub(crate) async fn verify_ca_config_can_sign(
        &self,
        cluster: &Cluster,
        spec: &ClusterSpec,
        key_is_given: bool,
    ) -> Result<()> {
        let root_ca = &cluster.root_ca;
        let is_forced = spec.signing_ca_cert.is_empty() && spec.ca_force_rotate != root_ca.last_forced_rotation;
        if is_forced {
            return Ok(());
        }
        let given = spec.signing_ca_cert.as_str();
        let root_pem = if given.is_empty() { root_ca.signing_cert_pem() } else { given };
        let digest = RootCaDigest::from_pem(root_pem)?;
        let is_present = digest.as_str() == root_ca.signing_cert_digest();
        let key_is_here = key_is_given || (is_present && !root_ca.signing_key_pem().is_empty());
        if key_is_here {
            return Ok(());
        }
        let asked = external_cas_for_root(&spec.external_cas, digest.as_str(), &root_ca.digest);
        if asked.is_empty() {
            return Err(Error::invalid(NO_SIGNER_MESSAGE));
        }
        for external in asked.into_iter().filter(|external| !cluster.spec.external_cas.contains(external)) {
            let request = CertificateRequest::generate()?;
            let subject =
                NodeCertificateSubject { node_id: "nobody".into(), role: Role::Worker, cluster_id: cluster.id.clone() };
            let signed = self.sign_csr(&[external], root_pem, request.pem(), &subject).await;
            signed.map_err(|error| Error::invalid(format!("{NO_SIGNER_MESSAGE}: {error}")))?;
        }
        Ok(())
    }
}

/// Docker's error message for a root CA that has neither a private key nor an external CA.
const NO_SIGNER_MESSAGE: &str =
    "there must be at least one valid, reachable external CA corresponding to the current CA certificate";

async fn https_post(url: &str, body: Vec<u8>, config: rustls::ClientConfig) -> Result<Vec<u8>> {
    let failed = |error: reqwest::Error| Error::unavailable(root_cause_message(&error));
    let client = reqwest::Client::builder()
        .tls_backend_preconfigured(config)
        .https_only(true)
        .no_proxy()
        .redirect(reqwest::redirect::Policy::none())
        .timeout(SIGN_TIMEOUT)
        .build()
        .map_err(failed)?;
    let request = client.post(url).header("content-type", "application/json").body(body);
    let mut response = request.send().await.map_err(failed)?;
    let mut response_body = Vec::new();
    while let Some(piece) = response.chunk().await.map_err(failed)? {
        if response_body.len() + piece.len() > CA_RESPONSE_BYTES_MAX {
            return Err(Error::unavailable(format!("the response is longer than {CA_RESPONSE_BYTES_MAX} bytes")));
        }
        response_body.extend_from_slice(&piece);
    }
    Ok(response_body)
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_identity::CertificateAuthority;

    #[test]
    fn one_without_a_root_signs_for_the_present_one() {
        let old = root();
        let new = root();
        let external = |cert: &str| ExternalCa { ca_cert: cert.to_owned(), ..ExternalCa::default() };
        let externals = [external(""), external(new.cert_pem()), external("garbage")];
        let digest = |root: &CertificateAuthority| root.root_ca_digest().unwrap().as_str().to_owned();
        let found = |wanted: &str| external_cas_for_root(&externals, wanted, &digest(&old));
        assert_eq!(found(&digest(&old)), [&externals[0]]);
        assert_eq!(found(&digest(&new)), [&externals[1]]);
    }

    fn root() -> CertificateAuthority {
        CertificateAuthority::generate(skep_model::Timestamp(1_800_000_000_000_000_000)).unwrap()
    }
}
