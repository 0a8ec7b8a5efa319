//! API types and filters for swarm nodes.

use super::swarm::parse_availability;
use super::{FromModel, wrapper};
use crate::filters::Filters;
use serde_json::{Value, json};
use skep_api_types::node::{
    self as shared, EngineDescription, EnginePlugin, ManagerStatus, NodePlatform, NodeResources,
};
use skep_api_types::object_metadata::Meta;
use skep_api_types::swarm::TlsInfo;
use skep_model::node::{
    Availability, Node as Model, NodeDescription, NodeSpec as ModelSpec, NodeState, Role, TunnelProblem,
};
use skep_model::stored::UnknownFields;
use skep_model::task::AssignedGenericResource;
use skep_model::{Error, Result};
use std::collections::{BTreeMap, BTreeSet};

pub(crate) const FILTERS: [&str; 7] = ["id", "label", "membership", "name", "node.label", "engine.label", "role"];

wrapper!(NodeSpec(shared::NodeSpec));

impl NodeSpec {
    /// Converts to the model type.
    ///
    /// # Errors
    /// The role or availability is invalid.
    pub(crate) fn into_model(self) -> Result<ModelSpec> {
        let spec = self.0;
        Ok(ModelSpec {
            name: spec.name,
            labels: spec.labels,
            role: parse_role(&spec.role)?,
            availability: parse_availability(&spec.availability)?,
            unknown: UnknownFields::NONE,
        })
    }

    pub(crate) fn from_model(spec: &ModelSpec) -> Self {
        Self(shared::NodeSpec {
            name: spec.name.clone(),
            labels: spec.labels.clone(),
            role: spec.role.as_str().into(),
            availability: availability_name(spec.availability).into(),
        })
    }
}

fn parse_role(text: &str) -> Result<Role> {
    match text {
        "worker" => Ok(Role::Worker),
        "manager" => Ok(Role::Manager),
        other => Err(Error::invalid(format!("invalid Role: {other:?}"))),
    }
}

pub(crate) fn availability_name(availability: Availability) -> &'static str {
    match availability {
        Availability::Active => "active",
        Availability::Pause => "pause",
        Availability::Drain => "drain",
    }
}

pub(crate) fn node_state_name(state: NodeState) -> &'static str {
    match state {
        NodeState::Unknown => "unknown",
        NodeState::Down => "down",
        NodeState::Ready => "ready",
        NodeState::Disconnected => "disconnected",
    }
}

/// Returns a manager's `Reachability` value for the API. It is `unknown` for a Raft learner, a manager that is not yet
/// a voter.
pub(crate) fn reachability_name(status: &skep_model::node::ManagerStatus) -> &'static str {
    match (status.learner, status.reachable) {
        (true, _) => "unknown",
        (false, true) => "reachable",
        (false, false) => "unreachable",
    }
}

wrapper!(Node(shared::Node));

impl Node {
    pub(crate) fn from_model(node: &Model) -> Self {
        let description = &node.description;
        Self(shared::Node {
            id: node.id.to_string(),
            meta: Meta::from_model(&node.meta),
            spec: NodeSpec::from_model(&node.spec).0,
            description: shared::NodeDescription {
                hostname: description.hostname.clone(),
                platform: NodePlatform {
                    architecture: description.platform.architecture.clone(),
                    os: description.platform.os.clone(),
                },
                resources: NodeResources {
                    nano_cpus: description.nano_cpus,
                    memory_bytes: description.memory_bytes,
                    generic: generic_resources_json(description),
                },
                engine: EngineDescription {
                    engine_version: description.engine_version.clone(),
                    labels: description.engine_labels.clone(),
                    plugins: description
                        .plugins
                        .iter()
                        .map(|(kind, name)| EnginePlugin { name: name.clone(), kind: kind.clone() })
                        .collect(),
                },
                tls_info: TlsInfo::from_model(description),
            },
            status: shared::NodeStatus {
                state: node_state_name(node.status.state).into(),
                message: node.status.message.clone(),
                addr: node.status.address.clone(),
            },
            manager_status: node.manager_status.as_ref().map(|status| ManagerStatus {
                leader: status.leader,
                reachability: reachability_name(status).into(),
                addr: status.address.clone(),
            }),
            tunnel_problems: node.current_tunnel_problems().iter().map(tunnel_problem_json).collect(),
        })
    }
}

pub(crate) fn tunnel_problem_json(problem: &TunnelProblem) -> shared::TunnelProblem {
    shared::TunnelProblem {
        peer_addr: problem.peer_address.clone(),
        blocks_traffic: problem.blocks_traffic,
        unencrypted: problem.is_unencrypted,
        description: problem.description.clone(),
        remedy: problem.remedy.clone(),
    }
}

/// Lists a node's generic resources in the API's form.
fn generic_resources_json(description: &NodeDescription) -> Vec<Value> {
    let counted = description.generic_resources.iter().map(|(kind, count)| discrete_resource_json(kind, *count));
    counted
        .chain(description.named_resources.iter().flat_map(|(kind, names)| named_resources_json(kind, names)))
        .collect()
}

/// Lists the generic resources assigned to a task in the API's form.
pub(crate) fn assigned_resources_json(resources: &BTreeMap<String, AssignedGenericResource>) -> Vec<Value> {
    let write = |(kind, given): (&String, &AssignedGenericResource)| match given {
        AssignedGenericResource::Count(count) => vec![discrete_resource_json(kind, *count)],
        AssignedGenericResource::Named(names) => named_resources_json(kind, names),
    };
    resources.iter().flat_map(write).collect()
}

fn discrete_resource_json(kind: &str, count: i64) -> Value {
    json!({ "DiscreteResourceSpec": { "Kind": kind, "Value": count } })
}

fn named_resources_json(kind: &str, names: &BTreeSet<String>) -> Vec<Value> {
    names.iter().map(|name| json!({ "NamedResourceSpec": { "Kind": kind, "Value": name } })).collect()
}

/// Whether a node matches the list filters.
///
/// # Errors
/// A filter value is invalid.
pub(crate) fn matches_filters(node: &Model, filters: &Filters) -> Result<bool> {
    for role in filters.values("role") {
        parse_role(role)?;
    }
    for membership in filters.values("membership") {
        if !matches!(membership, "accepted" | "pending") {
            return Err(Error::invalid(format!("Invalid membership filter: '{membership}'")));
        }
    }
    Ok(filters.matches_prefix("id", node.id.as_str())
        && filters.matches_any("name", |name| node.spec.name.starts_with(name) || node.description.hostname.starts_with(name))
        && filters.matches_exactly("role", node.spec.role.as_str())
        && filters.matches_all_labels("label", &node.description.engine_labels)
        && filters.matches_all_labels("engine.label", &node.description.engine_labels)
        && filters.matches_all_labels("node.label", &node.spec.labels)
        // Every node in the store was accepted.
        && filters.matches_exactly("membership", "accepted"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::node::{ManagerStatus as ModelManagerStatus, NodeStatus, Platform};

    fn node() -> Model {
        Model {
            id: "uykr".into(),
            spec: ModelSpec { role: Role::Manager, ..ModelSpec::default() },
            description: NodeDescription {
                hostname: "node1".into(),
                platform: Platform { architecture: "x86_64".into(), os: "linux".into(), unknown: Default::default() },
                nano_cpus: 2_000_000_000,
                plugins: vec![("Volume".into(), "local".into())],
                ..NodeDescription::default()
            },
            status: NodeStatus { state: NodeState::Ready, address: "10.99.0.1".into(), ..NodeStatus::default() },
            manager_status: Some(ModelManagerStatus {
                address: "10.99.0.1:2377".into(),
                leader: true,
                reachable: true,
                raft_id: 1,
                learner: false,
                unknown: Default::default(),
            }),
            ..Model::default()
        }
    }

    #[test]
    fn a_manager_prints_like_dockers() {
        let wire = serde_json::to_value(Node::from_model(&node())).unwrap();
        assert_eq!(wire["Spec"], json!({"Labels": {}, "Role": "manager", "Availability": "active"}));
        assert_eq!(wire["Status"], json!({"State": "ready", "Addr": "10.99.0.1"}));
        assert_eq!(
            wire["ManagerStatus"],
            json!({"Leader": true, "Reachability": "reachable", "Addr": "10.99.0.1:2377"})
        );
        assert_eq!(wire["Description"]["Engine"]["Plugins"], json!([{"Type": "Volume", "Name": "local"}]));
        assert_eq!(wire["Version"]["Index"], 0);
    }

    #[test]
    fn specs_round_trip_and_roles_are_checked() {
        let read = |value| serde_json::from_value::<NodeSpec>(value).unwrap().into_model();
        let wire = json!({"Name": "n", "Labels": {"a": "b"}, "Role": "worker", "Availability": "drain"});
        assert_eq!(serde_json::to_value(NodeSpec::from_model(&read(wire.clone()).unwrap())).unwrap(), wire);
        assert!(read(json!({"Role": "boss", "Availability": "active"})).is_err());
        assert!(read(json!({"Role": "worker", "Availability": "x"})).is_err());
    }

    #[test]
    fn filters_choose() {
        let check = |filters: &str| matches_filters(&node(), &Filters::parse(filters).unwrap()).unwrap();
        assert!(check(r#"{"role":["manager"],"name":["node"],"id":["uy"],"membership":["accepted"]}"#));
        assert!(!check(r#"{"role":["worker"]}"#) && !check(r#"{"membership":["pending"]}"#));
        assert!(matches_filters(&node(), &Filters::parse(r#"{"role":["x"]}"#).unwrap()).is_err());
    }
}
