//! The state of the BuildKit API that all client connections share, such as sessions and running builds.

use crate::gateway_builds::Gateways;
use crate::session::{Connection, SessionInfo, Sessions};
use crate::status::StatusLogs;
use crate::uploads::{Upload, Uploads};
use skep_engine::Engine;
use skep_model::Result;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use tokio_util::sync::CancellationToken;

/// The BuildKit API of one engine. Cheap to clone.
#[derive(Clone)]
pub struct BuildKit(pub(crate) Arc<Shared>);

pub(crate) struct Shared {
    pub(crate) engine: Engine,
    pub(crate) sessions: Sessions,
    pub(crate) uploads: Uploads,
    pub(crate) status_logs: StatusLogs,
    pub(crate) gateways: Gateways,
    /// Cancellation tokens for `POST /build/cancel`, by build name.
    running: Mutex<HashMap<String, CancellationToken>>,
}

impl std::fmt::Debug for BuildKit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BuildKit").finish_non_exhaustive()
    }
}

impl BuildKit {
    #[must_use]
    pub fn new(engine: Engine) -> Self {
        Self(Arc::new(Shared {
            engine,
            sessions: Sessions::default(),
            uploads: Uploads::default(),
            status_logs: StatusLogs::default(),
            gateways: Gateways::default(),
            running: Mutex::default(),
        }))
    }

    /// Registers a session and serves it until its connection closes.
    ///
    /// # Errors
    /// The ID is in use, too many sessions are open, or the client does not speak HTTP/2.
    pub async fn serve_session(&self, announced: SessionInfo, connection: impl Connection) -> Result<()> {
        self.0.sessions.serve(announced, Box::new(connection)).await
    }

    /// Hands an uploaded context to the named build.
    ///
    /// # Errors
    /// The build already has a context.
    pub fn upload(&self, build: &str, context: Upload) -> Result<()> {
        self.0.uploads.give(build, context)
    }

    /// Registers a build so that [`BuildKit::cancel`] can cancel it by name.
    #[must_use]
    pub fn begin(&self, build: &str) -> RunningBuild {
        let token = CancellationToken::new();
        if !build.is_empty() {
            self.running().insert(build.to_owned(), token.clone());
        }
        RunningBuild { buildkit: self.clone(), name: build.to_owned(), token }
    }

    /// Cancels the named build. Does nothing if it has already finished.
    pub fn cancel(&self, build: &str) {
        if let Some(token) = self.running().get(build) {
            token.cancel();
        }
    }

    fn running(&self) -> std::sync::MutexGuard<'_, HashMap<String, CancellationToken>> {
        self.0.running.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Guard that keeps a build cancellable by name until it is dropped.
#[derive(Debug)]
pub struct RunningBuild {
    buildkit: BuildKit,
    name: String,
    token: CancellationToken,
}

impl RunningBuild {
    /// Resolves when the build was cancelled.
    pub async fn cancelled(&self) {
        self.token.cancelled().await;
    }
}

impl Drop for RunningBuild {
    fn drop(&mut self) {
        self.buildkit.running().remove(&self.name);
        self.buildkit.0.uploads.forget(&self.name);
    }
}
