//! Recovers the desired state from its files after a restart.
//!
//! If the engine's or the agent's part of the state cannot be decoded, it is treated as unknown rather than empty,
//! because reconciling to an empty state would disconnect running containers. The kernel is left unchanged until that
//! part is sent again.

use super::ReconcileWorker;
use crate::backend_health::backend_task_ids_for_endpoints;
use crate::desired_state::DesiredState;
use crate::kernel::netns::ContainerNamespace;
use skep_model::network_state::DesiredEndpoint;
use std::path::{Path, PathBuf};

const ENGINE_AWAITED: &str =
    "the stored network state is unreadable: networks stay as they are until the daemon is restarted";
const AGENT_AWAITED: &str =
    "the swarm's stored network state is unreadable: networks stay as they are until the swarm sends it again";

impl ReconcileWorker {
    /// Returns the reason why reconciliation is paused, if it is.
    pub(super) fn reconcile_pause_reason(&self) -> Option<&'static str> {
        let lost = self.files.unreadable_files();
        if lost.local {
            return Some(ENGINE_AWAITED);
        }
        // Outside a swarm, no agent would ever resend the section.
        (lost.cluster && self.with_desired_state(has_swarm_endpoints)).then_some(AGENT_AWAITED)
    }
}

fn has_swarm_endpoints(desired: &DesiredState) -> bool {
    let is_local =
        |endpoint: &DesiredEndpoint| desired.local.networks.iter().any(|network| network.id == endpoint.network);
    desired.local.endpoints.iter().any(|endpoint| endpoint.service.is_some() || !is_local(endpoint))
}

/// Removes endpoints whose network namespace is gone. After a reboot, a stored path may refer to another process's
/// namespace or to none.
pub(super) fn drop_endpoints_without_netns(desired: &mut DesiredState) {
    let inode_of =
        |path: &Path| ContainerNamespace::of(desired.endpoint_in_namespace(path)?).open().ok()??.inode().ok();
    let alive = desired.namespaces.iter().filter(|(path, inode)| inode_of(path) == Some(**inode));
    let alive: Vec<PathBuf> = alive.map(|(path, _)| path.clone()).collect();
    let removed = desired.remove_endpoints_where(|endpoint| !alive.contains(&endpoint.netns));
    desired.health.ended_local_tasks.extend(backend_task_ids_for_endpoints(&desired.cluster, removed.iter()));
}
