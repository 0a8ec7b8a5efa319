//! Standbys of the databases: the mirrors on the nodes' disks, and the leader's jobs that update, promote and dispose of
//! them. Failovers are manual here; [`crate::leases`] simulates the automatic ones.

use super::{Copy, Storage, reach};
use crate::sabotage::Sabotage;
use crate::step::Step;
use crate::world::World;
use skep_cluster::standbys::{self, MirrorFate};
use skep_cluster::store::Store;
use skep_cluster::{Write, edit};
use skep_model::standby::{FailoverStep, Standby, StandbySnapshot};
use skep_model::volume_mirror::{MirrorContent, MirrorStatus, NewerCopy, PromotionResponse, VolumeCopies};
use skep_model::{Result, Timestamp};
use std::collections::BTreeMap;

/// Chances per tick. A first copy takes long, so that faults strike while there is only an older one.
const FIRST_ROUND_PER_MILLE: u32 = 25;
const JOB_PER_MILLE: u32 = 150;

/// The last complete round of a standby on a node.
#[derive(Debug, Clone, Default)]
pub(super) struct Mirror {
    volumes: BTreeMap<String, Copy>,
    taken_at: Timestamp,
    /// The volumes that a failover has made of it.
    promoted: Option<VolumeCopies>,
}

impl Mirror {
    /// Whether it has all volumes of `standby`, and has not been used up.
    pub(super) fn can_replace(&self, standby: &Standby) -> bool {
        let has = |(name, created): (&String, &Timestamp)| {
            self.volumes.get(name).is_some_and(|copy| copy.created == *created)
        };
        self.promoted.is_none() && standby.volumes.iter().all(has)
    }

    fn status(&self, id: &str) -> MirrorStatus {
        let content = MirrorContent {
            volumes: self.volumes.iter().map(|(name, copy)| (name.clone(), copy.created)).collect(),
            is_complete: true,
            is_promoted: self.promoted.is_some(),
        };
        let promotion = if self.promoted.is_some() { id.to_owned() } else { String::new() };
        MirrorStatus { taken_at: self.taken_at, promotion, content: Some(content) }
    }
}

impl Storage {
    pub(super) fn run_standby_jobs(&mut self, world: &mut World, leader: usize, store: &Store) {
        for standby in store.standbys().filter(|standby| !standbys::is_replaced(store, standby)) {
            let chance = if standby.snapshot.is_some() || world.healed { JOB_PER_MILLE } else { FIRST_ROUND_PER_MILLE };
            if !self.dice.chance(chance) {
                continue;
            }
            let writes = match standby.failover_step(standbys::is_primary_ready(store, standby)) {
                Some(FailoverStep::Cancel) => Some(edit::update_standby(store, standby, &Standby::cancel_failover)),
                Some(FailoverStep::Execute) => self.fail_over(world, leader, store, standby),
                None if standbys::should_replicate(store, standby) => self.replicate(world, leader, store, standby),
                None if world.steps.contains(&Step::Restore) => self.read_snapshot_time(world, leader, store, standby),
                None => None,
            };
            propose(world, leader, writes);
        }
        for (node, id) in standbys::unused_mirrors(store) {
            if let Some(node) = reach(world, leader, &node)
                && self.dice.chance(JOB_PER_MILLE)
            {
                let writes = self.dispose(world, leader, store, (node, &id));
                propose(world, leader, writes);
            }
        }
    }

    fn replicate(
        &mut self,
        world: &mut World,
        leader: usize,
        store: &Store,
        standby: &Standby,
    ) -> Option<Result<Vec<Write>>> {
        let source = reach(world, leader, &standby.primary)?;
        let target = reach(world, leader, &standby.node)?;
        let mut volumes = BTreeMap::new();
        for (name, created) in &standby.volumes {
            volumes.insert(name.clone(), self.disks[source].get(name).filter(|copy| copy.created == *created)?.clone());
        }
        let taken_at = world.clock(leader);
        world.steps.insert(Step::StandbyRound);
        self.mirrors[target].insert(standby.id.0.clone(), Mirror { volumes, taken_at, promoted: None });
        let snapshot = StandbySnapshot { taken_at, ..StandbySnapshot::default() };
        Some(edit::update_standby(store, standby, &|standby| standby.record_round(snapshot.clone())))
    }

    /// Stores the time of the mirror's last round while the primary is lost. A restored store has an earlier one.
    fn read_snapshot_time(
        &self,
        world: &World,
        leader: usize,
        store: &Store,
        standby: &Standby,
    ) -> Option<Result<Vec<Write>>> {
        let node = reach(world, leader, &standby.node).filter(|_| standbys::is_primary_lost(store, standby))?;
        let mirror = self.mirrors[node].get(standby.id.as_str()).filter(|mirror| mirror.can_replace(standby))?;
        Some(edit::update_standby(store, standby, &|standby| standby.advance_snapshot(mirror.taken_at)))
    }

    fn fail_over(
        &mut self,
        world: &mut World,
        leader: usize,
        store: &Store,
        standby: &Standby,
    ) -> Option<Result<Vec<Write>>> {
        let (node, _) = standbys::failover_copy(store, standby)?;
        let target = reach(world, leader, &node.id)?;
        if standbys::failover_obstacle(store, standby).is_some() {
            return None;
        }
        let mut mirror = self.mirrors[target].get(standby.id.as_str())?.clone();
        if mirror.promoted.is_none() {
            let mut made = VolumeCopies::new();
            for (name, content) in &mut mirror.volumes {
                let in_the_way = self.disks[target].remove(name);
                self.kept_aside.extend(in_the_way);
                let copy = self.ensure(target, name);
                copy.take_rows_of(content);
                // The files are moved, not copied.
                content.last_row = 0;
                made.insert(name.clone(), copy.created);
            }
            mirror.promoted = Some(made);
            world.steps.insert(Step::Promotion);
            self.mirrors[target].insert(standby.id.0.clone(), mirror.clone());
        }
        self.given_up.extend(standby.volumes.keys().cloned());
        let promoted = PromotionResponse { volumes: mirror.promoted?, taken_at: mirror.taken_at };
        Some(edit::complete_failover(store, standby, &promoted, world.clock(leader)))
    }

    fn dispose(
        &mut self,
        world: &mut World,
        leader: usize,
        store: &Store,
        (node, id): (usize, &str),
    ) -> Option<Result<Vec<Write>>> {
        let status = self.mirrors[node].get(id)?.status(id);
        let node_id = world.nodes[node].id.clone();
        let fate = match world.sabotage {
            Some(Sabotage::DeleteUnmentioned) => MirrorFate::Delete("the store does not mention it"),
            Some(Sabotage::DeleteAfterRestore) if world.steps.contains(&Step::Restore) => {
                MirrorFate::Delete("the backup does not mention it")
            }
            _ => standbys::decide_mirror_fate(store, &node_id, id, &status),
        };
        world.note(format_args!("mirror {id} on node {node}: {fate:?}"));
        let is_deleted = match fate {
            MirrorFate::Wait => return None,
            MirrorFate::Adopt => {
                world.steps.insert(Step::AdoptedMirror);
                let adopt = |standby: &mut Standby| standby.adopt_copy(node_id.clone(), status.taken_at);
                return Some(edit::update_standby(store, store.standby(id)?, &adopt));
            }
            MirrorFate::KeepAside => false,
            MirrorFate::Delete(_) => true,
            MirrorFate::DeleteOnceConfirmed(copies) => {
                let answers: Option<Vec<bool>> = copies.iter().map(|copy| self.confirm(world, leader, copy)).collect();
                !answers?.contains(&false)
            }
        };
        let mirror = self.mirrors[node].remove(id)?;
        world.steps.insert(Step::DisposedMirror);
        let is_unwanted = store.standby(id).is_some_and(|standby| standby.unwanted_since.is_set());
        for (name, copy) in mirror.volumes {
            if !is_deleted {
                self.kept_aside.push(copy);
            } else if !(self.removed_by_user.contains(&copy.origin) && is_unwanted) {
                self.require_other_copy(world, &name, &copy);
            }
        }
        None
    }

    /// Asks a node whether it has a copy. Returns `None` if it does not respond.
    pub(super) fn confirm(&self, world: &World, leader: usize, copy: &NewerCopy) -> Option<bool> {
        let node = reach(world, leader, &copy.node)?;
        let is_it = |found: &Copy| found.created == copy.created || !copy.created.is_set();
        Some(self.disks[node].get(&copy.name).is_some_and(is_it))
    }

    /// Records a loss unless a node that is up still has all rows of a copy that the swarm has just deleted by itself.
    pub(super) fn require_other_copy(&mut self, world: &World, name: &str, deleted: &Copy) {
        let up = || (0..world.nodes.len()).filter(|node| world.nodes[*node].up && !world.nodes[*node].removed);
        let volumes = up().flat_map(|node| self.disks[node].values());
        let mirrored = up().flat_map(|node| self.mirrors[node].values()).flat_map(|mirror| mirror.volumes.values());
        let mut others = volumes.chain(mirrored).chain(&self.kept_aside);
        if deleted.last_row > 0
            && !others.any(|copy| copy.origin == deleted.origin && copy.last_row >= deleted.last_row)
        {
            self.loss
                .get_or_insert_with(|| format!("the last copy of {name} up to row {} is deleted", deleted.last_row));
        }
    }
}

fn propose(world: &mut World, leader: usize, writes: Option<Result<Vec<Write>>>) {
    if let Some(writes) = writes {
        world.propose_edit(leader, "standby", writes);
    }
}
