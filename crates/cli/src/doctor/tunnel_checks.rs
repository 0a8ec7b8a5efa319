//! Reports the pairs of nodes between which the tunnels do not work. Does no I/O.

use super::finding::{Finding, Severity};
use skep_api_types::network::NetworkVerifyResponse;
use skep_api_types::node::{Node, TunnelProblem};

/// Returns a finding for each problem with the overlay network tunnels between nodes.
///
/// This node's problems come from `verification`, the response of `/skep/networks/verify`. Those of other nodes come
/// from `nodes`, the swarm's node list, which is empty on a worker node. `own_id` is this node's ID.
pub(super) fn run_tunnel_checks(verification: &NetworkVerifyResponse, nodes: &[Node], own_id: &str) -> Vec<Finding> {
    let of_others = nodes.iter().filter(|node| node.id != own_id).flat_map(|node| &node.tunnel_problems);
    verification.tunnel_problems.iter().chain(of_others).map(problem_to_finding).collect()
}

fn problem_to_finding(problem: &TunnelProblem) -> Finding {
    let (severity, cost) = match problem.blocks_traffic {
        true => (Severity::Problem, "connections avoid the other node's tasks, and fail if a service has no others"),
        false if problem.unencrypted => {
            (Severity::Warning, "an attacker between the two can read and change their traffic")
        }
        false => (Severity::Warning, "large responses may hang, and large datagrams are lost"),
    };
    Finding::failed(severity, "tunnels", &problem.description, cost, &problem.remedy)
}
