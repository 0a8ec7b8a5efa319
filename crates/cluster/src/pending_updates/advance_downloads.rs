//! Decides what is checked and downloaded for a service before its deploy changes anything.

use super::download_nodes::{DownloadNode, can_stand_in, choose_download_node};
use crate::store::Store;
use skep_model::id::NodeId;
use skep_model::node::{Node, NodeState};
use skep_model::service::ServiceSpec;
use std::sync::Arc;

/// A service that is about to be created or updated.
pub struct AdvanceRequest {
    /// Has only the images and what decides on the node.
    pub spec: ServiceSpec,
    /// Whether all its images are on some node already.
    pub has_images: bool,
}

/// The manager that has received the request.
#[derive(Clone, Copy)]
pub struct AskedManager<'a> {
    pub id: &'a NodeId,
    pub is_leader: bool,
    /// Whether there is still time for nodes to reconnect.
    pub can_wait: bool,
}

#[derive(Debug, PartialEq)]
pub enum AdvanceDownload {
    /// This node could run the service.
    OnNode(Arc<Node>),
    /// The manager stands in for nodes that are away or too old.
    OnManager(Arc<Node>),
    /// After an election, no node is ready until it has reached the new leader.
    Later,
    Needless,
    /// Holds the reason why the service cannot run.
    Refused(String),
}

pub fn plan_advance_download(store: &Store, request: &AdvanceRequest, manager: AskedManager<'_>) -> AdvanceDownload {
    let spec = &request.spec;
    let chosen = choose_download_node(store, spec);
    if chosen == DownloadNode::None {
        // A global service may be meant for nodes that the swarm does not have.
        if spec.mode.is_one_task_per_node() && !has_tasks(store, spec) {
            return AdvanceDownload::Needless;
        }
        if lacks_only_the_platform(store, spec) {
            let image = &spec.task.container.image;
            return AdvanceDownload::Refused(format!("the image {image} is for a platform that none of its nodes has"));
        }
    }
    match chosen {
        _ if request.has_images => AdvanceDownload::Needless,
        // Some node has the build, and only the leader could let this one copy it.
        DownloadNode::Up(_) if spec.task.container.image_pin.is_some() && !manager.is_leader => {
            AdvanceDownload::Needless
        }
        DownloadNode::Up(node) => AdvanceDownload::OnNode(node),
        DownloadNode::Away(node) if manager.can_wait && node.status.state != NodeState::Down => AdvanceDownload::Later,
        DownloadNode::Away(_) | DownloadNode::None => {
            let own = store.node(manager.id.as_str()).filter(|node| can_stand_in(store, spec, node));
            own.cloned().map_or(AdvanceDownload::Needless, AdvanceDownload::OnManager)
        }
    }
}

fn has_tasks(store: &Store, spec: &ServiceSpec) -> bool {
    let service = store.service_by_name(&spec.name);
    service.is_some_and(|service| store.tasks_of_service(service.id.as_str()).any(|task| task.should_run()))
}

fn lacks_only_the_platform(store: &Store, spec: &ServiceSpec) -> bool {
    let mut on_any_platform = spec.clone();
    on_any_platform.task.placement.platforms.clear();
    on_any_platform.task.container.image_pin = None;
    choose_download_node(store, &on_any_platform) != DownloadNode::None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store_command::Object;
    use crate::testing::{TestCluster, replicated_spec};
    use skep_model::node::Platform;
    use skep_model::service::ServiceMode;

    /// Plans for a change of the service `db`, which runs on the only node.
    fn plan(state: NodeState, can_wait: bool, edit: impl FnOnce(&mut AdvanceRequest)) -> String {
        let mut world = TestCluster::with_current_version_nodes(1);
        let mut node = Node::clone(world.store.nodes().next().unwrap());
        let spec = replicated_spec("db", 1);
        world.create_service(spec.clone());
        world.run_until_idle();
        node.status.state = state;
        world.store.put_in_working_copy(Object::Node(Arc::new(node.clone())));
        let mut request = AdvanceRequest { spec, has_images: false };
        edit(&mut request);
        let manager = AskedManager { id: &node.id, is_leader: true, can_wait };
        match plan_advance_download(&world.store, &request, manager) {
            AdvanceDownload::OnNode(_) => "on the node".into(),
            AdvanceDownload::OnManager(_) => "on the manager".into(),
            AdvanceDownload::Later => "later".into(),
            AdvanceDownload::Needless => "needless".into(),
            AdvanceDownload::Refused(reason) => reason,
        }
    }

    #[test]
    fn the_manager_stands_in_if_no_node_meets_the_constraints() {
        assert_eq!(plan(NodeState::Ready, true, |_| ()), "on the node");
        let constrain = |request: &mut AdvanceRequest| {
            request.spec.task.placement.constraints = vec!["node.labels.disk==ssd".into()];
        };
        assert_eq!(plan(NodeState::Ready, true, constrain), "on the manager");
    }

    #[test]
    fn an_election_delays_the_decision() {
        assert_eq!(plan(NodeState::Unknown, true, |_| ()), "later");
        assert_eq!(plan(NodeState::Unknown, false, |_| ()), "on the manager");
    }

    #[test]
    fn a_build_is_checked_for_its_platform_and_not_copied() {
        let build = |architecture: &'static str, mode: ServiceMode| {
            plan(NodeState::Ready, true, move |request| {
                let platform = Platform { architecture: architecture.into(), ..Platform::default() };
                request.spec.task.placement.platforms = vec![platform];
                request.spec.name = "new".into();
                request.spec.mode = mode;
                request.has_images = true;
            })
        };
        assert_eq!(build("", ServiceMode::Replicated { replicas: 1 }), "needless");
        assert!(build("s390x", ServiceMode::Replicated { replicas: 1 }).contains("is for a platform"));
        assert_eq!(build("s390x", ServiceMode::Global), "needless");
    }
}
