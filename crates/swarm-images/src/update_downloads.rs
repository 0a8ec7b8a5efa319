//! Brings a service's new image to a node, before an update replaces the first task.

use skep_jobs::{TICK, TROUBLE_LENGTH_MAX};
use skep_manager::ControlApi;
use skep_model::id::{NodeId, ServiceId};
use skep_model::service::{ImageDownload, Service, TaskContainerSpec, TaskSpec};
use skep_model::task::Task;
use skep_model::{Error, ErrorKind, Result};
use skep_node_client::NodeClient;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// After this time, the update's status says that it waits for the download.
const SLOW_DOWNLOAD: Duration = Duration::from_secs(3);
/// How long a node may fail to respond before its download fails. It covers a change of leader.
const NODE_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a download is started if a node that it needs becomes unavailable.
const ATTEMPTS_MAX: u32 = 3;

/// Identifies a download. A later update of the service needs another one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct UpdateDownload {
    service: ServiceId,
    spec_version: u64,
    previous_version: u64,
    node: NodeId,
}

impl UpdateDownload {
    /// Returns the download that the service's update waits for.
    pub fn pending_for(service: &Service) -> Option<Self> {
        let download = service.image_download.as_ref().filter(|download| download.failure.is_empty())?;
        Some(Self {
            service: service.id.clone(),
            spec_version: service.spec_version,
            previous_version: download.previous_version,
            node: download.node.clone(),
        })
    }

    /// Runs the download, and stores its outcome for the planner.
    pub async fn run(&self, control: &ControlApi) {
        let Ok(service) = control.service(self.service.as_str()) else { return };
        let task = stand_in_task(&service);
        let mut fetched = pin!(fetch_image(NodeClient::new(control, &self.node), &task));
        let outcome = match timeout(SLOW_DOWNLOAD, &mut fetched).await {
            Ok(outcome) => outcome,
            Err(_still_running) => {
                self.store(control, Some(ImageDownload { is_slow: true, ..self.record() })).await;
                fetched.await
            }
        };
        let failure = outcome.err().map(|error| error.message.chars().take(TROUBLE_LENGTH_MAX).collect());
        self.store(control, failure.map(|failure| ImageDownload { failure, ..self.record() })).await;
    }

    fn record(&self) -> ImageDownload {
        ImageDownload { node: self.node.clone(), previous_version: self.previous_version, ..ImageDownload::default() }
    }

    async fn store(&self, control: &ControlApi, download: Option<ImageDownload>) {
        let change = |service: &mut Service| {
            if Self::pending_for(service).as_ref() == Some(self) {
                service.image_download = download.clone().map(Box::new);
            }
        };
        if let Err(error) = control.update_service_status(&self.service, &change).await {
            // The download stays pending, so the leader runs this job again.
            tracing::debug!(service = %self.service, %error, "cannot store the state of an image's download");
        }
    }
}

/// Describes the new image to a node. The leader knows by the id, which is the service's, that the node may have it.
fn stand_in_task(service: &Service) -> Task {
    let new = &service.spec.task.container;
    let container = TaskContainerSpec {
        image: new.image.clone(),
        image_pin: new.image_pin.clone(),
        pull_auth: new.pull_auth.clone(),
        ..TaskContainerSpec::default()
    };
    Task {
        id: service.id.as_str().into(),
        service_id: service.id.clone(),
        service_name: service.spec.name.clone(),
        spec_version: service.spec_version,
        spec: Arc::new(TaskSpec { container, ..TaskSpec::default() }),
        ..Task::default()
    }
}

/// If the node is marked as down meanwhile, the planner gives the download to another one, which ends this job.
async fn fetch_image(node: NodeClient<'_>, task: &Task) -> Result<()> {
    let mut failure = None;
    let mut attempts = 0;
    let mut deadline = Instant::now() + NODE_TIMEOUT;
    while Instant::now() < deadline {
        match timeout(NODE_TIMEOUT, node.lacks_image(task)).await {
            Ok(Ok(false)) => return Ok(()),
            Ok(Ok(true)) => {
                // A stream that broke off says nothing about the image, although the node is back.
                let is_final = |error: &Error| error.kind != ErrorKind::Unavailable || attempts >= ATTEMPTS_MAX;
                if let Some(error) = failure.filter(is_final) {
                    return Err(without_node_name(error));
                }
                attempts += 1;
                let Err(error) = node.fetch_images(task).await else { return Ok(()) };
                failure = Some(error);
                deadline = Instant::now() + NODE_TIMEOUT;
            }
            Ok(Err(_)) | Err(_) => {
                // The download, if any, has ended with the node's connection, and says nothing about the image.
                failure = None;
                sleep(TICK).await;
            }
        }
    }
    Err(Error::unavailable("the node does not respond"))
}

/// The update's status names the node itself.
fn without_node_name(mut error: Error) -> Error {
    if let Some((_name, reason)) = error.message.strip_prefix("node ").and_then(|rest| rest.split_once(": ")) {
        error.message = reason.to_owned();
    }
    error
}
