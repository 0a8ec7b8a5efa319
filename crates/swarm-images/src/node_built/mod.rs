//! Resolves a service's image tag to an image built on a node, for images that are not in a registry.
//!
//! A worker must not be able to choose what other nodes run, so an image built on a worker is used in only two cases.
//! Either a user is creating or updating the service, and the response tells them which worker built the image; or the
//! service is configured to update to that worker's builds. A worker's image is never used if its name includes a
//! registry host.

mod downgrade_check;

use skep_engine::Engine;
use skep_image::RegistryAuth;
use skep_manager::ControlApi;
use skep_model::feature_level::FeatureLevel;
use skep_model::id::NodeId;
use skep_model::node::{Node, NodeState, Role};
use skep_model::node_images_and_volumes::{
    ImageOnNode, ImagesByNode, PinnedImageRef, find_most_recently_tagged, has_registry_host,
};
use skep_model::service::{PullCredentials, Service, ServiceSpec};
use skep_model::task::Task;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Timeout for the registry lookup. On timeout, the registry is assumed not to have the image.
const REGISTRY_LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
/// How long an image lookup waits for a leader to be elected before it fails. An election normally ends within this
/// time.
const LEADER_WAIT_MAX: Duration = Duration::from_secs(1);
const LEADER_RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The reason for looking up which node-built image a service should run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImageLookupReason {
    /// A user is creating or updating the service and will see the response.
    Request,
    /// The swarm's leader is checking in the background for a newer image, because the service is configured to update
    /// whenever its tag points to a new build.
    Following,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NodeBuiltImageLookupResult {
    /// The service should run exactly the image `pin`. `worker` is the hostname of the swarm worker node that built it,
    /// or `None` if a manager did.
    To { pin: PinnedImageRef, worker: Option<String> },
    /// The image `pin` was found on a node under the requested name, but the service is not allowed to run it. `reason`
    /// explains why.
    Refused { pin: PinnedImageRef, reason: String },
    /// The service need not be tied to a node-built image, because its image is in a registry or is referenced by
    /// digest.
    Needless,
    /// No live node has an image with that name.
    Nowhere,
    /// The leader could not be asked which nodes have the image.
    Unknown { reason: String },
}

/// Looks for the image that `spec` names among the images built on the swarm's nodes. `present` is the service being
/// updated, if any. An image that is older than the one this service already runs is rejected.
pub async fn resolve_node_built_image(
    engine: &Engine,
    control: &ControlApi,
    spec: &ServiceSpec,
    present: Option<&Service>,
    trigger: ImageLookupReason,
) -> NodeBuiltImageLookupResult {
    resolve_built_image_with_inventory(engine, control, spec, present, trigger).await.0
}

/// Like [`resolve_node_built_image`], but also returns each node's images of that name if the lookup fetched this list
/// from the leader. This saves the caller from asking the leader again.
pub async fn resolve_built_image_with_inventory(
    engine: &Engine,
    control: &ControlApi,
    spec: &ServiceSpec,
    present: Option<&Service>,
    trigger: ImageLookupReason,
) -> (NodeBuiltImageLookupResult, Option<ImagesByNode>) {
    let image = spec.task.container.image.as_str();
    // A node with an older version would ignore the pin and run whatever it has under that name.
    if image.contains('@') || image.is_empty() || control.feature_level() < FeatureLevel::INVENTORIES {
        return (NodeBuiltImageLookupResult::Needless, None);
    }
    let mut images_by_node = match list_nodes_with_image(control, image).await {
        Ok(images_by_node) => images_by_node,
        Err(error) => {
            let reason = format!("cannot look for builds of image {image}: {error}");
            return (NodeBuiltImageLookupResult::Unknown { reason }, None);
        }
    };
    // A build that just finished on this node may not have been reported yet.
    images_by_node.insert(control.node_id().clone(), engine.images().inventory_entries_for_image(image));
    let chosen = choose_image_build_for_service(engine, control, spec, present, trigger, &images_by_node).await;
    (chosen, Some(images_by_node))
}

/// Decides which of the builds in `images_by_node` the service should run, if any.
async fn choose_image_build_for_service(
    engine: &Engine,
    control: &ControlApi,
    spec: &ServiceSpec,
    present: Option<&Service>,
    trigger: ImageLookupReason,
    images_by_node: &ImagesByNode,
) -> NodeBuiltImageLookupResult {
    let container = &spec.task.container;
    let image = container.image.as_str();
    let find = |node: &NodeId| control.node(node.as_str()).ok();
    let Some((node, held)) = find_preferred_image_build(images_by_node, spec, find) else {
        return NodeBuiltImageLookupResult::Nowhere;
    };
    if held.has_digest_in_same_repository(image) {
        return NodeBuiltImageLookupResult::Needless;
    }
    // Prefer this node's image, which is the one the user sees. A tag on another node must not override the registry.
    let is_same = |own: &ImageOnNode| own.id == held.id || (own.content == held.content && node.role == Role::Manager);
    let mut own = images_by_node.get(control.node_id()).into_iter().flatten();
    let is_own = node.id == *control.node_id() || own.any(|own| is_same(own) && own.matches_task_image(image, None));
    let refusal = reason_to_reject_image_from_node(&node, spec, trigger).filter(|_| node.id != *control.node_id());
    if !is_own || (refusal.is_some() && node.role == Role::Worker) {
        let asked = engine.images().fetch_tag_digest(image, pull_credentials_to_registry_auth(&container.pull_auth));
        if matches!(tokio::time::timeout(REGISTRY_LOOKUP_TIMEOUT, asked).await, Ok(Ok(_))) {
            return NodeBuiltImageLookupResult::Needless;
        }
    }
    // A node whose clock is ahead must not keep later builds from being rolled out.
    let pin = PinnedImageRef { named_at: held.tag_timestamp(image).min(skep_os::now()), ..held.to_pinned_image_ref() };
    // After a failover, the service runs a copy of the lost node's build.
    let present_pin = present.and_then(|service| service.spec.task.container.image_pin.as_ref());
    let is_down = node.status.state == NodeState::Down;
    if let Some(pin) = present_pin.filter(|running| is_down && running.content == pin.content) {
        return NodeBuiltImageLookupResult::To { pin: pin.clone(), worker: None };
    }
    if let Some(reason) = refusal {
        return NodeBuiltImageLookupResult::Refused { pin, reason };
    }
    let hostname = &node.description.hostname;
    if let Some(service) = present
        && Box::pin(downgrade_check::is_downgrade(control, service, image, &pin, images_by_node)).await
    {
        let reason = format!(
            "service {} keeps its build of {image}, because the one on node {hostname} is older. To run the older \
             one, tag it again on that node: skep tag {image} {image}",
            service.spec.name
        );
        return NodeBuiltImageLookupResult::Refused { pin, reason };
    }
    NodeBuiltImageLookupResult::To { pin, worker: (node.role == Role::Worker).then(|| hostname.clone()) }
}

/// Asks the leader which nodes have `image`, and retries while a new leader is being elected.
async fn list_nodes_with_image(control: &ControlApi, image: &str) -> skep_model::Result<ImagesByNode> {
    let deadline = Instant::now() + LEADER_WAIT_MAX;
    loop {
        let leader_change = control.next_leader_change();
        match Box::pin(control.images_by_node(image)).await {
            Err(_) if Instant::now() < deadline => {
                // Retry with a new leader at once, and with the same one after the pause.
                let _ = tokio::time::timeout(LEADER_RETRY_PAUSE, leader_change).await;
            }
            result => return result,
        }
    }
}

/// Finds the most recently tagged image with the name in `spec`, and the node that has it. Images on managers and on
/// the service's `--follow-tag-nodes` are preferred over images on other worker nodes. `find` looks up a node by ID.
fn find_preferred_image_build<'a>(
    images_by_node: &'a ImagesByNode,
    spec: &ServiceSpec,
    find: impl Fn(&NodeId) -> Option<Arc<Node>>,
) -> Option<(Arc<Node>, &'a ImageOnNode)> {
    let rank =
        |id: &NodeId| find(id).map(|node| (is_trusted_build_node(&node, spec), node.status.state != NodeState::Down));
    let (node, held) = find_most_recently_tagged(images_by_node, &spec.task.container.image, rank)?;
    Some((find(node)?, held))
}

fn is_trusted_build_node(node: &Node, spec: &ServiceSpec) -> bool {
    let is_followed = spec.followed_nodes.values().any(|followed| *followed == node.id);
    node.role == Role::Manager || (is_followed && !has_registry_host(&spec.task.container.image))
}

/// Returns the reason why the service is not allowed to run an image built on `node`, or `None` if it is allowed.
fn reason_to_reject_image_from_node(node: &Node, spec: &ServiceSpec, trigger: ImageLookupReason) -> Option<String> {
    let image = &spec.task.container.image;
    let name = &node.description.hostname;
    if node.status.state == NodeState::Down {
        Some(format!("image {image} was built on node {name}, which is down: start it, or build on another manager"))
    } else if is_trusted_build_node(node, spec) {
        None
    } else if has_registry_host(image) {
        Some(format!(
            "image {image} on worker {name} is not used for other nodes, because its name has a registry host: \
             push it, or build it on a manager"
        ))
    } else {
        (trigger == ImageLookupReason::Following).then(|| {
            format!(
                "image {image} was built on worker {name}, which is not followed: roll it out with service update \
                 --force, or follow that node with --follow-tag-nodes {}",
                node.id
            )
        })
    }
}

/// Whether the build `pin` got its tag after one of a service's `tasks` had started, so that the task runs an earlier
/// build. This is the only evidence for a service that is pinned to no image. Without an active task, as in a finished
/// job, the last task that ran counts.
pub fn is_build_newer_than_tasks(pin: &PinnedImageRef, tasks: &[Arc<Task>]) -> bool {
    let started = || tasks.iter().filter(|task| task.running_at.is_set());
    let active = started().filter(|task| !task.status.state.is_terminal()).map(|task| task.running_at).min();
    active.or_else(|| started().map(|task| task.running_at).max()).is_some_and(|at| at < pin.named_at)
}

impl NodeBuiltImageLookupResult {
    /// Converts this lookup result to the exact image to record in the service's spec, or `None` if none is needed.
    ///
    /// `before` is the image that the spec has recorded so far for the same image name. It is returned unchanged if the
    /// lookup found an image with the same content, or found no usable image.
    pub fn into_pinned_image_ref(self, before: Option<&PinnedImageRef>) -> Option<PinnedImageRef> {
        match self {
            Self::To { pin, .. } if before.is_none_or(|before| before.content != pin.content) => Some(pin),
            Self::To { .. } | Self::Refused { .. } | Self::Nowhere | Self::Unknown { .. } => before.cloned(),
            Self::Needless => None,
        }
    }

    /// Returns the hostname of the worker that built the chosen image, or `None` if no worker's image was chosen.
    pub fn hostname_of_worker_that_built_image(&self) -> Option<&str> {
        match self {
            Self::To { worker, .. } => worker.as_deref(),
            Self::Refused { .. } | Self::Needless | Self::Nowhere | Self::Unknown { .. } => None,
        }
    }

    /// Returns the warning to show the user about the build chosen for `image`, if any.
    pub fn warning_for_user(&self, image: &str) -> Option<String> {
        match self {
            Self::To { pin, worker: Some(worker) } => Some(format!(
                "image {image} ({}) was built on worker {worker}, and the service runs that build on every node. \
                 If you do not trust that node, build the image on a manager and update the service.",
                pin.id.get(7..19).unwrap_or(&pin.id)
            )),
            Self::Refused { reason, .. } => Some(format!("{reason}.")),
            Self::Unknown { reason } => Some(format!(
                "{reason}. If the image was built in this swarm, roll it out with service update --force."
            )),
            Self::To { .. } | Self::Needless | Self::Nowhere => None,
        }
    }
}

pub fn pull_credentials_to_registry_auth(auth: &PullCredentials) -> Option<RegistryAuth> {
    let PullCredentials { username, password, identity_token, .. } = auth.clone();
    (!auth.is_empty()).then_some(RegistryAuth { username, password, identity_token })
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::Timestamp;
    use skep_model::node_images_and_volumes::normalise_image_name;

    /// Returns the node whose build is used. `builders` built the image in the given order, and `ci` is a followed
    /// worker.
    fn used(image: &str, builders: &[&str], trigger: ImageLookupReason) -> Option<String> {
        let mut spec = ServiceSpec { followed_nodes: [("ci".into(), "ci".into())].into(), ..ServiceSpec::default() };
        spec.task.container.image = image.into();
        let build = |at| ImageOnNode {
            names: vec![normalise_image_name(image).unwrap()],
            named_at: Timestamp(at),
            ..ImageOnNode::default()
        };
        let images_by_node =
            builders.iter().zip(1..).map(|(node, at)| (NodeId::from(*node), vec![build(at)])).collect();
        let find = |id: &NodeId| {
            let role = if id.as_str().starts_with("manager") { Role::Manager } else { Role::Worker };
            let mut node = Node { id: id.clone(), role, ..Node::default() };
            node.status.state = if id.as_str().ends_with("down") { NodeState::Down } else { NodeState::Ready };
            Some(Arc::new(node))
        };
        let (node, _) = find_preferred_image_build(&images_by_node, &spec, find)?;
        reason_to_reject_image_from_node(&node, &spec, trigger).is_none().then(|| node.id.to_string())
    }

    #[test]
    fn a_workers_build_counts_only_for_a_request_without_a_host_and_without_a_managers_build() {
        let requested = |image, builders| used(image, builders, ImageLookupReason::Request);
        assert_eq!(requested("web", &["worker"]).as_deref(), Some("worker"));
        assert_eq!(requested("web", &["manager", "worker"]).as_deref(), Some("manager"));
        assert_eq!(requested("web", &["manager-down", "worker"]), None);
        assert_eq!(requested("web", &["manager", "manager-down"]).as_deref(), Some("manager"));
        assert_eq!(requested("r.example/web", &["worker", "ci"]), None);
        assert_eq!(requested("r.example/web", &["manager", "ci"]).as_deref(), Some("manager"));
    }

    #[test]
    fn a_build_is_newer_than_the_oldest_running_task_or_else_the_last_run() {
        use skep_model::task::TaskState::{Complete, Failed, Running};
        let is_newer = |tasks: &[(skep_model::task::TaskState, i64)]| {
            let task = |&(state, at): &(_, i64)| {
                let mut task = Task { running_at: Timestamp(at), ..Task::default() };
                task.status.state = state;
                Arc::new(task)
            };
            let pin = PinnedImageRef { named_at: Timestamp(5), ..PinnedImageRef::default() };
            is_build_newer_than_tasks(&pin, &tasks.iter().map(task).collect::<Vec<_>>())
        };
        assert!(is_newer(&[(Running, 4), (Running, 6)]) && is_newer(&[(Complete, 4)]));
        assert!(!is_newer(&[(Failed, 4), (Running, 6)]) && !is_newer(&[(Complete, 4), (Complete, 6)]));
        assert!(!is_newer(&[]));
    }

    #[test]
    fn only_managers_and_named_nodes_are_followed() {
        let followed = |builders| used("web", builders, ImageLookupReason::Following);
        assert_eq!(followed(&["worker"]), None);
        assert_eq!(followed(&["manager", "ci", "worker"]).as_deref(), Some("ci"));
        assert_eq!(followed(&["ci", "manager"]).as_deref(), Some("manager"));
    }
}
