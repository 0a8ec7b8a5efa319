//! Simulates the whole swarm in one thread. On each tick every component does its due work, and then all invariants are
//! checked.

pub mod check;
mod downloads;
pub mod faults;
pub mod load;
mod membership;
pub mod sim_manager;
pub mod storage;
mod update_state;

use crate::agent::{Agent, Conditions, SmallAgent};
use crate::dice::Dice;
use crate::kernel::Kernel;
use crate::net::{Body, Host, Net};
use crate::raft::Raft;
use crate::sabotage::Sabotage;
use crate::step::Step;
use crate::trace::Trace;
use crate::workload::Workload;
use check::Check;
use faults::Faults;
use load::Load;
use sim_manager::SimManager;
use skep_cluster::id_source::IdSource;
use skep_cluster::store::Store;
use skep_cluster::{Command, Write, edit};
use skep_model::Timestamp;
use skep_model::cluster::Cluster;
use skep_model::feature_level::FeatureLevel;
use skep_model::id::NodeId;
use skep_model::node::{NodeDescription, Platform, Role};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Arguments;
use storage::Storage;
use storage::deploys::Deploys;
use storage::operator::Operator;
use storage::recovery::Recovery;

pub const TICK_MS: u64 = 250;
/// Number of ticks during which faults and user requests are generated.
const STORM_TICKS: u64 = 480;
/// Maximum number of ticks for the swarm to converge afterwards.
const CALM_TICKS_MAX: u64 = 2_400;
/// Number of planning rounds in which the converged leader must have nothing to write.
const QUIET_ROUNDS: u64 = 100;
const HEARTBEAT_MS: u64 = 5_000;
const REPORT_MS: u64 = 1_000;
/// A node gives up on a manager that does not respond within this time.
const RESPONSE_TIMEOUT_MS: u64 = 4_000;
/// The task history limits, which consecutive seeds use in turn.
const HISTORY_LIMITS: [i64; 3] = [0, 1, 5];
/// The numbers of managers and of all nodes, which consecutive seeds of the recovery workload use in turn.
const LAYOUTS: [(usize, usize); 5] = [(1, 1), (1, 2), (1, 3), (3, 3), (3, 5)];
/// 2027-01-15, in nanoseconds.
const EPOCH: i64 = 1_800_000_000_000_000_000;

/// A simulated swarm node.
pub struct SimNode {
    pub id: NodeId,
    pub description: NodeDescription,
    pub agent: Box<dyn Agent>,
    pub kernel: Kernel,
    pub conditions: Conditions,
    /// Whether the agent process is running.
    pub up: bool,
    /// Whether the machine has left the swarm, or was lost with its manager.
    pub removed: bool,
    target: usize,
    in_session: bool,
    answered_at_ms: u64,
    beat_at_ms: u64,
    report_at_ms: u64,
}

/// The result of a run.
pub struct Outcome {
    pub failure: Option<String>,
    pub events: u64,
    pub hash: u64,
    /// The numbers of managers and of all nodes at the start.
    pub layout: (usize, usize),
    pub steps: BTreeSet<Step>,
}

pub struct World {
    pub seed: u64,
    workload: Workload,
    pub now_ms: u64,
    pub managers: Vec<SimManager>,
    pub raft: Raft,
    pub nodes: Vec<SimNode>,
    pub net: Net,
    pub faults: Option<Faults>,
    pub load: Option<Load>,
    pub storage: Option<Storage>,
    operator: Option<Operator>,
    recovery: Option<Recovery>,
    deploys: Option<Deploys>,
    steps: BTreeSet<Step>,
    pub ids: Dice,
    pub dice: Dice,
    pub sabotage: Option<Sabotage>,
    pub healed: bool,
    checks: Vec<Box<dyn Check>>,
    /// The first invariant violation.
    failure: Option<String>,
    pub trace: Trace,
}

/// Runs one seed to its end, with the workload that shows the planted bug, else the general one.
pub fn run(seed: u64, sabotage: Option<Sabotage>, show: bool) -> Outcome {
    run_with(sabotage.map_or(Workload::General, Sabotage::workload), seed, sabotage, show)
}

pub fn run_with(workload: Workload, seed: u64, sabotage: Option<Sabotage>, show: bool) -> Outcome {
    let mut world = World::new(workload, seed, sabotage, show);
    let layout = (world.managers.len(), world.nodes.len());
    world.run();
    Outcome { failure: world.failure, events: world.trace.events, hash: world.trace.hash(), layout, steps: world.steps }
}

impl World {
    fn new(workload: Workload, seed: u64, sabotage: Option<Sabotage>, show: bool) -> Self {
        let mut dice = Dice::new(seed, "world");
        let (managers, nodes) = if workload == Workload::Recovery {
            LAYOUTS[seed as usize % LAYOUTS.len()]
        } else {
            let managers = [1, 3, 3, 3, 5][dice.below(5)];
            (managers, managers.min(3) + dice.below(4))
        };
        let mut world = Self {
            seed,
            workload,
            now_ms: 0,
            managers: (0..managers).map(SimManager::on_node).collect(),
            raft: Raft::new(seed),
            nodes: Vec::new(),
            net: Net::new(seed),
            faults: None,
            load: None,
            storage: None,
            operator: None,
            recovery: (workload == Workload::Recovery).then(|| Recovery::new(seed)),
            deploys: (workload == Workload::Recovery).then(|| Deploys::new(seed)),
            steps: BTreeSet::new(),
            ids: Dice::new(seed, "ids"),
            dice,
            sabotage,
            healed: false,
            checks: check::all(),
            failure: None,
            trace: Trace::new(show),
        };
        world.bootstrap(nodes);
        world.faults = Some(Faults::new(seed, &mut world.net, &mut world.managers, &mut world.nodes));
        match workload {
            Workload::General => world.load = Some(Load::new(seed)),
            Workload::Databases | Workload::Recovery => {
                world.storage = Some(Storage::new(seed, nodes));
                world.operator = Some(Operator::new(seed, workload, sabotage));
            }
        }
        world
    }

    fn bootstrap(&mut self, nodes: usize) {
        for number in 0..nodes {
            let node = self.make_node(number);
            self.nodes.push(node);
        }
        self.managers.iter_mut().for_each(SimManager::start);
        self.raft.leader = Some(0);
        self.managers[0].lead(0);
        let mut cluster = Cluster::default();
        cluster.spec.task_history_retention_limit = HISTORY_LIMITS[self.seed as usize % HISTORY_LIMITS.len()];
        let facts = edit::SwarmInitParams { cluster, node: self.new_stored_node(0, Role::Manager) };
        let now = self.clock(0);
        let first = edit::bootstrap_swarm(facts, now, &mut self.ids);
        self.append("bootstrap", first, now);
        for number in 1..nodes {
            let role = if number < self.managers.len() { Role::Manager } else { Role::Worker };
            let node = self.new_stored_node(number, role);
            let writes = edit::add_joining_node(&self.raft.truth, node).expect("ids are fresh");
            self.append(&format!("join-{number}"), writes, now);
        }
    }

    fn make_node(&mut self, number: usize) -> SimNode {
        let mut agent = SmallAgent::new(self.seed, number);
        agent.takes_stale_sets = self.sabotage == Some(Sabotage::StaleSets);
        agent.reports_once = self.sabotage == Some(Sabotage::ReportOnce);
        let mut description = NodeDescription {
            hostname: format!("host{number}"),
            platform: Platform { architecture: "x86_64".into(), os: "linux".into(), unknown: Default::default() },
            nano_cpus: 4_000_000_000,
            memory_bytes: 4 << 30,
            generic_resources: BTreeMap::from([("disk".to_owned(), 2)]),
            named_resources: BTreeMap::from([("card".to_owned(), ["red".to_owned(), "blue".to_owned()].into())]),
            ..NodeDescription::default()
        };
        if self.workload != Workload::General {
            // Only nodes of a known version move volumes.
            description.engine_version = format!("{}.0", FeatureLevel::OWN);
        }
        SimNode {
            id: NodeId(self.ids.next_object_id()),
            description,
            agent: Box::new(agent),
            kernel: Kernel::new(self.sabotage == Some(Sabotage::KernelForgets)),
            conditions: Conditions { pull_max_ms: 1_000, ..Conditions::default() },
            up: true,
            removed: false,
            target: 0,
            in_session: false,
            answered_at_ms: 0,
            beat_at_ms: 0,
            report_at_ms: 0,
        }
    }

    /// Commits a command directly, while a swarm is being set up or restored.
    fn append(&mut self, id: &str, writes: Vec<Write>, at: Timestamp) {
        let command = Command { id: id.into(), at, writes, independent: false, unknown: Default::default() };
        self.raft.log.push(std::sync::Arc::new(command.clone()));
        let index = self.raft.log.len() as u64;
        self.raft.truth.apply(index, &command).expect("the first commands are sound");
    }

    pub fn time_at(&self, skew_ms: i64) -> Timestamp {
        Timestamp(EPOCH + (self.now_ms as i64 + skew_ms) * 1_000_000)
    }

    pub fn note(&mut self, event: Arguments<'_>) {
        self.trace.note(self.now_ms, event);
    }

    pub fn fail(&mut self, text: String) {
        if self.failure.is_none() {
            self.note(format_args!("FAILED: {text}"));
            self.failure = Some(text);
        }
    }

    fn run(&mut self) {
        for _ in 0..STORM_TICKS {
            self.tick();
            if self.failure.is_some() {
                return;
            }
        }
        self.heal();
        let mut unmet = String::new();
        for tick in 0..CALM_TICKS_MAX {
            self.tick();
            if self.failure.is_some() {
                return;
            }
            if tick % 8 == 0 {
                match check::converge::unmet(self) {
                    None => return self.stay_quiet(),
                    Some(reason) => unmet = reason,
                }
            }
        }
        self.fail(format!("no rest {} s after healing: {unmet}", CALM_TICKS_MAX * TICK_MS / 1000));
    }

    fn heal(&mut self) {
        self.healed = true;
        self.note(format_args!("heal"));
        if let Some(mut faults) = self.faults.take() {
            faults.heal(self);
        }
        self.net.heal();
        if let Some(load) = &mut self.load {
            load.heal();
        }
    }

    /// Checks that planning finds nothing to do in the converged state, now and later.
    fn stay_quiet(&mut self) {
        let Some(leader) = self.raft.leader else { return };
        let store = self.managers[leader].store.clone();
        let now = self.clock(leader);
        // Changes that are due to time alone, such as restart attempts expiring, are allowed.
        let wake_at = skep_cluster::plan::run_planners(&store, &Default::default(), now, &mut self.ids).wake_at;
        for round in 0..QUIET_ROUNDS {
            let now = now.saturating_add(std::time::Duration::from_secs(round));
            if wake_at.is_some_and(|at| at <= now) {
                break;
            }
            let plan = skep_cluster::plan::run_planners(&store, &Default::default(), now, &mut self.ids);
            let writes = match self.sabotage {
                Some(sabotage) => sabotage.spoil(plan.writes, &store, &mut self.ids),
                None => plan.writes,
            };
            if let Some(write) = writes.first() {
                self.fail(format!("planning at rest still writes after {round} s: {:?}", write.key()));
                return;
            }
        }
        let mut checks = std::mem::take(&mut self.checks);
        let results: Vec<_> = checks.iter_mut().map(|check| (check.name(), check.finish(self))).collect();
        self.judge(results);
        self.checks = checks;
    }

    fn tick(&mut self) {
        self.now_ms += TICK_MS;
        if let Some(mut faults) = self.faults.take() {
            faults.tick(self);
            self.faults = Some(faults);
        }
        self.agree();
        self.apply_log();
        for envelope in self.net.due(self.now_ms) {
            match (envelope.from, envelope.to) {
                (Host::Node(node), Host::Manager(manager)) => self.manager_receives(manager, node, envelope.body),
                (Host::Manager(manager), Host::Node(node)) => self.node_receives(node, manager, envelope.body),
                _ => {}
            }
        }
        for node in 0..self.nodes.len() {
            self.step_node(node);
        }
        for manager in 0..self.managers.len() {
            if self.managers[manager].up && self.managers[manager].leading {
                self.lead(manager);
            }
        }
        if let Some(mut load) = self.load.take() {
            load.tick(self);
            self.load = Some(load);
        }
        if let Some((mut storage, mut operator)) = self.storage.take().zip(self.operator.take()) {
            if let Some(mut recovery) = self.recovery.take() {
                recovery.tick(self, &mut storage);
                self.recovery = Some(recovery);
            }
            if let Some(mut deploys) = self.deploys.take() {
                deploys.tick(self);
                self.deploys = Some(deploys);
            }
            operator.tick(self, &mut storage);
            storage.tick(self);
            self.storage = Some(storage);
            self.operator = Some(operator);
        }
        let mut checks = std::mem::take(&mut self.checks);
        let results: Vec<_> = checks.iter_mut().map(|check| (check.name(), check.tick(self))).collect();
        self.judge(results);
        self.checks = checks;
    }

    /// Runs Raft for one tick: commits, elections, and each manager's view of its leadership.
    fn agree(&mut self) {
        let reaches: Vec<bool> = (0..self.managers.len()).map(|manager| self.reaches_majority(manager)).collect();
        for committed in self.raft.tick(self.now_ms, &reaches) {
            self.acknowledge(committed);
        }
        for (manager, reaches) in reaches.into_iter().enumerate() {
            let leads = self.raft.leader == Some(manager);
            let thinks = self.managers[manager].leading;
            if leads && !thinks && self.managers[manager].up {
                let term = self.raft.term;
                self.note(format_args!("manager {manager} leads term {term}"));
                self.apply_all(manager);
                let now_ms = self.now_ms;
                self.managers[manager].lead(now_ms);
            }
            // A partitioned leader continues until it notices.
            if thinks && !leads && (reaches || self.dice.chance(80)) {
                self.note(format_args!("manager {manager} steps down"));
                self.managers[manager].leading = false;
                self.managers[manager].sessions.clear();
            }
        }
    }

    fn apply_all(&mut self, manager: usize) {
        let missing = self.raft.log[self.managers[manager].store.applied_index() as usize..].to_vec();
        for command in missing {
            let own = &mut self.managers[manager].store;
            // A refused command is as much part of the log as any other.
            let _outcome = own.apply(own.applied_index() + 1, &command);
        }
    }

    /// Returns the leader, once it knows that it leads.
    fn acting_leader(&self) -> Option<usize> {
        self.raft.leader.filter(|leader| self.managers[*leader].leading)
    }

    pub fn managers_connected(&self, a: usize, b: usize) -> bool {
        self.net.connected(Host::Manager(a), Host::Manager(b))
    }

    fn reaches_majority(&self, manager: usize) -> bool {
        let up = |other: &usize| self.managers[*other].up && self.managers_connected(manager, *other);
        self.managers[manager].up && (0..self.managers.len()).filter(up).count() * 2 > self.managers.len()
    }

    fn node_receives(&mut self, node: usize, manager: usize, body: Body) {
        let now_ms = self.now_ms;
        let own = &mut self.nodes[node];
        if !own.up || own.removed {
            return;
        }
        if let Body::NotLeader { hint } = body {
            // Ignore responses from a manager that the node has left.
            if own.target == manager {
                own.target = hint.unwrap_or((manager + 1) % self.managers.len());
                own.in_session = false;
                own.beat_at_ms = 0;
            }
            return;
        }
        own.answered_at_ms = now_ms;
        match body {
            Body::Registered => own.in_session = true,
            Body::Unknown => own.in_session = false,
            Body::Assign { generation, set } => {
                let taken = own.agent.accept(generation, &set);
                self.note(format_args!("node {node}: set {generation} of {} tasks, taken {taken}", set.tasks.len()));
                self.beat(node);
            }
            Body::Stored { reports } => own.agent.stored(&reports),
            _ => {}
        }
    }

    fn step_node(&mut self, node: usize) {
        let now_ms = self.now_ms;
        let now = self.time_at(0);
        let managers = self.managers.len();
        let own = &mut self.nodes[node];
        if !own.up || own.removed {
            return;
        }
        let conditions = own.conditions.clone();
        own.agent.step(now_ms, now, &conditions);
        let failures = if self.healed { 0 } else { 100 };
        own.kernel.reconcile(own.agent.network(), failures, &mut self.dice);
        if now_ms - own.answered_at_ms > RESPONSE_TIMEOUT_MS + HEARTBEAT_MS {
            own.target = (own.target + 1) % managers;
            own.in_session = false;
            own.answered_at_ms = now_ms;
        }
        if now_ms >= own.beat_at_ms {
            self.beat(node);
        }
        let own = &mut self.nodes[node];
        if own.in_session && now_ms >= own.report_at_ms {
            let updates = own.agent.reports();
            own.report_at_ms = now_ms + if updates.is_empty() { 0 } else { REPORT_MS };
            let target = own.target;
            if !updates.is_empty() {
                self.net.send(now_ms, Host::Node(node), Host::Manager(target), Body::Status { updates });
            }
        }
    }

    /// A heartbeat, or a registration where there is no session.
    fn beat(&mut self, node: usize) {
        let now_ms = self.now_ms;
        let own = &mut self.nodes[node];
        own.beat_at_ms = now_ms + if own.in_session { HEARTBEAT_MS } else { 1_000 };
        let generation = own.agent.generation();
        let body = if own.in_session { Body::Heartbeat { generation } } else { Body::Register };
        let target = own.target;
        self.net.send(now_ms, Host::Node(node), Host::Manager(target), body);
    }

    /// Forgets a node's session, as a restarted agent does.
    pub fn lose_session(&mut self, node: usize) {
        self.nodes[node].in_session = false;
        self.nodes[node].beat_at_ms = 0;
    }

    pub fn check_plan(&mut self, snapshot: &Store, writes: &[Write], now: Timestamp) {
        if let Some(storage) = &mut self.storage {
            storage.excuse_blind_assignments(snapshot, writes);
        }
        let mut checks = std::mem::take(&mut self.checks);
        let results: Vec<_> =
            checks.iter_mut().map(|check| (check.name(), check.planned(snapshot, writes, now))).collect();
        self.judge(results);
        self.checks = checks;
    }

    fn judge(&mut self, results: Vec<(&'static str, Result<(), String>)>) {
        for (name, result) in results {
            if let Err(text) = result {
                self.fail(format!("{name}: {text}"));
            }
        }
    }
}
