//! Task tables, shared by `service ps` and `node ps`.

use super::run_for_each_name;
use crate::client::{build_query_string, encode_filters, encode_path_segment};
use crate::flags::ListFlags;
use crate::format::{PrintableList, effective_format};
use crate::{Client, CommandResult, humanize, list_format_templates};
use chrono::Utc;
use serde_json::{Value, json};
use skep_api_types::node::Node;
use skep_api_types::object_metadata::ObjectId;
use skep_api_types::service::{PortConfig, Service};
use skep_api_types::task::Task;
use std::cell::RefCell;
use std::collections::BTreeMap;

const COLUMNS: [(&str, &str); 8] = [
    ("ID", "ID"),
    ("Name", "NAME"),
    ("Image", "IMAGE"),
    ("Node", "NODE"),
    ("DesiredState", "DESIRED STATE"),
    ("CurrentState", "CURRENT STATE"),
    ("Error", "ERROR"),
    ("Ports", "PORTS"),
];

/// Prints the tasks of the named services or nodes (`kind`). Missing objects are reported and make the command fail at
/// the end.
///
/// # Errors
/// A filter or template is malformed, or the daemon returns an error.
pub(crate) async fn print_service_or_node_tasks(
    client: &Client,
    names: &[String],
    kind: &str,
    flags: &ListFlags,
    resolve: bool,
) -> CommandResult {
    let found = RefCell::new(Vec::new());
    let list = &found;
    let all_found = run_for_each_name(names, |name| async move {
        let object: ObjectId = client.get_decoded(&format!("/{kind}s/{}", encode_path_segment(name))).await?;
        let mut given = flags.filter.clone();
        given.push(format!("{kind}={}", object.id));
        let tasks: Vec<Task> = client
            .get_decoded(&format!("/tasks{}", build_query_string(&[("filters", &encode_filters(&given)?)])))
            .await?;
        list.borrow_mut().extend(tasks);
        Ok(None)
    })
    .await;
    let found = found.into_inner();
    if all_found.is_ok() || !found.is_empty() {
        print_tasks(client, found, flags, resolve).await?;
    }
    all_found
}

/// Prints tasks grouped by slot, newest first within each slot.
///
/// # Errors
/// The template is malformed, or the daemon returns an error.
pub(crate) async fn print_tasks(
    client: &Client,
    mut tasks: Vec<Task>,
    flags: &ListFlags,
    resolve: bool,
) -> CommandResult {
    let names = if resolve { ServiceAndNodeNames::fetch(client).await? } else { ServiceAndNodeNames::default() };
    tasks.sort_by(|a, b| {
        natural_cmp(&names.task_name(a), &names.task_name(b)).then_with(|| b.meta.created_at.cmp(&a.meta.created_at))
    });
    let mut previous = String::new();
    let mut rows = Vec::new();
    // Only tables indent the names of older tasks. Templates get the plain name.
    let format = effective_format(&flags.format, &list_format_templates::TASKS, false);
    let is_table = !flags.quiet && (format.is_empty() || format.starts_with("table"));
    for task in &tasks {
        let name = names.task_name(task);
        let indent = is_table && name == previous;
        rows.push(task_row(task, &names, flags.no_trunc, indent));
        previous = name;
    }
    PrintableList { columns: &COLUMNS, rows, id: "ID", formats: list_format_templates::TASKS }
        .print(&flags.format, flags.quiet)
}

fn task_row(task: &Task, names: &ServiceAndNodeNames, no_trunc: bool, indent: bool) -> Value {
    let status = &task.status;
    let mut image = task.spec.image();
    if !no_trunc && let Some((name, _)) = image.split_once('@') {
        image = name;
    }
    let error = match (status.err.is_empty(), no_trunc) {
        (true, _) => String::new(),
        (false, true) => format!("\"{}\"", status.err),
        (false, false) => format!("\"{}\"", humanize::truncate_with_ellipsis(&status.err, 30)),
    };
    let name = names.task_name(task);
    let since = humanize::format_time_ago(&status.timestamp, Utc::now()).to_lowercase();
    json!({
        "ID": if no_trunc { task.id.clone() } else { humanize::short_id(&task.id) },
        "Name": if indent { format!(" \\_ {name}") } else { name },
        "Image": image,
        "Node": names.node_name(&task.node_id),
        "DesiredState": capitalize(&task.desired_state),
        "CurrentState": format!("{} {since}", capitalize(&status.state)),
        "Error": error,
        "Ports": format_ports(&status.port_status.ports),
    })
}

fn format_ports(ports: &[PortConfig]) -> String {
    let show = |port: &PortConfig| {
        format!("{}:{}->{}/{}", port.shown_address(), port.published_port, port.target_port, port.protocol)
    };
    ports.iter().map(show).collect::<Vec<_>>().join(",")
}

pub(crate) fn capitalize(word: &str) -> String {
    let mut letters = word.chars();
    letters.next().map(|first| first.to_uppercase().collect::<String>() + letters.as_str()).unwrap_or_default()
}

/// Names of services and nodes by id.
#[derive(Default)]
struct ServiceAndNodeNames {
    services: BTreeMap<String, String>,
    nodes: BTreeMap<String, String>,
}

impl ServiceAndNodeNames {
    async fn fetch(client: &Client) -> CommandResult<Self> {
        let services: Vec<Service> = client.get_decoded("/services").await?;
        let nodes: Vec<Node> = client.get_decoded("/nodes").await?;
        let node_name =
            |node: Node| (node.id, if node.spec.name.is_empty() { node.description.hostname } else { node.spec.name });
        Ok(Self {
            services: services.into_iter().map(|service| (service.id, service.spec.name)).collect(),
            nodes: nodes.into_iter().map(node_name).collect(),
        })
    }

    /// Returns a task's display name: `web.1`, or `agent.<node id>` for a global service.
    fn task_name(&self, task: &Task) -> String {
        let service = self.services.get(&task.service_id).unwrap_or(&task.service_id);
        if task.slot > 0 { format!("{service}.{}", task.slot) } else { format!("{service}.{}", task.node_id) }
    }

    fn node_name(&self, id: &str) -> String {
        self.nodes.get(id).cloned().unwrap_or_else(|| id.to_owned())
    }
}

/// Compares strings in natural order, so that `web.2` sorts before `web.10`.
pub(crate) fn natural_cmp(a: &str, b: &str) -> std::cmp::Ordering {
    fn natural_sort_key(text: &str) -> Vec<(u64, String)> {
        let mut parts = Vec::new();
        let mut digits = String::new();
        let mut letters = String::new();
        for c in text.chars() {
            if c.is_ascii_digit() {
                digits.push(c);
            } else {
                if !digits.is_empty() {
                    parts.push((digits.parse().unwrap_or(u64::MAX), std::mem::take(&mut letters)));
                    digits.clear();
                }
                letters.push(c);
            }
        }
        parts.push((digits.parse().unwrap_or(0), letters));
        parts
    }
    let swap =
        |parts: Vec<(u64, String)>| parts.into_iter().map(|(number, letters)| (letters, number)).collect::<Vec<_>>();
    swap(natural_sort_key(a)).cmp(&swap(natural_sort_key(b)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::decode_test_json;

    #[test]
    fn slots_sort_by_number() {
        let mut names = vec!["web.10", "web.2", "db.1", "web.1"];
        names.sort_by(|a, b| natural_cmp(a, b));
        assert_eq!(names, ["db.1", "web.1", "web.2", "web.10"]);
    }

    #[test]
    fn a_row_names_the_error_in_quotes() {
        let task = json!({"ID": "0123456789abcdef", "Slot": 1, "ServiceID": "s", "DesiredState": "shutdown",
            "Status": {"State": "rejected", "Err": "No such image: busybox:nosuchtagatall"}, "Spec": {"ContainerSpec": {"Image": "a@sha256:1"}}});
        let row = task_row(&decode_test_json(task), &ServiceAndNodeNames::default(), false, true);
        assert_eq!(row["Error"], "\"No such image: busybox:nosuch…\"");
        assert_eq!(
            (&row["Name"], &row["Image"], &row["DesiredState"]),
            (&json!(" \\_ s.1"), &json!("a"), &json!("Shutdown"))
        );
    }
}
