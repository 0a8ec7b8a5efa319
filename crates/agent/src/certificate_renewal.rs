//! Renews the node's certificate, and keeps its role and trusted roots in line with the swarm.

use crate::backoff::JitteredBackoff;
use crate::join;
use crate::last_known_swarm_state::LastKnownSwarmState;
use skep_identity::{CertStore, Identity, choose_renewal_time};
use skep_model::{Error, Result, Timestamp};
use skep_recurring::LogLimiter;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Maximum sleep before the renewal time is recomputed, in case the clock was changed.
const RECHECK_INTERVAL: Duration = Duration::from_secs(3600);

/// Renews the certificate after 50 to 80 percent of its lifetime, when the node's role changes, or when the swarm asks
/// for it. Also updates the trusted roots from the managers. Runs until `stop` is cancelled.
pub(crate) async fn run_renewal_loop(
    identity: Identity,
    store: CertStore,
    mut view: watch::Receiver<LastKnownSwarmState>,
    stop: CancellationToken,
) {
    let mut backoff = JitteredBackoff::default();
    let troubles = LogLimiter::default();
    let mut random: u64 = rand::random();
    loop {
        let now = skep_os::now();
        let todo = next_renewal_action(&identity, &view.borrow_and_update(), now, random);
        let done = match &todo {
            RenewalAction::Wait(_) => Ok(()),
            // If none of the new roots issued the certificate, renew it instead, which also installs the roots.
            RenewalAction::Trust(root_pem) => match join::replace_trusted_roots(&store, root_pem, &identity) {
                Ok(()) => Ok(()),
                Err(_) => renew_via_managers(&identity, &store, &view).await,
            },
            RenewalAction::Renew => renew_via_managers(&identity, &store, &view).await,
        };
        let pause = match (&todo, done) {
            (RenewalAction::Wait(pause), _) => {
                backoff.reset();
                *pause
            }
            (RenewalAction::Trust(_), Ok(())) => {
                tracing::info!("the trusted root certificates have changed");
                Duration::ZERO
            }
            (RenewalAction::Renew, Ok(())) => {
                tracing::info!(role = identity.role().as_str(), "node certificate renewed");
                random = rand::random();
                // Back off in case something still differs and needs another renewal.
                backoff.next_delay(&mut rand::rng())
            }
            (_, Err(error)) => {
                if troubles.record_failure(&error, std::time::Instant::now()).is_some() {
                    tracing::warn!(%error, "cannot renew the node certificate");
                }
                backoff.next_delay(&mut rand::rng())
            }
        };
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(pause) => {}
            () = wait_for_swarm_view_change(&mut view), if matches!(todo, RenewalAction::Wait(_)) => {}
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
enum RenewalAction {
    Trust(String),
    Renew,
    Wait(Duration),
}

/// Decides the next action. `random` selects the renewal time within the certificate's lifetime.
fn next_renewal_action(identity: &Identity, view: &LastKnownSwarmState, now: Timestamp, random: u64) -> RenewalAction {
    let roots = &view.trust_root_pem;
    if !roots.is_empty() && **roots != *identity.root_pem() {
        return RenewalAction::Trust(roots.clone());
    }
    let wanted = view.node.as_ref().is_some_and(|node| node.role != identity.role() || node.certificate.renewal_due);
    let at = choose_renewal_time(identity.certificate_validity(), random);
    if wanted || now >= at {
        RenewalAction::Renew
    } else {
        RenewalAction::Wait(at.duration_since(now).min(RECHECK_INTERVAL))
    }
}

async fn wait_for_swarm_view_change(view: &mut watch::Receiver<LastKnownSwarmState>) {
    if view.changed().await.is_err() {
        std::future::pending::<()>().await;
    }
}

async fn renew_via_managers(
    identity: &Identity,
    store: &CertStore,
    view: &watch::Receiver<LastKnownSwarmState>,
) -> Result<()> {
    // Behind NAT, the address of the session may be the only one that works.
    let mut addresses = vec![view.borrow().leader.clone()];
    addresses.extend(view.borrow().managers.iter().map(|(_, address)| address.clone()));
    addresses.retain(|address| !address.is_empty());
    addresses.dedup();
    let mut failure = Error::unavailable("no manager is known");
    for address in addresses {
        let renewed =
            async { join::renew_certificate(store, identity.connect_to_manager(&address).await?, identity).await };
        match renewed.await {
            Ok(()) => return Ok(()),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_identity::{CertificateAuthority, CertificateRequest, NodeCertificateSubject, StoredIdentity};
    use skep_model::node::{Node, Role};

    const NOW: Timestamp = Timestamp(1_800_000_000_000_000_000);
    const HOUR: Duration = Duration::from_secs(3600);

    fn identity() -> Identity {
        let authority = CertificateAuthority::generate(NOW).unwrap();
        let subject = NodeCertificateSubject { node_id: "n".into(), role: Role::Worker, cluster_id: "c".into() };
        let request = CertificateRequest::generate().unwrap();
        let chain_pem = authority.sign_csr(request.pem(), &subject, NOW, HOUR * 99).unwrap();
        let key_pem = request.key_pem().to_owned().into();
        Identity::new(&StoredIdentity { root_pem: authority.cert_pem().to_owned(), chain_pem, key_pem }).unwrap()
    }

    #[test]
    fn what_is_to_be_done_next() {
        let identity = identity();
        let check = |view: &LastKnownSwarmState, hours: u32, random: u64, expect: RenewalAction| {
            assert_eq!(
                next_renewal_action(&identity, view, NOW.saturating_add(HOUR * hours), random),
                expect,
                "after {hours} hours"
            );
        };
        let quiet = LastKnownSwarmState::default();
        // The certificate lives for 100 hours, the first of which is in the past.
        check(&quiet, 0, 0, RenewalAction::Wait(HOUR));
        check(&quiet, 48, 0, RenewalAction::Wait(HOUR));
        check(&quiet, 49, 0, RenewalAction::Renew);
        check(&quiet, 78, u64::MAX, RenewalAction::Wait(HOUR));
        check(&quiet, 79, u64::MAX, RenewalAction::Renew);
        // The clock jumped past the certificate's expiry: try to renew anyway.
        check(&quiet, 1000, 0, RenewalAction::Renew);

        let view = |change: fn(&mut Node)| {
            let mut node = Node::default();
            change(&mut node);
            LastKnownSwarmState {
                node: Some(node),
                trust_root_pem: identity.root_pem().to_string(),
                ..LastKnownSwarmState::default()
            }
        };
        check(&view(|_| {}), 0, 0, RenewalAction::Wait(HOUR));
        check(&view(|node| node.role = Role::Manager), 0, 0, RenewalAction::Renew);
        check(&view(|node| node.certificate.renewal_due = true), 0, 0, RenewalAction::Renew);
        let other = LastKnownSwarmState { trust_root_pem: "other roots".into(), ..LastKnownSwarmState::default() };
        check(&other, 0, 0, RenewalAction::Trust("other roots".into()));
    }
}
