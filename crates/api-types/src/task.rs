//! Tasks of the swarm.

use crate::object_metadata::Version;
use crate::object_metadata::swarm_object;
use crate::service::{PortConfig, TaskSpec};
use crate::{is_default, wire};
use serde_json::Value;
use std::collections::BTreeMap;

swarm_object! {
    /// A task in API responses, with fields in Docker's order.
    pub Task {
        labels: BTreeMap<String, String>,
        spec: TaskSpec,
        #[serde(rename = "ServiceID", skip_serializing_if = "is_default")]
        service_id: String,
        #[serde(skip_serializing_if = "is_default")]
        slot: u64,
        #[serde(rename = "NodeID", skip_serializing_if = "is_default")]
        node_id: String,
        status: TaskStatus,
        desired_state: String,
        #[serde(rename = "NetworksAttachments", skip_serializing_if = "is_default")]
        attachments: Vec<Value>,
        #[serde(skip_serializing_if = "is_default")]
        generic_resources: Vec<Value>,
        #[serde(skip_serializing_if = "is_default")]
        job_iteration: Option<Version>,
    }
}

wire! {
    pub TaskStatus {
        timestamp: String,
        state: String,
        #[serde(skip_serializing_if = "is_default")]
        message: String,
        #[serde(skip_serializing_if = "is_default")]
        err: String,
        #[serde(skip_serializing_if = "is_default")]
        container_status: Option<ContainerStatus>,
        #[serde(serialize_with = "crate::serialize_with_sorted_keys")]
        port_status: PortStatus,
    }
}

wire! {
    pub ContainerStatus {
        #[serde(rename = "ContainerID")]
        container_id: String,
        exit_code: i64,
        #[serde(rename = "PID")]
        pid: i64,
    }
}

wire! {
    /// The ports that a task publishes in host mode.
    pub PortStatus {
        #[serde(skip_serializing_if = "is_default")]
        ports: Vec<PortConfig>,
    }
}
