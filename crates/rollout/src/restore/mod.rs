//! Downloads all volumes of one backup, stops the service, switches its volumes, and starts it again.

mod actions;
mod planner;
mod preparation;
mod progress;
mod targets;

use crate::driver::{Procedure, Standing};
use crate::{Result, Session};
use async_trait::async_trait;
use planner::State;
pub use preparation::{find_backup, prepare};
pub use progress::with_progress;
use serde::{Deserialize, Serialize};
use skep_api_types::service::RepositoryBackup;
use std::time::Duration;
use targets::RestoreTarget;

/// The body of `POST /services/ID/restore`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Plan {
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    pub service_name: String,
    backup: RepositoryBackup,
    /// The backup's time as the user reads it.
    time: String,
    targets: Vec<RestoreTarget>,
    found: ServiceState,
    /// The volume mounts and constraints for which the targets were chosen.
    layout: Vec<String>,
    /// Whether an earlier restore has left the volumes from different times.
    was_unfinished: bool,
    progress_timeout: Duration,
}

/// How the service was before the restore, and is after it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
enum ServiceState {
    Running,
    #[default]
    Stopped,
    /// It has no count of replicas to return to.
    ScaledToZero,
}

#[async_trait]
impl Procedure for Plan {
    type State = State;

    fn first_state(&self) -> State {
        planner::first_state(self)
    }

    fn standing(&self, state: &State) -> Standing {
        state.standing()
    }

    async fn execute(&self, session: &dyn Session, state: &State, is_repeat: bool) -> Result {
        let Some(step) = state.next_step() else { return Ok(()) };
        actions::execute(session, self, step, is_repeat).await
    }

    fn advance(&self, state: &mut State, result: Result) {
        planner::advance(self, state, result);
    }
}
