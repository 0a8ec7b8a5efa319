//! Remembers where a service's backups were written, and which swarm may write there.

use crate::context::BackupContext;
use skep_manager::ControlApi;
use skep_model::backup_status::{KnownDestination, KnownDestinations};
use skep_model::feature_level::FeatureLevel;
use skep_model::id::NodeId;
use skep_model::node::NodeState;
use skep_model::service::Service;
use skep_model::{Error, Result};
use skep_node_client::node_hostname;
use std::collections::BTreeMap;

/// The place to which one replica was backed up.
pub(crate) struct WrittenDestination {
    pub(crate) place: KnownDestination,
    /// Whether it had no earlier backup.
    pub(crate) was_empty: bool,
}

/// Fails while the swarm is restored from a backup, and may be a copy beside the original.
pub(crate) fn ensure_not_paused(control: &ControlApi) -> Result<()> {
    if !control.swarm_backup_status().is_paused {
        return Ok(());
    }
    Err(Error::conflict(
        "all backups are paused, because the swarm was restored: if it replaces the original, and is no copy for a \
         test, run skep swarm backup --resume",
    ))
}

/// Returns the name under which this swarm writes to repositories.
pub(crate) fn own_swarm_tag(control: &ControlApi) -> Result<String> {
    let cluster = control.redacted_cluster()?;
    Ok(skep_restic::swarm_tag(cluster.id.as_str(), cluster.backups.resumed_at))
}

pub(crate) fn destinations_of_service(control: &ControlApi, service: &Service) -> KnownDestinations {
    let mut known = service.backup.as_ref().and_then(|status| status.destinations.clone()).unwrap_or_default();
    known.follow_machines(&hostnames_of_live_nodes(control));
    known
}

pub(crate) fn destinations_of_swarm(control: &ControlApi) -> KnownDestinations {
    let mut known = control.swarm_backup_status().destinations;
    known.follow_machines(&hostnames_of_live_nodes(control));
    known
}

fn hostnames_of_live_nodes(control: &ControlApi) -> BTreeMap<NodeId, String> {
    let live = control.nodes().into_iter().filter(|node| node.status.state != NodeState::Down);
    live.map(|node| (node.id.clone(), node.description.hostname.clone())).collect()
}

/// Whether the service has made backups since its destination was set or accepted.
pub(crate) fn has_earlier_backups(service: &Service) -> bool {
    service.backup.as_ref().is_some_and(|status| match &status.destinations {
        Some(known) => !known.places.is_empty(),
        None => status.succeeded_at.is_set(),
    })
}

/// Adds `place`, and forgets the directories of the nodes that have left the swarm.
pub(crate) fn add_destination(control: &ControlApi, known: &mut KnownDestinations, place: &KnownDestination) {
    known.record(place.clone());
    known.follow_machines(&hostnames_of_live_nodes(control));
    known.places.retain(|old| old.node.is_empty() || control.node(old.node.as_str()).is_ok());
}

pub(crate) async fn record_destination(
    context: &BackupContext,
    service: &Service,
    place: &KnownDestination,
) -> Result<()> {
    let record = |service: &mut Service| {
        if let Some(status) = &mut service.backup {
            add_destination(&context.control, status.destinations.get_or_insert_default(), place);
        }
    };
    context.control.update_service_status(&service.id, &record).await
}

/// Warns that backups start over in a place, as they do on another node after a failover.
pub(crate) fn new_beginning_warning(control: &ControlApi, location: &str, node: &NodeId) -> String {
    if node.is_empty() {
        return format!("{location} had none of the earlier backups: find out who has removed them");
    }
    let host = node_hostname(control, node);
    format!(
        "{location} on node {host} had none of the earlier backups: unless you have moved them, or they are on another \
         node, check that its disk is mounted"
    )
}

/// Whether a node verifies destinations, keeps the backups of identities apart, and has the jobs that go with that.
pub(crate) fn knows_destinations(control: &ControlApi, node: &NodeId) -> bool {
    control.node(node.as_str()).is_ok_and(|node| node.feature_level() >= Some(FeatureLevel::BACKUP_DESTINATIONS))
}
