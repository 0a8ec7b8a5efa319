//! Notices that the swarm has gone on without this manager. Such managers may still have a quorum among themselves,
//! and would lead a second swarm with the old state.
//!
//! The swarm's present managers send no Raft messages to those that they have given up. So the side that is refused
//! is the old one.

use super::RaftNode;
use crate::node_name::node_name_by_id;
use skep_model::Error;
use tonic::Status;

/// The response to every call from a removed node. Released versions send these two texts, so they must not change.
pub(crate) const REMOVED: &str =
    "this node was removed from the swarm: to come back it must leave the swarm and join again";
/// The response to a Raft message of another epoch.
pub(super) const RECREATED: &str = "this swarm was recreated and no longer accepts its previous managers";

/// Whether a member's response says that the caller is no longer a manager of its swarm.
pub(super) fn is_dismissal(status: &Status) -> bool {
    [REMOVED, RECREATED].contains(&status.message())
}

/// Returns the reason why a manager stays down, which the manager `name` at `address` has given.
pub(crate) fn dismissal_error(name: &str, address: &str) -> Error {
    Error::unavailable(format!(
        "the swarm has gone on without this manager, says {name} at {address}: run skep swarm leave --force here and \
         join again, or if that machine is the wrong one, switch it off and restart skep here"
    ))
}

impl RaftNode {
    /// Resolves when a voter has responded that this manager is no longer a member.
    pub(crate) async fn wait_until_dismissed(&self) -> Error {
        let mut dismissals = self.network.watch_dismissals();
        loop {
            let members = self.members();
            let voter = dismissals.borrow_and_update().iter().find_map(|id| members.voters.get(id));
            if let Some(voter) = voter {
                let name = node_name_by_id(&self.store().snapshot(), &voter.node_id);
                return dismissal_error(&name, &voter.address);
            }
            dismissals.changed().await.expect("the transport owns the sender");
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::manager::Manager;
    use crate::partition_tests::{config, three};
    use futures_util::FutureExt;
    use std::time::Duration;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn managers_that_were_given_up_learn_it_although_they_have_a_quorum() {
        let dirs = [0; 3].map(|_| tempfile::tempdir().unwrap());
        let (first, others) = three(&dirs).await;
        let identity = first.identity().clone();
        let config = crate::ManagerConfig { listen_addr: first.local_addr(), ..config(dirs[0].path()) };
        first.shutdown().await;
        assert!(others.iter().all(|other| other.wait_until_dismissed().now_or_never().is_none()));
        let survivor = Manager::force_new_cluster(config, identity).await.unwrap();

        let dismissals = others.iter().map(|other| Box::pin(other.wait_until_dismissed()));
        let dismissed = tokio::time::timeout(Duration::from_secs(60), futures_util::future::select_all(dismissals));
        let (error, ..) = dismissed.await.unwrap();
        assert!(error.message.contains(survivor.advertise_addr()), "{error}");
        assert!(survivor.wait_until_dismissed().now_or_never().is_none());
        for manager in others.into_iter().chain([survivor]) {
            manager.shutdown().await;
        }
    }
}
