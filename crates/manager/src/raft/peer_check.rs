//! Asks another manager which members it can reach. Followers exchange no messages while there is a leader, so a broken
//! link between two of them would otherwise show only at the next election.

use super::RaftNode;
use super::rpc_client::verify_response_sender;
use futures_util::future::join_all;
use std::collections::BTreeSet;
use std::time::Duration;
use tonic::{Code, Status};

/// Timeout for one member's TLS handshake. It is scaled up for distant managers.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);

impl RaftNode {
    /// Returns those of `voters` that this manager can connect to, including itself.
    pub(super) async fn connect_to_voters(&self, voters: &BTreeSet<u64>) -> BTreeSet<u64> {
        let timeout = self.network.timeouts().scale_timeout(HANDSHAKE_TIMEOUT);
        let known = self.members().voters.into_iter().filter(|(id, _)| voters.contains(id));
        let checks = known.map(|(id, member)| async move {
            let responds = id == self.raft_id()
                || tokio::time::timeout(timeout, self.is_manager_reachable(&member.address)).await == Ok(true);
            responds.then_some(id)
        });
        join_all(checks).await.into_iter().flatten().collect()
    }

    /// Returns those of `voters` that the voter `asked` can connect to, including itself. A manager older than 0.4
    /// cannot be asked, and is assumed to reach all.
    pub(crate) async fn voters_reached_by(&self, asked: u64, voters: &BTreeSet<u64>) -> Result<BTreeSet<u64>, Status> {
        let member = self.members().voters.remove(&asked).ok_or_else(|| Status::not_found("it does not vote"))?;
        let client = self.network.lazy_client_for_address(&member.address);
        let mut client = client.map_err(|error| Status::unavailable(error.to_string()))?;
        let request = client.check_peers(self.network.encode_message(asked, voters));
        let timeout = self.network.timeouts().scale_timeout(HANDSHAKE_TIMEOUT * 3);
        match tokio::time::timeout(timeout, request).await.map_err(|_| Status::deadline_exceeded("no response"))? {
            Err(status) if status.code() == Code::Unimplemented => Ok(voters.clone()),
            response => Ok(skep_proto::codec::decode(&verify_response_sender(asked, response?)?.body)?),
        }
    }
}
