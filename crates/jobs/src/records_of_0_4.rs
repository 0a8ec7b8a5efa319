//! Moves the records of jobs out of the secrets in which 0.4 keeps them, once the swarm cannot go back to that version.

use skep_manager::ControlApi;

/// Migrates as many records as fit into one command. The leader runs this job for as long as some are left.
pub async fn migrate_records_of_0_4(control: &ControlApi) {
    if let Err(error) = control.migrate_job_records().await {
        tracing::debug!(%error, "cannot migrate the records of 0.4 yet");
    }
}
