//! Brings a service's new images to a node, before an update or a release changes anything.

use skep_jobs::{TICK, TROUBLE_LENGTH_MAX};
use skep_manager::ControlApi;
use skep_manager::control::DownloadNode;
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
        let mut running = pin!(download(control, node, spec));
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

/// Brings the images of a service, which need not exist yet, to a node that could run it, or to this manager if no such
/// node is up.
///
/// # Errors
/// Why the node cannot get them.
pub async fn download_in_advance(control: &ControlApi, spec: &ServiceSpec) -> Result<(), String> {
    let began = Instant::now();
    loop {
        let node = match control.choose_download_node(spec) {
            // A global service may be meant for nodes that the swarm does not have.
            DownloadNode::None if spec.mode.is_one_task_per_node() && !has_tasks(control, spec) => None,
            DownloadNode::None if lacks_only_the_platform(control, spec) => {
                let image = &spec.task.container.image;
                return Err(format!("the image {image} is for a platform that none of its nodes has"));
            }
            // Some node has the build, and only the leader could let this one copy it.
            DownloadNode::Up(_) if spec.task.container.image_pin.is_some() && !control.is_leader() => None,
            DownloadNode::Up(node) => Some(node),
            // After an election, no node is ready until it has reached the new leader.
            DownloadNode::Away(node) if !control.is_node_down(&node.id) && began.elapsed() < NODE_TIMEOUT => {
                sleep(TICK).await;
                continue;
            }
            _ => control.own_node_for_download(spec),
        };
        let Some(node) = node else { return Ok(()) };
        match download(control, &node, spec).await {
            Download::Done => return Ok(()),
            Download::Failed(_) if !control.is_leader() && is_available_to_manager(control, &node, spec).await => {
                return Ok(());
            }
            Download::Failed(reason) => return Err(reason),
            Download::NodeLost => {}
        }
    }
}

/// Without the leader's permit a worker can only ask the registry, whereas its task could also ask other nodes.
async fn is_available_to_manager(control: &ControlApi, failed: &Node, spec: &ServiceSpec) -> bool {
    let Some(own) = control.own_node_for_download(spec).filter(|own| own.id != failed.id) else { return false };
    matches!(download(control, &own, spec).await, Download::Done)
}

fn has_tasks(control: &ControlApi, spec: &ServiceSpec) -> bool {
    let service = control.service(&spec.name);
    service.is_ok_and(|service| control.tasks_of_service(&service.id).iter().any(|task| task.should_run()))
}

fn lacks_only_the_platform(control: &ControlApi, spec: &ServiceSpec) -> bool {
    let mut on_any_platform = spec.clone();
    on_any_platform.task.placement.platforms.clear();
    control.choose_download_node(&on_any_platform) != DownloadNode::None
}

async fn download(control: &ControlApi, node: &Node, spec: &ServiceSpec) -> Download {
    // The leader gives a manager any image that it asks for without a task.
    let id = if control.is_leader() { spec.name.as_str() } else { "" };
    let task = stand_in_task(id, node, spec);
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
    let names = spec.task.container.images().map(|(image, _)| image.split_once('@').map_or(image, |(name, _)| name));
    names.collect::<Vec<_>>().join(" or ")
}

/// Describes the images to a node.
fn stand_in_task(id: &str, node: &Node, spec: &ServiceSpec) -> Task {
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
