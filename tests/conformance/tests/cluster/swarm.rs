//! Queries and waits for nodes, services and tasks.

use anyhow::{Context, Result, bail, ensure};
use skep_conformance::{Lab, Node, wait};
use std::collections::BTreeMap;
use std::time::Duration;

/// One row of `service ps`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Task {
    pub(crate) id: String,
    pub(crate) node: String,
    pub(crate) desired: String,
    pub(crate) current: String,
    pub(crate) error: String,
}

impl Task {
    pub(crate) fn is_running(&self) -> bool {
        self.desired == "Running" && self.current.starts_with("Running")
    }
}

/// Returns all tasks of a service, including finished ones.
pub(crate) fn tasks(node: &Node, service: &str) -> Result<Vec<Task>> {
    let format = "{{.ID}}|{{.Node}}|{{.DesiredState}}|{{.CurrentState}}|{{.Error}}";
    let rows = node.ok(&["service", "ps", "--no-trunc", "--format", format, service])?;
    rows.lines()
        .map(|row| {
            let mut parts = row.splitn(5, '|').map(str::to_owned);
            let mut next = || parts.next().with_context(|| row.to_owned());
            Ok(Task { id: next()?, node: next()?, desired: next()?, current: next()?, error: next()? })
        })
        .collect()
}

/// Tasks that run, sorted.
pub(crate) fn running(node: &Node, service: &str) -> Result<Vec<Task>> {
    let mut tasks = tasks(node, service)?;
    tasks.retain(Task::is_running);
    tasks.sort();
    Ok(tasks)
}

/// Waits until exactly `count` tasks are running and no others are desired, and returns them.
pub(crate) fn settled(node: &Node, service: &str, count: usize) -> Result<Vec<Task>> {
    settled_within(wait::DEADLINE, node, service, count)
}

/// Like [`settled`], with a custom deadline.
pub(crate) fn settled_within(deadline: Duration, node: &Node, service: &str, count: usize) -> Result<Vec<Task>> {
    wait::within(deadline, &format!("{count} tasks of {service}"), || {
        let all = tasks(node, service)?;
        let running: Vec<Task> = all.iter().filter(|task| task.is_running()).cloned().collect();
        let wanted = all.iter().filter(|task| task.desired == "Running" || task.desired == "Ready").count();
        ensure!(running.len() == count && wanted == count, "{all:#?}");
        Ok(running)
    })
}

/// Waits until `count` tasks run and none of them is on `host`. [`settled`] alone does not wait for a drain or a node's
/// removal: the count is also right before the leader has planned the replacements.
pub(crate) fn settled_without(node: &Node, service: &str, count: usize, host: &str) -> Result<Vec<Task>> {
    wait::until(&format!("the tasks of {service} to leave {host}"), || {
        let placed = settled(node, service, count)?;
        // A task of a removed node is listed with the node's id in place of its host name.
        let hosts = node.ok(&["node", "ls", "--format", "{{.Hostname}}"])?;
        let has_left = |task: &Task| task.node != host && hosts.lines().any(|name| name == task.node);
        ensure!(placed.iter().all(has_left), "{placed:?}");
        Ok(placed)
    })
}

/// How many tasks run on each host.
pub(crate) fn spread(tasks: &[Task]) -> BTreeMap<String, usize> {
    let mut found = BTreeMap::new();
    for task in tasks {
        *found.entry(task.node.clone()).or_insert(0) += 1;
    }
    found
}

/// `node ls` as `HOST STATUS AVAILABILITY MANAGER` lines, sorted.
pub(crate) fn nodes(node: &Node) -> Result<Vec<String>> {
    let format = "{{.Hostname}} {{.Status}} {{.Availability}} {{.ManagerStatus}}";
    let rows = node.ok(&["node", "ls", "--format", format])?;
    let mut rows: Vec<String> = rows.lines().map(|row| row.trim_end().to_owned()).collect();
    rows.sort();
    Ok(rows)
}

/// Waits until `node ls` shows exactly these lines.
pub(crate) fn nodes_become(node: &Node, expect: &[&str]) -> Result<()> {
    wait::until(&format!("nodes {expect:?}"), || {
        let seen = nodes(node)?;
        ensure!(seen == expect, "{seen:?}");
        Ok(())
    })
}

/// Returns the leader according to `asked`, waiting while there is none.
pub(crate) fn leader<'a>(lab: &'a Lab, asked: &Node) -> Result<&'a Node> {
    wait::until("a leader", || {
        let rows = nodes(asked)?;
        let row = rows.iter().find(|row| row.ends_with(" Leader")).with_context(|| format!("none: {rows:?}"))?;
        lab.by_name(row.split(' ').next().unwrap_or_default())
    })
}

/// Waits until all managers and workers of a formed lab are ready, as the first machine sees it.
pub(crate) fn all_ready(lab: &Lab, managers: usize) -> Result<()> {
    wait::until("all nodes to be ready", || {
        let rows = nodes(lab.node(1))?;
        let ready = rows.iter().filter(|row| row.contains(" Ready ")).count();
        let up = rows.iter().filter(|row| row.ends_with(" Leader") || row.ends_with(" Reachable")).count();
        ensure!(ready == lab.nodes().len() && rows.len() == ready && up == managers, "{rows:?}");
        // Without a leader, the nodes' states are those from before the outage.
        ensure!(rows.iter().any(|row| row.ends_with(" Leader")), "{rows:?}");
        Ok(())
    })
}

/// Returns the number of managers for scenarios that do not test managers. An emulated machine gets one, because it is
/// too slow for several to keep a leader.
pub(crate) fn managers() -> usize {
    if wait::timeout_factor() == 1 { 3 } else { 1 }
}

/// Forms a swarm of all machines with `managers` managers, and imports busybox on each.
pub(crate) fn formed(lab: &Lab, managers: usize) -> Result<()> {
    formed_with(lab, managers, &[])
}

/// Like [`formed`], with extra options for `swarm init`.
pub(crate) fn formed_with(lab: &Lab, managers: usize, options: &[&str]) -> Result<()> {
    lab.form_swarm(managers, options)?;
    on_all(lab, |node| node.import_busybox())?;
    all_ready(lab, managers)
}

/// Runs `work` on all machines in parallel.
pub(crate) fn on_all(lab: &Lab, work: impl Fn(&Node) -> Result<()> + Sync) -> Result<()> {
    std::thread::scope(|scope| {
        let work = &work;
        let threads: Vec<_> = lab.nodes().iter().map(|node| scope.spawn(move || work(node))).collect();
        threads.into_iter().try_for_each(|thread| thread.join().unwrap())
    })
}

/// Ids of the tasks that are not on `host`, sorted.
pub(crate) fn ids_beside(tasks: &[Task], host: &str) -> Vec<String> {
    let mut ids: Vec<String> = tasks.iter().filter(|task| task.node != host).map(|task| task.id.clone()).collect();
    ids.sort();
    ids
}

/// Runs `service create` without waiting for tasks and without resolving the image, since there is no registry.
pub(crate) fn create(node: &Node, name: &str, args: &[&str]) -> Result<String> {
    // As PID 1, busybox's `sleep` ignores SIGTERM.
    let head = ["service", "create", "--detach", "--no-resolve-image", "--stop-grace-period", "100ms", "--name", name];
    node.ok(&[head.as_slice(), args].concat())
}

/// Like [`create`], but retries on a busy swarm where the leader or its response may be lost. A conflict on retry means
/// that an earlier attempt succeeded.
pub(crate) fn create_patiently(node: &Node, name: &str, args: &[&str]) -> Result<()> {
    let own_port = format!("is already in use by service '{name}'");
    wait::until("a manager that creates", || match create(node, name, args).map_err(|error| format!("{error:#}")) {
        Err(error) if error.contains("name conflicts with an existing object") || error.contains(&own_port) => Ok(()),
        Err(error) => bail!("{error}"),
        Ok(_) => Ok(()),
    })
}

/// Waits for a line of the daemon's log that contains `text`, and returns it.
pub(crate) fn logged(node: &Node, text: &str) -> Result<String> {
    wait::until(&format!("{text:?} in the log of {}", node.name()), || {
        let log = std::fs::read_to_string(node.log_path())?;
        log.lines().find(|line| line.contains(text)).map(str::to_owned).context("no such line")
    })
}
