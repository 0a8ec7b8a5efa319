//! Decides which rows a restored swarm cannot be blamed for missing: those in a copy that its backup does not name and
//! that no node has reported to it.

use super::{Copy, Storage};
use crate::world::World;
use skep_cluster::{Object, Store, Write};
use skep_model::node::Node;
use skep_model::task::{Task, TaskState};

impl Storage {
    /// Notes the volumes that have gone on in another copy since `backup` was made.
    pub(super) fn note_missed_rows(&mut self, world: &World, backup: &Store) {
        // A failover that has lost no row must not excuse a later loss.
        let given_up = std::mem::take(&mut self.given_up);
        self.given_up = given_up.into_iter().filter(|name| !self.is_recorded(&world.raft.truth, name)).collect();
        let missed = self.acknowledged.keys().filter(|name| !self.is_recorded(backup, name));
        self.missed_by_backup = missed.cloned().collect();
        // The tasks of the backup start or run on before any node can report.
        let containers = || world.nodes.iter().flat_map(|node| node.agent.containers());
        let still_runs = |task: &Task| containers().any(|container| container.task.id == task.id);
        let may_start =
            |task: &Task| task.status.state < TaskState::Running && world.number_of(&task.node_id).is_some();
        for task in backup.tasks().filter(|task| may_start(task) || still_runs(task)) {
            self.excuse_if_blind(backup, task);
        }
    }

    /// Whether `backup` names a copy that lacks rows, and that its node has not marked as stale.
    pub(super) fn is_misleading(&self, backup: &Store) -> bool {
        backup
            .volumes()
            .filter(|record| self.acknowledged.contains_key(&record.name) && !self.is_recorded(backup, &record.name))
            .any(|record| {
                let mut copies = self.disks.iter().filter_map(|disk| disk.get(&record.name));
                copies.any(|copy| copy.created == record.copy && !copy.stale_since.is_set())
            })
    }

    /// Gives up the rows that `snapshot` cannot know of, if a plan assigns a task that needs them.
    pub fn excuse_blind_assignments(&mut self, snapshot: &Store, writes: &[Write]) {
        let missed = std::mem::take(&mut self.missed_by_backup);
        self.missed_by_backup = missed.into_iter().filter(|name| !self.is_recorded(snapshot, name)).collect();
        for write in writes {
            if let Write::Put { object: Object::Task(task), .. } = write
                && task.status.state == TaskState::Assigned
            {
                self.excuse_if_blind(snapshot, task);
            }
        }
    }

    fn excuse_if_blind(&mut self, store: &Store, task: &Task) {
        for name in task.volumes.keys().filter(|_| task.should_run()) {
            if self.missed_by_backup.contains(name) && !store.nodes().any(|node| self.is_listed(node, name)) {
                self.given_up.insert(name.clone());
            }
        }
    }

    fn is_recorded(&self, store: &Store, name: &str) -> bool {
        self.complete_copies(name).any(|copy| store.volumes_by_name(name).any(|record| record.copy == copy.created))
    }

    fn is_listed(&self, node: &Node, name: &str) -> bool {
        node.copies
            .get(name)
            .is_some_and(|listed| self.complete_copies(name).any(|copy| copy.created == listed.created))
    }

    /// Lists the copies of a volume that have its last acknowledged row.
    fn complete_copies(&self, name: &str) -> impl Iterator<Item = &Copy> {
        let last_row = self.acknowledged.get(name);
        self.disks.iter().filter_map(move |disk| disk.get(name)).filter(move |copy| Some(&copy.last_row) == last_row)
    }
}
