//! What the swarm remembers about the places of its backups, and about backups outside the schedule.

use crate::id::NodeId;
use crate::stored::{Stored, UnknownFields};
use crate::time::Timestamp;
use std::collections::BTreeMap;

/// The places to which a plan has written, so that a missing disk or another repository is noticed.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct KnownDestinations {
    pub places: Vec<KnownDestination>,
    pub unknown: UnknownFields,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct KnownDestination {
    /// The directory or URL of a repository. For tars, that of the destination, followed by the start of their names.
    pub location: String,
    /// The node that has the directory. Empty for a bucket.
    pub node: NodeId,
    /// The ID of the repository, or of the directory with the tars. Empty if only its existence is known.
    pub id: String,
    /// The name of `node`, by which its machine is recognised under a new id.
    #[stored(sparse)]
    pub hostname: String,
    pub unknown: UnknownFields,
}

impl KnownDestinations {
    /// Returns the ID that `location` had on `node`, if a backup was written there.
    pub fn id_at(&self, location: &str, node: &NodeId) -> Option<&str> {
        let place = self.places.iter().find(|place| place.location == location && place.node == *node)?;
        Some(&place.id)
    }

    /// Passes the places of a node that is down or removed to the node that now has its name. A machine keeps its disks
    /// but gets a new id when it joins again, or when the swarm is restored on it.
    /// `hostnames` has the nodes that are not down.
    pub fn follow_machines(&mut self, hostnames: &BTreeMap<NodeId, String>) {
        let before = self.clone();
        for place in self.places.iter_mut().filter(|place| !place.node.is_empty()) {
            let mut namesakes = hostnames.iter().filter(|(_, hostname)| **hostname == place.hostname);
            let successor = namesakes.find(|(node, _)| before.id_at(&place.location, node).is_none());
            if let Some((node, hostname)) = hostnames.get_key_value(&place.node).or(successor) {
                place.node = node.clone();
                place.hostname = hostname.clone();
            }
        }
    }

    /// Records a destination. An empty ID does not replace one that is known.
    pub fn record(&mut self, new: KnownDestination) {
        match self.places.iter_mut().find(|place| place.location == new.location && place.node == new.node) {
            Some(_) if new.id.is_empty() => {}
            Some(place) => place.id = new.id,
            None => self.places.push(new),
        }
    }
}

/// The backups that limited identities request. They are apart from the plan's, so that an identity can neither delay a
/// scheduled backup nor hide its failure.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct IdentityBackups {
    /// The sequence number of the last request, and of the last one that has finished.
    pub requested: u64,
    pub served: u64,
    /// When the last of these backups began.
    pub began_at: Timestamp,
    /// Why it has failed. Empty if it has succeeded.
    pub error: String,
    pub warning: String,
    pub unknown: UnknownFields,
}

/// The state of backups that belongs to the swarm as a whole.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct SwarmBackupStatus {
    /// Whether the swarm was restored, and makes no backups until the user confirms that it replaces the original.
    pub is_paused: bool,
    /// When the user last confirmed that. Earlier backups are another swarm's, and never expire.
    pub resumed_at: Timestamp,
    /// Those of the swarm's own plan.
    pub destinations: KnownDestinations,
    /// Those of removed services, by name, until a service of that name has backups again.
    #[stored(sparse)]
    pub of_removed_services: BTreeMap<String, KnownDestinations>,
    pub unknown: UnknownFields,
}

/// The outcome of the last backup of the swarm itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Stored)]
pub struct SwarmBackupOutcome {
    /// Empty if the backup has succeeded.
    pub swarm_backup_error: String,
    pub unknown: UnknownFields,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_node_has_its_own_destination_and_an_older_node_erases_no_id() {
        let mut known = KnownDestinations::default();
        for (node, id) in [("n1", ""), ("n1", "first"), ("n1", ""), ("n2", "second")] {
            let (location, node, id) = ("/mnt/db".into(), node.into(), id.into());
            known.record(KnownDestination { location, node, id, ..KnownDestination::default() });
        }
        let ids = ["n1", "n2", "n3"].map(|node| known.id_at("/mnt/db", &node.into()));
        assert_eq!(ids, [Some("first"), Some("second"), None]);
        assert_eq!(known.id_at("/mnt/web", &"n1".into()), None);
    }
}
