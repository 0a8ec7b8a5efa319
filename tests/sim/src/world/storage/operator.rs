//! The operator of the databases: updates, renames, scales, constrains, drains and moves, makes mistakes with volumes,
//! and gives up data only when a service waits for it.

use super::{Storage, deploys, is_mounted, lost_volumes};
use crate::dice::Dice;
use crate::sabotage::Sabotage;
use crate::step::Step;
use crate::workload::Workload;
use crate::world::{TICK_MS, World};
use skep_cluster::standbys::is_primary_lost;
use skep_cluster::store::Store;
use skep_cluster::store_command::{ObjectKey, ObjectKind};
use skep_cluster::volumes::{self, VolumeCopyStatus};
use skep_cluster::{Object, Write, edit};
use skep_model::Result;
use skep_model::container::{Mount, MountKind};
use skep_model::node::{Availability, NodeSpec, NodeState};
use skep_model::service::{FailureAction, Service, ServiceMode, ServiceSpec, UpdateConfig, UpdateOrder};
use skep_model::standby::{FailoverCause, Standby};
use std::sync::Arc;
use std::time::Duration;

const REQUEST_PER_MILLE: u32 = 70;
/// A standby needs a database that is left alone for a while.
const CALM_REQUEST_PER_MILLE: u32 = 25;
/// A backup of the swarm needs a database from the start.
const FIRST_DATABASE_AT_MS: u64 = TICK_MS;
/// The kinds of services, with their volumes. At most one service of a kind exists, under changing names.
const KINDS: [(&str, &[&str]); 2] = [("db", &["data", "wal"]), ("parts", &["part-{{.Task.Slot}}"])];

pub struct Operator {
    dice: Dice,
    /// A volume was removed by mistake. Its service stays, so that the swarm must remember it.
    has_destroyed: bool,
    /// Whether the services get standbys.
    has_standbys: bool,
}

impl Operator {
    pub fn new(seed: u64, workload: Workload, sabotage: Option<Sabotage>) -> Self {
        let mut dice = Dice::new(seed, "standbys");
        let has_standbys = match (workload, sabotage) {
            (Workload::Recovery, _) => dice.chance(750),
            // Each planted bug needs either standbys or a busy operator.
            (_, Some(sabotage)) => sabotage == Sabotage::DeleteUnmentioned,
            (_, None) => dice.chance(500),
        };
        Self { dice: Dice::new(seed, "operator"), has_destroyed: false, has_standbys }
    }

    pub fn tick(&mut self, world: &mut World, storage: &mut Storage) {
        let Some(leader) = world.acting_leader() else { return };
        let store = world.managers[leader].store.clone();
        if world.workload == Workload::Recovery && world.now_ms == FIRST_DATABASE_AT_MS {
            let writes = self.create(world, storage, leader, &store, 0);
            world.propose_edit(leader, "operator: refused", writes);
            return;
        }
        let is_calm = self.has_standbys && !world.healed;
        let lost = store.standbys().find(|standby| is_calm && is_primary_lost(&store, standby));
        let is_alarmed = lost.is_some() && self.dice.chance(REQUEST_PER_MILLE);
        if !is_alarmed && !self.dice.chance(if is_calm { CALM_REQUEST_PER_MILLE } else { REQUEST_PER_MILLE }) {
            return;
        }
        let writes = match world.healed {
            true => repair(world, storage, leader, &store),
            false if is_alarmed => lost.and_then(|standby| self.act_on_standby(world, leader, &store, standby)),
            false => self.act(world, storage, leader, &store),
        };
        if let Some(writes) = writes {
            world.propose_edit(leader, "operator: refused", writes);
        }
    }

    fn act(
        &mut self,
        world: &mut World,
        storage: &mut Storage,
        leader: usize,
        store: &Store,
    ) -> Option<Result<Vec<Write>>> {
        let kind = self.dice.below(3) / 2;
        let Some(service) = service_of(store, kind) else {
            return Some(self.create(world, storage, leader, store, kind));
        };
        let now = world.clock(leader);
        let node = self.dice.below(world.nodes.len());
        let mut spec = service.spec.clone();
        let choice = self.dice.below(if self.has_standbys { 18 } else { 14 });
        world.note(format_args!("operator: action {choice} on {} and node {node}", service.spec.name));
        match choice {
            0..=2 => {
                spec.task.force_update += 1;
                spec.update = Some(self.update_config());
            }
            3 | 4 if !self.has_destroyed => {
                storage.may_lack_service = true;
                return Some(edit::remove_service(store, &service.id, now));
            }
            5 => spec.mode = ServiceMode::Replicated { replicas: self.dice.between(0, 1 + 2 * kind as u64) },
            6 => spec.task.placement.constraints = vec![format!("node.hostname==host{node}")],
            7 => spec.task.placement.constraints.clear(),
            8 | 9 => {
                let availability = if self.dice.chance(500) { Availability::Drain } else { Availability::Active };
                let node = store.node(world.nodes[node].id.as_str())?;
                let spec = NodeSpec { availability, ..node.spec.clone() };
                return Some(edit::update_node(store, &node.id, node.meta.version, spec));
            }
            10 => {
                let records: Vec<_> = store.volumes().collect();
                let record = self.dice.pick(&records)?;
                let to = world.nodes[node].id.clone();
                return Some(
                    edit::start_volume_move(store, &record.name, &record.node, &to, &mut world.ids)
                        .map(|(_, writes)| writes),
                );
            }
            // Mounting the volume on the wrong node creates an empty copy.
            11 if storage.acknowledged.contains_key("data") => {
                storage.ensure(node, "data");
                return None;
            }
            12 => return self.destroy(world, storage, leader, store),
            14..=17 => {
                let standbys: Vec<_> = store.standbys().collect();
                let standby = self.dice.pick(&standbys)?;
                return self.act_on_standby(world, leader, store, standby);
            }
            _ => return give_up(world, storage, leader, store, &mut self.dice),
        }
        Some(edit::update_service(store, &service.id, service.meta.version, spec, false, now))
    }

    fn act_on_standby(
        &mut self,
        world: &mut World,
        leader: usize,
        store: &Store,
        standby: &Standby,
    ) -> Option<Result<Vec<Write>>> {
        Some(match self.dice.below(4) {
            0 => {
                let node = store.node(standby.node.as_str())?;
                world.steps.insert(Step::DrainOfStandby);
                let spec = NodeSpec { availability: Availability::Drain, ..node.spec.clone() };
                edit::update_node(store, &node.id, node.meta.version, spec)
            }
            // A swarm that is restored from an older backup does not know the standby.
            1 if world.workload == Workload::Databases => {
                let key = ObjectKey::new(ObjectKind::Standby, standby.id.as_str());
                Ok(vec![Write::Remove { key, expected: standby.meta.version }])
            }
            _ => edit::begin_failover(store, standby.id.as_str(), FailoverCause::Manual, world.clock(leader)),
        })
    }

    fn update_config(&mut self) -> UpdateConfig {
        let order = if self.dice.chance(500) { UpdateOrder::StartFirst } else { UpdateOrder::StopFirst };
        UpdateConfig { order, failure_action: FailureAction::Continue, ..UpdateConfig::default() }
    }

    fn create(
        &mut self,
        world: &mut World,
        storage: &mut Storage,
        leader: usize,
        store: &Store,
        kind: usize,
    ) -> Result<Vec<Write>> {
        let (prefix, volumes) = KINDS[kind];
        let mut spec = ServiceSpec { name: format!("{prefix}{}", self.dice.below(3)), ..ServiceSpec::default() };
        spec.task.container.image = "good".into();
        spec.task.restart.delay = Duration::from_secs(1);
        spec.update = Some(self.update_config());
        let mount = |name: &&str| Mount {
            kind: MountKind::Volume,
            source: (*name).into(),
            target: format!("/{}", &name[..3]),
            ..Mount::default()
        };
        spec.task.container.mounts = volumes.iter().map(mount).collect();
        if world.sabotage == Some(Sabotage::OverlapWriters) {
            spec.labels.insert("skep.volumes".into(), "shared".into());
        }
        if world.workload == Workload::Recovery && kind == 0 {
            deploys::add_to_granted_stack(&mut spec);
        }
        if self.has_standbys {
            spec.labels.insert("skep.standby".into(), "1".into());
        }
        let now = world.clock(leader);
        let (_, mut writes) = edit::create_service(store, spec, now, &mut world.ids)?;
        // Of two requests that are under way at once, only one can take effect.
        if !writes.iter().any(|write| matches!(write, Write::Put { object: Object::Cluster(_), .. })) {
            writes.extend(store.cluster().map(|cluster| Write::put(Object::Cluster(Arc::clone(cluster)))));
        }
        storage.may_lack_service &= kind != 0;
        Ok(writes)
    }

    /// Removes the current copy of a stopped database's volume, and perhaps creates an empty one in its place.
    fn destroy(
        &mut self,
        world: &World,
        storage: &mut Storage,
        leader: usize,
        store: &Store,
    ) -> Option<Result<Vec<Write>>> {
        let record = store.volumes_by_name("data").find(|record| !record.node.is_empty())?;
        let node = world.number_of(&record.node)?;
        if storage.may_lack_service || is_mounted(world, node, "data") {
            return None;
        }
        self.has_destroyed = true;
        storage.remove_unused(world, leader, node, &|name, _| name == "data");
        if self.dice.chance(500) {
            storage.ensure(node, "data");
        }
        None
    }
}

fn service_of(store: &Store, kind: usize) -> Option<&Arc<Service>> {
    store.services().find(|service| !service.pending_delete && service.spec.name.starts_with(KINDS[kind].0))
}

/// Whether the swarm has its data elsewhere than in this copy.
fn is_spare(copy: &volumes::VolumeListEntry) -> bool {
    matches!(copy.status, VolumeCopyStatus::Stale | VolumeCopyStatus::Unused)
}

/// Ends the wait for a volume that is missing or whose node is down, with another copy or with none.
fn give_up(
    world: &mut World,
    storage: &mut Storage,
    leader: usize,
    store: &Store,
    dice: &mut Dice,
) -> Option<Result<Vec<Write>>> {
    let copies = volumes::list_volume_copies(store);
    let is_lost = |copy: &&volumes::VolumeListEntry| {
        copy.status == VolumeCopyStatus::Missing
            || (copy.status == VolumeCopyStatus::Current && copy.node_state == Some(NodeState::Down))
    };
    let name = &copies.iter().find(is_lost)?.name;
    let other =
        copies.iter().find(|copy| copy.name == *name && (is_spare(copy) || copy.status == VolumeCopyStatus::Unknown));
    let now = world.clock(leader);
    let writes = match other.filter(|_| dice.chance(500)) {
        Some(other) => edit::set_current_volume_copy(store, (name, None), &other.node_id, now, &mut world.ids),
        None => edit::abandon_volume(store, (name, None), now, &mut world.ids),
    };
    if writes.is_ok() {
        world.note(format_args!("operator: gives up {name}"));
        storage.given_up.insert(name.clone());
    }
    Some(writes)
}

/// Removes every legitimate reason for a service to wait. Drained nodes stay drained unless no other node is left.
fn repair(world: &mut World, storage: &mut Storage, leader: usize, store: &Store) -> Option<Result<Vec<Write>>> {
    let now = world.clock(leader);
    if let Some(service) =
        store.services().find(|service| !service.pending_delete && !service.spec.task.placement.constraints.is_empty())
    {
        let mut spec = service.spec.clone();
        spec.task.placement.constraints.clear();
        return Some(edit::update_service(store, &service.id, service.meta.version, spec, false, now));
    }
    if let Some(recovery) = &world.recovery {
        if !recovery.has_settled(world) {
            return None;
        }
        if let Some(writes) = lost_volumes::recover(world, storage, leader, store) {
            return Some(writes);
        }
    }
    let copies = volumes::list_volume_copies(store);
    for stale in copies.iter().filter(|copy| is_spare(copy)) {
        let Some(node) = world.number_of(&stale.node_id) else { continue };
        storage.remove_unused(world, leader, node, &|name, _| name == stale.name);
    }
    let is_split =
        |node: &str| store.volumes_by_name("wal").any(|wal| !wal.node.is_empty() && wal.node.as_str() != node);
    let needs_any_node = store.volumes_by_name("data").any(|data| is_split(data.node.as_str()))
        || store.nodes().all(|node| node.spec.availability == Availability::Drain);
    if let Some(node) = store.nodes().find(|node| needs_any_node && node.spec.availability == Availability::Drain) {
        let spec = NodeSpec { availability: Availability::Active, ..node.spec.clone() };
        return Some(edit::update_node(store, &node.id, node.meta.version, spec));
    }
    if needs_any_node {
        storage.full_node = None;
    }
    let Some(missing) = copies.iter().find(|copy| copy.status == VolumeCopyStatus::Missing) else {
        return combine_split_volumes(world, store);
    };
    storage.given_up.insert(missing.name.clone());
    Some(edit::abandon_volume(store, (&missing.name, None), now, &mut world.ids))
}

/// Moves the database's log to the node of its data. The planner leaves that to the user if only one was replaced.
fn combine_split_volumes(world: &mut World, store: &Store) -> Option<Result<Vec<Write>>> {
    let data = store.volumes_by_name("data").find(|data| !data.node.is_empty())?;
    let wal = store.volumes_by_name("wal").find(|wal| !wal.node.is_empty() && wal.node != data.node)?;
    Some(edit::start_volume_move(store, "wal", &wal.node, &data.node, &mut world.ids).map(|(_, writes)| writes))
}
