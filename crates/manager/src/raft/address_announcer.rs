//! Keeps this manager's address in the Raft membership up to date.

use super::{LeadershipState, RaftMember, RaftMembers, RaftNode, unusable_state_recovery};
use skep_model::Result;
use skep_recurring::LogLimiter;
use std::time::Duration;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// While this manager knows no leader, how often it announces its own address to the other managers. An ordinary
/// election ends before the first announcement is due.
const LEADERLESS_INTERVAL: Duration = Duration::from_secs(3);

impl RaftNode {
    /// Sends this manager's address, given in `own`, to the other managers whenever they might have a wrong address for
    /// it. Returns only if Raft fails.
    ///
    /// The address is also sent while no leader is heard from, even if this manager's copy of the Raft membership has
    /// the right address. The leader could have committed a wrong address since, and this manager would never receive
    /// that entry.
    pub(crate) async fn run_address_announcer(self, own: RaftMember) -> Result<()> {
        let mut leadership = self.watch_leadership();
        let troubles = LogLimiter::default();
        loop {
            let members = self.members();
            let recorded = members.voters.get(&self.raft_id());
            let is_outdated = recorded.is_some_and(|recorded| *recorded != own);
            let is_leaderless = matches!(*leadership.borrow_and_update(), LeadershipState::NoLeader { .. });
            if is_outdated {
                self.announce_address(&members, &own, &troubles).await;
            }
            tokio::select! {
                changed = self.wait_for_members_change(&members) => changed?,
                // This cannot fail, because `self` holds the sender.
                _ = leadership.changed() => {}
                () = tokio::time::sleep(RETRY_INTERVAL), if is_outdated => {}
                () = tokio::time::sleep(LEADERLESS_INTERVAL), if is_leaderless && recorded.is_some() => {
                    self.announce_address(&members, &own, &troubles).await;
                }
            }
        }
    }

    async fn announce_address(&self, members: &RaftMembers, own: &RaftMember, troubles: &LogLimiter) {
        // An announcement is a join request, which would undo the removal of a member whose store has diverged.
        if unusable_state_recovery::is_raft_state_unusable(&self.dir) {
            return;
        }
        if self.is_leader() {
            if let Err(error) = self.set_own_address(own.clone()).await
                && troubles.record_failure(&error, std::time::Instant::now()).is_some()
            {
                tracing::warn!(%error, "cannot announce this manager's new address");
            }
            return;
        }
        // The leader may be unknown until it can reach this manager, so ask any voter.
        for (id, other) in &members.voters {
            if *id == self.raft_id() {
                continue;
            }
            match self.request_to_join_raft(*id, &other.address, own.clone(), None).await {
                Ok(()) => return,
                Err(error) => tracing::debug!(%error, "cannot announce this manager's address"),
            }
        }
    }
}
