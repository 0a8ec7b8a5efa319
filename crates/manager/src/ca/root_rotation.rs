//! Root certificate rotation. Once it starts, the new root signs all certificates and nodes trust both roots. The
//! leader asks nodes to renew, a few at a time. When all have, the old root and its join tokens are dropped.

use crate::ca::root_certificate::{
    RootCaCertificate, external_cas_for_root, key_without_certificate_error, new_join_token,
};
use crate::raft::{RaftNode, commit_as_leader};
use crate::store_handle::StoreChangeEvent;
use skep_cluster::Store;
use skep_cluster::store_command::{Object, ObjectKind, Write};
use skep_identity::{CertificateAuthority, CertificateIssuer, RootCaDigest};
use skep_model::cluster::{Cluster, ClusterSpec, RootCa, RootRotation};
use skep_model::node::{Node, NodeState};
use skep_model::stored::UnknownFields;
use skep_model::{Error, Result, Timestamp};
use skep_recurring::LogLimiter;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::broadcast::error::RecvError;
use tokio_util::sync::CancellationToken;

/// Maximum number of nodes that are asked to renew their certificates at the same time during a root CA rotation.
const RENEWALS_AT_ONCE: usize = 30;
/// Interval at which the leader checks the progress of a rotation.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Starts a root CA rotation if the cluster's changed spec requests one. The new root is either supplied by the user,
/// with the private key `key_pem`, or generated. If external CAs have already cross-signed the new root, `vouched`
/// holds the result.
///
/// # Errors
/// The user's root is unusable or lacks its key.
pub(crate) fn start_rotation(
    cluster: &mut Cluster,
    key_pem: &str,
    vouched: Option<&RootRotation>,
    now: Timestamp,
) -> Result<()> {
    let Cluster { spec, root_ca, .. } = cluster;
    let rotation = match vouched {
        Some(vouched) => Some(vouched.clone()),
        None => {
            let Some(wanted) = requested_root_ca(root_ca, spec, key_pem, now)? else { return Ok(()) };
            let digest = wanted.digest()?;
            // Rotating back to the still-trusted root: nodes that already moved will move back.
            if digest == root_ca.digest { None } else { Some(build_root_rotation(root_ca, &wanted, digest, now)?) }
        }
    };
    let digest = rotation.as_ref().map_or(&root_ca.digest, |rotation| &rotation.digest);
    if root_ca_digest(&spec.signing_ca_cert)?.as_ref() != Some(digest) {
        spec.signing_ca_cert.clear();
    }
    root_ca.last_forced_rotation = spec.ca_force_rotate;
    root_ca.rotation = rotation;
    Ok(())
}

/// Returns the root CA that `spec` asks for, or `None` if that is the root that already signs certificates.
///
/// # Errors
/// The user's root is unusable or lacks its key.
pub(crate) fn requested_root_ca(
    root_ca: &RootCa,
    spec: &ClusterSpec,
    key_pem: &str,
    now: Timestamp,
) -> Result<Option<RootCaCertificate>> {
    let is_forced = spec.ca_force_rotate != root_ca.last_forced_rotation;
    match root_ca_digest(&spec.signing_ca_cert)? {
        Some(given) if given != root_ca.signing_cert_digest() => {
            let signed_outside = !external_cas_for_root(&spec.external_cas, &given, &root_ca.digest).is_empty();
            RootCaCertificate::from_user_supplied_pem(&spec.signing_ca_cert, key_pem, signed_outside, now).map(Some)
        }
        None | Some(_) if is_forced => RootCaCertificate::generate(now).map(Some),
        None if !key_pem.is_empty() => Err(key_without_certificate_error()),
        None | Some(_) => Ok(None),
    }
}

fn root_ca_digest(cert_pem: &str) -> Result<Option<String>> {
    if cert_pem.trim().is_empty() {
        return Ok(None);
    }
    Ok(Some(RootCaDigest::from_pem(cert_pem)?.as_str().to_owned()))
}

fn build_root_rotation(
    root_ca: &RootCa,
    wanted: &RootCaCertificate,
    digest: String,
    now: Timestamp,
) -> Result<RootRotation> {
    if root_ca.key_pem.is_empty() {
        return Err(Error::invalid(
            "the keys of the present and of the new root certificate are both with external CAs: move to a root of the \
             swarm's own first",
        ));
    }
    let present = CertificateAuthority::from_pem(&root_ca.cert_pem, &root_ca.key_pem)?;
    let cross_signed_pem = match wanted {
        RootCaCertificate::Here(authority) => present.cross_sign(authority, now)?,
        RootCaCertificate::Outside(cert_pem) => present.cross_sign_certificate(cert_pem, now)?,
    };
    let cert_pem = wanted.cert_pem().to_owned();
    let key_pem = wanted.key_pem().to_owned();
    Ok(RootRotation { cert_pem, key_pem, digest, cross_signed_pem, unknown: UnknownFields::NONE })
}

/// Advances root CA rotations while this manager is the leader. Runs until `stop` is cancelled.
pub(crate) async fn run_root_rotation_loop(replicator: RaftNode, stop: CancellationToken) -> Result<()> {
    let mut changes = replicator.store().subscribe_to_changes();
    let mut leads = false;
    let troubles = LogLimiter::default();
    loop {
        let busy = if leads { advance_rotation(&replicator, &troubles).await } else { false };
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            led = replicator.wait_for_leadership_change(leads) => leads = led?,
            () = tokio::time::sleep(POLL_INTERVAL), if busy => {}
            () = wait_for_cluster_change(&mut changes), if !busy => {}
        }
    }
}

async fn wait_for_cluster_change(changes: &mut tokio::sync::broadcast::Receiver<StoreChangeEvent>) {
    loop {
        match changes.recv().await {
            Ok(StoreChangeEvent::Keys(_, keys, _)) if keys.iter().all(|key| key.kind != ObjectKind::Cluster) => {}
            Ok(_) | Err(RecvError::Lagged(_)) => return,
            Err(RecvError::Closed) => return std::future::pending().await,
        }
    }
}

/// Performs one rotation step, and returns whether more steps are needed.
async fn advance_rotation(replicator: &RaftNode, troubles: &LogLimiter) -> bool {
    let decided = commit_as_leader(replicator, |store, _, _| {
        let step = plan_rotation_step(store)?;
        Ok((step.busy, step.writes))
    });
    decided.await.unwrap_or_else(|error| {
        if troubles.record_failure(&error, std::time::Instant::now()).is_some() {
            tracing::warn!(%error, "cannot continue the rotation of the root certificate");
        }
        true
    })
}

#[derive(Debug, Default, PartialEq)]
struct RootRotationStep {
    writes: Vec<Write>,
    /// Whether the root CA rotation is still waiting for nodes to renew their certificates.
    busy: bool,
}

fn plan_rotation_step(store: &Store) -> Result<RootRotationStep> {
    let Some(cluster) = store.cluster().filter(|cluster| !cluster.root_ca.digest.is_empty()) else {
        return Ok(RootRotationStep::default());
    };
    let root_ca = &cluster.root_ca;
    let issuer = CertificateIssuer::from_root_pem(root_ca.signing_cert_pem())?;
    let is_behind = |node: &Node| {
        !has_certificate_from_issuer(node, &issuer) || node.description.trust_root_pem != root_ca.trusted_roots_pem()
    };
    let behind: Vec<&Node> = store.nodes().map(AsRef::as_ref).filter(|node| is_behind(node)).collect();
    if behind.is_empty() {
        let writes = match &root_ca.rotation {
            Some(rotation) => vec![finish_rotation(cluster, rotation)?],
            None => Vec::new(),
        };
        return Ok(RootRotationStep { writes, busy: false });
    }
    let writes = request_renewals(&behind, root_ca.signing_cert_digest());
    let busy = root_ca.rotation.is_some() || !writes.is_empty();
    Ok(RootRotationStep { writes, busy })
}

fn has_certificate_from_issuer(node: &Node, issuer: &CertificateIssuer) -> bool {
    let reported = &node.description;
    reported.cert_issuer_public_key_der == issuer.public_key_der
        && reported.cert_issuer_subject_der == issuer.subject_der
}

/// Returns the writes that ask nodes to renew their certificates during a root CA rotation. `behind` holds the nodes
/// whose certificates are not yet from the new root CA, whose digest is `signing_digest`. Only READY nodes are asked,
/// and at most [`RENEWALS_AT_ONCE`] at a time.
fn request_renewals(behind: &[&Node], signing_digest: &str) -> Vec<Write> {
    let awaited = |node: &&&Node| {
        let is_old = !node.certificate.issuer.is_empty() && node.certificate.issuer != signing_digest;
        is_old && node.status.state == NodeState::Ready
    };
    let (asked, others): (Vec<&Node>, Vec<&Node>) =
        behind.iter().filter(awaited).partition(|node| node.certificate.renewal_due);
    let free = RENEWALS_AT_ONCE.saturating_sub(asked.len());
    let asking = others.into_iter().take(free).map(|node| {
        let mut node = node.clone();
        node.certificate.renewal_due = true;
        Write::put(Object::Node(Arc::new(node)))
    });
    asking.collect()
}

/// Completes a rotation: the new root becomes the only one. Join tokens contain the root's digest, so they are replaced
/// too.
fn finish_rotation(cluster: &Cluster, rotation: &RootRotation) -> Result<Write> {
    tracing::info!("every node has a certificate of the new root: the rotation is finished");
    let mut cluster = cluster.clone();
    // An external CA configured without a certificate signs only for the outgoing root.
    for external in cluster.spec.external_cas.iter_mut().filter(|external| external.ca_cert.trim().is_empty()) {
        external.ca_cert.clone_from(&cluster.root_ca.cert_pem);
    }
    cluster.root_ca = RootCa {
        cert_pem: rotation.cert_pem.clone(),
        key_pem: rotation.key_pem.clone(),
        worker_token: new_join_token(&rotation.cert_pem)?,
        manager_token: new_join_token(&rotation.cert_pem)?,
        digest: rotation.digest.clone(),
        rotation: None,
        last_forced_rotation: cluster.root_ca.last_forced_rotation,
        unknown: UnknownFields::NONE,
    };
    Ok(Write::put(Object::Cluster(cluster.into())))
}

#[cfg(test)]
#[path = "root_rotation_tests.rs"]
mod tests;
