//! The replicated state: tables of objects with the indices planners need. Cloning is
//! cheap (tables are shared and copied on write), so a clone is a snapshot.

mod cow_table;
mod invariants;
mod last_user_edits;
mod name_index;
mod object_tables;
mod planner_working_copy;
mod recent_commands;
mod secondary_indices;
mod snapshot;
mod table_key;

pub use secondary_indices::AddressOwner;

use crate::store_command::{Command, Object, ObjectKey, Write};
use last_user_edits::LastUserEditVersions;
use object_tables::ObjectTables;
use recent_commands::RecentCommands;
use secondary_indices::SecondaryIndices;
use serde::{Deserialize, Serialize};
use skep_model::Timestamp;
use skep_model::access::{AuditEntry, Claim, Grant};
use skep_model::cluster::Cluster;
use skep_model::fork::Fork;
use skep_model::job_records::StoredCertificateOrder;
use skep_model::network::Protocol;
use skep_model::node::Node;
use skep_model::operation::{Journal, Operation};
use skep_model::release::Release;
use skep_model::secret::{Config, Secret};
use skep_model::service::{ClusterNetwork, Service};
use skep_model::stack::Stack;
use skep_model::standby::Standby;
use skep_model::task::{Task, TaskState};
use skep_model::volume::Volume;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

/// Why a command was rejected. Add no variants, because this is stored in snapshots that older versions read; use
/// `Invariant` for new reasons.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum CommandRejection {
    #[error("update out of sequence")]
    OutOfSequence(ObjectKey),
    #[error("{0:?} does not exist")]
    NotFound(ObjectKey),
    #[error("{0}")]
    Invariant(String),
}

/// The outcome of [`Store::apply`].
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ApplyOutcome {
    /// The keys of the objects that the command wrote or removed, in order.
    pub changed: Vec<ObjectKey>,
    /// Keys of the writes that were rejected while the rest of their command was applied, which
    /// [`Command::independent`] allows. These objects must be planned again.
    pub dropped: Vec<ObjectKey>,
    /// Whether the command had already been applied, so that nothing was done.
    pub duplicate: bool,
}

/// The swarm's replicated state: all nodes, services, tasks and other objects, as of one Raft log index.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Store {
    index: u64,
    tables: ObjectTables,
    recent: RecentCommands,
    indices: SecondaryIndices,
    user_changes: LastUserEditVersions,
}

impl Store {
    /// Applies a committed command, which is the only way that the replicated state changes. The Raft `index` becomes
    /// the version of the written objects.
    ///
    /// # Errors
    /// One of the writes is invalid, and the command is all-or-nothing (`independent` is not set). Nothing is changed
    /// then.
    pub fn apply(&mut self, index: u64, command: &Command) -> Result<ApplyOutcome, CommandRejection> {
        if index <= self.index {
            return Ok(ApplyOutcome { duplicate: true, ..ApplyOutcome::default() });
        }
        self.index = index;
        match self.recent.find_outcome(&command.id) {
            Some(None) => return Ok(ApplyOutcome { duplicate: true, ..ApplyOutcome::default() }),
            Some(Some(rejection)) => return Err(rejection.clone()),
            None => {}
        }
        let result = if command.independent {
            Ok(self.apply_writes_independently(command))
        } else {
            self.apply_writes_atomically(command)
        };
        self.recent.record_outcome(&command.id, result.as_ref().err().cloned());
        result
    }

    fn apply_writes_independently(&mut self, command: &Command) -> ApplyOutcome {
        let mut applied = ApplyOutcome::default();
        // New tasks are created because others of their service were stopped. If such a write is dropped, also drop
        // that service's new tasks until it is planned again.
        let mut overtaken = BTreeSet::new();
        for write in &command.writes {
            let task = match write {
                Write::Put { object: Object::Task(task), .. } => Some(task),
                _ => None,
            };
            let is_new = task.is_some_and(|task| task.meta.version == 0);
            let held = is_new && task.is_some_and(|task| overtaken.contains(&task.service_id));
            if !held && self.apply_write(write, command.at).is_ok() {
                applied.changed.push(write.key());
                continue;
            }
            applied.dropped.push(write.key());
            overtaken.extend(task.map(|task| task.service_id.clone()));
        }
        applied
    }

    fn apply_writes_atomically(&mut self, command: &Command) -> Result<ApplyOutcome, CommandRejection> {
        // A single failed write changes nothing. Several writes need a copy to stay atomic.
        if let [only] = command.writes.as_slice() {
            self.apply_write(only, command.at)?;
        } else {
            let mut next = self.clone();
            for write in &command.writes {
                next.apply_write(write, command.at)?;
            }
            *self = next;
        }
        let changed = command.writes.iter().map(Write::key).collect();
        Ok(ApplyOutcome { changed, ..ApplyOutcome::default() })
    }

    /// Validates and applies one write. A rejected write changes nothing.
    fn apply_write(&mut self, write: &Write, at: Timestamp) -> Result<(), CommandRejection> {
        let key = write.key();
        let old = self.get(&key);
        let version = old.as_ref().map_or(0, Object::version);
        match write {
            Write::Put { object, expected } => {
                if version != *expected {
                    return Err(CommandRejection::OutOfSequence(key));
                }
                let object = with_version_and_timestamps(object.clone(), old.as_ref(), self.index, at);
                reject_write_on_invariant_violation(self.validate_put(old.as_ref(), &object), &object)?;
                self.user_changes.record_change(old.as_ref(), &object);
                self.replace_object(old.as_ref(), object);
            }
            Write::Remove { expected, .. } => {
                let Some(old) = old else { return Err(CommandRejection::NotFound(key)) };
                if version != *expected {
                    return Err(CommandRejection::OutOfSequence(key));
                }
                reject_write_on_invariant_violation(self.validate_removal(&old), &old)?;
                self.remove_object(&old);
            }
        }
        Ok(())
    }

    /// Tries to apply a write to a planner's working copy of the store, and returns whether it was accepted.
    pub(crate) fn try_apply_write(&mut self, write: &Write, at: Timestamp) -> bool {
        self.apply_write(write, at).is_ok()
    }

    /// Stores an object without checking versions or invariants. Only for a planner's working copy of the store.
    pub(crate) fn put_in_working_copy(&mut self, object: Object) {
        let old = self.get(&object.key());
        self.replace_object(old.as_ref(), object);
    }

    /// Removes an object without checking versions or invariants. Only for a planner's working copy of the store.
    pub(crate) fn remove_from_working_copy(&mut self, key: &ObjectKey) {
        if let Some(old) = self.get(key) {
            self.remove_object(&old);
        }
    }

    fn replace_object(&mut self, old: Option<&Object>, mut new: Object) {
        if let Object::Task(task) = &mut new {
            self.intern_task_spec_and_labels(Arc::make_mut(task));
        }
        self.indices.reindex_object(old, Some(&new));
        self.tables.insert(new);
    }

    /// Saves memory by making a deserialized task point to an existing copy of its spec and labels, if an equal one is
    /// found. The candidates are the stored version of the same task and another task of its service.
    fn intern_task_spec_and_labels(&self, task: &mut Task) {
        let before = self.task(task.id.as_str());
        let Some(known) = before.or_else(|| self.tasks_of_service(task.service_id.as_str()).next()) else { return };
        if known.spec.eq_including_credentials(&task.spec) {
            task.spec = Arc::clone(&known.spec);
        }
        if known.service_labels == task.service_labels {
            task.service_labels = Arc::clone(&known.service_labels);
        }
    }

    fn remove_object(&mut self, old: &Object) {
        self.indices.reindex_object(Some(old), None);
        self.user_changes.remove_object(old);
        self.tables.remove(&old.key());
    }

    /// Raft index of the last applied command.
    pub fn applied_index(&self) -> u64 {
        self.index
    }

    /// Advances the store's index without changing any object.
    pub fn advance_applied_index(&mut self, index: u64) {
        self.index = self.index.max(index);
    }

    /// Whether no user has changed the node or service `id` since version `seen`. Status writes by managers do not
    /// count as changes. Returns `false` if the store no longer knows when the last user change was.
    pub(crate) fn is_spec_unchanged_since(&self, id: &str, seen: u64) -> bool {
        self.user_changes.is_unchanged_since(id, seen)
    }

    /// Returns a clone of the object with this key, of any kind.
    pub fn get(&self, key: &ObjectKey) -> Option<Object> {
        self.tables.get(key)
    }

    /// Lists all objects, kind by kind.
    pub fn objects(&self) -> Vec<Object> {
        self.tables.objects()
    }

    /// The cluster object; `None` before the first command.
    pub fn cluster(&self) -> Option<&Arc<Cluster>> {
        self.tables.clusters.values().next()
    }

    pub fn node(&self, id: &str) -> Option<&Arc<Node>> {
        self.tables.nodes.get(id)
    }

    /// Iterates over all nodes in id order, like all of the store's iterators.
    pub fn nodes(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.tables.nodes.values()
    }

    pub fn node_count(&self) -> usize {
        self.tables.nodes.len()
    }

    /// Finds the node whose certificate has the public key with this digest.
    pub fn node_by_public_key_digest(&self, digest: &str) -> Option<&Arc<Node>> {
        self.node(self.indices.node_keys.get(digest)?)
    }

    /// Iterates over the nodes that are Raft members.
    pub fn managers(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.indices.managers.iter().filter_map(|id| self.node(id))
    }

    pub fn service(&self, id: &str) -> Option<&Arc<Service>> {
        self.tables.services.get(id)
    }

    /// Iterates over all services, including those being removed (`pending_delete`), which users should not see.
    pub fn services(&self) -> impl Iterator<Item = &Arc<Service>> {
        self.tables.services.values()
    }

    /// Iterates over the services whose settings, present or previous, name a secret, a config or another service.
    pub(crate) fn referring_services(&self) -> impl Iterator<Item = &Arc<Service>> {
        self.indices.referring_services.iter().filter_map(|id| self.service(id))
    }

    /// Iterates over the services with an update or a rollback that is under way, and not paused.
    pub(crate) fn updating_services(&self) -> impl Iterator<Item = &Arc<Service>> {
        self.indices.updating_services.iter().filter_map(|id| self.service(id))
    }

    /// A service by name, unless it is being removed.
    pub fn service_by_name(&self, name: &str) -> Option<&Arc<Service>> {
        self.service(self.indices.service_names.get(name)?)
    }

    pub fn task(&self, id: &str) -> Option<&Arc<Task>> {
        self.tables.tasks.get(id)
    }

    pub fn tasks(&self) -> impl Iterator<Item = &Arc<Task>> {
        self.tables.tasks.values()
    }

    pub fn task_count(&self) -> usize {
        self.tables.tasks.len()
    }

    pub fn tasks_of_service(&self, service: &str) -> impl Iterator<Item = &Arc<Task>> {
        let ids = self.indices.tasks_of_service.get(service);
        ids.into_iter().flat_map(|ids| ids.iter()).filter_map(|id| self.tables.tasks.get_by_key(id))
    }

    /// Counts a service's tasks, including terminated ones.
    pub(crate) fn task_count_of_service(&self, service: &str) -> usize {
        self.indices.tasks_of_service.get(service).map_or(0, |ids| ids.len())
    }

    /// Iterates over the tasks assigned to a node, including terminated ones.
    pub fn tasks_of_node(&self, node: &str) -> impl Iterator<Item = &Arc<Task>> {
        let ids = self.indices.tasks_of_node.get(node);
        ids.into_iter().flat_map(|ids| ids.iter()).filter_map(|id| self.tables.tasks.get_by_key(id))
    }

    /// Iterates over the tasks that the scheduler has not assigned to a node yet.
    pub fn unassigned_tasks(&self) -> impl Iterator<Item = &Arc<Task>> {
        self.tasks_of_node("")
    }

    pub fn network(&self, id: &str) -> Option<&Arc<ClusterNetwork>> {
        self.tables.networks.get(id)
    }

    /// Iterates over all networks, including those being removed (`pending_delete`), which users should not see.
    pub fn networks(&self) -> impl Iterator<Item = &Arc<ClusterNetwork>> {
        self.tables.networks.values()
    }

    /// A network by name, unless it is being removed.
    pub fn network_by_name(&self, name: &str) -> Option<&Arc<ClusterNetwork>> {
        self.network(self.indices.network_names.get(name)?)
    }

    /// The network of the routing mesh.
    pub fn ingress_network(&self) -> Option<&Arc<ClusterNetwork>> {
        self.networks().find(|network| network.spec.ingress && !network.pending_delete)
    }

    pub fn secret(&self, id: &str) -> Option<&Arc<Secret>> {
        self.tables.secrets.get(id)
    }

    pub fn secrets(&self) -> impl Iterator<Item = &Arc<Secret>> {
        self.tables.secrets.values()
    }

    pub fn secret_by_name(&self, name: &str) -> Option<&Arc<Secret>> {
        self.secret(self.indices.secret_names.get(name)?)
    }

    pub fn config(&self, id: &str) -> Option<&Arc<Config>> {
        self.tables.configs.get(id)
    }

    pub fn configs(&self) -> impl Iterator<Item = &Arc<Config>> {
        self.tables.configs.values()
    }

    pub fn config_by_name(&self, name: &str) -> Option<&Arc<Config>> {
        self.config(self.indices.config_names.get(name)?)
    }

    pub fn standby(&self, id: &str) -> Option<&Arc<Standby>> {
        self.tables.standbys.get(id)
    }

    pub fn standbys(&self) -> impl Iterator<Item = &Arc<Standby>> {
        self.tables.standbys.values()
    }

    pub fn release(&self, id: &str) -> Option<&Arc<Release>> {
        self.tables.releases.get(id)
    }

    pub fn releases(&self) -> impl Iterator<Item = &Arc<Release>> {
        self.tables.releases.values()
    }

    pub fn operation(&self, id: &str) -> Option<&Arc<Operation>> {
        self.tables.operations.get(id)
    }

    pub fn operations(&self) -> impl Iterator<Item = &Arc<Operation>> {
        self.tables.operations.values()
    }

    pub fn journal(&self, id: &str) -> Option<&Arc<Journal>> {
        self.tables.journals.get(id)
    }

    pub fn journals(&self) -> impl Iterator<Item = &Arc<Journal>> {
        self.tables.journals.values()
    }

    pub fn stack(&self, name: &str) -> Option<&Arc<Stack>> {
        self.tables.stacks.get(name)
    }

    pub(crate) fn stacks(&self) -> impl Iterator<Item = &Arc<Stack>> {
        self.tables.stacks.values()
    }

    /// Lists the forks with their names.
    pub fn forks(&self) -> impl Iterator<Item = (&str, &Fork)> {
        self.tables.stacks.values().filter_map(|stack| Some((stack.id.as_str(), stack.fork.as_ref()?)))
    }

    pub fn fork(&self, name: &str) -> Option<&Fork> {
        self.stack(name)?.fork.as_ref()
    }

    /// Finds the fork of an object with these labels, and its name.
    pub fn fork_of<'a>(&'a self, labels: &'a BTreeMap<String, String>) -> Option<(&'a str, &'a Fork)> {
        let name = labels.get(skep_settings::STACK_LABEL)?.trim();
        Some((name, self.fork(name)?))
    }

    pub fn grant(&self, name: &str) -> Option<&Arc<Grant>> {
        self.tables.grants.get(name)
    }

    pub(crate) fn certificate_orders(&self) -> impl Iterator<Item = &Arc<StoredCertificateOrder>> {
        self.tables.certificate_orders.values()
    }

    pub fn grants(&self) -> impl Iterator<Item = &Arc<Grant>> {
        self.tables.grants.values()
    }

    pub(crate) fn claims(&self) -> impl Iterator<Item = &Arc<Claim>> {
        self.tables.claims.values()
    }

    pub(crate) fn claim(&self, id: &str) -> Option<&Arc<Claim>> {
        self.tables.claims.get(id)
    }

    pub fn audit_entries(&self) -> impl Iterator<Item = &Arc<AuditEntry>> {
        self.tables.audits.values()
    }

    pub fn volume(&self, id: &str) -> Option<&Arc<Volume>> {
        self.tables.volumes.get(id)
    }

    pub fn volumes(&self) -> impl Iterator<Item = &Arc<Volume>> {
        self.tables.volumes.values()
    }

    pub fn volumes_by_name(&self, name: &str) -> impl Iterator<Item = &Arc<Volume>> + use<'_> {
        self.volumes_by_ids(self.indices.volumes_named.get(name))
    }

    /// Lists the records of the volumes that services use on a node, including those that the node has yet to create.
    pub fn volumes_of_node(&self, node: &str) -> impl Iterator<Item = &Arc<Volume>> + use<'_> {
        self.volumes_by_ids(self.indices.volumes_of_node.get(node))
    }

    /// Lists the volume records with a given name on a given node. It intersects the index by name with the index by
    /// node, because either alone can yield thousands of records.
    pub(crate) fn volumes_by_node_and_name(
        &self,
        node: &str,
        name: &str,
    ) -> impl Iterator<Item = &Arc<Volume>> + use<'_> {
        let groups = self.indices.volumes_of_node.get(node).zip(self.indices.volumes_named.get(name));
        let ids = groups.into_iter().flat_map(|(of_node, named)| of_node.intersection(named));
        ids.filter_map(|id| self.tables.volumes.get_by_key(id))
    }

    fn volumes_by_ids<'a>(
        &'a self,
        ids: Option<&'a Arc<BTreeSet<table_key::TableKey>>>,
    ) -> impl Iterator<Item = &'a Arc<Volume>> {
        ids.into_iter().flat_map(|ids| ids.iter()).filter_map(|id| self.tables.volumes.get_by_key(id))
    }

    /// Returns the addresses in use on a network with their holders, or `None` if there are none.
    pub fn allocated_addresses(&self, network: &str) -> Option<&BTreeMap<IpAddr, AddressOwner>> {
        self.indices.addresses.get(network).map(|used| &**used)
    }

    /// Describes a standalone container that has an address on the network, if there is one.
    pub(crate) fn describe_container_on_network(&self, network: &str) -> Option<String> {
        let mut holders = self.allocated_addresses(network)?.values();
        holders.find(|holder| matches!(holder, AddressOwner::Container { .. })).map(ToString::to_string)
    }

    /// Returns the id of the service that publishes this port through the routing mesh.
    pub fn service_publishing_port(&self, protocol: Protocol, port: u16) -> Option<&str> {
        self.indices.ports.get(&(protocol, port)).map(|id| &**id)
    }

    /// Returns the services that publish an ingress port, including those being removed.
    pub(crate) fn services_with_ingress_ports(&self) -> Vec<&Arc<Service>> {
        let ids: BTreeSet<&Arc<str>> = self.indices.ports.values().collect();
        ids.into_iter().filter_map(|id| self.service(id)).collect()
    }

    /// Returns the id of the network that uses the VXLAN identifier `vni`.
    pub fn network_id_by_vni(&self, vni: u32) -> Option<&str> {
        self.indices.vnis.get(&vni).map(|id| &**id)
    }

    /// Returns the sorted names of the services for which `uses` holds, except those being removed.
    pub(crate) fn service_names_where(&self, uses: impl Fn(&Service) -> bool) -> Vec<String> {
        let users = self.services().filter(|service| !service.pending_delete && uses(service));
        let names: BTreeSet<String> = users.map(|service| service.spec.name.clone()).collect();
        names.into_iter().collect()
    }
}

/// Converts a failed invariant check on `object` into the rejection of its write.
///
/// The failure is ignored if the object contains an enum variant that only a newer skep version knows. Such a variant
/// is read as a placeholder, so the check could be wrong, and this manager must not reject a write that newer managers
/// accept.
fn reject_write_on_invariant_violation(check: Result<(), String>, object: &Object) -> Result<(), CommandRejection> {
    check.or_else(|reason| object.unknown_variant().map(drop).ok_or(CommandRejection::Invariant(reason)))
}

/// Sets the fields that the store owns: versions and timestamps.
fn with_version_and_timestamps(mut object: Object, old: Option<&Object>, index: u64, at: Timestamp) -> Object {
    let created_at = old.map_or(at, |old| old.meta().created_at);
    let meta = object.meta_mut();
    meta.version = index;
    meta.created_at = created_at;
    meta.updated_at = at;
    match (&mut object, old) {
        (Object::Service(service), Some(Object::Service(old))) => {
            let same = service.spec.task == old.spec.task && service.spec.endpoint == old.spec.endpoint;
            Arc::make_mut(service).spec_version = if same { old.spec_version } else { index };
        }
        (Object::Service(service), _) => Arc::make_mut(service).spec_version = index,
        (Object::Task(task), old) => {
            let old = if let Some(Object::Task(old)) = old { Some(&**old) } else { None };
            set_task_version(Arc::make_mut(task), old, index, at);
        }
        (Object::Node(node), Some(Object::Node(old))) if node.status.state == old.status.state => {
            Arc::make_mut(node).status.since = old.status.since;
        }
        (Object::Node(node), _) => Arc::make_mut(node).status.since = at,
        _ => {}
    }
    object
}

fn set_task_version(task: &mut Task, old: Option<&Task>, index: u64, at: Timestamp) {
    task.created_index = old.map_or(index, |old| old.created_index);
    let before = old.map_or(TaskState::New, |old| old.status.state);
    task.running_at = old.map_or(Timestamp::NEVER, |old| old.running_at);
    task.ended_at = old.map_or(Timestamp::NEVER, |old| old.ended_at);
    if task.status.state == TaskState::Running && before < TaskState::Running {
        task.running_at = at;
    }
    if task.status.state.is_terminal() && !before.is_terminal() {
        task.ended_at = at;
    }
}

#[cfg(test)]
mod tests;
