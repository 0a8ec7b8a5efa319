//! The workloads that a simulation can run.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Workload {
    /// Services, jobs, networks and secrets of every kind.
    General,
    /// Databases on volumes.
    Databases,
}
