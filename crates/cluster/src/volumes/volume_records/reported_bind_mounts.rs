//! Records what a node reports about its bind mounts after a restore of the swarm.

use crate::store::Store;
use skep_model::Timestamp;
use skep_model::bind_mounts::BindMountUse;
use skep_model::cluster::Cluster;
use skep_model::node::Node;

pub(super) fn record_bind_mount_uses(store: &Store, cluster: &mut Cluster, node: &Node, reported: &[BindMountUse]) {
    let restore = cluster.disk_restore.get_or_insert_default();
    restore.bind_mount_uses.retain(|known| known.home.node != node.id);
    for used in reported.iter().rev().take(BindMountUse::PER_NODE_MAX) {
        let mut used = used.clone();
        used.home.node = node.id.clone();
        used.home.hostname = node.description.hostname.clone();
        // The restored swarm has ordered such a stop itself, or knows of it.
        if used.stopped_at >= restore.at || !is_meant_to_run(store, &used) {
            used.stopped_at = Timestamp::default();
        }
        // A service that was created after the backup finds its directories when it is deployed again.
        let homes = cluster.bind_mount_homes.entry(used.service.clone()).or_default();
        let home = homes.replicas.entry(used.replica.clone()).or_insert_with(|| used.home.clone());
        // The machine has a new node id, and the report shows that it still has its disk.
        let has_rejoined = store.node(home.node.as_str()).is_none() && home.hostname == used.home.hostname;
        if has_rejoined && home.directories.all().any(|directory| used.home.directories.overlaps(directory)) {
            home.node = node.id.clone();
        }
        // The replica has started at its old home while this node was away. That start must not count as a choice.
        let at_home = restore.bind_mount_uses.iter().find(|known| {
            known.home.node == home.node && known.is_of(&used.service, &used.replica, &used.home.directories)
        });
        if let Some(at_home) = at_home
            && restore.at <= home.since
            && (at_home.home.since..restore.at).contains(&used.home.since)
        {
            home.since = at_home.home.since;
        }
        restore.bind_mount_uses.push(used);
    }
}

fn is_meant_to_run(store: &Store, used: &BindMountUse) -> bool {
    let service = store.service_by_name(&used.service).filter(|service| !service.spec.mode.is_job());
    let mut tasks = service.into_iter().flat_map(|service| store.tasks_of_service(service.id.as_str()));
    tasks.any(|task| task.is_active() && task.slot.to_string() == used.replica)
}
