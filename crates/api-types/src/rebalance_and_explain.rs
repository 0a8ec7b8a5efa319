//! skep's extensions for rebalancing services and for explaining why their tasks are not running.

use crate::{is_default, wire};

wire! {
    /// Response of `POST /services/NAME/rebalance`.
    pub RebalanceResponse {
        dry_run: bool,
        moves: Vec<RebalanceMove>,
        skipped: Vec<String>,
    }
}

wire! {
    pub RebalanceMove {
        #[serde(rename = "ServiceID")]
        service_id: String,
        service_name: String,
        slot: u64,
        #[serde(rename = "TaskID")]
        task_id: String,
        #[serde(rename = "FromNodeID")]
        from_node_id: String,
        from_node: String,
        #[serde(rename = "ToNodeID")]
        to_node_id: String,
        to_node: String,
    }
}

wire! {
    /// Response of `GET /services/NAME/why` and `GET /tasks/NAME/why`, which explain why tasks are not running.
    pub WhyResponse {
        service: String,
        summary: String,
        causes: Vec<String>,
        waiting: Vec<String>,
        tasks: Vec<TaskReason>,
        /// Potential problems that do not prevent tasks from running.
        #[serde(skip_serializing_if = "is_default")]
        warnings: Vec<String>,
        /// Those of the causes that keep an HTTPS route from being served although the tasks run.
        #[serde(skip_serializing_if = "is_default")]
        route_failures: Vec<String>,
    }
}

wire! {
    pub TaskReason {
        #[serde(rename = "ID")]
        id: String,
        name: String,
        state: String,
        desired_state: String,
        node: String,
        reason: String,
    }
}
