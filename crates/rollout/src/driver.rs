//! Runs the steps of an operation one by one, and has its state saved after each.
//!
//! A step may be interrupted after it has taken effect and before that is saved. Every step can therefore be repeated.

use crate::{Error, Result, Session};
use async_trait::async_trait;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::time::Duration;

/// How often a step is tried while the swarm is unavailable, as during an election.
const ATTEMPTS_MAX: u32 = 15;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The plan of an operation. Only [`Self::execute`] does I/O.
#[async_trait]
pub trait Procedure: Sync {
    type State: Serialize + DeserializeOwned + Send + Sync;

    fn first_state(&self) -> Self::State;

    fn standing(&self, state: &Self::State) -> Standing;

    /// Carries out the next step. `is_repeat` says that an earlier attempt may have taken effect.
    async fn execute(&self, session: &dyn Session, state: &Self::State, is_repeat: bool) -> Result;

    /// Moves past the next step, which has ended with `result`.
    fn advance(&self, state: &mut Self::State, result: Result);
}

#[derive(Debug, PartialEq, Eq)]
pub enum Standing {
    /// The next step only waits, and fails if the operation is cancelled.
    Cancellable,
    Busy,
    Ended(Outcome),
}

/// The message of a failed operation says what runs now.
pub type Outcome = std::result::Result<(), String>;

/// The process that runs an operation: the leader, or a client.
#[async_trait]
pub trait Host: Sync {
    /// Saves the state from which the operation would be resumed. An error stops the operation where it is.
    async fn checkpoint(&self, state: String) -> Result;

    /// Resolves once the operation is cancelled, with who did that.
    async fn cancelled(&self) -> String {
        std::future::pending().await
    }
}

/// Runs `procedure` to its end, from the state `saved` by a checkpoint, or from its beginning if that is empty.
///
/// # Errors
/// A checkpoint has failed.
pub async fn drive<P: Procedure>(
    procedure: &P,
    session: &dyn Session,
    host: &dyn Host,
    saved: &str,
) -> Result<Outcome> {
    let mut is_repeat = !saved.is_empty();
    let mut state = match serde_json::from_str(saved) {
        Ok(state) => state,
        Err(_) if saved.is_empty() => procedure.first_state(),
        Err(_) => return Ok(Err("another version of skep has begun it, and this one cannot continue".to_owned())),
    };
    loop {
        let is_cancellable = match procedure.standing(&state) {
            Standing::Ended(outcome) => return Ok(outcome),
            standing => standing == Standing::Cancellable,
        };
        host.checkpoint(serde_json::to_string(&state)?).await?;
        let result = tokio::select! {
            biased;
            who = host.cancelled(), if is_cancellable => Err(Error::new(format!("cancelled by {who}"))),
            result = execute_when_available(procedure, session, &state, is_repeat) => result,
        };
        procedure.advance(&mut state, result);
        is_repeat = false;
    }
}

async fn execute_when_available<P: Procedure>(
    procedure: &P,
    session: &dyn Session,
    state: &P::State,
    mut is_repeat: bool,
) -> Result {
    let mut attempts = 1;
    loop {
        match procedure.execute(session, state, is_repeat).await {
            Err(error) if error.is_unavailable() && attempts < ATTEMPTS_MAX => tokio::time::sleep(RETRY_DELAY).await,
            // The refusal of a repeat does not show that the step has had no effect.
            Err(error) if is_repeat => return Err(Error { status: None, ..error }),
            result => return result,
        }
        attempts += 1;
        is_repeat = true;
    }
}
