//! Determines which nodes a command affects, so that only their assignments are recomputed. It must account for every
//! input of [`crate::node_assignments`], or a node would miss a change.
//!
//! Ten thousand agents must not wake for the status of one task. A test derives all assignments, and compares.

use crate::node_assignments::{
    accepts_new_connections, container_aliases, has_dns_names, has_ingress_port, may_task_hold_addresses,
};
use crate::node_link::{encryption, is_known_only_to_peers, usable_key};
use crate::routes::references::is_auth_service;
use crate::routes::table::has_https_routes;
use crate::store::Store;
use crate::store_command::{Command, ObjectKey, ObjectKind};
use skep_model::https_routing::SECRETS_PREFIX;
use skep_model::id::{NetworkId, NodeId};
use skep_model::node::{Node, NodeState, Role};
use skep_model::node_link::Encryption;
use skep_model::service::{ClusterNetwork, Service};
use skep_model::task::Task;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The nodes whose assignments or session messages a store change might have altered. The set can include unaffected
/// nodes, but never omits an affected one.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct AffectedNodes {
    /// Whether the assignments of all nodes may have changed.
    pub everyone: bool,
    /// Nodes whose assignments may have changed.
    pub nodes: BTreeSet<NodeId>,
    /// The networks that changed. A node's assignments are affected if one of these is, or was, among the networks that
    /// it depends on; see [`crate::node_assignments::networks_affecting_node`].
    pub networks: BTreeSet<NetworkId>,
    /// Whether every node needs a new session message. This is the case after a change to the cluster object, or to a
    /// node that is a manager or is being promoted.
    pub all_sessions: bool,
    /// The nodes whose own node object changed, and must therefore be sent to their agents again.
    pub sessions: BTreeSet<NodeId>,
}

/// The previous state of the objects that a command changes.
#[derive(Debug, Default)]
pub struct PreviousObjectStates(Vec<(ObjectKey, PreviousObjectState)>);

#[derive(Debug)]
enum PreviousObjectState {
    Node(Option<Arc<Node>>),
    Service(Option<Arc<Service>>),
    Task(Option<Arc<Task>>),
    Network(Option<Arc<ClusterNetwork>>),
    /// The changed object is a secret or config. The flag says whether it existed before the command.
    File(bool),
    Cluster,
    /// The changed object is of a kind that no assignment depends on, such as a standby.
    NotAssigned,
}

impl PreviousObjectStates {
    /// Captures the objects that `command` writes. Must be called before the command is applied.
    pub fn capture(store: &Store, command: &Command) -> Self {
        let known = |key: &ObjectKey| match key.kind {
            ObjectKind::Node => PreviousObjectState::Node(store.node(&key.id).cloned()),
            ObjectKind::Service => PreviousObjectState::Service(store.service(&key.id).cloned()),
            ObjectKind::Task => PreviousObjectState::Task(store.task(&key.id).cloned()),
            ObjectKind::Network => PreviousObjectState::Network(store.network(&key.id).cloned()),
            ObjectKind::Secret | ObjectKind::Config | ObjectKind::Unknown => {
                PreviousObjectState::File(store.get(key).is_some())
            }
            ObjectKind::Cluster => PreviousObjectState::Cluster,
            ObjectKind::Volume
            | ObjectKind::Standby
            | ObjectKind::Release
            | ObjectKind::Operation
            | ObjectKind::Journal
            | ObjectKind::AlertSettings
            | ObjectKind::AlertLedger
            | ObjectKind::AlertStatus
            | ObjectKind::CertificateOrder
            | ObjectKind::CertificateLimits
            | ObjectKind::SwarmBackupOutcome
            | ObjectKind::Grant
            | ObjectKind::Claim
            | ObjectKind::Stack
            | ObjectKind::Audit => PreviousObjectState::NotAssigned,
        };
        let keys = command.writes.iter().map(crate::store_command::Write::key);
        Self(keys.map(|key| (key.clone(), known(&key))).collect())
    }

    /// Compares these previous states with `after`, the store after the command was applied, and returns the affected
    /// nodes.
    pub fn find_affected_nodes(&self, after: &Store) -> AffectedNodes {
        let mut audience = AffectedNodes::default();
        let changed_nodes = self.0.iter().filter(|(key, _)| key.kind == ObjectKind::Node).count();
        for (key, known) in &self.0 {
            match known {
                PreviousObjectState::NotAssigned => {}
                PreviousObjectState::Node(old) => {
                    audience.mark_affected_by_node_change(after, &key.id, old.as_deref());
                    audience.mark_affected_by_link_change(after, &key.id, old.as_deref(), changed_nodes);
                }
                PreviousObjectState::Service(old) => {
                    audience.mark_affected_by_service_change(old.as_deref(), after.service(&key.id).map(|s| &**s))
                }
                PreviousObjectState::Task(old) => {
                    audience.mark_affected_by_task_change(after, old.as_deref(), after.task(&key.id).map(|t| &**t))
                }
                PreviousObjectState::Network(old) => {
                    audience.mark_affected_by_network_change(old.as_deref(), after.network(&key.id).map(|n| &**n))
                }
                // No node has a new one yet, and tasks that use it cause their own change. But every proxy needs the
                // HTTPS secrets.
                PreviousObjectState::File(was_there) => {
                    let is_for_https =
                        after.secret(&key.id).is_some_and(|new| new.spec.name.starts_with(SECRETS_PREFIX));
                    audience.everyone |= *was_there || is_for_https;
                }
                PreviousObjectState::Cluster => {
                    audience.everyone = true;
                    audience.all_sessions = true;
                }
            }
        }
        audience
    }
}

impl AffectedNodes {
    /// Returns a value that marks all nodes as affected, for when it is unknown what changed.
    pub fn all() -> Self {
        Self { everyone: true, all_sessions: true, ..Self::default() }
    }

    /// Whether no node is affected.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    fn mark_affected_by_node_change(&mut self, after: &Store, id: &str, old: Option<&Node>) {
        let new = after.node(id).map(|node| &**node);
        self.nodes.insert(id.into());
        self.sessions.insert(id.into());
        self.all_sessions |= old.and_then(manager_role_fields) != new.and_then(manager_role_fields);
        if old.map(|node| &node.container_attachments) != new.map(|node| &node.container_attachments) {
            let attachments = old.into_iter().chain(new).flat_map(|node| node.container_attachments.values());
            self.networks.extend(attachments.map(|attachment| attachment.network.clone()));
        }
        if old.map(node_fields_seen_by_peers) != new.map(node_fields_seen_by_peers) {
            self.add_peers_of_node(after, id, old);
        }
    }

    fn mark_affected_by_link_change(&mut self, after: &Store, id: &str, old: Option<&Node>, changed_nodes: usize) {
        let new = after.node(id).map(|node| &**node);
        if encryption(after) == Encryption::Off || old.map(link_fields) == new.map(link_fields) {
            return;
        }
        self.everyone |= old
            .into_iter()
            .chain(new)
            .any(|node| manager_role_fields(node).is_some() || !is_known_only_to_peers(after, node, changed_nodes));
        self.nodes.extend(after.managers().map(|manager| manager.id.clone()));
        self.add_peers_of_node(after, id, old);
    }

    /// Marks as affected the nodes that have, or had, a tunnel or a route to the node `id`.
    fn add_peers_of_node(&mut self, after: &Store, id: &str, old: Option<&Node>) {
        for node in old.into_iter().chain(after.node(id).map(|node| &**node)) {
            self.networks.extend(node.container_attachments.values().map(|attachment| attachment.network.clone()));
            self.networks.extend(node.attachments.keys().chain(node.attachments_ipv6.keys()).cloned());
        }
        self.add_nodes_routing_to_tasks_of_node(after, id);
    }

    fn add_nodes_routing_to_tasks_of_node(&mut self, after: &Store, id: &str) {
        for task in after.tasks_of_node(id).filter(|task| may_task_hold_addresses(task)) {
            self.add_nodes_routing_to_task(after, task);
        }
    }

    fn mark_affected_by_task_change(&mut self, after: &Store, old: Option<&Task>, new: Option<&Task>) {
        for task in old.into_iter().chain(new).filter(|task| !task.node_id.is_empty()) {
            self.nodes.insert(task.node_id.clone());
        }
        if old.map(task_fields_seen_by_peers) != new.map(task_fields_seen_by_peers) {
            old.into_iter().chain(new).for_each(|task| self.add_nodes_routing_to_task(after, task));
        }
        // A node that is down is probed for as long as one of its tasks should run.
        if old.is_some_and(Task::should_run) != new.is_some_and(Task::should_run)
            && let Some(node) = new.or(old).and_then(|task| after.node(task.node_id.as_str()))
            && node.status.state == NodeState::Down
        {
            self.networks.extend(node.attachments.keys().cloned());
            self.add_nodes_routing_to_tasks_of_node(after, node.id.as_str());
        }
    }

    /// Marks as affected the nodes that can send traffic to `task` through its networks, published ports or HTTPS
    /// routes.
    fn add_nodes_routing_to_task(&mut self, after: &Store, task: &Task) {
        self.networks.extend(task.attachments.iter().map(|attachment| attachment.network.clone()));
        let service = after.service(task.service_id.as_str());
        let is_public = |service: &Arc<Service>| {
            has_ingress_port(service) || has_https_routes(service) || is_auth_service(after, service)
        };
        self.everyone = self.everyone || !task.endpoint.ports.is_empty() || service.is_some_and(is_public);
    }

    fn mark_affected_by_service_change(&mut self, old: Option<&Service>, new: Option<&Service>) {
        let [routed, routes] =
            [old, new].map(|service| service.filter(|s| has_https_routes(s)).map(|s| &s.spec.labels));
        self.everyone |= routed != routes;
        let [was_watched, is_watched] = [old, new].map(|it| it.and_then(Service::active_request_watch).is_some());
        self.everyone |= was_watched != is_watched;
        let face = |service: Option<&Service>| {
            let spec =
                service.map(|s| (s.spec.task.networks.clone(), s.spec.name.clone(), s.spec.has_session_affinity()));
            let is_of_compose = service.map(|s| s.spec.labels.contains_key(skep_settings::COMPOSE_READING_LABEL));
            (service.map(|s| (s.endpoint.clone(), s.pending_delete)), spec, is_of_compose)
        };
        if face(old) == face(new) {
            return;
        }
        for service in old.into_iter().chain(new) {
            let targets = service.spec.task.networks.iter().map(|network| NetworkId(network.target.clone()));
            self.networks.extend(targets);
            self.networks.extend(service.endpoint.virtual_ips.iter().map(|vip| vip.network.clone()));
            self.everyone |= has_ingress_port(service);
        }
    }

    fn mark_affected_by_network_change(&mut self, old: Option<&ClusterNetwork>, new: Option<&ClusterNetwork>) {
        let face = |network: Option<&ClusterNetwork>| {
            // The last allocated address only matters to the managers.
            network.map(|n| ClusterNetwork {
                meta: Default::default(),
                last_address: None,
                last_address_ipv6: None,
                ..n.clone()
            })
        };
        if face(old) == face(new) {
            return;
        }
        for network in old.into_iter().chain(new) {
            self.networks.insert(network.id.clone());
            self.everyone |= network.spec.ingress;
        }
    }
}

/// Returns the role-related fields of a node that is a manager or is being promoted, for detecting changes. Returns
/// `None` for a worker.
fn manager_role_fields(node: &Node) -> Option<impl PartialEq + use<'_>> {
    let is_manager = node.manager_status.is_some() || node.role == Role::Manager || node.spec.role == Role::Manager;
    is_manager.then_some((&node.manager_status, node.role, node.spec.role))
}

/// Returns the fields of a node that are visible to other nodes.
fn node_fields_seen_by_peers(node: &Node) -> impl PartialEq + use<'_> {
    let addresses = &node.description.addresses;
    let attachments = (&node.attachments, &node.attachments_ipv6);
    (&node.data_path_address, addresses, attachments, node.status.state == NodeState::Down, node.feature_level())
}

/// Returns the fields of a node from which the other nodes' links derive.
fn link_fields(node: &Node) -> impl PartialEq + use<'_> {
    let advertised = node.manager_status.as_ref().map(|status| &status.address);
    let addresses = (&node.data_path_address, &node.status.address, advertised, &node.description.addresses);
    let is_down = node.status.state == NodeState::Down;
    (node.link_number, usable_key(node), &node.description.hostname, node.role, is_down, addresses)
}

/// Returns the fields of a task that are visible to other nodes.
fn task_fields_seen_by_peers(task: &Task) -> impl PartialEq + use<'_> {
    let status = &task.status;
    let aliases = has_dns_names(task).then(|| (status.state, container_aliases(task)));
    let serves = (accepts_new_connections(task), task.should_run());
    (status.has_ipv6(), may_task_hold_addresses(task), aliases, serves, &task.attachments)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node_assignments::{derive_assignments, networks_affecting_node};
    use crate::node_link::FULL_MESH_NODES_MAX;
    use crate::store_command::{Object, Write};
    use crate::testing::{TestCluster, replicated_spec};
    use crate::volume_test_helpers::constrained_to_node;
    use skep_model::network::{IpamConfig, NetworkSpec};
    use skep_model::node::Availability;
    use skep_model::node_link::NODE_NUMBER_MAX;
    use skep_model::secret::SecretSpec;
    use skep_model::service::{AFFINITY_BY_ADDRESS, AFFINITY_LABEL, NetworkAttachmentConfig, PortConfig, ServiceMode};
    use skep_model::task::TaskState;

    const NODES: usize = 5;

    /// A test world that recomputes all assignments after each step, to check that nodes outside the audience are
    /// unchanged.
    struct Watched {
        world: TestCluster,
        /// Number of node notifications over all steps.
        notified: usize,
    }

    impl Watched {
        fn step(&mut self, change: impl FnOnce(&mut TestCluster)) {
            let before = self.world.store.clone();
            change(&mut self.world);
            let after = &self.world.store;
            // The command is not available here, so infer its writes from the differences.
            let kinds =
                [ObjectKind::Node, ObjectKind::Service, ObjectKind::Task, ObjectKind::Network, ObjectKind::Secret];
            let keys: BTreeSet<ObjectKey> =
                kinds.into_iter().flat_map(|kind| keys(&before, kind).chain(keys(after, kind))).collect();
            let known = |key: &ObjectKey| match key.kind {
                ObjectKind::Node => PreviousObjectState::Node(before.node(&key.id).cloned()),
                ObjectKind::Service => PreviousObjectState::Service(before.service(&key.id).cloned()),
                ObjectKind::Task => PreviousObjectState::Task(before.task(&key.id).cloned()),
                ObjectKind::Network => PreviousObjectState::Network(before.network(&key.id).cloned()),
                ObjectKind::Volume
                | ObjectKind::AlertSettings
                | ObjectKind::AlertLedger
                | ObjectKind::AlertStatus
                | ObjectKind::CertificateOrder
                | ObjectKind::CertificateLimits
                | ObjectKind::SwarmBackupOutcome
                | ObjectKind::Standby
                | ObjectKind::Release
                | ObjectKind::Operation
                | ObjectKind::Journal
                | ObjectKind::Grant
                | ObjectKind::Claim
                | ObjectKind::Audit
                | ObjectKind::Stack => PreviousObjectState::NotAssigned,
                ObjectKind::Secret | ObjectKind::Config | ObjectKind::Cluster | ObjectKind::Unknown => {
                    PreviousObjectState::File(before.get(key).is_some())
                }
            };
            let changed = keys.into_iter().filter(|key| before.get(key) != after.get(key));
            let audience = PreviousObjectStates(changed.map(|key| (key.clone(), known(&key))).collect())
                .find_affected_nodes(after);
            for node in after.nodes().map(|node| node.id.clone()) {
                let interests: BTreeSet<NetworkId> = networks_affecting_node(&before, &node);
                let named = audience.everyone
                    || audience.nodes.contains(&node)
                    || interests.intersection(&audience.networks).next().is_some();
                self.notified += usize::from(named);
                if !named {
                    assert_eq!(
                        derive_assignments(&before, &node),
                        derive_assignments(after, &node),
                        "{node}: {audience:?}"
                    );
                }
            }
        }
    }

    fn keys(store: &Store, kind: ObjectKind) -> Box<dyn Iterator<Item = ObjectKey> + '_> {
        let key = move |id: &str| ObjectKey::new(kind, id);
        match kind {
            ObjectKind::Node => Box::new(store.nodes().map(move |node| key(node.id.as_str()))),
            ObjectKind::Service => Box::new(store.services().map(move |service| key(service.id.as_str()))),
            ObjectKind::Task => Box::new(store.tasks().map(move |task| key(task.id.as_str()))),
            ObjectKind::Network => Box::new(store.networks().map(move |network| key(network.id.as_str()))),
            ObjectKind::Secret => Box::new(store.secrets().map(move |secret| key(secret.id.as_str()))),
            ObjectKind::Config
            | ObjectKind::Cluster
            | ObjectKind::Volume
            | ObjectKind::AlertSettings
            | ObjectKind::AlertLedger
            | ObjectKind::AlertStatus
            | ObjectKind::CertificateOrder
            | ObjectKind::CertificateLimits
            | ObjectKind::SwarmBackupOutcome
            | ObjectKind::Standby
            | ObjectKind::Release
            | ObjectKind::Operation
            | ObjectKind::Journal
            | ObjectKind::Grant
            | ObjectKind::Claim
            | ObjectKind::Audit
            | ObjectKind::Stack
            | ObjectKind::Unknown => Box::new(std::iter::empty()),
        }
    }

    fn on_network(name: &str, network: &str, replicas: u64) -> skep_model::service::ServiceSpec {
        let mut web = replicated_spec(name, replicas);
        web.task.networks.push(NetworkAttachmentConfig { target: network.into(), ..Default::default() });
        web
    }

    /// Runs and checks single steps of the nodes and the leader until both are idle.
    fn work(watched: &mut Watched) {
        for _ in 0..200 {
            watched.step(|world| drop(world.plan_once()));
            let Some((task, state)) = watched.world.next_task_states().into_iter().next() else {
                if watched.world.plan_once().writes.is_empty() {
                    return;
                }
                continue;
            };
            watched.step(|world| world.report_task_state(&task, state));
        }
        panic!("nodes and leader never rest");
    }

    #[test]
    fn nodes_outside_the_audience_have_unchanged_assignments() {
        let mut watched = Watched { world: TestCluster::with_nodes(NODES), notified: 0 };
        for name in ["one", "two"] {
            let net = NetworkSpec { name: name.into(), attachable: true, ..NetworkSpec::default() };
            watched.step(|world| {
                let (_, writes) = crate::edit::create_network(&world.store, net, world.now, &mut world.ids).unwrap();
                world.apply_writes(writes).unwrap();
            });
        }
        work(&mut watched);
        for (node, count) in [("n4", 1), ("n5", 2), ("n4", 0), ("n5", 0)] {
            watched.step(|world| world.request_attachments(node, "one", count));
            work(&mut watched);
        }
        watched.step(|world| world.request_attachments("n1", "two", 1));
        let mut published = on_network("published", "one", 2);
        published.endpoint.ports.push(PortConfig { target_port: 80, ..PortConfig::default() });
        let mut ids = Vec::new();
        for spec in [replicated_spec("plain", 3), on_network("quiet", "two", 2), published] {
            watched.step(|world| ids.push(world.create_service(spec)));
            work(&mut watched);
        }
        let failing = watched.world.running_tasks(&ids[2])[0].clone();
        watched.step(|world| world.report_task_state(&failing, TaskState::Failed));
        work(&mut watched);
        watched.world.advance_clock(10);
        work(&mut watched);
        for state in [NodeState::Disconnected, NodeState::Down, NodeState::Ready] {
            watched.step(|world| world.set_node_state("n2", state));
            work(&mut watched);
        }
        for availability in [Availability::Drain, Availability::Active] {
            watched.step(|world| world.set_availability("n3", availability));
            work(&mut watched);
        }
        watched.step(|world| world.update_service(&ids[0], |spec| spec.mode = ServiceMode::Replicated { replicas: 5 }));
        work(&mut watched);
        watched.step(|world| {
            world.update_service(&ids[1], |spec| {
                spec.endpoint.ports.push(PortConfig { target_port: 81, ..PortConfig::default() })
            })
        });
        work(&mut watched);
        watched.step(|world| world.update_service(&ids[1], |spec| spec.endpoint.ports.clear()));
        work(&mut watched);
        let affinity = (AFFINITY_LABEL.to_owned(), AFFINITY_BY_ADDRESS.to_owned());
        watched.step(|world| world.update_service(&ids[1], |spec| spec.labels.extend([affinity])));
        work(&mut watched);
        for id in &ids {
            watched.step(|world| world.remove_service(id));
            work(&mut watched);
        }
    }

    #[test]
    fn a_task_without_ports_and_networks_concerns_its_own_node_alone() {
        let mut watched = Watched { world: TestCluster::with_nodes(NODES), notified: 0 };
        watched.step(|world| drop(world.create_service(replicated_spec("plain", 5))));
        work(&mut watched);
        // Assigned to five nodes at once; then two reports each.
        assert_eq!(watched.notified, NODES + 2 * NODES);
    }

    fn change_node(world: &mut TestCluster, id: &str, change: impl FnOnce(&mut Node)) {
        let mut node = Node::clone(world.store.node(id).unwrap());
        change(&mut node);
        world.apply_writes(vec![Write::put(Object::Node(node.into()))]).unwrap();
    }

    /// Returns a swarm with the link, which is a little too large for a full mesh.
    fn large_linked_swarm() -> Watched {
        linked_swarm(u16::try_from(FULL_MESH_NODES_MAX + 3).unwrap())
    }

    fn linked_swarm(count: u16) -> Watched {
        let mut world = TestCluster::with_nodes(count.into());
        world.make_n1_the_only_manager();
        let mut cluster = skep_model::cluster::Cluster::clone(world.store.cluster().unwrap());
        cluster.encryption = Encryption::Required;
        world.apply_writes(vec![Write::put(Object::Cluster(cluster.into()))]).unwrap();
        for number in 1..=count {
            change_node(&mut world, &format!("n{number}"), |node| {
                node.data_path_address = format!("10.9.{}.{}", number / 200, number % 200 + 1);
                node.description.link_key = number.to_be_bytes().repeat(16);
                node.link_number = if number < NODE_NUMBER_MAX { number } else { 0 };
            });
        }
        Watched { world, notified: 0 }
    }

    #[test]
    fn in_a_large_swarm_the_link_of_a_worker_concerns_only_the_managers_and_its_peers() {
        let mut watched = large_linked_swarm();
        let world = &mut watched.world;
        let network = NetworkSpec { name: "one".into(), attachable: true, ..NetworkSpec::default() };
        let (_, writes) = crate::edit::create_network(&world.store, network, world.now, &mut world.ids).unwrap();
        world.apply_writes(writes).unwrap();
        world.plan_until_idle();
        world.request_attachments("n4", "one", 1);
        world.request_attachments("n5", "one", 1);
        world.plan_until_idle();
        let mut count_notified = |node: &str| {
            watched.step(|world| change_node(world, node, |node| node.description.link_key.fill(u8::MAX)));
            std::mem::take(&mut watched.notified)
        };
        assert_eq!(count_notified("n9"), 2, "itself and the manager");
        assert_eq!(count_notified("n4"), 3, "n5 too");
        assert!(count_notified("n1") > FULL_MESH_NODES_MAX);
    }

    #[test]
    fn a_swarm_that_shrinks_to_a_full_mesh_tells_every_node() {
        let mut watched = large_linked_swarm();
        let notified = ["n7", "n8", "n9"].map(|node| count_notified_of_removal(&mut watched, node));
        assert_eq!(notified[2], FULL_MESH_NODES_MAX);
    }

    #[test]
    fn beyond_the_last_link_number_only_passing_that_limit_concerns_every_node() {
        let mut watched = linked_swarm(NODE_NUMBER_MAX + 3);
        let notified = ["n6", "n7", "n8", "n9"].map(|node| count_notified_of_removal(&mut watched, node));
        assert_eq!(notified[0], 1, "the manager");
        assert_eq!(notified[3], usize::from(NODE_NUMBER_MAX) - 1);
    }

    fn count_notified_of_removal(watched: &mut Watched, node: &str) -> usize {
        watched.step(|world| {
            let writes = crate::edit::remove_node(&world.store, &node.into(), true).unwrap();
            world.apply_writes(writes).unwrap();
        });
        std::mem::take(&mut watched.notified)
    }

    #[test]
    fn in_a_large_swarm_the_routing_mesh_follows_the_links_of_workers() {
        let mut watched = large_linked_swarm();
        let world = &mut watched.world;
        // The default ingress network has too few addresses.
        let ingress = world.store.ingress_network().unwrap().clone();
        world.apply_writes(crate::edit::remove_network(&world.store, &ingress.id).unwrap()).unwrap();
        world.plan_until_idle();
        let ipam = vec![IpamConfig { subnet: "10.50.0.0/16".parse().ok(), ..IpamConfig::default() }];
        let larger = NetworkSpec { ipam, ..ingress.spec.clone() };
        let (_, writes) = crate::edit::create_network(&world.store, larger, world.now, &mut world.ids).unwrap();
        world.apply_writes(writes).unwrap();
        let mut spec = constrained_to_node(replicated_spec("web", 1), "n4");
        spec.endpoint.ports.push(PortConfig { target_port: 80, ..PortConfig::default() });
        world.create_service(spec);
        world.run_until_idle();
        let mut count_notified = |node: &str| {
            watched.step(|world| change_node(world, node, |node| node.description.link_key.reverse()));
            std::mem::take(&mut watched.notified)
        };
        assert_eq!(count_notified("n9"), 3, "itself, the manager and the node of the task");
        assert!(count_notified("n4") > FULL_MESH_NODES_MAX);
    }

    #[test]
    fn a_new_secret_concerns_no_node_and_a_changed_one_all() {
        let mut world = TestCluster::with_nodes(2);
        let secret = SecretSpec { name: "key".into(), data: b"x".to_vec(), ..SecretSpec::default() };
        let (id, writes) = crate::edit::create_secret(&world.store, secret.clone(), &mut world.ids).unwrap();
        let command = Command { writes, ..Command::default() };
        assert!(PreviousObjectStates::capture(&world.store, &command).find_affected_nodes(&world.store).is_empty());
        world.apply_writes(command.writes).unwrap();
        let version = world.store.secret(id.as_str()).unwrap().meta.version;
        let changed = SecretSpec { data: b"y".to_vec(), ..secret };
        let writes = crate::edit::update_secret(&world.store, &id, version, changed).unwrap();
        let command = Command { writes, ..Command::default() };
        assert!(PreviousObjectStates::capture(&world.store, &command).find_affected_nodes(&world.store).everyone);
    }
}
