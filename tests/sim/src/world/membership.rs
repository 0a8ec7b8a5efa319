//! What `swarm leave`, `swarm join` and `swarm restore` do to the simulated machines. A machine keeps its number, name,
//! address and disk, and gets a new node id each time.

use super::{SimNode, World};
use crate::net::Host;
use crate::sabotage::Sabotage;
use crate::step::Step;
use crate::workload::Workload;
use skep_cluster::backups::swarm_plan::pause_backups;
use skep_cluster::node_status::NODE_LEFT_MESSAGE;
use skep_cluster::plan::create_missing_volume_records;
use skep_cluster::recovery::former_managers::record_replaced_managers;
use skep_cluster::recovery::restored_managers::replace_managers_with_this_node;
use skep_cluster::volumes::disk_restore::record_recovery;
use skep_cluster::{Store, Write, edit};
use skep_model::id::NodeId;
use skep_model::node::{ManagerStatus, Node, NodeState, Role};

impl World {
    /// Takes a machine out of the swarm, which ends its tasks. It tells the leader if it can.
    pub(super) fn leave(&mut self, node: usize) {
        self.note(format_args!("node {node} leaves"));
        if let Some(leader) = self.acting_leader()
            && self.net.connected(Host::Manager(leader), Host::Node(node))
        {
            let store = &self.managers[leader].store;
            let writes = edit::set_node_state(store, &self.nodes[node].id, NodeState::Down, NODE_LEFT_MESSAGE);
            self.propose_edit(leader, "leave", writes);
        }
        let fresh = self.make_node(node);
        let old = &mut self.nodes[node];
        *old = SimNode { removed: true, up: old.up, conditions: old.conditions.clone(), ..fresh };
        self.net.close_connections(Host::Node(node));
        for manager in &mut self.managers {
            manager.sessions.remove(&node);
        }
    }

    /// Lets a machine that is in no swarm join as a worker. The request can be lost with its leader.
    pub(super) fn join(&mut self, leader: usize, node: usize) {
        let stored = self.new_stored_node(node, Role::Worker);
        self.note(format_args!("node {node} joins as {}", stored.id));
        self.nodes[node].removed = false;
        self.propose_edit(leader, "join", edit::add_joining_node(&self.managers[leader].store, stored));
    }

    /// Adds a machine that is in no swarm, and returns its number.
    pub(super) fn add_machine(&mut self) -> usize {
        let number = self.nodes.len();
        let node = self.make_node(number);
        self.nodes.push(SimNode { removed: true, ..node });
        number
    }

    /// Switches all managers off, and restores `backup` on the machine of `node`, which becomes the only manager.
    pub(super) fn restore(&mut self, backup: Store, node: usize) {
        self.steps.insert(Step::Restore);
        self.raft.restart_from(backup);
        for manager in 0..self.managers.len() {
            self.net.close_connections(Host::Manager(manager));
            self.leave(self.managers[manager].node);
        }
        self.leave(node);
        self.nodes[node].removed = false;
        self.adapt_restored_store(node);
        self.managers.truncate(1);
        self.managers[0].restart_from(node, &self.raft.truth);
        for number in 0..self.nodes.len() {
            self.nodes[number].target = 0;
            self.nodes[number].agent.resend_statuses();
            self.lose_session(number);
        }
        let results = self.checks.iter_mut().map(|check| (check.name(), check.restored(&self.raft.truth))).collect();
        self.judge(results);
    }

    /// Commits what `Manager::restore_from_backup` does, in the same order, and what its dispatcher does first.
    fn adapt_restored_store(&mut self, node: usize) {
        let now = self.clock(0);
        let mut own = self.new_stored_node(node, Role::Manager);
        own.description = self.nodes[node].description.clone();
        own.status.address = address_of(node);
        own.data_path_address = address_of(node);
        self.note(format_args!("node {node} restores the swarm as {}", own.id));
        if self.sabotage != Some(Sabotage::NoBackupPause) {
            self.commit_restore_step(pause_backups(&self.raft.truth));
        }
        let records = create_missing_volume_records(&self.raft.truth, now, &mut self.ids);
        self.commit_restore_step(records);
        self.commit_restore_step(record_replaced_managers(&self.raft.truth, now));
        if self.sabotage != Some(Sabotage::TrustTheBackup) {
            self.commit_restore_step(record_recovery(&self.raft.truth, now));
        }
        self.commit_restore_step(replace_managers_with_this_node(&self.raft.truth, &own, now));
        let store = &self.raft.truth;
        let mark = |id| edit::set_node_state(store, id, NodeState::Unknown, "").expect("the node is in the store");
        self.commit_restore_step(store.nodes().flat_map(|node| mark(&node.id)).collect());
    }

    fn commit_restore_step(&mut self, writes: Vec<Write>) {
        self.append(&format!("restore-{}", self.raft.log.len()), writes, self.clock(0));
    }

    /// Returns the object with which a node enters the store.
    pub(super) fn new_stored_node(&self, node: usize, role: Role) -> Node {
        let mut stored = Node { id: self.nodes[node].id.clone(), role, ..Node::default() };
        stored.spec.role = role;
        // In the other workloads a manager need not have a node.
        if role == Role::Manager && self.workload == Workload::Recovery {
            let address = format!("{}:2377", address_of(node));
            stored.manager_status =
                Some(ManagerStatus { raft_id: node as u64 + 1, address, reachable: true, ..ManagerStatus::default() });
        }
        stored
    }

    /// Returns the number of the node `id`, or `None` if its machine has left since.
    pub(super) fn number_of(&self, id: &NodeId) -> Option<usize> {
        self.nodes.iter().position(|node| node.id == *id)
    }

    pub(super) fn manager_on(&self, node: usize) -> Option<usize> {
        self.managers.iter().position(|manager| manager.node == node)
    }
}

pub(super) fn address_of(node: usize) -> String {
    format!("192.0.2.{}", node + 1)
}
