//! Builds the tables of `skep top` from two samples, with problem rows first. Does no I/O.

use crate::cell::text;
use serde_json::Value;
use skep_units::size;
use std::collections::BTreeMap;

/// The fraction of a memory or disk limit above which usage is flagged as a problem.
const NEARLY_FULL: f64 = 0.9;

/// One sample of API responses. Only `load` is set unless the node is a manager.
#[derive(Default)]
pub(super) struct Sample {
    pub(super) load: Value,
    pub(super) nodes: Value,
    pub(super) services: Value,
    pub(super) tasks: Value,
}

#[derive(Default)]
pub(super) struct Row {
    pub(super) id: String,
    pub(super) cells: Vec<String>,
    pub(super) has_problem: bool,
    cpu: f64,
    /// The command that shows this row's logs, or empty if there is none. `shell` is the command that opens a shell.
    pub(super) logs: Vec<String>,
    pub(super) shell: Vec<String>,
}

pub(super) struct Table {
    pub(super) title: &'static str,
    pub(super) head: &'static [&'static str],
    pub(super) rows: Vec<Row>,
}

/// A container's resource usage: CPU as a percentage of one core, and memory in bytes.
#[derive(Default, Clone)]
struct ResourceUsage {
    name: String,
    cpu: f64,
    memory: f64,
    is_near_limit: bool,
}

fn array_items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn number_or_zero(value: &Value) -> f64 {
    value.as_f64().unwrap_or(0.0)
}

fn percentage(part: f64, whole: f64) -> f64 {
    if whole > 0.0 { (part / whole).max(0.0) } else { 0.0 }
}

fn find_by_id<'a>(all: &'a Value, id: &Value) -> &'a Value {
    array_items(all).iter().find(|one| one["ID"] == *id).unwrap_or(&Value::Null)
}

fn command_args(command: &str, last: &[&str]) -> Vec<String> {
    command.split(' ').chain(last.iter().copied()).map(str::to_owned).collect()
}

pub(super) fn build_tables(before: &Sample, now: &Sample) -> [Table; 3] {
    let loads = compute_usage(before, now);
    let tasks = if now.tasks.is_null() { container_rows(&loads) } else { task_rows(now, &loads) };
    let mut tables = [
        Table {
            title: "Nodes",
            head: &["NODE", "ROLE", "STATE", "CPU", "MEMORY", "DISK", "TASKS", "VERSION"],
            rows: node_rows(before, now),
        },
        Table {
            title: "Services",
            head: &["SERVICE", "REPLICAS", "CPU", "MEMORY", "TROUBLE"],
            rows: services(now, &loads),
        },
        Table { title: "Tasks", head: &["TASK", "NODE", "STATE", "CPU", "MEMORY", "TROUBLE"], rows: tasks },
    ];
    for table in &mut tables {
        // Compare whole percents, so that idle rows keep their order.
        table.rows.sort_by(|a, b| {
            b.has_problem
                .cmp(&a.has_problem)
                .then(b.cpu.floor().total_cmp(&a.cpu.floor()))
                .then(a.cells[0].cmp(&b.cells[0]))
        });
        // Names and errors are user-supplied, so strip terminal control characters.
        table
            .rows
            .iter_mut()
            .flat_map(|row| &mut row.cells)
            .for_each(|cell| *cell = cell.replace(char::is_control, " "));
    }
    tables
}

/// Computes resource usage keyed by task ID, or by container ID if the node is not a manager.
fn compute_usage(before: &Sample, now: &Sample) -> BTreeMap<String, ResourceUsage> {
    let mut loads = BTreeMap::new();
    for node in array_items(&now.load["Nodes"]) {
        let earlier = find_by_id(&before.load["Nodes"], &node["ID"]);
        let nanoseconds = (number_or_zero(&node["Seconds"]) - number_or_zero(&earlier["Seconds"])) * 1e9;
        for container in array_items(&node["Containers"]) {
            let then = find_by_id(&earlier["Containers"], &container["ID"])["CPUNanoseconds"].as_f64();
            let cpu = 100.0
                * percentage(then.map_or(0.0, |then| number_or_zero(&container["CPUNanoseconds"]) - then), nanoseconds);
            let memory = number_or_zero(&container["Memory"]);
            let is_near_limit = percentage(memory, number_or_zero(&container["MemoryLimit"])) > NEARLY_FULL;
            let id = if now.tasks.is_null() { &container["ID"] } else { &container["TaskID"] };
            loads.insert(text(id), ResourceUsage { name: text(&container["Name"]), cpu, memory, is_near_limit });
        }
    }
    loads
}

fn node_rows(before: &Sample, now: &Sample) -> Vec<Row> {
    let row = |load: &Value| {
        let node = find_by_id(&now.nodes, &load["ID"]);
        let earlier = find_by_id(&before.load["Nodes"], &load["ID"]);
        let grown = |key: &str| number_or_zero(&load[key]) - number_or_zero(&earlier[key]);
        let full = |key: &str| percentage(number_or_zero(&load[key]), number_or_zero(&load[format!("{key}Limit")]));
        let shares = [percentage(grown("BusyTicks"), grown("Ticks")), full("Memory"), full("Disk")];
        let state = match (node["Status"]["State"].as_str(), node["Spec"]["Availability"].as_str()) {
            (Some("ready"), _) if load["Error"].is_string() => "no answer",
            (Some("ready") | None, Some("active") | None) => "ready",
            (Some("ready") | None, Some(other)) | (Some(other), _) => other,
        };
        let role = if node["ManagerStatus"]["Leader"] == true { "leader".into() } else { text(&node["Spec"]["Role"]) };
        let mut cells = vec![text(&load["Hostname"]), role, state.into()];
        cells.extend(
            shares.map(|share| if load["Error"].is_string() { "-".into() } else { format!("{:.0}%", share * 100.0) }),
        );
        cells.extend([
            array_items(&load["Containers"]).len().to_string(),
            text(&node["Description"]["Engine"]["EngineVersion"]),
        ]);
        let has_problem = load["Error"].is_string() || shares[1].max(shares[2]) > NEARLY_FULL;
        Row { id: text(&load["ID"]), cells, has_problem, cpu: shares[0] * 100.0, ..Row::default() }
    };
    array_items(&now.load["Nodes"]).iter().map(row).collect()
}

fn usage_cells(load: &ResourceUsage) -> [String; 2] {
    [format!("{:.1}%", load.cpu), size::format_binary(load.memory)]
}

fn services(now: &Sample, loads: &BTreeMap<String, ResourceUsage>) -> Vec<Row> {
    let row = |service: &Value| {
        let tasks: Vec<&Value> =
            array_items(&now.tasks).iter().filter(|task| task["ServiceID"] == service["ID"]).collect();
        let mut sum = ResourceUsage::default();
        for load in tasks.iter().filter_map(|task| loads.get(task["ID"].as_str()?)) {
            sum.cpu += load.cpu;
            sum.memory += load.memory;
        }
        let [running, desired] =
            ["RunningTasks", "DesiredTasks"].map(|key| number_or_zero(&service["ServiceStatus"][key]));
        let is_job = service["JobStatus"].is_object() || service["Skep"]["Schedule"].is_object();
        let update = &service["UpdateStatus"];
        let paused = text(&update["State"]).ends_with("paused").then_some(&update["Message"]);
        let upkeep = service["Skep"]["Troubles"].as_object().and_then(|troubles| troubles.values().next());
        let waits = || tasks.iter().map(|task| &task["Status"]["Err"]).find(|error| error.is_string());
        let trouble = paused.or(upkeep).or_else(waits).map(text).unwrap_or_default();
        let id = text(&service["ID"]);
        let has_problem = !trouble.is_empty() || (running < desired && !is_job);
        let first = tasks.iter().find(|task| task["Status"]["State"] == "running");
        let [cpu, memory] = usage_cells(&sum);
        Row {
            cells: vec![text(&service["Spec"]["Name"]), format!("{running}/{desired}"), cpu, memory, trouble],
            logs: command_args("service logs --follow --tail 100", &[&id]),
            shell: first.map(|task| command_args("exec -it", &[&text(&task["ID"]), "sh"])).unwrap_or_default(),
            cpu: sum.cpu,
            id,
            has_problem,
        }
    };
    array_items(&now.services).iter().map(row).collect()
}

fn task_rows(now: &Sample, loads: &BTreeMap<String, ResourceUsage>) -> Vec<Row> {
    let row = |task: &Value| {
        let id = text(&task["ID"]);
        let state = text(&task["Status"]["State"]);
        let load = loads.get(&id).cloned().unwrap_or_default();
        let node = text(&find_by_id(&now.nodes, &task["NodeID"])["Description"]["Hostname"]);
        let slot = task["Slot"].as_u64().map_or_else(|| node.clone(), |slot| slot.to_string());
        let name = format!("{}.{slot}", text(&find_by_id(&now.services, &task["ServiceID"])["Spec"]["Name"]));
        let trouble = if load.is_near_limit { "near its limit of memory".into() } else { text(&task["Status"]["Err"]) };
        let [cpu, memory] = usage_cells(&load);
        Row {
            has_problem: state != "running" || !trouble.is_empty(),
            cells: vec![name, node, state, cpu, memory, trouble],
            logs: command_args("service logs --follow --tail 100", &[&id]),
            shell: command_args("exec -it", &[&id, "sh"]),
            cpu: load.cpu,
            id,
        }
    };
    array_items(&now.tasks).iter().filter(|task| task["Status"]["State"] != "complete").map(row).collect()
}

fn container_rows(loads: &BTreeMap<String, ResourceUsage>) -> Vec<Row> {
    let row = |(id, load): (&String, &ResourceUsage)| {
        let [cpu, memory] = usage_cells(load);
        let trouble = if load.is_near_limit { "near its limit of memory" } else { "" };
        Row {
            id: id.clone(),
            cells: vec![load.name.clone(), String::new(), "running".into(), cpu, memory, trouble.into()],
            has_problem: load.is_near_limit,
            cpu: load.cpu,
            logs: command_args("logs --follow --tail 100", &[id]),
            shell: command_args("exec -it", &[id, "sh"]),
        }
    };
    loads.iter().map(row).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn sample(seconds: u64) -> Sample {
        let container = |task: &str, used: u64| json!({"ID": task, "TaskID": task, "CPUNanoseconds": used * seconds, "Memory": 1024});
        let task = |id: &str, state: &str| json!({"ID": id, "ServiceID": id, "Slot": 1, "NodeID": "n", "Status": {"State": state}});
        let service = |id: &str, running: u64| json!({"ID": id, "Spec": {"Name": format!("{id}\x1b[2J")}, "ServiceStatus": {"RunningTasks": running, "DesiredTasks": 1}});
        let up = json!({"ID": "n", "Hostname": "a", "Seconds": seconds, "Containers": [container("idle", 0), container("work", 500_000_000)]});
        Sample {
            load: json!({"Nodes": [up, json!({"ID": "m", "Hostname": "b", "Error": "away"})]}),
            nodes: json!([{"ID": "m", "Status": {"State": "down"}}]),
            services: json!([service("idle", 1), service("work", 1), service("stuck", 0)]),
            tasks: json!([task("idle", "running"), task("work", "running"), task("stuck", "pending")]),
        }
    }

    #[test]
    fn trouble_comes_first_then_processor_time_and_names_command_no_terminal() {
        let [nodes, services, tasks] = build_tables(&sample(10), &sample(12));
        assert_eq!(nodes.rows[0].cells[..4], ["b", "", "down", "-"]);
        let shown: Vec<String> = services.rows.iter().map(|row| row.cells[..3].join(" ")).collect();
        assert_eq!(shown, ["stuck [2J 0/1 0.0%", "work [2J 1/1 50.0%", "idle [2J 1/1 0.0%"]);
        assert_eq!(tasks.rows[1].shell, ["exec", "-it", "work", "sh"]);
    }
}
