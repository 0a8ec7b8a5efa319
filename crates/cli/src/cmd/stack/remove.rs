//! `stack rm`: removes all of a stack's objects, then waits until they are gone.

use super::{list_objects, validate_stack_name};
use crate::client::{build_query_string, encode_filters, encode_path_segment};
use crate::cmd::forks;
use crate::flags::stack::RmFlags;
use crate::{Client, CommandError, CommandResult};
use anyhow::anyhow;
use serde::de::IgnoredAny;
use skep_api_types::node::Node;
use skep_api_types::task::Task;
use skep_compose::NAMESPACE_LABEL;
use skep_settings::UNFINISHED_RESTORE;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const CONTAINER_REMOVAL_TIMEOUT: Duration = Duration::from_secs(30);
/// The object kinds in removal order.
const KINDS: [(&str, &str); 4] =
    [("service", "services"), ("secret", "secrets"), ("config", "configs"), ("network", "networks")];

pub(super) async fn remove(client: &Client, flags: &RmFlags) -> CommandResult {
    let mut failed = Vec::new();
    for name in &flags.stacks.names {
        let stack = validate_stack_name(name)?;
        if forks::find_fork(client, stack).await?.is_some() {
            forks::request_removal(client, stack, false).await?;
            if !flags.detach {
                forks::wait_until_removed(client, stack).await?;
            }
            continue;
        }
        require_no_unfinished_restore(client, stack).await?;
        let mut found = Vec::new();
        for (word, kind) in KINDS {
            found.push((word, list_objects::fetch_ids_by_name(client, kind, stack).await?));
        }
        if found.iter().all(|(_, objects)| objects.is_empty()) {
            eprintln!("Nothing found in stack: {stack}");
            mention_kept_variables(client, stack).await;
            continue;
        }
        let mut refused = false;
        for (word, list) in &found {
            refused |= remove_objects_of_kind(client, word, list).await;
            // A service that stays still needs its releases, and their secrets.
            if refused && *word == "service" {
                break;
            }
        }
        if refused {
            failed.push(stack);
        } else if !flags.detach {
            wait_until_removed(client, stack).await?;
            wait_for_local_containers(client, stack).await?;
        }
        mention_kept_variables(client, stack).await;
    }
    if failed.is_empty() {
        return Ok(());
    }
    Err(anyhow!("Failed to remove some resources from stack: {}", failed.join(", ")).into())
}

/// Only the service knows of it, so the next deploy would start on volumes from different times.
async fn require_no_unfinished_restore(client: &Client, stack: &str) -> CommandResult {
    for (name, service) in list_objects::fetch_services_by_name(client, stack).await? {
        if let Some(backup) = service.spec.labels.get(UNFINISHED_RESTORE).filter(|backup| !backup.is_empty()) {
            return Err(anyhow!(
                "stack {stack} is not removed, because a restore of service {name} has not finished. Wait for it, repeat \
                 it with skep service restore {name} {backup}, or accept its volumes with skep service update \
                 --label-add {UNFINISHED_RESTORE}= {name}"
            ).into());
        }
    }
    Ok(())
}

/// The variables stay, because they may hold the only copy of a password for the data in the stack's volumes.
async fn mention_kept_variables(client: &Client, stack: &str) {
    // A failure costs only this note.
    let names: Vec<String> =
        super::stored_variables::fetch_variables(client, stack).await.unwrap_or_default().into_keys().collect();
    if !names.is_empty() {
        println!(
            "The variables of stack {stack} stay, like its volumes. To remove them: skep env rm --stack {stack} {}",
            names.join(" ")
        );
    }
}

/// Removes objects of one kind. Returns `true` if any removal failed.
pub(super) async fn remove_objects_of_kind(
    client: &Client,
    word: &str,
    ids_by_name: &BTreeMap<String, String>,
) -> bool {
    let mut refused = false;
    for (name, id) in ids_by_name {
        println!("Removing {word} {name}");
        match client.delete(&format!("/{word}s/{}", encode_path_segment(id))).await {
            Ok(_) => {}
            // Already removed or being removed.
            Err(CommandError::Api(error)) if error.status == 404 => {}
            Err(failure) => {
                eprintln!("Failed to remove {word} {id}: {failure}");
                refused = true;
            }
        }
    }
    refused
}

/// Waits until the stack's tasks, services and networks are gone, since the daemon removes them asynchronously.
async fn wait_until_removed(client: &Client, stack: &str) -> CommandResult {
    let mut last_printed = String::new();
    loop {
        let tasks: Vec<Task> = list_objects::list_stack_objects(client, "tasks", stack, &[]).await?;
        let nodes: Vec<Node> = if tasks.is_empty() { Vec::new() } else { client.get_decoded("/nodes").await? };
        let lost = count_tasks_on_down_nodes(&tasks, &nodes);
        let counts = [
            ("task", tasks.len() - lost.values().sum::<usize>()),
            ("service", list_objects::list_stack_objects::<IgnoredAny>(client, "services", stack, &[]).await?.len()),
            ("network", list_objects::list_stack_objects::<IgnoredAny>(client, "networks", stack, &[]).await?.len()),
        ];
        let left: Vec<String> =
            counts.into_iter().filter(|(_, count)| *count > 0).map(|(word, count)| pluralize(count, word)).collect();
        if left.is_empty() {
            for (node, count) in lost {
                let what = pluralize(count, "task");
                eprintln!("Node {node} is down: {what} on it will go when it is back, or with: node rm --force {node}");
            }
            return Ok(());
        }
        let line = format!("Waiting for {} to go", left.join(" and "));
        if line != last_printed {
            println!("{line}");
        }
        last_printed = line;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// A node removes the container of an ended task only after the task is gone. Until then, `volume rm` would fail.
async fn wait_for_local_containers(client: &Client, stack: &str) -> CommandResult {
    let filters = encode_filters(&[format!("label={NAMESPACE_LABEL}={stack}"), "is-task=true".to_owned()])?;
    let path = format!("/containers/json{}", build_query_string(&[("all", "1"), ("filters", filters.as_str())]));
    let deadline = Instant::now() + CONTAINER_REMOVAL_TIMEOUT;
    loop {
        let containers: Vec<IgnoredAny> = client.get_decoded(&path).await?;
        if containers.is_empty() {
            return Ok(());
        }
        if Instant::now() >= deadline {
            let what = pluralize(containers.len(), "container");
            eprintln!("WARNING: this node has not yet removed {what} of stack {stack}: see skep ps --all");
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn pluralize(count: usize, word: &str) -> String {
    format!("{count} {word}{}", if count == 1 { "" } else { "s" })
}

/// Counts the tasks on each node that is down, keyed by hostname. The removal of these tasks cannot be confirmed,
/// because their nodes cannot report it.
fn count_tasks_on_down_nodes(tasks: &[Task], nodes: &[Node]) -> BTreeMap<String, usize> {
    let down = nodes.iter().filter(|node| node.status.state == "down");
    let count = |node: &Node| tasks.iter().filter(|task| task.node_id == node.id).count();
    down.map(|node| (node.description.hostname.clone(), count(node))).filter(|(_, count)| *count > 0).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::decode_test_json;
    use serde_json::json;

    #[test]
    fn tasks_of_a_node_that_is_down_are_not_waited_for() {
        let node =
            |id: &str, state: &str| json!({"ID": id, "Description": {"Hostname": id}, "Status": {"State": state}});
        let nodes: Vec<Node> = decode_test_json(json!([node("a", "ready"), node("b", "down"), node("c", "down")]));
        let tasks = [json!({"NodeID": "a"}), json!({"NodeID": "b"}), json!({"NodeID": "b"}), json!({})]
            .map(decode_test_json::<Task>);
        assert_eq!(count_tasks_on_down_nodes(&tasks, &nodes), BTreeMap::from([("b".to_owned(), 2)]));
    }
}
