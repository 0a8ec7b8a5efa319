//! The workloads that a simulation can run.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Workload {
    /// Services, jobs, networks and secrets of every kind.
    General,
    /// Databases on volumes.
    Databases,
    /// Databases with backups and a limited identity, in a swarm that machines leave and that is restored.
    Recovery,
}

impl Workload {
    pub const ALL: [Self; 3] = [Self::General, Self::Databases, Self::Recovery];

    /// Returns the option of `skep-sim` that selects the workload.
    pub fn flag(self) -> &'static str {
        match self {
            Self::General => "--general",
            Self::Databases => "--databases",
            Self::Recovery => "--recovery",
        }
    }
}
