//! The handles with which a manager makes and reads backups.

use skep_engine::Engine;
use skep_manager::ControlApi;
use skep_model::id::ServiceId;
use skep_model::operation::Subject;

pub struct BackupContext {
    pub engine: Engine,
    pub control: ControlApi,
}

impl BackupContext {
    /// Says why a restore rules out a backup of the service. During the download, a new backup could push out the one
    /// that is being restored.
    pub(crate) fn restore_against_backup(&self, service: &ServiceId) -> Option<String> {
        let running = || self.control.operation(Subject::Restore(service.as_str()));
        self.control.unfinished_restore(service).or_else(|| running().map(|_| "it is being restored".to_owned()))
    }
}
