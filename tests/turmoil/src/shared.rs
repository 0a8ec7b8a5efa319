//! State that hosts and the world share, and that outlives a host's software.

use crate::oracle::Oracle;
use skep_cluster::node_assignments::Assignments;
use skep_identity::Identity;
use skep_manager::{ControlApi, ManagerConfig};
use skep_sim::agent::SmallAgent;
use std::cell::{Cell, RefCell};
use std::fmt::Arguments;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use tokio::sync::watch;

pub(crate) const MANAGERS: usize = 3;
pub(crate) const AGENTS: usize = 3;
pub(crate) const PORT: u16 = 2377;

/// The state of a worker node: its disk contents and running tasks.
pub(crate) struct AgentNode {
    pub(crate) identity: Option<Identity>,
    pub(crate) session_id: String,
    pub(crate) set: Assignments,
    pub(crate) agent: SmallAgent,
}

/// State shared by all hosts of one run, behind an `Rc`.
pub(crate) struct Shared {
    /// `host:port` of each manager.
    pub(crate) addresses: Vec<String>,
    pub(crate) dir: PathBuf,
    /// The managers that are up.
    pub(crate) controls: RefCell<[Option<ControlApi>; MANAGERS]>,
    pub(crate) nodes: RefCell<Vec<AgentNode>>,
    pub(crate) oracle: RefCell<Oracle>,
    /// Whether clients are writing.
    pub(crate) writing: Cell<bool>,
    /// Whether tasks fail at random.
    pub(crate) failing: Cell<bool>,
    /// Whether the first manager has created the swarm.
    pub(crate) founded: Cell<bool>,
    /// Managers that are told to leave the swarm; their hosts keep that through power cuts.
    pub(crate) leaving: watch::Sender<[bool; MANAGERS]>,
    /// Set to true when the managers should shut down.
    pub(crate) over: watch::Sender<bool>,
    events: RefCell<Vec<String>>,
    broken: RefCell<Option<String>>,
}

impl Shared {
    pub(crate) fn new(seed: u64, addresses: Vec<String>, dir: PathBuf) -> Self {
        let node = |number| AgentNode {
            identity: None,
            session_id: String::new(),
            set: Assignments::default(),
            agent: SmallAgent::new(seed, number),
        };
        Self {
            addresses,
            dir,
            controls: RefCell::default(),
            nodes: RefCell::new((0..AGENTS).map(node).collect()),
            oracle: RefCell::new(Oracle::new(seed)),
            writing: Cell::new(false),
            failing: Cell::new(true),
            founded: Cell::new(false),
            leaving: watch::Sender::new([false; MANAGERS]),
            over: watch::Sender::new(false),
            events: RefCell::default(),
            broken: RefCell::default(),
        }
    }

    /// Appends an event to the trace.
    pub(crate) fn note(&self, event: Arguments<'_>) {
        self.events.borrow_mut().push(event.to_string());
    }

    pub(crate) fn take_events(&self) -> Vec<String> {
        std::mem::take(&mut *self.events.borrow_mut())
    }

    /// Reports an invariant violation, which ends the run. Only the first is kept.
    pub(crate) fn broken(&self, rule: String) {
        self.broken.borrow_mut().get_or_insert(rule);
    }

    pub(crate) fn take_broken(&self) -> Option<String> {
        self.broken.borrow_mut().take()
    }

    pub(crate) fn control(&self, manager: usize) -> Option<ControlApi> {
        self.controls.borrow()[manager].clone()
    }

    pub(crate) fn set_control(&self, manager: usize, control: Option<ControlApi>) {
        self.controls.borrow_mut()[manager] = control;
    }

    pub(crate) fn set_leaving(&self, manager: usize, leaving: bool) {
        self.leaving.send_modify(|all| all[manager] = leaving);
    }

    pub(crate) fn state_dir(&self, manager: usize) -> PathBuf {
        self.dir.join(manager_name(manager))
    }

    pub(crate) fn config(&self, manager: usize) -> ManagerConfig {
        let state_dir = self.state_dir(manager);
        ManagerConfig {
            vault: ManagerConfig::data_key_store_for_dir(&state_dir),
            state_dir,
            listen_addr: (Ipv4Addr::UNSPECIFIED, PORT).into(),
            advertise_addr: self.addresses[manager].clone(),
        }
    }
}

pub(crate) fn manager_name(manager: usize) -> String {
    format!("manager{}", manager + 1)
}

pub(crate) fn agent_name(agent: usize) -> String {
    format!("agent{}", agent + 1)
}
