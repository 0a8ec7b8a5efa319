//! The state of the BuildKit API that all client connections share, such as sessions and running builds.

use crate::context_uploads::{PendingContextUploads, UploadedContext};
use crate::gateway_builds::GatewayBuilds;
use crate::session::{ClientSessionInfo, SessionRegistry, UpgradedConnection};
use crate::status_log::BuildStatusLogs;
use skep_engine::Engine;
use skep_model::Result;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use tokio_util::sync::CancellationToken;

/// The BuildKit API of one engine. Cheap to clone.
#[derive(Clone)]
pub struct BuildKitServer(pub(crate) Arc<BuildKitServerInner>);

pub(crate) struct BuildKitServerInner {
    pub(crate) engine: Engine,
    pub(crate) sessions: SessionRegistry,
    pub(crate) uploads: PendingContextUploads,
    pub(crate) status_logs: BuildStatusLogs,
    pub(crate) gateways: GatewayBuilds,
    /// Cancellation tokens for `POST /build/cancel`, by build name.
    running: Mutex<HashMap<String, CancellationToken>>,
}

impl std::fmt::Debug for BuildKitServer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BuildKit").finish_non_exhaustive()
    }
}

impl BuildKitServer {
    #[must_use]
    pub fn new(engine: Engine) -> Self {
        Self(Arc::new(BuildKitServerInner {
            engine,
            sessions: SessionRegistry::default(),
            uploads: PendingContextUploads::default(),
            status_logs: BuildStatusLogs::default(),
            gateways: GatewayBuilds::default(),
            running: Mutex::default(),
        }))
    }

    /// Registers a session and serves it until its connection closes.
    ///
    /// # Errors
    /// The ID is in use, too many sessions are open, or the client does not speak HTTP/2.
    pub async fn serve_session(&self, announced: ClientSessionInfo, connection: impl UpgradedConnection) -> Result<()> {
        self.0.sessions.serve_session(announced, Box::new(connection)).await
    }

    /// Hands an uploaded context to the named build.
    ///
    /// # Errors
    /// The build already has a context.
    pub fn deliver_uploaded_context(&self, build: &str, context: UploadedContext) -> Result<()> {
        self.0.uploads.deliver_to_build(build, context)
    }

    /// Registers a build so that [`BuildKitServer::cancel_build`] can cancel it by name.
    #[must_use]
    pub fn register_build(&self, build: &str) -> CancellableBuildGuard {
        let token = CancellationToken::new();
        if !build.is_empty() {
            self.lock_running_builds().insert(build.to_owned(), token.clone());
        }
        CancellableBuildGuard { buildkit: self.clone(), name: build.to_owned(), token }
    }

    /// Cancels the named build. Does nothing if it has already finished.
    pub fn cancel_build(&self, build: &str) {
        if let Some(token) = self.lock_running_builds().get(build) {
            token.cancel();
        }
    }

    fn lock_running_builds(&self) -> std::sync::MutexGuard<'_, HashMap<String, CancellationToken>> {
        self.0.running.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Guard that keeps a build cancellable by name until it is dropped.
#[derive(Debug)]
pub struct CancellableBuildGuard {
    buildkit: BuildKitServer,
    name: String,
    token: CancellationToken,
}

impl CancellableBuildGuard {
    /// Resolves when the build was cancelled.
    pub async fn cancelled(&self) {
        self.token.cancelled().await;
    }
}

impl Drop for CancellableBuildGuard {
    fn drop(&mut self) {
        self.buildkit.lock_running_builds().remove(&self.name);
        self.buildkit.0.uploads.discard(&self.name);
    }
}
