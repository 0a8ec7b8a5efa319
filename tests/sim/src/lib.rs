//! A deterministic simulation of the swarm's control plane, with the real store, planners, edits and assignments, and
//! mocks for Raft, the network, nodes and their kernels. A seed determines every event, so a failure can be reproduced
//! from its seed.

pub mod agent;
pub mod dice;
pub mod kernel;
pub mod leases;
pub mod net;
pub mod raft;
pub mod sabotage;
pub mod step;
pub mod trace;
pub mod workload;
pub mod world;

pub use sabotage::Sabotage;
pub use step::Step;
pub use workload::Workload;
pub use world::{Outcome, run, run_with};
