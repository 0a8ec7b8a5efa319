//! Builds the tables of `skep top`, computing usage rates from two consecutive samples. Rows that show a problem are
//! sorted first. Does no I/O.

use skep_api_types::node::Node;
use skep_api_types::resource_usage::{NodeLoad, ResourceUsageResponse};
use skep_api_types::service::Service;
use skep_api_types::task::Task;
use skep_units::size;
use std::collections::BTreeMap;

/// The fraction of a memory or disk limit above which usage is flagged as a problem.
const NEARLY_FULL: f64 = 0.9;

/// The API responses for one refresh of the dashboard. Only managers can list swarm objects, so on other nodes this
/// holds just the resource usage.
#[derive(Default)]
pub(super) struct DashboardSample {
    pub(super) load: ResourceUsageResponse,
    pub(super) is_manager: bool,
    pub(super) nodes: Vec<Node>,
    pub(super) services: Vec<Service>,
    pub(super) tasks: Vec<Task>,
}

impl DashboardSample {
    fn find_node(&self, id: &str) -> Option<&Node> {
        self.nodes.iter().find(|node| node.id == id)
    }

    /// Returns a node's resource usage, or zeros if this sample has no data for the node.
    fn node_load(&self, node_id: &str) -> NodeLoad {
        self.load.nodes.iter().find(|load| load.id == node_id).cloned().unwrap_or_default()
    }
}

#[derive(Default)]
pub(super) struct DashboardRow {
    pub(super) id: String,
    pub(super) cells: Vec<String>,
    pub(super) has_problem: bool,
    cpu: f64,
    /// The command that shows this row's logs, or empty if there is none.
    pub(super) logs: Vec<String>,
    pub(super) shell: Vec<String>,
}

pub(super) struct DashboardTable {
    pub(super) title: &'static str,
    pub(super) head: &'static [&'static str],
    pub(super) rows: Vec<DashboardRow>,
}

/// A container's resource usage: CPU as a percentage of one core, and memory in bytes.
#[derive(Default, Clone)]
struct ResourceUsage {
    name: String,
    cpu: f64,
    memory: f64,
    is_near_limit: bool,
}

fn percentage(part: f64, whole: f64) -> f64 {
    if whole > 0.0 { (part / whole).max(0.0) } else { 0.0 }
}

fn skep_command_arguments(command: &str, last: &[&str]) -> Vec<String> {
    command.split(' ').chain(last.iter().copied()).map(str::to_owned).collect()
}

pub(super) fn build_tables(before: &DashboardSample, now: &DashboardSample) -> [DashboardTable; 3] {
    let loads = compute_usage(before, now);
    let tasks = if now.is_manager { task_rows(now, &loads) } else { container_rows(&loads) };
    let mut tables = [
        DashboardTable {
            title: "Nodes",
            head: &["NODE", "ROLE", "STATE", "CPU", "MEMORY", "DISK", "TASKS", "VERSION"],
            rows: node_rows(before, now),
        },
        DashboardTable {
            title: "Services",
            head: &["SERVICE", "REPLICAS", "CPU", "MEMORY", "TROUBLE"],
            rows: service_rows(now, &loads),
        },
        DashboardTable { title: "Tasks", head: &["TASK", "NODE", "STATE", "CPU", "MEMORY", "TROUBLE"], rows: tasks },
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

/// Computes each container's CPU and memory usage from two consecutive samples. The result is keyed by task ID when
/// connected to a manager, and otherwise by container ID.
fn compute_usage(before: &DashboardSample, now: &DashboardSample) -> BTreeMap<String, ResourceUsage> {
    let mut loads = BTreeMap::new();
    for node in &now.load.nodes {
        let earlier = before.node_load(&node.id);
        let elapsed_ns = (node.seconds - earlier.seconds) * 1e9;
        for container in &node.containers {
            let previous = earlier.containers.iter().find(|previous| previous.id == container.id);
            let used_ns = previous.map_or(0.0, |previous| container.cpu_nanoseconds - previous.cpu_nanoseconds);
            let usage = ResourceUsage {
                name: container.name.clone(),
                cpu: 100.0 * percentage(used_ns, elapsed_ns),
                memory: container.memory,
                is_near_limit: percentage(container.memory, container.memory_limit) > NEARLY_FULL,
            };
            let id = if now.is_manager { &container.task_id } else { &container.id };
            loads.insert(id.clone(), usage);
        }
    }
    loads
}

fn node_rows(before: &DashboardSample, now: &DashboardSample) -> Vec<DashboardRow> {
    now.load.nodes.iter().map(|load| node_row(load, &before.node_load(&load.id), now.find_node(&load.id))).collect()
}

/// Builds a node's dashboard row from its current and earlier resource usage. `node` is its swarm object, which is
/// available only when connected to a manager.
fn node_row(load: &NodeLoad, earlier: &NodeLoad, node: Option<&Node>) -> DashboardRow {
    let has_failed = load.error.is_some();
    let cpu = percentage(load.busy_ticks - earlier.busy_ticks, load.ticks - earlier.ticks);
    let memory = percentage(load.memory, load.memory_limit);
    let disk = percentage(load.disk, load.disk_limit);
    let node = node.cloned().unwrap_or_default();
    let state = match (node.status.state.as_str(), node.spec.availability.as_str()) {
        ("ready", _) if has_failed => "no answer",
        ("ready" | "", "active" | "") => "ready",
        ("ready" | "", other) | (other, _) => other,
    };
    let is_leader = node.manager_status.is_some_and(|status| status.leader);
    let role = if is_leader { "leader".into() } else { node.spec.role };
    let mut cells = vec![load.hostname.clone(), role, state.into()];
    cells.extend(
        [cpu, memory, disk].map(|share| if has_failed { "-".into() } else { format!("{:.0}%", share * 100.0) }),
    );
    cells.extend([load.containers.len().to_string(), node.description.engine.engine_version]);
    let has_problem = has_failed || memory.max(disk) > NEARLY_FULL;
    DashboardRow { id: load.id.clone(), cells, has_problem, cpu: cpu * 100.0, ..DashboardRow::default() }
}

fn format_usage_cells(load: &ResourceUsage) -> [String; 2] {
    [format!("{:.1}%", load.cpu), size::format_binary(load.memory)]
}

fn service_rows(now: &DashboardSample, loads: &BTreeMap<String, ResourceUsage>) -> Vec<DashboardRow> {
    now.services.iter().map(|service| service_row(service, &now.tasks, loads)).collect()
}

fn service_row(service: &Service, all_tasks: &[Task], loads: &BTreeMap<String, ResourceUsage>) -> DashboardRow {
    let tasks: Vec<&Task> = all_tasks.iter().filter(|task| task.service_id == service.id).collect();
    let mut sum = ResourceUsage::default();
    for load in tasks.iter().filter_map(|task| loads.get(&task.id)) {
        sum.cpu += load.cpu;
        sum.memory += load.memory;
    }
    let status = service.status.clone().unwrap_or_default();
    let replicas = format!("{}/{}", status.running_tasks, status.desired_tasks);
    let is_job = service.job_status.is_some() || service.schedule().is_some();
    let problem = service_problem_message(service, &tasks).unwrap_or_default();
    let running = tasks.iter().find(|task| task.status.state == "running");
    let [cpu, memory] = format_usage_cells(&sum);
    DashboardRow {
        id: service.id.clone(),
        cells: vec![service.spec.name.clone(), replicas, cpu, memory, problem.to_owned()],
        has_problem: !problem.is_empty() || (status.running_tasks < status.desired_tasks && !is_job),
        cpu: sum.cpu,
        logs: skep_command_arguments("service logs --follow --tail 100", &[&service.id]),
        shell: running.map(|task| skep_command_arguments("exec -it", &[&task.id, "sh"])).unwrap_or_default(),
    }
}

/// Returns the error message to show in a service's dashboard row. In order of preference, this is the reason why the
/// service's update is paused, the error of a background job such as a backup, or the error of one of its tasks.
fn service_problem_message<'a>(service: &'a Service, tasks: &[&'a Task]) -> Option<&'a str> {
    if service.update_state().ends_with("paused") {
        return Some(service.update_message());
    }
    let job_error = service.extensions.as_ref().and_then(|extensions| extensions.troubles.values().next());
    let task_error = || tasks.iter().map(|task| &task.status.err).find(|error| !error.is_empty());
    job_error.or_else(task_error).map(String::as_str)
}

fn task_rows(now: &DashboardSample, loads: &BTreeMap<String, ResourceUsage>) -> Vec<DashboardRow> {
    now.tasks.iter().filter(|task| task.status.state != "complete").map(|task| task_row(task, now, loads)).collect()
}

fn task_row(task: &Task, now: &DashboardSample, loads: &BTreeMap<String, ResourceUsage>) -> DashboardRow {
    let load = loads.get(&task.id).cloned().unwrap_or_default();
    let node = now.find_node(&task.node_id).map(|node| node.description.hostname.clone()).unwrap_or_default();
    let service = now.services.iter().find(|service| service.id == task.service_id);
    let slot = if task.slot > 0 { task.slot.to_string() } else { node.clone() };
    let name = format!("{}.{slot}", service.map_or("", |service| &service.spec.name));
    let problem = if load.is_near_limit { "near its memory limit" } else { &task.status.err };
    let [cpu, memory] = format_usage_cells(&load);
    DashboardRow {
        id: task.id.clone(),
        cells: vec![name, node, task.status.state.clone(), cpu, memory, problem.to_owned()],
        has_problem: task.status.state != "running" || !problem.is_empty(),
        cpu: load.cpu,
        logs: skep_command_arguments("service logs --follow --tail 100", &[&task.id]),
        shell: skep_command_arguments("exec -it", &[&task.id, "sh"]),
    }
}

fn container_rows(loads: &BTreeMap<String, ResourceUsage>) -> Vec<DashboardRow> {
    let row = |(id, load): (&String, &ResourceUsage)| {
        let [cpu, memory] = format_usage_cells(load);
        let trouble = if load.is_near_limit { "near its memory limit" } else { "" };
        DashboardRow {
            id: id.clone(),
            cells: vec![load.name.clone(), String::new(), "running".into(), cpu, memory, trouble.into()],
            has_problem: load.is_near_limit,
            cpu: load.cpu,
            logs: skep_command_arguments("logs --follow --tail 100", &[id]),
            shell: skep_command_arguments("exec -it", &[id, "sh"]),
        }
    };
    loads.iter().map(row).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::decode_test_json;
    use serde_json::json;

    fn sample(seconds: u64) -> DashboardSample {
        let container = |task: &str, used: u64| json!({"ID": task, "TaskID": task, "CPUNanoseconds": used * seconds, "Memory": 1024});
        let task = |id: &str, state: &str| json!({"ID": id, "ServiceID": id, "Slot": 1, "NodeID": "n", "Status": {"State": state}});
        let service = |id: &str, running: u64| json!({"ID": id, "Spec": {"Name": format!("{id}\x1b[2J")}, "ServiceStatus": {"RunningTasks": running, "DesiredTasks": 1}});
        let up = json!({"ID": "n", "Hostname": "a", "Seconds": seconds, "Containers": [container("idle", 0), container("work", 500_000_000)]});
        DashboardSample {
            load: decode_test_json(json!({"Nodes": [up, json!({"ID": "m", "Hostname": "b", "Error": "away"})]})),
            is_manager: true,
            nodes: decode_test_json(json!([{"ID": "m", "Status": {"State": "down"}}])),
            services: decode_test_json(json!([service("idle", 1), service("work", 1), service("stuck", 0)])),
            tasks: decode_test_json(json!([
                task("idle", "running"),
                task("work", "running"),
                task("stuck", "pending")
            ])),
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
