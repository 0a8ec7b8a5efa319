//! Joining a swarm: exchanges a join token for a node certificate.

use rand::seq::SliceRandom;
use skep_identity::{
    CertStore, CertificateRequest, Identity, JoinToken, RootCaDigest, StoredIdentity, connect_for_join,
};
use skep_model::feature_level::FeatureLevel;
use skep_model::node::Availability;
use skep_model::{Error, ErrorKind, Result};
use skep_proto::ca::ca_client::CaClient;
use skep_proto::ca::node_ca_client::NodeCaClient;
use skep_proto::ca::{GetRootCaCertificateRequest, IssueNodeCertificateRequest, IssueNodeCertificateResponse};
use std::time::Duration;
use tonic::transport::Channel;
use tonic::{Code, Status};

/// Timeout for a manager to issue a certificate. It is longer than for other calls, because issuing writes to the
/// replicated store.
const ISSUE_TIMEOUT: Duration = Duration::from_secs(20);

/// Gets a certificate from one of the managers at `addresses`, saves it in `store`, and returns the resulting identity.
///
/// # Errors
/// `InvalidArgument` if the token is malformed or for another swarm; otherwise the error of the last address tried.
pub async fn join_swarm(
    store: &CertStore,
    addresses: &[String],
    token: &str,
    availability: Availability,
) -> Result<Identity> {
    let token: JoinToken = token.parse()?;
    let mut addresses = addresses.to_vec();
    addresses.shuffle(&mut rand::rng());
    let mut failure = Error::invalid("at least 1 remote manager address is required to join a swarm");
    for address in &addresses {
        match join_via_manager(store, address, &token, availability).await {
            Ok(identity) => return Ok(identity),
            Err(error) if matches!(error.kind, ErrorKind::InvalidArgument | ErrorKind::Forbidden) => return Err(error),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

async fn join_via_manager(
    store: &CertStore,
    address: &str,
    token: &JoinToken,
    availability: Availability,
) -> Result<Identity> {
    let channel = connect_for_join(address, token).await?;
    let mut ca = CaClient::new(channel.clone());
    let root_pem = with_call_timeout(ca.get_root_ca_certificate(GetRootCaCertificateRequest {})).await?.certificate_pem;
    verify_root_ca_digest(&root_pem, token)?;
    let request = CertificateRequest::generate()?;
    let issued = request_certificate(channel, &request, token.to_secret_string(), availability).await?;
    save_issued_certificate(store, &root_pem, &issued, &request)
}

/// Renews the certificate over a connection authenticated with the current one.
///
/// # Errors
/// The manager rejects the request or is unreachable.
pub(crate) async fn renew_certificate(store: &CertStore, channel: Channel, identity: &Identity) -> Result<()> {
    let request = CertificateRequest::generate()?;
    let issued = request_certificate(channel, &request, String::new(), Availability::Active).await?;
    let parts = StoredIdentity {
        root_pem: issued.root_ca_pem,
        chain_pem: issued.certificate_chain_pem,
        key_pem: request.key_pem().to_owned().into(),
    };
    save_and_activate_identity(store, identity, &parts)
}

/// Replaces the node's trusted roots.
///
/// # Errors
/// The node's certificate was not issued by any of the new roots, and must be renewed first.
pub(crate) fn replace_trusted_roots(store: &CertStore, root_pem: &str, identity: &Identity) -> Result<()> {
    let stored = store.load()?.ok_or_else(|| Error::internal("this node's certificate is gone"))?;
    save_and_activate_identity(store, identity, &StoredIdentity { root_pem: root_pem.to_owned(), ..stored })
}

/// Validates, saves and then activates the identity, so that a crash at any point leaves a valid one.
fn save_and_activate_identity(store: &CertStore, identity: &Identity, parts: &StoredIdentity) -> Result<()> {
    identity.validate_replacement(parts)?;
    store.save(parts)?;
    identity.replace_credentials(parts)?;
    Ok(())
}

/// Verifies that the root CA certificate about to be stored matches the digest in the join token. The TLS handshake
/// used the same digest, but only to authenticate the manager.
fn verify_root_ca_digest(root_pem: &str, token: &JoinToken) -> Result<()> {
    if RootCaDigest::from_pem(root_pem)? == *token.root_ca_digest() {
        return Ok(());
    }
    Err(Error::invalid("remote CA does not match fingerprint. Expected: the certificate named by the join token"))
}

async fn request_certificate(
    channel: Channel,
    request: &CertificateRequest,
    token: String,
    availability: Availability,
) -> Result<IssueNodeCertificateResponse> {
    let availability = match availability {
        Availability::Active => "active",
        Availability::Pause => "pause",
        Availability::Drain => "drain",
    };
    let call = IssueNodeCertificateRequest {
        level: FeatureLevel::OWN.to_string(),
        oldest_peer: FeatureLevel::OLDEST_PEER.to_string(),
        csr_pem: request.pem().to_owned(),
        token,
        availability: availability.to_owned(),
    };
    let mut ca = NodeCaClient::new(channel);
    with_call_timeout(ca.issue_node_certificate(call)).await
}

fn save_issued_certificate(
    store: &CertStore,
    root_pem: &str,
    issued: &IssueNodeCertificateResponse,
    request: &CertificateRequest,
) -> Result<Identity> {
    let parts = StoredIdentity {
        root_pem: root_pem.to_owned(),
        chain_pem: issued.certificate_chain_pem.clone(),
        key_pem: request.key_pem().to_owned().into(),
    };
    let identity = Identity::new(&parts)?;
    store.save(&parts)?;
    Ok(identity)
}

async fn with_call_timeout<T>(call: impl Future<Output = Result<tonic::Response<T>, Status>>) -> Result<T> {
    match tokio::time::timeout(ISSUE_TIMEOUT, call).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(status_to_error(&status)),
        Err(_) => Err(Error::unavailable("the manager did not respond in time")),
    }
}

/// Converts a gRPC status to an error with Docker's wording: `rpc error: code = ... desc = ...`.
fn status_to_error(status: &Status) -> Error {
    let text = format!("rpc error: code = {:?} desc = {}", status.code(), status.message());
    match status.code() {
        Code::InvalidArgument => Error::invalid(text),
        Code::PermissionDenied | Code::Unauthenticated => Error::forbidden(text),
        Code::Unavailable | Code::DeadlineExceeded => Error::unavailable(text),
        _ => Error::internal(text),
    }
}
