//! Fetches the Dockerfile and context from a client's session and runs the engine's builder.

use crate::context_download::{self, ClientFilesToFetch};
use crate::frontend_attributes::BuildKitRequest;
use crate::session::Session;
use crate::session_client::{self, SessionClient};
use crate::shared_server_state::BuildKitServer;
use skep_build::{
    BuildClient, BuildContextSource, BuildEvent, BuildInput, BuiltImages, NamedBuildContext,
    StaticCredentialsBuildClient, build_image, parse_dockerignore,
};
use skep_image::progress::{Progress, ProgressSender};
use skep_model::{Error, Result};
use skep_os::now;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::io::AsyncRead;

/// Size limit for a Dockerfile together with its ignore file.
const DOCKERFILE_BYTES_MAX: u64 = 4 << 20;
/// The base for numbering the `[internal]` steps in the progress output, such as loading the Dockerfile. It is high so
/// that they cannot collide with the Dockerfile's steps, which are numbered from 1.
const INTERNAL_STEPS: u32 = 1 << 20;

impl BuildKitServer {
    /// Runs a build and sends its events to `progress`.
    ///
    /// # Errors
    /// The engine's `build` fails, or the session does not exist.
    pub async fn run_build(&self, request: BuildKitRequest, progress: ProgressSender) -> Result<BuiltImages> {
        let session = self.0.sessions.wait_for_session(&request.session).await?;
        let closed = session.closed.clone();
        let work = async {
            let input = self.fetch_build_input(&request, &session, &progress).await?;
            build_image(&self.0.engine, input, request.options, progress.clone()).await
        };
        tokio::select! {
            built = work => built,
            // This also drops the progress channel, which cancels the build.
            () = closed.cancelled() => Err(Error::internal("the client closed its session")),
        }
    }

    /// Builds from a context that the client uploads in a separate request, supplied through
    /// [`BuildKitServer::deliver_uploaded_context`].
    ///
    /// # Errors
    /// The engine's `build` fails, or the context does not arrive in time.
    pub async fn build_from_uploaded_context(
        &self,
        name: &str,
        request: BuildKitRequest,
        progress: ProgressSender,
    ) -> Result<BuiltImages> {
        let context = self.0.uploads.wait_for_context(name).await?;
        self.build_from_tar(context, request, progress).await
    }

    /// Builds from a tar archive. The client's session, if it has one, provides logins and secrets.
    ///
    /// # Errors
    /// The engine's `build` fails.
    pub async fn build_from_tar(
        &self,
        context: Box<dyn AsyncRead + Send + Unpin>,
        request: BuildKitRequest,
        progress: ProgressSender,
    ) -> Result<BuiltImages> {
        let session = match request.session.as_str() {
            "" => None,
            id => self.0.sessions.wait_for_session(id).await.ok(),
        };
        let client: Arc<dyn BuildClient> = match session {
            Some(session) => Arc::new(SessionClient(session)),
            None => Arc::new(StaticCredentialsBuildClient::default()),
        };
        let input = BuildInput::from_tar(context, client);
        build_image(&self.0.engine, input, request.options, progress).await
    }

    /// Returns the session that serves the named client directory.
    pub(crate) async fn find_session_serving_directory(
        &self,
        request: &BuildKitRequest,
        directory: &str,
        session: &Session,
    ) -> Result<Session> {
        match request.directory_sessions.get(directory) {
            Some(id) => self.0.sessions.wait_for_session(id).await,
            None => Ok(session.clone()),
        }
    }

    /// Fetches the build input from the client: the Dockerfile and the context without its ignored files.
    async fn fetch_build_input(
        &self,
        request: &BuildKitRequest,
        session: &Session,
        progress: &ProgressSender,
    ) -> Result<BuildInput> {
        let of_context = self.find_session_serving_directory(request, &request.context_directory, session).await?;
        let of_dockerfile =
            self.find_session_serving_directory(request, &request.dockerfile_directory, session).await?;
        let name = request.dockerfile_name();
        let mut steps = InternalStepProgressReporter { progress, number: INTERNAL_STEPS };
        for warning in &request.warnings {
            let number = steps.report_step_started(&format!("[internal] warning: {warning}")).await?;
            steps.report_step_finished(number, Ok(())).await?;
        }
        let client = Arc::new(SessionClient(session.clone()));
        let mut named = BTreeMap::new();
        for (name, value) in &request.named {
            let number = steps.report_step_started(&format!("[context {name}] load {value}")).await?;
            let found = self.resolve_named_context(request, session, value).await;
            named.insert(name.clone(), steps.report_step_finished(number, found).await?);
        }
        if !request.address.is_empty() && !request.has_own_dockerfile {
            let context = open_remote_context(session, &request.address).await?;
            return Ok(BuildInput { context, dockerfile: None, named, client });
        }
        let number = steps.report_step_started(&format!("[internal] load build definition from {name}")).await?;
        let found = fetch_dockerfile(&of_dockerfile, &request.dockerfile_directory, name).await;
        let (text, own_ignore) = steps.report_step_finished(number, found).await?;
        if !request.address.is_empty() {
            let context = open_remote_context(session, &request.address).await?;
            return Ok(BuildInput { context, dockerfile: Some(text), named, client });
        }
        let number = steps.report_step_started("[internal] load .dockerignore").await?;
        let found = fetch_ignore_patterns(&of_context, &request.context_directory, own_ignore).await;
        let exclude = steps.report_step_finished(number, found).await?;
        let number = steps.report_step_started("[internal] load build context").await?;
        let wanted = ClientFilesToFetch {
            directory: request.context_directory.clone(),
            exclude,
            ..ClientFilesToFetch::default()
        };
        // The context streams in while it is unpacked, so later transfer errors fail the build itself.
        let context = context_download::download_as_tar(&of_context, wanted).await;
        let context = BuildContextSource::Tar(Box::new(steps.report_step_finished(number, context).await?));
        Ok(BuildInput { context, dockerfile: Some(text), named, client })
    }

    /// Resolves a named context: `docker-image://NAME`, `local:DIRECTORY` or a URL.
    async fn resolve_named_context(
        &self,
        request: &BuildKitRequest,
        session: &Session,
        value: &str,
    ) -> Result<NamedBuildContext> {
        if let Some(image) = value.strip_prefix("docker-image://") {
            return Ok(NamedBuildContext::Image(image.to_owned()));
        }
        let Some(directory) = value.strip_prefix("local:") else {
            return Ok(NamedBuildContext::Files(open_remote_context(session, value).await?));
        };
        let session_for_dir = self.find_session_serving_directory(request, directory, session).await?;
        let exclude = fetch_ignore_patterns(&session_for_dir, directory, None).await?;
        let wanted = ClientFilesToFetch { directory: directory.to_owned(), exclude, ..ClientFilesToFetch::default() };
        Ok(NamedBuildContext::Files(BuildContextSource::Tar(Box::new(
            context_download::download_as_tar(&session_for_dir, wanted).await?,
        ))))
    }
}

/// Opens a context that is not a client directory: the client's standard input or a remote URL.
async fn open_remote_context(session: &Session, address: &str) -> Result<BuildContextSource> {
    match address.strip_prefix(session_client::UPLOAD_ADDRESS) {
        Some(path) => Ok(BuildContextSource::Tar(Box::new(session_client::stream_client_stdin(session, path).await?))),
        None if address.contains("://") && !address.starts_with("http") && !address.starts_with("git") => {
            Err(Error::not_implemented(format!("building from {address} is not supported")))
        }
        None => Ok(BuildContextSource::Address(address.to_owned())),
    }
}

/// Fetches the Dockerfile and, if present, its own `NAME.dockerignore` file.
pub(crate) async fn fetch_dockerfile(
    session: &Session,
    directory: &str,
    name: &str,
) -> Result<(String, Option<String>)> {
    let own = format!("{name}.dockerignore");
    let include = vec![name.to_owned(), own.clone()];
    let wanted = ClientFilesToFetch { directory: directory.to_owned(), include, ..ClientFilesToFetch::default() };
    let mut files = context_download::download_dir_to_memory(session, wanted, DOCKERFILE_BYTES_MAX).await?;
    let content = files
        .remove(name)
        .ok_or_else(|| Error::invalid(format!("failed to read dockerfile: open {name}: no such file or directory")))?;
    let own = files.remove(&own).map(|content| decode_utf8_lossy(&content));
    Ok((decode_utf8_lossy(&content), own))
}

/// Returns the patterns of files to exclude from the build context. `own` is the content of
/// `<Dockerfile>.dockerignore`, which is used if it exists. Otherwise `.dockerignore` is fetched from the client's
/// `directory`.
async fn fetch_ignore_patterns(session: &Session, directory: &str, own: Option<String>) -> Result<Vec<String>> {
    const NAME: &str = ".dockerignore";
    let rules = match own {
        Some(own) => Some(own),
        None => {
            let wanted = ClientFilesToFetch {
                directory: directory.to_owned(),
                include: vec![NAME.to_owned()],
                ..ClientFilesToFetch::default()
            };
            let mut files = context_download::download_dir_to_memory(session, wanted, DOCKERFILE_BYTES_MAX).await?;
            files.remove(NAME).map(|content| decode_utf8_lossy(&content))
        }
    };
    rules.map_or(Ok(Vec::new()), |rules| parse_dockerignore(&rules))
}

/// Decodes UTF-8 lossily, because a comment or label may use a legacy encoding.
fn decode_utf8_lossy(content: &[u8]) -> String {
    String::from_utf8_lossy(content).into_owned()
}

/// Reports the `[internal]` steps, which do not correspond to Dockerfile instructions.
struct InternalStepProgressReporter<'a> {
    progress: &'a ProgressSender,
    number: u32,
}

impl InternalStepProgressReporter<'_> {
    async fn report_step_started(&mut self, name: &str) -> Result<u32> {
        self.number += 1;
        self.send_event(BuildEvent::Started { step: self.number, name: name.to_owned(), at: now() }).await?;
        Ok(self.number)
    }

    async fn report_step_finished<T>(&self, step: u32, result: Result<T>) -> Result<T> {
        let error = result.as_ref().err().map(|error| error.message.clone()).unwrap_or_default();
        self.send_event(BuildEvent::Finished { step, cached: false, error, at: now() }).await?;
        result
    }

    async fn send_event(&self, event: BuildEvent) -> Result<()> {
        self.progress.send(Progress::Build(event)).await.map_err(|_| Error::internal("Build cancelled"))
    }
}
