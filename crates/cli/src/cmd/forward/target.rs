//! Chooses the task for forwarded connections, and moves on to another when it is gone.

use super::session::{RemoteStream, Session};
use crate::cmd::stack::started_tasks::fetch_tasks;
use crate::{Client, CommandError, CommandResult};
use anyhow::anyhow;
use skep_model::task::UNHEALTHY;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Mutex;

/// How long a new connection waits for a task, as during an update.
const TASK_WAIT_MAX: Duration = Duration::from_secs(60);
/// How long a node may stay silent before its session is given up. It is longer than the node's own timeout.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(25);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// A port of a service.
pub(super) struct Target<'a> {
    client: &'a Client,
    service: &'a str,
    port: u16,
    /// The session for new connections.
    current: Mutex<Option<Arc<Session>>>,
}

impl<'a> Target<'a> {
    pub(super) fn new(client: &'a Client, service: &'a str, port: u16) -> Self {
        Self { client, service, port, current: Mutex::default() }
    }

    /// Connects to a healthy task. Nothing has been sent yet, so it is safe to try several.
    pub(super) async fn connect(&self) -> CommandResult<(Arc<Session>, RemoteStream)> {
        let deadline = Instant::now() + TASK_WAIT_MAX;
        loop {
            let session = self.wait_for_session(deadline).await?;
            let error = match tokio::time::timeout(RESPONSE_TIMEOUT, session.connect()).await {
                Ok(Ok(stream)) => return Ok((session, stream)),
                Ok(Err(error)) => error,
                Err(_) => anyhow!("the node of task {} does not respond", session.task_id).into(),
            };
            // A task that is being stopped closes its port before it ends.
            let is_port_closed = matches!(&error, CommandError::Api(error) if error.status == 503);
            if is_port_closed && self.healthy_task_ids().await?.contains(&session.task_id) {
                return Err(error);
            }
            self.current.lock().await.take_if(|current| Arc::ptr_eq(current, &session));
            if Instant::now() >= deadline {
                return Err(error);
            }
        }
    }

    /// Returns the current session, or opens one without waiting for a task.
    pub(super) async fn session(&self) -> CommandResult<Arc<Session>> {
        self.wait_for_session(Instant::now() + RETRY_INTERVAL).await
    }

    /// One connection polls, while the others wait for the lock.
    async fn wait_for_session(&self, deadline: Instant) -> CommandResult<Arc<Session>> {
        let mut current = self.current.lock().await;
        if let Some(session) = &*current {
            return Ok(session.clone());
        }
        let mut failure = self.no_task_error();
        while Instant::now() < deadline {
            match Box::pin(self.open_session()).await {
                Ok(session) => return Ok(current.insert(Arc::new(session)).clone()),
                Err(error) if is_final(&error) => return Err(error),
                Err(error) => failure = error,
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        Err(failure)
    }

    async fn open_session(&self) -> CommandResult<Session> {
        let mut failure = self.no_task_error();
        for id in self.healthy_task_ids().await? {
            match Session::open(self.client, &id, self.port).await {
                Err(error) if !is_final(&error) => failure = error,
                opened => return opened,
            }
        }
        Err(failure)
    }

    /// Lists the tasks by slot. A task counts as running only once its health check has passed.
    async fn healthy_task_ids(&self) -> CommandResult<Vec<String>> {
        let mut tasks = fetch_tasks(self.client, self.service).await?;
        tasks.retain(|task| {
            task.status.state == "running"
                && matches!(task.desired_state.as_str(), "running" | "complete")
                && !task.status.err.starts_with(UNHEALTHY)
        });
        tasks.sort_by_key(|task| task.slot);
        Ok(tasks.into_iter().map(|task| task.id).collect())
    }

    fn no_task_error(&self) -> CommandError {
        anyhow!("service {0} has no healthy task: see skep service why {0}", self.service).into()
    }
}

/// Whether the caller has no access, which no retry changes.
pub(super) fn is_final(error: &CommandError) -> bool {
    matches!(error, CommandError::Api(error) if matches!(error.status, 401 | 403))
}
