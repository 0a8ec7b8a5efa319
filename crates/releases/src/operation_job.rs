//! Runs one operation, and keeps its state and output in its journal.

use crate::{LeaderApi, SubmitterApi};
use async_trait::async_trait;
use serde::de::DeserializeOwned;
use skep_api_types::operation::{LineKind, OutputLine};
use skep_manager::ControlApi;
use skep_manager::control::operations::HEARTBEAT_INTERVAL;
use skep_model::operation::{Operation, Subject};
use skep_model::release::ConfidentialJson;
use skep_rollout::driver::{Host, Outcome, Procedure, drive};
use skep_rollout::{Error, Request, Result, Session, fork, release, restore};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;

/// Lines are collected for this long, so that a large stack does not flood the log.
const OUTPUT_DELAY: Duration = Duration::from_millis(100);
const RESTART_DELAY: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// If this returns before the operation has ended, the caller starts it again, from its journal.
#[tracing::instrument(name = "operation", skip_all, fields(id = operation.id, number = operation.number))]
pub(crate) async fn run_operation(api: Arc<dyn LeaderApi>, control: ControlApi, operation: Arc<Operation>) {
    // An operation of a newer version waits for a leader of that version.
    let Some(subject) = Subject::parse(&operation.id) else { return std::future::pending().await };
    let job = OperationJob {
        api: api.acting_as(&operation.submitter),
        control,
        operation: &operation,
        subject,
        unsaved: Mutex::default(),
        has_output: Notify::new(),
        saving: tokio::sync::Mutex::default(),
    };
    let result = tokio::select! {
        result = job.run() => result,
        result = job.keep_saving_output() => result,
    };
    if let Err(error) = result {
        tracing::info!(%error, "the operation is interrupted");
        tokio::time::sleep(RESTART_DELAY).await;
    }
}

struct OperationJob<'a> {
    api: Box<dyn SubmitterApi>,
    control: ControlApi,
    operation: &'a Operation,
    subject: Subject<'a>,
    unsaved: Mutex<Vec<ConfidentialJson>>,
    has_output: Notify,
    /// Held during a write of the journal, to keep the lines in order.
    saving: tokio::sync::Mutex<()>,
}

impl OperationJob<'_> {
    async fn run(&self) -> Result {
        // Only the workers can tell a manager that its disk has been restored from a snapshot.
        while !self.control.has_heard_all_nodes() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        // A new leader may not yet have applied the last checkpoint of the previous one.
        self.control.verify_leader_can_commit().await.map_err(store_error)?;
        let outcome = match (self.control.error_of_outdated_operation(self.operation), self.subject) {
            (Some(error), _) => Err(error),
            (None, Subject::Rollout(_)) => self.drive::<release::Plan>().await?,
            (None, Subject::Fork(_)) => self.drive::<fork::Plan>().await?,
            (None, Subject::Restore(_)) => self.drive::<restore::Plan>().await?,
        };
        self.save(None).await?;
        tracing::info!(has_succeeded = outcome.is_ok(), "the operation ends");
        self.control.end_operation(self.operation, &outcome.err().unwrap_or_default()).await.map_err(store_error)
    }

    async fn drive<P: Procedure + DeserializeOwned>(&self) -> Result<Outcome> {
        let Ok(plan) = serde_json::from_str::<P>(&self.operation.plan.0) else {
            return Ok(Err("the leader cannot read the plan: give all managers the same version of skep".to_owned()));
        };
        let journal = self.control.journal(self.subject, self.operation.number).unwrap_or_default();
        if !journal.state.0.is_empty() {
            let leader = self.control.node("self").map_err(store_error)?;
            self.print(
                LineKind::Notice,
                format!("Manager {} continues after an interruption.", leader.description.hostname),
            );
        }
        drive(&plan, self, self, &journal.state.0).await
    }

    async fn keep_saving_output(&self) -> Result {
        loop {
            let is_heartbeat = tokio::time::timeout(HEARTBEAT_INTERVAL, self.has_output.notified()).await.is_err();
            tokio::time::sleep(OUTPUT_DELAY).await;
            if is_heartbeat || !self.unsaved.lock().unwrap_or_else(PoisonError::into_inner).is_empty() {
                self.save(None).await?;
            }
        }
    }

    async fn save(&self, state: Option<ConfidentialJson>) -> Result {
        let _saving = self.saving.lock().await;
        let lines = std::mem::take(&mut *self.unsaved.lock().unwrap_or_else(PoisonError::into_inner));
        self.control.record_operation_progress(self.operation, state.as_ref(), &lines).await.map_err(store_error)
    }
}

fn store_error(error: skep_model::Error) -> Error {
    Error::new(error.message)
}

#[async_trait]
impl Session for OperationJob<'_> {
    async fn request(&self, request: Request<'_>) -> Result<Vec<u8>> {
        self.api.request(request).await
    }

    fn print(&self, kind: LineKind, text: String) {
        let line = ConfidentialJson(serde_json::json!(OutputLine { kind, text }).to_string());
        self.unsaved.lock().unwrap_or_else(PoisonError::into_inner).push(line);
        self.has_output.notify_one();
    }
}

#[async_trait]
impl Host for OperationJob<'_> {
    async fn checkpoint(&self, state: String) -> Result {
        self.save(Some(ConfidentialJson(state))).await
    }

    async fn cancelled(&self) -> String {
        loop {
            match self.control.operation(self.subject) {
                Some(stored) if !stored.cancelled_by.is_empty() => return stored.cancelled_by.clone(),
                _ => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }
}
