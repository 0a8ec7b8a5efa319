//! Indices of the tables: tasks by owner, objects by name, and holders of addresses, ports and VNIs. Never stored.

use super::cow_table::CowTable;
use super::name_index::NameIndex;
use super::table_key::TableKey;
use crate::store_command::Object;
use skep_model::network::Protocol;
use skep_model::node::Node;
use skep_model::service::{ClusterNetwork, PublishMode, Service, UpdateState};
use skep_model::task::{Task, TaskState};
use skep_settings::{PREFIX, ValueType};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

/// What an IP address on a swarm network is allocated to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum AddressOwner {
    Task(Arc<str>),
    /// A service, which uses the address as its VIP.
    Service(Arc<str>),
    /// A node, which uses the address for its load balancer.
    Node(Arc<str>),
    /// A standalone container.
    Container {
        node: Arc<str>,
        attachment: Arc<str>,
    },
}

impl std::fmt::Display for AddressOwner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Task(id) => write!(f, "task {id}"),
            Self::Service(id) => write!(f, "service {id}"),
            Self::Node(id) => write!(f, "node {id}"),
            Self::Container { node, .. } => write!(f, "a container on node {node}"),
        }
    }
}

type IdSetTable = CowTable<BTreeSet<TableKey>>;
type AddressIndex = Arc<BTreeMap<Arc<str>, Arc<BTreeMap<IpAddr, AddressOwner>>>>;

/// The store's lookup tables for finding objects by something other than their id. Each is shared between clones of the
/// store and copied on write.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct SecondaryIndices {
    /// Task ids by service id.
    pub(super) tasks_of_service: IdSetTable,
    /// Task ids by node id. Unassigned tasks are under the empty id.
    pub(super) tasks_of_node: IdSetTable,
    /// Volume record ids by volume name.
    pub(super) volumes_named: IdSetTable,
    /// Volume record ids by node id. If several nodes have a copy of a volume, its record is listed under the node
    /// whose copy services use.
    pub(super) volumes_of_node: IdSetTable,
    /// Ids of the nodes that are Raft members.
    pub(super) managers: Arc<BTreeSet<Arc<str>>>,
    /// Node ids by public key digest.
    pub(super) node_keys: NameIndex,
    pub(super) service_names: NameIndex,
    /// Ids of the services whose settings, present or previous, name a secret, a config or another service.
    pub(super) referring_services: Arc<BTreeSet<Arc<str>>>,
    /// Ids of the services with an update or a rollback that is under way.
    pub(super) updating_services: Arc<BTreeSet<Arc<str>>>,
    pub(super) network_names: NameIndex,
    pub(super) secret_names: NameIndex,
    pub(super) config_names: NameIndex,
    /// The addresses in use and their holders, by network id.
    pub(super) addresses: AddressIndex,
    pub(super) vnis: Arc<BTreeMap<u32, Arc<str>>>,
    /// The id of the service that publishes each ingress port, by protocol and port number.
    pub(super) ports: Arc<BTreeMap<(Protocol, u16), Arc<str>>>,
}

impl SecondaryIndices {
    /// Replaces the index entries of `old` with those of `new`.
    pub(super) fn reindex_object(&mut self, old: Option<&Object>, new: Option<&Object>) {
        match (old, new) {
            (Some(Object::Task(old)), Some(Object::Task(new))) => self.reindex_task(Some(old), Some(new)),
            (Some(Object::Task(old)), None) => self.reindex_task(Some(old), None),
            (None, Some(Object::Task(new))) => self.reindex_task(None, Some(new)),
            _ => {
                old.into_iter().for_each(|object| self.update_object_entries(object, false));
                new.into_iter().for_each(|object| self.update_object_entries(object, true));
            }
        }
    }

    /// Updates the indices for a task. Only differences are touched, since tasks change often but rarely in indexed
    /// fields.
    pub(super) fn reindex_task(&mut self, old: Option<&Task>, new: Option<&Task>) {
        let Some(any) = old.or(new) else { return };
        let id = TableKey::new(any.id.as_str());
        let owner = |task: &'_ Task| TableKey::new(task.service_id.as_str());
        move_id_between_sets(&mut self.tasks_of_service, &id, old.map(owner), new.map(owner));
        let node = |task: &'_ Task| TableKey::new(assigned_node_id_or_empty(task));
        move_id_between_sets(&mut self.tasks_of_node, &id, old.map(node), new.map(node));
        let before = old.map(task_addresses).unwrap_or_default();
        let after = new.map(task_addresses).unwrap_or_default();
        if before != after {
            self.remove_addresses(&before);
            self.insert_addresses(&after, &AddressOwner::Task(any.id.as_str().into()));
        }
    }

    /// Updates the indices after a task was assigned to a node.
    pub(super) fn index_task_assignment(&mut self, task: &Task) {
        let id = TableKey::new(task.id.as_str());
        let node = TableKey::new(assigned_node_id_or_empty(task));
        move_id_between_sets(&mut self.tasks_of_node, &id, Some(TableKey::new("")), Some(node));
    }

    /// Updates the indices after a task's addresses changed from `before`.
    pub(super) fn update_task_addresses(&mut self, task: &Task, before: &[(String, IpAddr)]) {
        self.remove_addresses(before);
        self.insert_addresses(&task_addresses(task), &AddressOwner::Task(task.id.as_str().into()));
    }

    fn update_object_entries(&mut self, object: &Object, add: bool) {
        match object {
            Object::Cluster(_) | Object::Unknown(_) => {}
            Object::Task(task) if add => self.reindex_task(None, Some(task)),
            Object::Task(task) => self.reindex_task(Some(task), None),
            Object::Node(node) => {
                if node.manager_status.is_some() {
                    let managers = Arc::make_mut(&mut self.managers);
                    if add {
                        managers.insert(node.id.as_str().into());
                    } else {
                        managers.remove(node.id.as_str());
                    }
                }
                if !node.certificate.key_digest.is_empty() {
                    self.node_keys.insert_or_remove(&node.certificate.key_digest, &node.id.as_str().into(), add);
                }
                for (holder, held) in node_addresses(node) {
                    self.update_address_entries(&held, &holder, add);
                }
            }
            Object::Service(service) => self.update_service_entries(service, add),
            Object::Network(network) => {
                let id: Arc<str> = network.id.as_str().into();
                if !network.pending_delete {
                    self.network_names.insert_or_remove(&network.spec.name, &id, add);
                }
                if network.vni != 0 {
                    set_index_entry(&mut self.vnis, network.vni, &id, add);
                }
            }
            Object::Secret(secret) => {
                self.secret_names.insert_or_remove(&secret.spec.name, &secret.id.as_str().into(), add);
            }
            Object::Standby(_)
            | Object::Release(_)
            | Object::Operation(_)
            | Object::Journal(_)
            | Object::AlertSettings(_)
            | Object::AlertLedger(_)
            | Object::AlertStatus(_)
            | Object::CertificateOrder(_)
            | Object::CertificateLimits(_)
            | Object::SwarmBackupOutcome(_)
            | Object::Grant(_)
            | Object::Claim(_)
            | Object::Stack(_)
            | Object::Audit(_) => {}
            Object::Volume(volume) => {
                let id = TableKey::new(volume.id.as_str());
                for (group, key) in
                    [(&mut self.volumes_named, volume.name.as_str()), (&mut self.volumes_of_node, volume.node.as_str())]
                {
                    move_id_between_sets(
                        group,
                        &id,
                        (!add).then(|| TableKey::new(key)),
                        add.then(|| TableKey::new(key)),
                    );
                }
            }
            Object::Config(config) => {
                self.config_names.insert_or_remove(&config.spec.name, &config.id.as_str().into(), add);
            }
        }
    }

    fn update_service_entries(&mut self, service: &Service, add: bool) {
        let id: Arc<str> = service.id.as_str().into();
        if !service.pending_delete {
            self.service_names.insert_or_remove(&service.spec.name, &id, add);
        }
        if has_referring_setting(service) {
            set_membership(&mut self.referring_services, &id, add);
        }
        let state = service.update_status.as_ref().map(|update| update.state);
        if matches!(state, Some(UpdateState::Updating | UpdateState::RollbackStarted)) {
            set_membership(&mut self.updating_services, &id, add);
        }
        for port in service_ingress_ports(service) {
            set_index_entry(&mut self.ports, port, &id, add);
        }
        let held = service_vips(service);
        self.update_address_entries(&held, &AddressOwner::Service(id), add);
    }

    fn update_address_entries(&mut self, held: &[(String, IpAddr)], holder: &AddressOwner, add: bool) {
        if add {
            self.insert_addresses(held, holder);
        } else {
            self.remove_addresses(held);
        }
    }

    fn insert_addresses(&mut self, held: &[(String, IpAddr)], holder: &AddressOwner) {
        for (network, address) in held {
            let networks = Arc::make_mut(&mut self.addresses);
            let used = networks.entry(network.as_str().into()).or_default();
            Arc::make_mut(used).insert(*address, holder.clone());
        }
    }

    fn remove_addresses(&mut self, held: &[(String, IpAddr)]) {
        for (network, address) in held {
            let networks = Arc::make_mut(&mut self.addresses);
            let Some(used) = networks.get_mut(network.as_str()) else { continue };
            Arc::make_mut(used).remove(address);
            if used.is_empty() {
                networks.remove(network.as_str());
            }
        }
    }
}

/// Returns the addresses that a task holds. A terminated task holds none, since its endpoints are known to be gone.
pub(super) fn task_addresses(task: &Task) -> Vec<(String, IpAddr)> {
    if task.status.state.is_terminal() {
        return Vec::new();
    }
    let interfaces = task.attachments.iter();
    interfaces
        .flat_map(|interface| interface.addresses.iter().map(|net| (interface.network.0.clone(), net.addr())))
        .collect()
}

pub(super) fn service_vips(service: &Service) -> Vec<(String, IpAddr)> {
    service.endpoint.virtual_ips.iter().map(|vip| (vip.network.0.clone(), vip.address.addr())).collect()
}

/// Returns a node's load balancer addresses, and the addresses of each of its standalone containers.
pub(super) fn node_addresses(node: &Node) -> impl Iterator<Item = (AddressOwner, Vec<(String, IpAddr)>)> {
    let id: Arc<str> = node.id.as_str().into();
    let attachments = node.attachments.iter().chain(&node.attachments_ipv6);
    let own = attachments.map(|(network, net)| (network.0.clone(), net.addr())).collect();
    let balancers = (AddressOwner::Node(id.clone()), own);
    let containers = node.container_attachments.iter().map(move |(attachment, interface)| {
        let held = interface.addresses.iter().map(|net| (interface.network.0.clone(), net.addr())).collect();
        (AddressOwner::Container { node: id.clone(), attachment: attachment.as_str().into() }, held)
    });
    std::iter::once(balancers).chain(containers)
}

pub(super) fn service_ingress_ports(service: &Service) -> Vec<(Protocol, u16)> {
    let allocated = service.endpoint.ports.iter();
    allocated
        .filter(|port| port.publish_mode == PublishMode::Ingress && port.published_port != 0)
        .map(|port| (port.protocol, port.published_port))
        .collect()
}

/// Returns the node id under which a task is indexed. It is empty until the scheduler has assigned the task, even if
/// the task was created for a specific node.
pub(super) fn assigned_node_id_or_empty(task: &Task) -> &str {
    if task.status.state < TaskState::Assigned { "" } else { task.node_id.as_str() }
}

fn move_id_between_sets(group: &mut IdSetTable, id: &TableKey, old: Option<TableKey>, new: Option<TableKey>) {
    if old == new {
        return;
    }
    if let Some(old) = old
        && let Some(members) = group.get_mut_by_key(&old)
    {
        Arc::make_mut(members).remove(id);
        if members.is_empty() {
            group.take_by_key(&old);
        }
    }
    if let Some(new) = new {
        Arc::make_mut(group.get_or_insert_with(&new, Arc::default)).insert(id.clone());
    }
}

fn set_index_entry<K: Ord + Clone>(map: &mut Arc<BTreeMap<K, Arc<str>>>, key: K, id: &Arc<str>, add: bool) {
    let map = Arc::make_mut(map);
    if add {
        map.insert(key, Arc::clone(id));
    } else if map.get(&key) == Some(id) {
        map.remove(&key);
    }
}

/// The VXLAN identifier a network has, if any.
pub(super) fn network_vni(network: &ClusterNetwork) -> Option<u32> {
    (network.vni != 0).then_some(network.vni)
}

/// Returns the name that a network occupies, or `None` if it is being removed.
pub(super) fn name_reserved_by_network(network: &ClusterNetwork) -> Option<&str> {
    (!network.pending_delete).then_some(network.spec.name.as_str())
}

fn set_membership(ids: &mut Arc<BTreeSet<Arc<str>>>, id: &Arc<str>, is_member: bool) {
    if is_member {
        Arc::make_mut(ids).insert(id.clone());
    } else {
        Arc::make_mut(ids).remove(id);
    }
}

fn has_referring_setting(service: &Service) -> bool {
    let keys = service.previous_spec.as_deref().into_iter().chain([&service.spec]).flat_map(|spec| spec.labels.keys());
    let mut settings = keys.filter(|key| key.starts_with(PREFIX)).filter_map(|key| skep_settings::find(key));
    settings.any(|setting| matches!(setting.value_type, ValueType::Secret | ValueType::Config | ValueType::ServiceUrl))
}
