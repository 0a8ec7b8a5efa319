//! The administrator of the machines: backs the swarm up, restores it after all managers are lost, and lets machines
//! leave and join again.

use super::Storage;
use crate::dice::Dice;
use crate::step::Step;
use crate::world::World;
use skep_cluster::{Store, edit};
use skep_model::node::NodeState;
use std::collections::BTreeMap;

/// Share of the runs in which the swarm is restored.
const RESTORE_PER_MILLE: u32 = 850;
/// Share of the lost managers whose disks are lost too.
const LOST_DISK_PER_MILLE: u32 = 300;
/// Chances per tick.
const LEAVE_PER_MILLE: u32 = 8;
const NODE_REMOVAL_PER_MILLE: u32 = 5;
/// How long the swarm is left to itself after the faults have ended and all machines are back.
const SETTLING_MS: u64 = 10_000;

pub struct Recovery {
    dice: Dice,
    backup_at_ms: u64,
    restore_at_ms: Option<u64>,
    backup: Option<Store>,
    /// Whether a database's node is still to leave after the backup, so that the backup misses a failover.
    provokes_failover: bool,
    /// When each machine that the store does not know joins again, by its number.
    join_at_ms: BTreeMap<usize, u64>,
    disturbed_at_ms: u64,
}

impl Recovery {
    pub fn new(seed: u64) -> Self {
        let mut dice = Dice::new(seed, "recovery");
        let backup_at_ms = dice.between(5_000, 60_000);
        let restore_at_ms = dice.chance(RESTORE_PER_MILLE).then(|| dice.between(backup_at_ms, 115_000));
        Self {
            provokes_failover: dice.chance(600),
            dice,
            backup_at_ms,
            restore_at_ms,
            backup: None,
            join_at_ms: BTreeMap::new(),
            disturbed_at_ms: 0,
        }
    }

    /// Whether the swarm has had the time to do all that needs no person.
    pub fn has_settled(&self, world: &World) -> bool {
        world.now_ms >= self.disturbed_at_ms + SETTLING_MS
    }

    pub fn tick(&mut self, world: &mut World, storage: &mut Storage) {
        if !world.healed || !are_node_states_true(world) {
            self.disturbed_at_ms = world.now_ms;
        }
        if self.backup.is_none() && world.now_ms >= self.backup_at_ms {
            world.note(format_args!("the swarm is backed up"));
            self.backup = Some(world.raft.truth.clone());
        }
        // The worst time for a restore is too short to be hit by chance.
        let is_worst_time = self.backup.as_ref().is_some_and(|backup| storage.is_misleading(backup));
        if self.restore_at_ms.take_if(|at| *at <= world.now_ms || is_worst_time).is_some() {
            self.restore(world, storage);
        }
        let Some(leader) = world.acting_leader() else { return };
        self.join_outsiders(world, storage, leader);
        if !world.healed && self.dice.chance(LEAVE_PER_MILLE) {
            let node = self.dice.below(world.nodes.len());
            let_worker_leave(world, storage, node);
        }
        if !world.healed
            && self.provokes_failover
            && self.backup.is_some()
            && let Some(node) = find_worker_with_standby(world)
        {
            self.provokes_failover = false;
            let_worker_leave(world, storage, node);
        }
        if !world.healed && self.dice.chance(NODE_REMOVAL_PER_MILLE) {
            let store = world.managers[leader].store.clone();
            if let Some(former) = store.nodes().find(|node| world.number_of(&node.id).is_none()) {
                world.propose_edit(leader, "node rm", edit::remove_node(&store, &former.id, false));
            }
        }
    }

    fn restore(&mut self, world: &mut World, storage: &mut Storage) {
        let backup = self.backup.clone().expect("the backup is due before the restore");
        let node = self.choose_new_manager(world, storage);
        storage.note_missed_rows(world, &backup);
        if !storage.missed_by_backup.is_empty() {
            world.steps.insert(Step::RestoreMissesRows);
        }
        for lost in 0..world.nodes.len() {
            if lost != node && world.manager_on(lost).is_some() && self.dice.chance(LOST_DISK_PER_MILLE) {
                world.note(format_args!("node {lost} loses its disk"));
                storage.disks[lost].clear();
                storage.mirrors[lost].clear();
            }
        }
        storage.may_lack_service = true;
        world.restore(backup, node);
    }

    fn choose_new_manager(&mut self, world: &mut World, storage: &mut Storage) -> usize {
        let with_mirror = storage.mirrors.iter().position(|mirrors| !mirrors.is_empty());
        if let Some(node) = with_mirror.filter(|_| self.dice.chance(500)) {
            world.steps.insert(Step::RestoreOnStandby);
            return node;
        }
        if self.dice.chance(500) {
            return self.dice.below(world.nodes.len());
        }
        world.steps.insert(Step::RestoreOnNewMachine);
        storage.disks.push(BTreeMap::new());
        storage.mirrors.push(BTreeMap::new());
        world.add_machine()
    }

    /// Brings back the machines that have left, were managers before the restore, or joined after the backup.
    fn join_outsiders(&mut self, world: &mut World, storage: &Storage, leader: usize) {
        for node in 0..world.nodes.len() {
            if world.raft.truth.node(world.nodes[node].id.as_str()).is_some() {
                self.join_at_ms.remove(&node);
                continue;
            }
            let at = *self.join_at_ms.entry(node).or_insert_with(|| world.now_ms + self.dice.between(4_000, 35_000));
            if world.now_ms < at || !world.nodes[node].up {
                continue;
            }
            self.join_at_ms.remove(&node);
            if !world.nodes[node].removed {
                world.leave(node);
            }
            world.join(leader, node);
            if !storage.disks[node].is_empty() {
                world.steps.insert(Step::JoinWithVolumes);
            }
        }
    }
}

/// Finds a worker whose volumes have a complete standby.
fn find_worker_with_standby(world: &World) -> Option<usize> {
    let complete = world.raft.truth.standbys().filter(|standby| standby.snapshot.is_some());
    complete.filter_map(|standby| world.number_of(&standby.primary)).find(|node| world.manager_on(*node).is_none())
}

fn let_worker_leave(world: &mut World, storage: &Storage, node: usize) {
    if world.manager_on(node).is_none() && world.nodes[node].up && !world.nodes[node].removed {
        world.leave(node);
        if !storage.disks[node].is_empty() {
            world.steps.insert(Step::LeaveWithVolumes);
        }
    }
}

/// Whether every machine is a ready node, and the nodes that they were before are down.
fn are_node_states_true(world: &World) -> bool {
    let store = &world.raft.truth;
    let true_state = |id| if world.number_of(id).is_some() { NodeState::Ready } else { NodeState::Down };
    world.nodes.iter().all(|node| store.node(node.id.as_str()).is_some())
        && store.nodes().all(|node| node.status.state == true_state(&node.id))
}
