//! Databases on the nodes' disks: the volumes, the rows that tasks write to them, and the parts of agent and leader
//! that report, move and mark volumes. A world has either this with its [`operator`], or the general load.
//!
//! The simulated agent does not wait for stopping tasks as the real one does, so the planner alone must keep writers
//! apart. The exception is a task that a restored store does not know.

pub mod deploys;
mod lost_volumes;
mod missed_rows;
pub mod operator;
pub mod recovery;
mod standbys;

use crate::dice::Dice;
use crate::net::Host;
use crate::raft::Origin;
use crate::sabotage::Sabotage;
use crate::step::Step;
use crate::workload::Workload;
use crate::world::World;
use skep_cluster::standbys::find_copy_kept_by_move;
use skep_cluster::store::Store;
use skep_cluster::{edit, volumes};
use skep_model::Timestamp;
use skep_model::id::NodeId;
use skep_model::node::Node;
use skep_model::node_images_and_volumes::NodeImagesAndVolumes;
use skep_model::task::{Task, TaskState};
use skep_model::volume::{VolumeCopy, VolumeMove, VolumeMovePhase};
use skep_model::volume_mounts::SlotVolumeMounts;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub const VOLUME_BYTES: u64 = 1 << 30;
/// Chances per tick.
const REPORT_PER_MILLE: u32 = 400;
const MOVE_STEP_PER_MILLE: u32 = 200;
/// Chance that a step of a move fails.
const MOVE_FAILS_PER_MILLE: u32 = 150;

/// A volume on a node.
#[derive(Debug, Clone, Default)]
pub struct Copy {
    pub created: Timestamp,
    /// The number of the last row that was written to it; 0 if it is empty.
    pub last_row: u64,
    stale_since: Timestamp,
    /// Id of the move that brought it.
    moved_by: String,
    /// The replica that has mounted it last.
    used_by: String,
    /// The creation time of the empty volume from which its rows descend.
    origin: Timestamp,
}

impl Copy {
    fn take_rows_of(&mut self, other: &Self) {
        self.last_row = other.last_row;
        self.origin = other.origin;
    }
}

pub struct Storage {
    /// By the number of the node.
    pub disks: Vec<BTreeMap<String, Copy>>,
    /// By the number of the node, and the id of the standby.
    mirrors: Vec<BTreeMap<String, standbys::Mirror>>,
    /// Copies that have become volumes under other names.
    kept_aside: Vec<Copy>,
    /// The origins of the copies that the operator has removed.
    removed_by_user: BTreeSet<Timestamp>,
    /// The last row that was acknowledged, by the volume's name.
    pub acknowledged: BTreeMap<String, u64>,
    /// Volumes whose rows the operator has given up.
    pub given_up: BTreeSet<String>,
    /// A task has written to a volume that lacked acknowledged rows, or the last copy of some rows was deleted.
    pub loss: Option<String>,
    /// A node that has no room for a volume that is moved.
    pub full_node: Option<usize>,
    /// Volumes whose last rows are in another copy than the one that the restored store names.
    missed_by_backup: BTreeSet<String>,
    /// A service was removed or the swarm restored, and no database was created since. A volume that is removed
    /// meanwhile is given up.
    may_lack_service: bool,
    counter: u64,
    dice: Dice,
}

impl Storage {
    pub fn new(seed: u64, nodes: usize) -> Self {
        let mut dice = Dice::new(seed, "storage");
        Self {
            disks: vec![BTreeMap::new(); nodes],
            mirrors: vec![BTreeMap::new(); nodes],
            kept_aside: Vec::new(),
            removed_by_user: BTreeSet::new(),
            acknowledged: BTreeMap::new(),
            given_up: BTreeSet::new(),
            loss: None,
            full_node: dice.chance(400).then(|| dice.below(nodes)),
            missed_by_backup: BTreeSet::new(),
            may_lack_service: true,
            counter: 0,
            dice,
        }
    }

    /// Returns the copy of a volume on a node, creating an empty one if there is none.
    pub fn ensure(&mut self, node: usize, name: &str) -> &mut Copy {
        self.counter += 1;
        let created = Timestamp(self.counter as i64);
        self.disks[node].entry(name.to_owned()).or_insert_with(|| Copy { created, origin: created, ..Copy::default() })
    }

    pub fn tick(&mut self, world: &mut World) {
        for node in 0..world.nodes.len() {
            self.run_containers(world, node);
            self.check_copies(world, node);
        }
        let Some(leader) = world.acting_leader() else { return };
        let store = world.managers[leader].store.clone();
        for node in 0..world.nodes.len() {
            if is_reachable(world, leader, node) && (world.healed || self.dice.chance(REPORT_PER_MILLE)) {
                self.report(world, leader, &store, node);
            }
        }
        for from in store.nodes() {
            for moving in &from.moves {
                if self.dice.chance(MOVE_STEP_PER_MILLE) {
                    self.advance(world, leader, &store, from, moving);
                }
            }
        }
        self.run_standby_jobs(world, leader, &store);
        for mark in volumes::pending_volume_stale_flag_updates(&store) {
            let Some(node) = reach(world, leader, &mark.node) else { continue };
            let copy = self.disks[node].get_mut(&mark.volume).filter(|copy| copy.created == mark.created);
            if let Some(copy) = copy {
                copy.stale_since = mark.stale_since;
            }
        }
    }

    /// Containers create their volumes, and those that run write a row to each.
    fn run_containers(&mut self, world: &World, node: usize) {
        let own = &world.nodes[node];
        for container in own.agent.containers() {
            let task = &container.task;
            if own.conditions.refused_tasks.contains(task.id.as_str()) && !container.running {
                continue;
            }
            for name in SlotVolumeMounts::for_task(task).volume_names() {
                let copy = self.ensure(node, &name);
                copy.used_by = task.slot_name();
                let last_row = copy.last_row;
                if container.running {
                    self.write_row(world, task, (node, &name), last_row);
                }
            }
        }
    }

    fn write_row(&mut self, world: &World, task: &Task, (node, name): (usize, &str), last_row: u64) {
        let acknowledged = self.acknowledged.get(name).copied().unwrap_or(0);
        // A task that was given up before it ever ran gets no requests, even if its node still starts it.
        let is_withdrawn = |task: &Arc<Task>| task.desired_state >= TaskState::Shutdown;
        let store = &world.raft.truth;
        if last_row == 0
            && store.task(task.id.as_str()).is_none_or(is_withdrawn)
            && store.volumes_by_name(name).all(|record| record.node != task.node_id)
        {
            return;
        }
        if last_row != acknowledged {
            // A replaced task gets no more requests, even if it has not been told to stop yet.
            if !world.raft.truth.task(task.id.as_str()).is_some_and(|task| task.is_active()) {
                return;
            }
            if !self.given_up.remove(name) {
                let task = task.container_name();
                let text =
                    format!("task {task} runs on a copy of {name} that ends at row {last_row}, not {acknowledged}");
                self.loss.get_or_insert(text);
            }
        }
        self.counter += 1;
        let row = self.counter;
        self.ensure(node, name).last_row = row;
        self.acknowledged.insert(name.to_owned(), row);
    }

    /// Does the agent's checks before a start: the copy is the chosen one, and a new one has been reported.
    fn check_copies(&self, world: &mut World, node: usize) {
        let mut refused = BTreeSet::new();
        let mut delayed = BTreeSet::new();
        let stored = world.raft.truth.node(world.nodes[node].id.as_str());
        for task in world.nodes[node].agent.tasks() {
            for (name, chosen) in &task.volumes {
                let copy = self.disks[node].get(name);
                let is_other = chosen.is_set() && copy.is_none_or(|copy| copy.created != *chosen);
                if is_other || copy.is_some_and(|copy| copy.stale_since.is_set()) {
                    refused.insert(task.id.0.clone());
                } else if (!chosen.is_set() && !stored.is_some_and(|stored| stored.volumes.contains(name)))
                    || has_forgotten_writer(world, node, name)
                {
                    delayed.insert(task.id.0.clone());
                }
            }
        }
        let conditions = &mut world.nodes[node].conditions;
        conditions.refused_tasks = refused;
        conditions.delayed_tasks = delayed;
    }

    fn report(&self, world: &mut World, leader: usize, store: &Store, node: usize) {
        // A node's first session begins only when its description is stored.
        let is_described =
            store.node(world.nodes[node].id.as_str()).is_some_and(|node| !node.description.hostname.is_empty());
        if world.workload == Workload::Recovery && !is_described {
            return;
        }
        let describe = |(name, copy): (&String, &Copy)| {
            let copy = VolumeCopy {
                created: copy.created,
                size_bytes: Some(VOLUME_BYTES),
                has_content: copy.last_row > 0,
                stale_since: copy.stale_since,
                ..VolumeCopy::default()
            };
            (name.clone(), copy)
        };
        let has_details = world.sabotage != Some(Sabotage::TrustTheName);
        let report = NodeImagesAndVolumes {
            volumes: self.disks[node].keys().cloned().collect(),
            copies: self.disks[node].iter().filter(|_| has_details).map(describe).collect(),
            volume_users: self.disks[node].iter().map(|(name, copy)| (name.clone(), copy.used_by.clone())).collect(),
            mirrors: self.mirrors[node].keys().cloned().collect(),
            volume_space_bytes: Some(if self.full_node == Some(node) { VOLUME_BYTES / 2 } else { 100 * VOLUME_BYTES }),
            ..NodeImagesAndVolumes::default()
        };
        let id = &world.nodes[node].id;
        let mut writes = edit::record_node_volumes(store, id, &report).unwrap_or_default();
        writes.extend(volumes::disk_restore::record_first_report(store, id, &report));
        if !writes.is_empty() {
            world.propose(leader, writes, false, Origin::Fact);
        }
    }

    /// Does the leader's work for the present phase of a move.
    fn advance(&mut self, world: &mut World, leader: usize, store: &Store, from: &Arc<Node>, moving: &VolumeMove) {
        let ends = reach(world, leader, &from.id).zip(reach(world, leader, &moving.to));
        let working_ends = ends.filter(|_| world.healed || !self.dice.chance(MOVE_FAILS_PER_MILLE));
        let next = match (moving.phase, working_ends) {
            (VolumeMovePhase::Copying | VolumeMovePhase::Stopping, None) => VolumeMovePhase::Failed,
            (VolumeMovePhase::Copying, Some((source, target))) => {
                if world.sabotage == Some(Sabotage::NoLastPass) {
                    self.copy(moving, from, source, target);
                }
                VolumeMovePhase::Stopping
            }
            (VolumeMovePhase::Stopping, Some((source, target))) => {
                let is_running = |task: &Arc<Task>| {
                    !task.status.state.is_terminal() && volumes::are_volumes_leaving_node(task, from)
                };
                if store.tasks_of_node(from.id.as_str()).any(is_running)
                    || moving.volumes.iter().any(|name| has_forgotten_writer(world, source, name))
                {
                    return;
                }
                if world.sabotage != Some(Sabotage::NoLastPass) && !self.copy(moving, from, source, target) {
                    VolumeMovePhase::Failed
                } else if self.is_reported(store, moving, target) {
                    VolumeMovePhase::Removing
                } else {
                    return;
                }
            }
            (VolumeMovePhase::Failed, _) => return self.remove_leftovers(world, leader, store, from, moving),
            (VolumeMovePhase::Removing, _) => {
                self.remove_leftovers(world, leader, store, from, moving);
                let Some((source, _)) = ends else { return };
                // A copy that is still there has no confirmed successor, and stays.
                let stays = |name: &String| self.disks[source].contains_key(name) && !is_mounted(world, source, name);
                if moving.volumes.iter().any(stays) {
                    let ended = edit::advance_volume_move(store, &from.id, moving, (None, ""), world.clock(leader));
                    ended.into_iter().for_each(|writes| world.propose(leader, writes, false, Origin::Fact));
                }
                return;
            }
        };
        let now = world.clock(leader);
        if let Ok(writes) = edit::advance_volume_move(store, &from.id, moving, (Some(next), "it failed"), now) {
            world.propose(leader, writes, false, Origin::Fact);
        }
    }

    /// Returns whether the source has the copies that it has reported, and the target no others of their names.
    fn copy(&mut self, moving: &VolumeMove, from: &Node, source: usize, target: usize) -> bool {
        for name in &moving.volumes {
            let is_in_the_way = self.disks[target].get(name).is_some_and(|copy| copy.moved_by != moving.id);
            let is_expected = |copy: &&Copy| from.copies.get(name).is_none_or(|listed| listed.created == copy.created);
            let original = self.disks[source].get(name).filter(is_expected).filter(|_| !is_in_the_way);
            let Some(original) = original.cloned() else { return false };
            let copy = self.ensure(target, name);
            copy.take_rows_of(&original);
            copy.moved_by.clone_from(&moving.id);
        }
        true
    }

    fn is_reported(&self, store: &Store, moving: &VolumeMove, target: usize) -> bool {
        let Some(node) = store.node(moving.to.as_str()) else { return false };
        moving.volumes.iter().all(|name| {
            let created = self.disks[target].get(name).map(|copy| copy.created);
            node.volumes.contains(name) && node.copies.get(name).is_none_or(|copy| Some(copy.created) == created)
        })
    }

    /// Removes the copies that a move which has ended no longer needs, as far as the other node confirms its own.
    fn remove_leftovers(&mut self, world: &World, leader: usize, store: &Store, from: &Node, moving: &VolumeMove) {
        let has_failed = moving.phase == VolumeMovePhase::Failed;
        let Some(node) = reach(world, leader, if has_failed { &moving.to } else { &from.id }) else { return };
        for name in moving.volumes.iter().filter(|name| !is_mounted(world, node, name)) {
            let kept = find_copy_kept_by_move(store, &from.id, moving, name);
            let is_confirmed = kept.is_some_and(|kept| self.confirm(world, leader, &kept) == Some(true));
            let is_leftover = self.disks[node].get(name).is_some_and(|copy| !has_failed || copy.moved_by == moving.id);
            if is_confirmed
                && is_leftover
                && let Some(deleted) = self.disks[node].remove(name)
            {
                self.require_other_copy(world, name, &deleted);
            }
        }
    }

    /// Removes the chosen volumes of a node at the operator's request, but those that a container has.
    pub fn remove_unused(
        &mut self,
        world: &World,
        leader: usize,
        node: usize,
        is_chosen: &dyn Fn(&str, &Copy) -> bool,
    ) {
        if is_reachable(world, leader, node) {
            let is_removed = |name: &String, copy: &mut Copy| is_chosen(name, copy) && !is_mounted(world, node, name);
            self.removed_by_user.extend(self.disks[node].extract_if(.., is_removed).map(|(_, copy)| copy.origin));
        }
    }
}

/// Returns the number of the node `id`, if the leader can reach it.
fn reach(world: &World, leader: usize, id: &NodeId) -> Option<usize> {
    world.number_of(id).filter(|node| is_reachable(world, leader, *node))
}

fn is_reachable(world: &World, leader: usize, node: usize) -> bool {
    world.nodes[node].up
        && world.managers[leader].sessions.contains_key(&node)
        && world.net.connected(Host::Manager(leader), Host::Node(node))
}

/// Whether a task that the restored store does not know still has the volume.
fn has_forgotten_writer(world: &World, node: usize, name: &str) -> bool {
    let is_forgotten_writer = |task: &Task| {
        world.raft.truth.task(task.id.as_str()).is_none()
            && SlotVolumeMounts::for_task(task).volume_names().contains(name)
    };
    world.steps.contains(&Step::Restore)
        && world.nodes[node].agent.containers().iter().any(|container| is_forgotten_writer(&container.task))
}

fn is_mounted(world: &World, node: usize, name: &str) -> bool {
    world.nodes[node]
        .agent
        .containers()
        .iter()
        .any(|container| SlotVolumeMounts::for_task(&container.task).volume_names().contains(name))
}
