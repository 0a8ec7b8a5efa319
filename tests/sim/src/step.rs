//! The steps that the checks are about. A workload that stops reaching one proves nothing, so the tests require each.

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Step {
    StandbyRound,
    DisposedMirror,
    /// A mirror is found on a node that its standby does not name.
    AdoptedMirror,
    Promotion,
    DrainOfStandby,
    /// A worker that has volumes runs `swarm leave`.
    LeaveWithVolumes,
    /// A machine that has volumes joins under a new id.
    JoinWithVolumes,
    Restore,
    RestoreOnNewMachine,
    /// The swarm is restored on a machine that has a mirror.
    RestoreOnStandby,
    /// The restored store does not name the copy that has the last rows.
    RestoreMissesRows,
    ResumedBackups,
    /// A service goes back to a spec with other backup settings.
    RollbackOverBackups,
    /// An update is refused during an unfinished `service restore`.
    RefusalDuringServiceRestore,
    WriteOfIdentity,
    RefusalOfIdentity,
}

impl Step {
    pub const ALL: [Self; 16] = [
        Self::StandbyRound,
        Self::DisposedMirror,
        Self::AdoptedMirror,
        Self::Promotion,
        Self::DrainOfStandby,
        Self::LeaveWithVolumes,
        Self::JoinWithVolumes,
        Self::Restore,
        Self::RestoreOnNewMachine,
        Self::RestoreOnStandby,
        Self::RestoreMissesRows,
        Self::ResumedBackups,
        Self::RollbackOverBackups,
        Self::RefusalDuringServiceRestore,
        Self::WriteOfIdentity,
        Self::RefusalOfIdentity,
    ];
}
