//! The handles with which a manager makes and reads backups.

use skep_engine::Engine;
use skep_manager::ControlApi;

pub struct BackupContext {
    pub engine: Engine,
    pub control: ControlApi,
}
