//! Autolock: keeps the encryption of this manager's keys on disk in line with the swarm's lock setting.

use crate::blocking_work::run_blocking;
use crate::raft::RaftNode;
use crate::store_handle::StoreChangeEvent;
use skep_cluster::store_command::ObjectKind;
use skep_identity::{CertStore, DataKeyStore, UnlockKey};
use skep_model::cluster::{Cluster, SecretBytes};
use skep_model::{Error, Result};
use skep_recurring::LogLimiter;
use std::time::Duration;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Retry interval after a failure to write the keys.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a request that changes autolock or the unlock key waits for this manager's key files to be rewritten.
const SETTLE_MAX: Duration = Duration::from_secs(5);

/// The version of the autolock setting that this manager's key files reflect, or the error from rewriting them.
#[derive(Debug, Clone, Default)]
pub(crate) struct AutolockStatus {
    version: Option<u64>,
    error: String,
}

/// Creates, rotates or clears the unlock key to match the cluster's spec.
///
/// # Errors
/// The random source fails.
pub(crate) fn update_unlock_key(cluster: &mut Cluster, rotate: bool) -> Result<()> {
    let wanted = cluster.spec.auto_lock_managers;
    let locked = !cluster.unlock_key.0.is_empty();
    if wanted && (rotate || !locked) {
        cluster.unlock_key = SecretBytes(UnlockKey::generate()?.as_bytes().to_vec());
        cluster.unlock_key_version += 1;
    } else if !wanted && locked {
        cluster.unlock_key = SecretBytes::default();
        cluster.unlock_key_version += 1;
    }
    Ok(())
}

/// Returns the swarm's unlock key, or `None` if autolock is off.
///
/// # Errors
/// The stored bytes are not a valid key.
pub(crate) fn swarm_unlock_key(cluster: &Cluster) -> Result<Option<UnlockKey>> {
    let bytes = &cluster.unlock_key.0;
    if bytes.is_empty() { Ok(None) } else { Ok(Some(UnlockKey::from_bytes(bytes)?)) }
}

/// Rewrites this manager's key files whenever the swarm's autolock setting or unlock key changes. Runs until `stop` is
/// cancelled.
pub(crate) async fn run_autolock_loop(
    replicator: RaftNode,
    vault: DataKeyStore,
    certificates: CertStore,
    settled: watch::Sender<AutolockStatus>,
    stop: CancellationToken,
) -> Result<()> {
    let mut changes = replicator.store().subscribe_to_changes();
    let troubles = LogLimiter::default();
    loop {
        let store = replicator.store().snapshot();
        let version = store.cluster().map(|cluster| cluster.unlock_key_version);
        let mut failed = false;
        if let Some(cluster) = store.cluster()
            && settled.borrow().version != version
        {
            let vault = vault.clone();
            let certificates = certificates.clone();
            let cluster = cluster.clone();
            let applied = run_blocking(move || apply_autolock_to_key_files(&vault, &certificates, &cluster)).await;
            let applied = applied.map_err(|e| Error::internal(format!("locking the keys panicked: {e}")))?;
            failed = applied.is_err();
            match applied {
                Ok(()) => settled.send_replace(AutolockStatus { version, error: String::new() }),
                Err(error) => {
                    if troubles.record_failure(&error, std::time::Instant::now()).is_some() {
                        tracing::error!(%error, "cannot lock or unlock this manager's keys");
                    }
                    settled.send_replace(AutolockStatus { version: None, error: error.message })
                }
            };
        }
        drop(store);
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            () = tokio::time::sleep(RETRY_INTERVAL), if failed => {}
            () = async {
                loop {
                    match changes.recv().await {
                        Ok(StoreChangeEvent::Keys(_, keys, _)) if keys.iter().all(|key| key.kind != ObjectKind::Cluster) => {}
                        Ok(_) | Err(RecvError::Lagged(_)) => return,
                        Err(RecvError::Closed) => return std::future::pending().await,
                    }
                }
            }, if !failed => {}
        }
    }
}

/// Rewrites this manager's key files to match the swarm's autolock setting: first the data key, then the node's private
/// key. This also completes an earlier rewrite that was interrupted.
fn apply_autolock_to_key_files(vault: &DataKeyStore, certificates: &CertStore, cluster: &Cluster) -> Result<()> {
    let key = swarm_unlock_key(cluster)?;
    if vault.rewrap_data_key(key.as_ref(), cluster.unlock_key_version)? {
        tracing::info!(locked = key.is_some(), "this manager's keys now match the swarm's autolock setting");
    }
    Ok(certificates.rewrite_private_key()?)
}

/// Waits until this manager's key files reflect this `version` of the swarm's autolock setting.
///
/// # Errors
/// The wait times out; the message gives the reason.
pub(crate) async fn wait_until_autolock_applied(settled: &watch::Receiver<AutolockStatus>, version: u64) -> Result<()> {
    let mut settled = settled.clone();
    let reached = settled.wait_for(|settled| settled.version.is_some_and(|settled| settled >= version));
    if let Ok(Ok(_)) = tokio::time::timeout(SETTLE_MAX, reached).await {
        return Ok(());
    }
    let reason = settled.borrow().error.clone();
    Err(Error::internal(format!("the lock is changed, but this manager's keys do not follow it yet: {reason}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_key_follows_the_spec() {
        let mut cluster = Cluster::default();
        update_unlock_key(&mut cluster, false).unwrap();
        assert_eq!((cluster.unlock_key.0.len(), cluster.unlock_key_version), (0, 0));
        update_unlock_key(&mut cluster, true).unwrap();
        assert!(cluster.unlock_key.0.is_empty(), "a swarm that is not locked has no key to renew");
        cluster.spec.auto_lock_managers = true;
        update_unlock_key(&mut cluster, false).unwrap();
        let first = swarm_unlock_key(&cluster).unwrap().unwrap();
        update_unlock_key(&mut cluster, false).unwrap();
        assert_eq!(swarm_unlock_key(&cluster).unwrap().unwrap(), first);
        update_unlock_key(&mut cluster, true).unwrap();
        assert_ne!(swarm_unlock_key(&cluster).unwrap().unwrap(), first);
        cluster.spec.auto_lock_managers = false;
        update_unlock_key(&mut cluster, false).unwrap();
        assert_eq!((swarm_unlock_key(&cluster).unwrap(), cluster.unlock_key_version), (None, 3));
    }
}
