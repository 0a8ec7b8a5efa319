//! Lets a manager renew its own expired certificate when no other manager is the leader, as after the swarm was
//! switched off for longer than the certificates' lifetime. Without this, no peer would accept the manager, not even
//! its own agent.
//!
//! If the certificate only seems expired because the local clock is wrong, it is kept, since it becomes valid again
//! once the clock is set.

use crate::ca::CaService;
use crate::ca::clock_skew::{self, ClockReading, ClockSkewVerdict};
use crate::raft::{LeadershipState, RaftNode};
use skep_identity::{CertStore, Identity, ValidityPeriod};
use skep_model::{Error, Result, Timestamp};
use skep_os::now;
use skep_recurring::KeyedLogLimiter;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// How often the certificate's validity is checked, in case the clock was changed.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// How often to check again while a certificate is expired or not yet valid.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Renews this manager's own certificate whenever it is invalid, no other manager is the leader, and the local clock
/// appears correct. Runs until `stop` is cancelled.
pub(crate) async fn run_self_renewal_loop(
    replicator: RaftNode,
    ca: CaService,
    identity: Identity,
    certificates: CertStore,
    stop: CancellationToken,
) -> Result<()> {
    let mut leadership = replicator.watch_leadership();
    let troubles = KeyedLogLimiter::default();
    loop {
        let led = matches!(*leadership.borrow_and_update(), LeadershipState::Other(_));
        let holds = !remaining_validity(identity.certificate_validity(), now()).is_zero();
        let mut pause = POLL_INTERVAL;
        if !led && (!holds || replicator.has_certificate_failure()) {
            let verdict = clock_skew::compare_clocks(&replicator, &identity).await;
            log_clock_skew(&verdict, &troubles);
            if !holds && matches!(verdict, ClockSkewVerdict::Right | ClockSkewVerdict::OthersWrong(_)) {
                tracing::warn!("this manager's certificate is not valid now; signing a new one");
                if let Err(error) = ca.renew_own_certificate(&identity, &certificates).await {
                    tracing::error!(%error, "cannot renew this manager's own certificate");
                }
            }
            pause = RETRY_INTERVAL;
        }
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            changed = leadership.changed() => changed.map_err(|_| Error::internal("Raft has stopped"))?,
            () = tokio::time::sleep(pause) => {}
        }
    }
}

/// Logs that the managers' clocks differ. The message shows both this host's time and the other manager's, because only
/// the operator can tell which is wrong.
fn log_clock_skew(verdict: &ClockSkewVerdict, troubles: &KeyedLogLimiter<String>) {
    let day = |at: Timestamp| at.to_chrono().format("%Y-%m-%d %H:%M UTC").to_string();
    let line = |ClockReading { manager, theirs, ours }: &ClockReading| {
        format!("this machine's clock says {}, {manager}'s says {}", day(*ours), day(*theirs))
    };
    let (clocks, todo) = match verdict {
        ClockSkewVerdict::Right | ClockSkewVerdict::Unknown => return,
        ClockSkewVerdict::Wrong(clock) => (std::slice::from_ref(clock), "set it"),
        ClockSkewVerdict::OthersWrong(clocks) => (clocks.as_slice(), "set the other one"),
    };
    for clock in clocks {
        // Use a constant key, so that the advancing time does not count as a new error.
        if troubles.record_failure(&clock.manager, "apart", std::time::Instant::now()).is_some() {
            tracing::warn!("{}: {todo}", line(clock));
        }
    }
}

/// Returns a certificate's remaining validity. Zero if it is not valid yet, as when it was signed while the clock was
/// ahead.
fn remaining_validity(validity: ValidityPeriod, now: Timestamp) -> Duration {
    if now < validity.not_before { Duration::ZERO } else { validity.not_after.duration_since(now) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition_tests::{admitted, config, eventually};
    use crate::{Manager, ManagerConfig, SwarmInitOptions};
    use skep_identity::{CertificateAuthority, CertificateRequest, NodeCertificateSubject, StoredIdentity};
    use skep_model::secret::ConfigSpec;
    use std::path::Path;

    const HOUR: i64 = 3_600_000_000_000;

    /// Stops the manager, as if for so long that its certificate expires.
    async fn expired(dir: &Path, manager: Manager) -> (ManagerConfig, Identity) {
        let config = ManagerConfig { listen_addr: manager.local_addr(), ..config(dir) };
        let cluster = manager.replicator().store().snapshot().cluster().unwrap().clone();
        let identity = manager.identity().clone();
        manager.shutdown().await;

        let authority = CertificateAuthority::from_pem(&cluster.root_ca.cert_pem, &cluster.root_ca.key_pem).unwrap();
        let request = CertificateRequest::generate().unwrap();
        let subject = NodeCertificateSubject {
            node_id: identity.node_id(),
            role: identity.role(),
            cluster_id: cluster.id.clone(),
        };
        let long_ago = Timestamp(now().0 - 2 * HOUR);
        let chain_pem = authority.sign_csr(request.pem(), &subject, long_ago, Duration::from_secs(3600)).unwrap();
        let key_pem = request.key_pem().to_owned().into();
        let stored = StoredIdentity { root_pem: cluster.root_ca.cert_pem.clone(), chain_pem, key_pem };
        config.cert_store().save(&stored).unwrap();
        let expired = Identity::new(&stored).unwrap();
        assert!(expired.certificate_validity().not_after < now());
        (config, expired)
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_swarm_that_was_off_for_longer_than_its_certificate_lives_comes_back() {
        let dir = tempfile::tempdir().unwrap();
        let manager = Manager::bootstrap_swarm(config(dir.path()), SwarmInitOptions::default()).await.unwrap();
        let (config, identity) = expired(dir.path(), manager).await;
        let stored = config.cert_store().load().unwrap().unwrap();
        let manager = Manager::open_existing(config.clone(), identity.clone()).await.unwrap();
        eventually("the certificate holds", || identity.certificate_validity().not_after > now()).await;
        identity.connect_to_manager(manager.advertise_addr()).await.unwrap();
        eventually("it is on disk", || config.cert_store().load().unwrap().unwrap().chain_pem != stored.chain_pem)
            .await;
        manager.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn managers_whose_certificates_have_all_expired_find_each_other_again() {
        let dirs = [0; 3].map(|_| tempfile::tempdir().unwrap());
        let first = Manager::bootstrap_swarm(config(dirs[0].path()), SwarmInitOptions::default()).await.unwrap();
        let mut managers = Vec::new();
        for (dir, name) in dirs[1..].iter().zip(["second", "third"]) {
            let identity = admitted(&first, name).await;
            let through = [first.advertise_addr().to_owned()];
            managers.push(Manager::join_raft(config(dir.path()), identity, &through).await.unwrap());
        }
        managers.insert(0, first);
        let mut off = Vec::new();
        for (dir, manager) in dirs.iter().zip(managers) {
            off.push(expired(dir.path(), manager).await);
        }
        let mut managers = Vec::new();
        for (config, identity) in off {
            managers.push(Manager::open_existing(config, identity).await.unwrap());
        }
        let control = managers[2].control_api();
        eventually("all three follow one leader", || {
            let leaders: Vec<_> = managers.iter().map(|manager| manager.control_api().leader_id()).collect();
            leaders[0].is_some() && leaders.iter().all(|leader| *leader == leaders[0])
        })
        .await;
        let spec = ConfigSpec { name: "after".into(), data: b"x".to_vec(), ..ConfigSpec::default() };
        control.create_config(spec).await.unwrap();
        for manager in managers {
            manager.shutdown().await;
        }
    }

    #[test]
    fn a_certificate_of_the_future_does_not_hold() {
        let validity = ValidityPeriod { not_before: Timestamp(2 * HOUR), not_after: Timestamp(5 * HOUR) };
        assert_eq!(remaining_validity(validity, Timestamp(HOUR)), Duration::ZERO);
        assert_eq!(remaining_validity(validity, Timestamp(4 * HOUR)), Duration::from_secs(3600));
        assert_eq!(remaining_validity(validity, Timestamp(6 * HOUR)), Duration::ZERO);
    }
}
