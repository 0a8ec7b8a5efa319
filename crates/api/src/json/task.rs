//! API types and filters for swarm tasks.

use super::network::TaskNetwork;
use super::node::assigned_resources_json;
use super::service_omitted_fields::without_omitted_fields;
use super::{FromModel, wrapper};
use crate::filters::Filters;
use serde_json::{Value, json};
use skep_api_types::object_metadata::{Meta, Version};
use skep_api_types::service::{PortConfig, TaskSpec};
use skep_api_types::task::{self as shared, ContainerStatus, PortStatus, TaskStatus};
use skep_model::node::Node;
use skep_model::service::{ClusterNetwork, PortConfig as Published, PublishMode, Service};
use skep_model::task::{Task as Model, TaskState};
use skep_model::{Error, Result};
use skep_os::now;
use std::collections::BTreeMap;
use std::sync::Arc;

pub(crate) const FILTERS: [&str; 8] =
    ["_up-to-date", "desired-state", "id", "label", "name", "node", "runtime", "service"];

wrapper!(Task(shared::Task));

impl Task {
    /// Converts a task to the API type. If the task's `service` still exists, optional fields that the client left out
    /// of the service spec are also left out of the task's spec. `node` (the task's node) and `networks` (all swarm
    /// networks) are used to describe the task's network attachments.
    pub(crate) fn from_model(
        task: &Model,
        service: Option<&Service>,
        node: Option<&Node>,
        networks: &[Arc<ClusterNetwork>],
    ) -> Self {
        let made_from = service.map(|service| match service.previous_spec.as_deref() {
            Some(previous) if task.spec_version != service.spec_version => previous,
            _ => &service.spec,
        });
        let attachments = task.attachments.iter().filter_map(|attachment| {
            let network = networks.iter().find(|network| network.id == attachment.network)?;
            let addresses: Vec<String> = attachment.addresses.iter().map(ToString::to_string).collect();
            Some(json!({ "Network": TaskNetwork::from_model(network), "Addresses": addresses }))
        });
        let attachments =
            ingress_network_attachment_json(task, node, networks).into_iter().chain(attachments).collect();
        Self(shared::Task {
            id: task.id.to_string(),
            meta: Meta::from_model(&task.meta),
            labels: BTreeMap::new(),
            spec: match made_from {
                Some(spec) => without_omitted_fields(TaskSpec::from_model(&task.spec), &spec.left_out),
                None => TaskSpec::from_model(&task.spec),
            },
            service_id: task.service_id.to_string(),
            slot: task.api_slot_number(),
            node_id: task.node_id.to_string(),
            status: TaskStatus::from_model(task),
            desired_state: task.planned_state().as_str().into(),
            attachments,
            generic_resources: assigned_resources_json(&task.resources),
            job_iteration: task.job_iteration.map(|index| Version { index }),
        })
    }
}

/// Returns a task's `NetworksAttachments` entry for the ingress network, if the task publishes ports through the
/// routing mesh. The entry shows the ingress address of the task's node. It exists because monitoring tools use it to
/// discover tasks.
fn ingress_network_attachment_json(
    task: &Model,
    node: Option<&Node>,
    networks: &[Arc<ClusterNetwork>],
) -> Option<Value> {
    let is_served = |port: &Published| port.publish_mode == PublishMode::Ingress;
    let is_there = (TaskState::Starting..=TaskState::Running).contains(&task.status.state);
    if !is_there || !task.endpoint.ports.iter().any(is_served) {
        return None;
    }
    let network = networks.iter().find(|network| network.spec.ingress)?;
    let address = node?.attachments.get(&network.id)?;
    Some(json!({ "Network": TaskNetwork::from_model(network), "Addresses": [address.to_string()] }))
}

impl FromModel for TaskStatus {
    type Model = Model;

    fn from_model(task: &Model) -> Self {
        let status = &task.status;
        let ports: Vec<PortConfig> = status.ports.iter().map(PortConfig::from_model).collect();
        Self {
            timestamp: status.timestamp.to_rfc3339(),
            state: status.state.as_str().into(),
            message: status.message.clone(),
            err: if status.err.is_empty() {
                task.start_delay_reason(now()).unwrap_or_default()
            } else {
                status.err.clone()
            },
            container_status: status.container.as_ref().map(|container| ContainerStatus {
                container_id: container.container_id.to_string(),
                exit_code: container.exit_code.into(),
                pid: container.pid.into(),
            }),
            port_status: PortStatus { ports },
        }
    }
}

/// The filters of a task listing, with names already resolved to ids.
#[derive(Debug, Default)]
pub(crate) struct TaskFilters {
    pub(crate) filters: Filters,
    pub(crate) services: Option<Vec<String>>,
    pub(crate) nodes: Option<Vec<String>>,
}

impl TaskFilters {
    /// Validates the filters.
    ///
    /// # Errors
    /// A filter value is invalid.
    pub(crate) fn validate(&self) -> Result<()> {
        for state in self.filters.values("desired-state") {
            if !matches!(state, "running" | "shutdown" | "accepted" | "ready" | "complete" | "remove") {
                return Err(Error::invalid(format!("invalid task filter: desired-state {state:?}")));
            }
        }
        self.filters.parse_bool("_up-to-date").map(|_| ())
    }

    /// Whether a task matches the filters. The callback `is_up_to_date` says whether the task runs its service's
    /// current spec. It is expensive, so it is called last.
    pub(crate) fn matches(&self, task: &Model, is_up_to_date: impl FnOnce() -> bool) -> bool {
        let desired = |wanted: &str| match wanted {
            "running" => task.planned_state() == TaskState::Running,
            "shutdown" => task.planned_state() == TaskState::Shutdown,
            other => task.planned_state().as_str() == other,
        };
        let one_of = |list: &Option<Vec<String>>, id: &str| list.as_ref().is_none_or(|ids| ids.iter().any(|i| i == id));
        let filters = &self.filters;
        let up_to_date = filters.parse_bool("_up-to-date").unwrap_or_default();
        filters.matches_prefix("id", task.id.as_str())
            && filters.matches_prefix("name", &task.container_name())
            && filters.matches_all_labels("label", &task.service_labels)
            && filters.matches_exactly("runtime", "container")
            && filters.matches_any("desired-state", desired)
            && one_of(&self.services, task.service_id.as_str())
            && one_of(&self.nodes, task.node_id.as_str())
            && up_to_date.is_none_or(|wanted| wanted == is_up_to_date())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::service::{PortConfig as ModelPort, ServiceSpec};
    use skep_model::task::{TaskContainerStatus, TaskNetworkAttachment};

    fn task() -> Model {
        let mut task = Model {
            id: "05x7".into(),
            service_id: "vm69".into(),
            service_name: "web".into(),
            service_labels: BTreeMap::from([("com.docker.stack.namespace".to_owned(), "s".to_owned())]).into(),
            slot: 2,
            node_id: "uykr".into(),
            desired_state: TaskState::Running,
            spec_version: 7,
            attachments: vec![TaskNetworkAttachment {
                network: "n1".into(),
                addresses: vec!["10.0.1.4/24".parse().unwrap()],
                ..TaskNetworkAttachment::default()
            }],
            ..Model::default()
        };
        task.status.state = TaskState::Running;
        task.status.message = "started".into();
        task.status.container =
            Some(TaskContainerStatus { container_id: "de9f".into(), pid: 3368, ..TaskContainerStatus::default() });
        task
    }

    #[test]
    fn who_is_held_says_what_it_waits_for() {
        let mut held = task();
        held.status.state = TaskState::Ready;
        held.desired_state = TaskState::Ready;
        let error = |task: &Model| {
            serde_json::to_value(Task::from_model(task, None, None, &[])).unwrap()["Status"]["Err"].clone()
        };
        held.replaces = Some("old".into());
        assert_eq!(error(&held), "is ready and waits until old has stopped");
        held.start_not_before = skep_model::Timestamp(i64::MAX);
        assert!(error(&held).as_str().unwrap().starts_with("waits for its restart delay; next try in "));
        held.desired_state = TaskState::Running;
        assert_eq!(error(&held), Value::Null);
    }

    #[test]
    fn it_prints_like_dockers() {
        let network = ClusterNetwork { id: "n1".into(), vni: 4097, ..ClusterNetwork::default() };
        let wire = serde_json::to_value(Task::from_model(&task(), None, None, &[network.into()])).unwrap();
        assert_eq!(
            wire["Status"],
            json!({"Timestamp": "0001-01-01T00:00:00Z", "State": "running", "Message": "started",
                   "ContainerStatus": {"ContainerID": "de9f", "PID": 3368, "ExitCode": 0}, "PortStatus": {}})
        );
        assert_eq!((&wire["Slot"], &wire["Labels"], &wire["DesiredState"]), (&json!(2), &json!({}), &json!("running")));
        assert_eq!(wire["NetworksAttachments"][0]["Addresses"], json!(["10.0.1.4/24"]));
        assert_eq!(wire["NetworksAttachments"][0]["Network"]["ID"], "n1");
    }

    #[test]
    fn a_task_that_only_publishes_ports_is_on_the_mesh_once_it_starts() {
        let mut mesh = ClusterNetwork { id: "mesh".into(), ..ClusterNetwork::default() };
        mesh.spec.ingress = true;
        let mut node = Node::default();
        node.attachments.insert("mesh".into(), "10.0.0.4/24".parse().unwrap());
        let networks = [Arc::new(mesh)];
        let attachments = |mode: PublishMode, state: TaskState| {
            let mut task = Model { attachments: Vec::new(), ..task() };
            task.status.state = state;
            task.endpoint.ports = vec![Published { publish_mode: mode, ..Published::default() }];
            serde_json::to_value(Task::from_model(&task, None, Some(&node), &networks)).unwrap()["NetworksAttachments"]
                .clone()
        };
        let shown = attachments(PublishMode::Ingress, TaskState::Running);
        assert_eq!(shown[0]["Addresses"], json!(["10.0.0.4/24"]));
        assert_eq!(shown[0]["Network"]["Spec"]["Ingress"], true);
        assert_eq!(attachments(PublishMode::Host, TaskState::Running), Value::Null);
        assert_eq!(attachments(PublishMode::Ingress, TaskState::Assigned), Value::Null);
    }

    #[test]
    fn a_task_shows_what_its_service_was_sent() {
        let left_out = |parts: &[&str]| ServiceSpec {
            left_out: parts.iter().map(|part| (*part).to_owned()).collect(),
            ..Default::default()
        };
        let service = Service {
            spec: left_out(&["RestartPolicy"]),
            spec_version: 7,
            previous_spec: Some(Box::new(left_out(&["Resources"]))),
            ..Service::default()
        };
        let parts = |spec_version: u64, service: Option<&Service>| {
            let task = Model { spec_version, ..task() };
            let wire = serde_json::to_value(Task::from_model(&task, service, None, &[])).unwrap();
            ["RestartPolicy", "Resources"].map(|part| wire["Spec"].get(part).is_some())
        };
        assert_eq!(parts(7, Some(&service)), [false, true]);
        assert_eq!(parts(6, Some(&service)), [true, false]);
        assert_eq!(parts(7, None), [true, true]);
    }

    #[test]
    fn host_ports_are_reported() {
        let mut task = task();
        task.status.ports = vec![ModelPort { target_port: 80, published_port: 8080, ..ModelPort::default() }];
        let wire = serde_json::to_value(Task::from_model(&task, None, None, &[])).unwrap();
        assert_eq!(wire["Status"]["PortStatus"]["Ports"][0]["PublishedPort"], 8080);
    }

    #[test]
    fn filters_choose() {
        let check = |filters: &str, services: Option<&[&str]>| {
            let services = services.map(|ids| ids.iter().map(|id| (*id).to_owned()).collect());
            let wanted = TaskFilters { filters: Filters::parse(filters).unwrap(), services, nodes: None };
            wanted.validate().unwrap();
            wanted.matches(&task(), || true)
        };
        assert!(check(r#"{"desired-state":["running"],"name":["web.2"],"id":["05"]}"#, Some(&["vm69"])));
        assert!(check(r#"{"label":["com.docker.stack.namespace=s"],"_up-to-date":["true"]}"#, None));
        assert!(!check(r#"{"desired-state":["shutdown"]}"#, None) && !check("", Some(&["other"])));
        assert!(!check(r#"{"_up-to-date":["false"]}"#, None));
        let odd =
            TaskFilters { filters: Filters::parse(r#"{"desired-state":["x"]}"#).unwrap(), ..TaskFilters::default() };
        assert!(odd.validate().is_err());
    }
}
