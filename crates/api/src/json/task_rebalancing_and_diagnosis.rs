//! API types for two skep extensions: the tasks that rebalancing a service moves to other nodes, and the reasons why a
//! service's tasks are not running.

use super::wrapper;
use skep_api_types::rebalance_and_explain::{self as shared, RebalanceMove, TaskReason};
use skep_manager::{
    RebalanceReport as ModelMoves, ServiceDiagnosis as ModelWhy, TaskDiagnosis as ModelReason, TaskMove as ModelMove,
};
use skep_model::node::Node;
use std::sync::Arc;

wrapper!(Moves(shared::RebalanceResponse));

impl Moves {
    pub(crate) fn from_model(moves: &ModelMoves, nodes: &[Arc<Node>], dry_run: bool) -> Self {
        let name = |id: &str| {
            let node = nodes.iter().find(|node| node.id.as_str() == id);
            node.map_or_else(|| id.to_owned(), |node| node.description.hostname.clone())
        };
        let write = |one: &ModelMove| RebalanceMove {
            service_id: one.service.to_string(),
            service_name: one.service_name.clone(),
            slot: one.slot,
            task_id: one.task.to_string(),
            from_node_id: one.from.to_string(),
            from_node: name(one.from.as_str()),
            to_node_id: one.to.to_string(),
            to_node: name(one.to.as_str()),
        };
        Self(shared::RebalanceResponse {
            dry_run,
            moves: moves.moves.iter().map(write).collect(),
            skipped: moves.skipped.clone(),
        })
    }
}

wrapper!(Why(shared::WhyResponse));

impl Why {
    pub(crate) fn from_model(why: &ModelWhy) -> Self {
        let write = |task: &ModelReason| TaskReason {
            id: task.task.to_string(),
            name: task.name.clone(),
            state: task.state.as_str().into(),
            desired_state: task.desired_state.as_str().into(),
            node: task.node.clone(),
            reason: task.reason.clone(),
        };
        Self(shared::WhyResponse {
            service: why.service.clone(),
            summary: why.summary.clone(),
            causes: why.causes.clone(),
            waiting: why.waiting.clone(),
            tasks: why.tasks.iter().map(write).collect(),
            warnings: Vec::new(),
            route_failures: Vec::new(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn nodes_go_by_their_host_names_where_they_are_known() {
        let mut node = Node { id: "n1".into(), ..Node::default() };
        node.description.hostname = "alpha".into();
        let one = ModelMove {
            service: "s".into(),
            service_name: "web".into(),
            slot: 3,
            task: "t".into(),
            from: "n1".into(),
            to: "n2".into(),
        };
        let moves = ModelMoves { moves: vec![one], skipped: vec!["service db: it is being updated".into()] };
        let wire = serde_json::to_value(Moves::from_model(&moves, &[Arc::new(node)], true)).unwrap();
        assert_eq!(
            wire,
            json!({"DryRun": true, "Skipped": ["service db: it is being updated"], "Moves": [
                {"ServiceID": "s", "ServiceName": "web", "Slot": 3, "TaskID": "t", "FromNodeID": "n1",
                 "FromNode": "alpha", "ToNodeID": "n2", "ToNode": "n2"}]})
        );
    }
}
