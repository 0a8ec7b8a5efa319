//! Pushes the built image to registries, for `--push`.

use crate::session_client::SessionClient;
use crate::shared_server_state::BuildKitServer;
use crate::status_encoder::StatusEncoder;
use crate::status_log::BuildStatusLog;
use skep_build::{BuildClient, BuildEvent, BuiltImages};
use skep_image::RegistryAuth;
use skep_image::progress::Progress;
use skep_model::Result;
use skep_model::image::ImageReference;
use skep_os::now;
use tokio::sync::mpsc;

/// The number of the first push step in the build's progress output. It is high so that it cannot collide with the
/// numbers of the Dockerfile and context steps.
const FIRST_STEP: u32 = 1 << 21;
/// Capacity of the queue of push progress reports.
const REPORTS_MAX: usize = 64;
/// Docker Hub's registry name. Clients store its credentials under `DOCKER_HUB_KEY`.
const DOCKER_HUB: &str = "docker.io";
const DOCKER_HUB_KEY: &str = "https://index.docker.io/v1/";

impl BuildKitServer {
    /// Pushes the built image under each name in turn, using the client's credentials. Returns the manifest digest.
    ///
    /// # Errors
    /// A push fails. Earlier names stay pushed.
    pub(crate) async fn push_all_tags(
        &self,
        session: &str,
        build: &str,
        (built, names): (&BuiltImages, &[String]),
        status_log: &BuildStatusLog,
    ) -> Result<Option<String>> {
        // Multiple images are pushed as one multi-platform image.
        let images = if built.images.len() > 1 { built.images.as_slice() } else { &[] };
        let mut digest = None;
        let client = SessionClient(self.0.sessions.wait_for_session(session).await?);
        let mut tracer = StatusEncoder::new(build);
        for (step, name) in (FIRST_STEP..).zip(names) {
            status_log.push(tracer.event_to_status(&BuildEvent::Started {
                step,
                name: format!("pushing {name}"),
                at: now(),
            }));
            let pushed = self.push_tag(&client, (name, images), step, &mut tracer, status_log).await;
            let error = pushed.as_ref().err().map(|error| error.message.clone()).unwrap_or_default();
            status_log.push(tracer.event_to_status(&BuildEvent::Finished { step, cached: false, error, at: now() }));
            digest = pushed?;
        }
        Ok(digest)
    }

    async fn push_tag(
        &self,
        client: &SessionClient,
        (name, images): (&str, &[String]),
        step: u32,
        tracer: &mut StatusEncoder,
        status_log: &BuildStatusLog,
    ) -> Result<Option<String>> {
        let auth = fetch_registry_credentials(client, &ImageReference::parse(name)?.registry).await?;
        let (progress, mut reports) = mpsc::channel(REPORTS_MAX);
        let report_status = async {
            let mut digest = None;
            while let Some(report) = reports.recv().await {
                if let Progress::Pushed { digest: pushed, .. } = report {
                    digest = Some(pushed);
                } else if let Progress::Status { id: Some(id), status, current, total } = report {
                    let event = BuildEvent::Transfer { step, id, what: status, current, total, at: now() };
                    status_log.push(tracer.event_to_status(&event));
                }
            }
            digest
        };
        let (pushed, digest) =
            tokio::join!(self.0.engine.images().push_images(name, images, auth, progress), report_status);
        pushed.map(|()| digest)
    }
}

async fn fetch_registry_credentials(client: &SessionClient, registry: &str) -> Result<Option<RegistryAuth>> {
    client.registry_credentials(if registry == DOCKER_HUB { DOCKER_HUB_KEY } else { registry }).await
}
