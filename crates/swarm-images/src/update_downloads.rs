//! Brings a service's new images to a node, before an update or a release changes anything.

use skep_jobs::{TICK, TROUBLE_LENGTH_MAX};
use skep_manager::ControlApi;
use skep_manager::control::{AdvanceDownload, AdvanceRequest, DownloadNode};
use skep_model::container::MountKind;
use skep_model::id::ServiceId;
use skep_model::node::Node;
use skep_model::service::{PendingUpdate, Service, ServiceSpec, TaskContainerSpec, TaskSpec};
use skep_model::task::Task;
use skep_model::{Error, ErrorKind, Result, Timestamp};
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

/// Identifies the download for which an update waits.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct UpdateDownload {
    service: ServiceId,
    requested_at: Timestamp,
}

enum Download {
    Done,
    /// Holds the reason, which names the node and the image.
    Failed(String),
    NodeLost,
}

impl UpdateDownload {
    pub fn pending_for(service: &Service) -> Option<Self> {
        Some(Self { service: service.id.clone(), requested_at: service.waiting_update()?.requested_at })
    }

    /// Runs the download, and then begins or abandons the update.
    pub async fn run(&self, control: &ControlApi) {
        let failure = loop {
            let Ok(service) = control.service(self.service.as_str()) else { return };
            let Some(PendingUpdate { spec, .. }) = service.waiting_update() else { return };
            match control.choose_download_node(spec) {
                DownloadNode::Up(node) => match self.download_and_say_so(control, &node, spec).await {
                    Download::Done => break None,
                    Download::Failed(reason) => break Some(reason),
                    Download::NodeLost => {}
                },
                DownloadNode::Away(node) => {
                    let name = &node.description.hostname;
                    self.show_obstacle(
                        control,
                        format!("node {name} is not ready, nor is any other that may run the service"),
                    )
                    .await;
                    sleep(TICK).await;
                }
                DownloadNode::None => break None,
            }
        };
        if let Err(error) = control.end_download(&self.service, self.requested_at, failure.as_deref()).await {
            // The update still waits, so the leader runs this job again.
            tracing::debug!(service = %self.service, %error, "cannot store the end of an image's download");
        }
    }

    async fn download_and_say_so(&self, control: &ControlApi, node: &Node, spec: &ServiceSpec) -> Download {
        let mut running = pin!(download_and_check(control, node, spec));
        if let Ok(outcome) = timeout(SLOW_DOWNLOAD, &mut running).await {
            return outcome;
        }
        let (name, marker) = (&node.description.hostname, PendingUpdate::DOWNLOAD_MARKER);
        let obstacle = format!("node {name} {marker} {}, and the old tasks keep running", describe_images(spec));
        self.show_obstacle(control, obstacle).await;
        running.await
    }

    async fn show_obstacle(&self, control: &ControlApi, obstacle: String) {
        let change = |service: &mut Service| {
            if let Some(pending) = service.pending_update.as_mut().filter(|it| it.requested_at == self.requested_at) {
                pending.obstacle.clone_from(&obstacle);
            }
        };
        if let Err(error) = control.update_service_status(&self.service, &change).await {
            tracing::debug!(service = %self.service, %error, "cannot store what an update waits for");
        }
    }
}

/// Checks that a service, which need not exist yet, has a node, and brings its images to one.
///
/// # Errors
/// Why the service could not start.
pub async fn download_in_advance(control: &ControlApi, request: &AdvanceRequest) -> Result<(), String> {
    let spec = &request.spec;
    let began = Instant::now();
    loop {
        let outcome = match control.plan_advance_download(request, began.elapsed() < NODE_TIMEOUT) {
            AdvanceDownload::OnNode(node) => download_and_check(control, &node, spec).await,
            AdvanceDownload::OnManager(node) => download(control, &node, spec).await,
            AdvanceDownload::Later => {
                sleep(TICK).await;
                continue;
            }
            AdvanceDownload::Needless => return Ok(()),
            AdvanceDownload::Refused(reason) => return Err(reason),
        };
        match outcome {
            Download::Done => return Ok(()),
            Download::Failed(reason) => return Err(reason),
            Download::NodeLost => {}
        }
    }
}

/// A spec lacks its image's platform if the image is a build, or if no registry was asked.
async fn download_and_check(control: &ControlApi, node: &Node, spec: &ServiceSpec) -> Download {
    let outcome = download_with_help(control, node, spec).await;
    if !matches!(outcome, Download::Done) || find_foreign_architecture(control, node, spec).await.is_none() {
        return outcome;
    }
    // The node may have had the tag already, from before it was corrected.
    let task = stand_in_task(control, node, spec);
    if let Err(error) = control.allow_download(&task, NodeClient::new(control, &node.id).fetch_images(&task)).await {
        tracing::debug!(service = spec.name, %error, "cannot look for a newer image of another architecture");
    }
    let Some(architecture) = find_foreign_architecture(control, node, spec).await else { return Download::Done };
    // Some images name the wrong architecture, and run all the same.
    if let Ok(present) = control.service(&spec.name)
        && find_foreign_architecture(control, node, &present.spec).await.as_ref() == Some(&architecture)
    {
        return Download::Done;
    }
    Download::Failed(format!(
        "node {} cannot run the image {}, which is for {architecture}: build it for {}",
        node.description.hostname,
        without_digest(&spec.task.container.image),
        node.description.platform.architecture
    ))
}

/// If the download fails, lets a second node get the images and pass them on.
async fn download_with_help(control: &ControlApi, node: &Node, spec: &ServiceSpec) -> Download {
    let outcome = download(control, node, spec).await;
    let Download::Failed(_) = outcome else { return outcome };
    let Some(second) = control.choose_second_download_node(spec, &node.id) else { return outcome };
    match download(control, &second, spec).await {
        Download::Done if control.is_leader() => download(control, node, spec).await,
        // Without the leader's permit a worker can only ask the registry, whereas its task will also ask other nodes.
        Download::Done => Download::Done,
        Download::Failed(_) | Download::NodeLost => outcome,
    }
}

async fn find_foreign_architecture(control: &ControlApi, node: &Node, spec: &ServiceSpec) -> Option<String> {
    let task = stand_in_task(control, node, spec);
    let response = timeout(NODE_TIMEOUT, NodeClient::new(control, &node.id).check_task(&task)).await;
    let check = response.unwrap_or_else(|_| Err(Error::unavailable("the node does not respond")));
    let log = |error: &Error| tracing::warn!(service = spec.name, %error, "cannot check an image's architecture");
    check.inspect_err(log).ok()?.foreign_architecture
}

async fn download(control: &ControlApi, node: &Node, spec: &ServiceSpec) -> Download {
    let task = stand_in_task(control, node, spec);
    let fetched = control.allow_download(&task, fetch_image(NodeClient::new(control, &node.id), &task));
    let lost = async {
        while !control.is_node_down(&node.id) {
            sleep(TICK).await;
        }
    };
    tokio::select! {
        () = lost => Download::NodeLost,
        outcome = fetched => outcome.map_or_else(|error| describe_failure(node, spec, &error), |()| Download::Done),
    }
}

fn describe_failure(node: &Node, spec: &ServiceSpec, error: &Error) -> Download {
    let reason: String = error.message.chars().take(TROUBLE_LENGTH_MAX).collect();
    let name = &node.description.hostname;
    Download::Failed(format!("node {name} cannot get the image {}: {reason}", describe_images(spec)))
}

fn describe_images(spec: &ServiceSpec) -> String {
    Vec::from_iter(spec.task.container.images().map(|(image, _)| without_digest(image))).join(" or ")
}

fn without_digest(image: &str) -> &str {
    image.split_once('@').map_or(image, |(name, _)| name)
}

/// Describes the images to a node.
fn stand_in_task(control: &ControlApi, node: &Node, spec: &ServiceSpec) -> Task {
    // The leader gives a manager any image that it asks for without a task.
    let id = if control.is_leader() { spec.name.as_str() } else { "" };
    let new = &spec.task.container;
    let container = TaskContainerSpec {
        image: new.image.clone(),
        image_pin: new.image_pin.clone(),
        pull_auth: new.pull_auth.clone(),
        mounts: new.mounts.iter().filter(|mount| mount.kind == MountKind::Image).cloned().collect(),
        ..TaskContainerSpec::default()
    };
    Task {
        id: id.into(),
        service_id: id.into(),
        service_name: spec.name.clone(),
        node_id: node.id.clone(),
        spec: Arc::new(TaskSpec { container, ..TaskSpec::default() }),
        ..Task::default()
    }
}

async fn fetch_image(node: NodeClient<'_>, task: &Task) -> Result<()> {
    let mut failure = None;
    let mut attempts = 0;
    let mut deadline = Instant::now() + NODE_TIMEOUT;
    while Instant::now() < deadline {
        match timeout(NODE_TIMEOUT, node.check_task(task)).await {
            Ok(Ok(check)) if !check.lacks_image => return Ok(()),
            Ok(Ok(_)) => {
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
