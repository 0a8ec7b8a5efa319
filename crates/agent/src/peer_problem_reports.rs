//! Tells the leader which other nodes this node cannot reach through its tunnels, so that `node ls` can show it.

use crate::executor::Executor;
use skep_model::network_state::peer_health::{PeerProblem, PeerProblemKind};
use skep_proto::codec;
use skep_proto::dispatcher::ReportPeerProblemsRequest;
use skep_proto::dispatcher::dispatcher_client::DispatcherClient;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::IpAddr;
use std::time::Duration;
use tonic::Code;
use tonic::transport::Channel;

const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// Number of consecutive polls in which another node must be unreachable before this node reports it to the managers.
/// The delay lets them mark a dead node as down first, which saves one Raft write per reporting node.
const POLLS_UNTIL_REPORT: u32 = 5;

/// Polls the problems of this node's tunnels to other nodes, and sends them to the leader whenever they change.
/// `has_stored_problems` says whether the managers still hold problems that an earlier session reported.
pub(crate) async fn report_peer_problems(
    mut client: DispatcherClient<Channel>,
    session_id: &str,
    executor: &dyn Executor,
    has_stored_problems: bool,
) -> Infallible {
    let mut last_sent = (!has_stored_problems).then(Vec::new);
    let mut polls_by_peer: BTreeMap<IpAddr, u32> = BTreeMap::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let mut problems = match executor.peer_problems().await {
            Ok(problems) => problems,
            Err(error) => {
                tracing::debug!(%error, "cannot read the results of the peer probes");
                continue;
            }
        };
        // Stored problems must not disappear for a while after each change of leader.
        let initial = if last_sent.is_none() { POLLS_UNTIL_REPORT } else { 1 };
        let count =
            |problem: &PeerProblem| polls_by_peer.get(&problem.peer).map_or(initial, |polls| polls.saturating_add(1));
        polls_by_peer = problems.iter().map(|problem| (problem.peer, count(problem))).collect();
        problems.retain(|problem| {
            problem.kind != PeerProblemKind::Unreachable || polls_by_peer[&problem.peer] >= POLLS_UNTIL_REPORT
        });
        if last_sent.as_ref() == Some(&problems) {
            continue;
        }
        let request =
            ReportPeerProblemsRequest { session_id: session_id.to_owned(), problems: codec::encode(&problems) };
        match client.report_peer_problems(request).await {
            Ok(_) => last_sent = Some(problems),
            // A manager of an older version.
            Err(status) if status.code() == Code::Unimplemented => std::future::pending().await,
            // The heartbeats end the session if it is broken.
            Err(status) => tracing::debug!(%status, "cannot report the results of the peer probes"),
        }
    }
}
