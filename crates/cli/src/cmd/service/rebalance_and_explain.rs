//! `service rebalance` and `service why`, which Docker does not have.

use crate::client::{build_query_string, encode_path_segment};
use crate::flags::service::{ExplainServiceFlags, RebalanceFlags};
use crate::{Client, CommandError, CommandResult};
use anyhow::anyhow;
use serde_json::json;
use skep_api_types::rebalance_and_explain::{RebalanceMove, RebalanceResponse, WhyResponse};

pub(crate) async fn rebalance_services(client: &Client, flags: &RebalanceFlags) -> CommandResult {
    let names = match (flags.all, flags.services.as_slice()) {
        (true, []) => vec!["*".to_owned()],
        (true, _) => return Err(anyhow!("name services or give --all, not both").into()),
        (false, []) => return Err(anyhow!("name at least one service, or give --all").into()),
        (false, names) => names.to_vec(),
    };
    let options = build_query_string(&[("dryRun", if flags.dry_run { "1" } else { "" })]);
    for name in names {
        let path = format!("/services/{}/rebalance{options}", encode_path_segment(&name));
        for line in format_task_moves(&client.post_decoded(&path, json!({})).await?) {
            println!("{line}");
        }
    }
    Ok(())
}

/// Formats a rebalance response: one line per move, then the total.
fn format_task_moves(response: &RebalanceResponse) -> Vec<String> {
    let format_move = |RebalanceMove { service_name, slot, from_node, to_node, .. }: &RebalanceMove| {
        format!("{service_name}.{slot}: {from_node} -> {to_node}")
    };
    let mut lines: Vec<String> = response.moves.iter().map(format_move).collect();
    let count = lines.len();
    lines.extend(response.skipped.iter().map(|line| format!("left as it is: {line}")));
    let tasks = if count == 1 { "task" } else { "tasks" };
    lines.push(match (count, response.dry_run) {
        (0, _) => "nothing to move".into(),
        (_, true) => format!("{count} {tasks} would be moved"),
        (_, false) => format!("{count} {tasks} to be moved, each started before the old one stops"),
    });
    lines
}

pub(crate) async fn explain_service_state(client: &Client, flags: &ExplainServiceFlags) -> CommandResult {
    let name = encode_path_segment(&flags.name);
    let why = match client.get_lossless::<WhyResponse>(&format!("/services/{name}/why?proxies=1")).await {
        Err(CommandError::Api(error)) if error.status == 404 => {
            match client.get_lossless::<WhyResponse>(&format!("/tasks/{name}/why")).await {
                Err(CommandError::Api(error)) if error.status == 404 => {
                    return Err(anyhow!("no such service or task: {}", flags.name).into());
                }
                other => other?,
            }
        }
        other => other?,
    };
    if flags.format == "json" {
        println!("{}", why.to_json());
        return Ok(());
    }
    format_explanation(&why).iter().for_each(|line| println!("{line}"));
    Ok(())
}

/// Formats the daemon's explanation of why a service's tasks are not running: the summary, what the service is waiting
/// for, and the reason for each task.
fn format_explanation(why: &WhyResponse) -> Vec<String> {
    let mut lines = vec![format!("{}: {}", why.service, why.summary)];
    // Skip lines about tasks that are listed individually below.
    let is_general = |line: &&String| !why.tasks.iter().any(|task| line.starts_with(&format!("task {}", task.id)));
    lines.extend(why.causes.iter().map(|line| format!("  {line}")));
    lines.extend(why.waiting.iter().filter(is_general).map(|line| format!("  {line}")));
    for task in &why.tasks {
        let place = if task.node.is_empty() { String::new() } else { format!(" on {}", task.node) };
        lines.push(format!("  {} ({}{place}): {}", task.name, task.state, task.reason));
    }
    if lines.len() == 1 {
        lines.push("  nothing is waited for".into());
    }
    lines.extend(why.warnings.iter().map(|line| format!("  warning: {line}")));
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::decode_test_json;

    #[test]
    fn moves_are_named_and_counted() {
        let response = json!({"DryRun": true, "Skipped": ["service db: it is being updated"],
            "Moves": [{"ServiceName": "web", "Slot": 3, "FromNode": "a", "ToNode": "b"}]});
        assert_eq!(
            format_task_moves(&decode_test_json(response)),
            ["web.3: a -> b", "left as it is: service db: it is being updated", "1 task would be moved"]
        );
        assert_eq!(format_task_moves(&decode_test_json(json!({"DryRun": false, "Moves": []}))), ["nothing to move"]);
    }

    #[test]
    fn reasons_are_said_once() {
        let response = json!({"Service": "web", "Summary": "0 of 1 tasks run",
            "Waiting": ["task t1: no suitable node", "service web: 1 slots to update, 0 busy"],
            "Tasks": [{"ID": "t1", "Name": "web.1", "State": "pending", "Node": "", "Reason": "no suitable node"}]});
        assert_eq!(
            format_explanation(&decode_test_json(response)),
            [
                "web: 0 of 1 tasks run",
                "  service web: 1 slots to update, 0 busy",
                "  web.1 (pending): no suitable node"
            ]
        );
        let crash = json!({"Service": "web", "Summary": "0 of 1 tasks run", "Causes": ["web.1 ended 3 times"]});
        assert_eq!(format_explanation(&decode_test_json(crash))[1], "  web.1 ended 3 times");
        let calm = json!({"Service": "web", "Summary": "1 of 1 tasks run", "Waiting": [], "Tasks": []});
        assert_eq!(format_explanation(&decode_test_json(calm))[1], "  nothing is waited for");
    }
}
