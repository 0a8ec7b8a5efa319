//! Measures what users see when a node's cable is pulled, with default settings. Each run has a new swarm.

use super::network::lab;
use super::probes::{cpu_share_row, deploy_web};
use super::table::{Measured, number, plain};
use crate::sh::say;
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use skep_lab::frontend::{Connection, Frontend, is_reset};
use skep_lab::traffic::Traffic;
use skep_lab::web_service::WEB;
use skep_lab::{Lab, Node, wait};
use std::path::Path;
use std::time::{Duration, Instant};

const NODES: usize = 5;
const RUNS: usize = 3;
/// Shorter than TCP's first retransmission of a SYN, so that a request whose SYN is lost counts as failed.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(900);
/// An outage has ended when no request has failed for this long.
const QUIET: Duration = Duration::from_secs(6);
/// How long after the loss a run waits for an event.
const OBSERVATION_MAX: Duration = Duration::from_secs(40);
/// Interval of polls and of writes to open connections, and thus the resolution of their results.
const STEP: Duration = Duration::from_millis(250);
/// Shorter than TCP's minimum retransmission timeout, so that only a reset of the write itself counts.
const RESET_TIMEOUT: Duration = Duration::from_millis(100);

/// The role of the node that vanishes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    Worker,
    Follower,
    Leader,
    OnlyManager,
}

/// Seconds from the loss of a node to each event; infinite if it did not occur within [`OBSERVATION_MAX`].
#[derive(Debug)]
struct Recovery {
    /// The start of the last failed request, through the mesh or the VIP of any other node.
    last_failure: f64,
    /// The first write that is reset through both the mesh and the VIP.
    reset: f64,
    /// All replicas run on other nodes. Measured only for the leader.
    rescheduled: Option<f64>,
}

pub(super) fn measure(skep: &Path) -> Result<String> {
    let mut rows = Vec::new();
    let mut all = Vec::new();
    for (role, title) in [
        (Role::Worker, "requests fail after a worker vanishes"),
        (Role::Follower, "requests fail after a follower vanishes"),
        (Role::Leader, "requests fail after the leader vanishes"),
        (Role::OnlyManager, "requests fail after the only manager vanishes"),
    ] {
        say(title);
        let runs = (0..RUNS).map(|_| lose_node(&lab(skep, NODES)?, role)).collect::<Result<Vec<_>>>()?;
        rows.push(row(title, runs.iter().map(|run| run.last_failure).collect())?);
        all.extend(runs);
    }
    let resets = all.iter().map(|run| run.reset).collect();
    rows.push(row("an open connection to the lost task is reset on its next write, from", resets)?);
    rows.push(row("a lost leader's tasks run elsewhere", all.iter().filter_map(|run| run.rescheduled).collect())?);
    rows.push(cpu_share_row(skep)?);
    Ok(plain(&["scenario", "median", "worst"].map(str::to_owned), &rows))
}

fn row(title: &str, seconds: Vec<f64>) -> Result<Vec<String>> {
    let show = |value: f64| {
        if value.is_finite() { format!("{} s", number(value)) } else { format!("over {} s", OBSERVATION_MAX.as_secs()) }
    };
    let count = seconds.len();
    let worst = seconds.iter().copied().fold(0.0, f64::max);
    let median = Measured::median(seconds, "s")?.value;
    Ok(vec![title.to_owned(), format!("{} (n={count})", show(median)), show(worst)])
}

fn lose_node(lab: &Lab, role: Role) -> Result<Recovery> {
    let managers = if role == Role::OnlyManager { 1 } else { 3 };
    deploy_web(lab, managers)?;
    let (victim, victim_id) = wait::until("all managers", || find_victim(lab, managers, role))?;
    let survivors: Vec<usize> = (1..=NODES).filter(|number| *number != victim.number()).collect();
    let frontends = WEB.frontends(lab, &survivors)?;
    let connections = open_connections(&WEB.frontends(lab, &survivors[..1])?, victim)?;
    let lost = Instant::now();
    let traffic = Traffic::start(&frontends, lost, REQUEST_TIMEOUT);
    lab.cut(&[victim.number()])?;
    let recovery = std::thread::scope(|scope| {
        let reset = scope.spawn(|| seconds_until_reset(lost, connections));
        let is_moved = || runs_all_replicas_without(lab.node(survivors[0]), &victim_id);
        let rescheduled = (role == Role::Leader).then(|| seconds_until(lost, is_moved));
        let reset = reset.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        Recovery { last_failure: seconds_until_last_failure(lost, &traffic), reset, rescheduled }
    });
    traffic.finish()?;
    println!("    {recovery:.2?}");
    Ok(recovery)
}

/// Returns a machine with the role, and its node id.
fn find_victim(lab: &Lab, managers: usize, role: Role) -> Result<(&Node, Value)> {
    let nodes: Vec<Value> = serde_json::from_value(lab.node(1).get("/nodes")?)?;
    let reachable = nodes.iter().filter(|node| node["ManagerStatus"]["Reachability"] == "reachable").count();
    ensure!(reachable == managers, "{reachable} are reachable");
    let has_role = |status: &Value| match role {
        Role::Worker => status.is_null(),
        Role::Follower => !status.is_null() && status["Leader"] != true,
        Role::Leader | Role::OnlyManager => status["Leader"] == true,
    };
    let node = nodes.iter().find(|node| has_role(&node["ManagerStatus"])).with_context(|| format!("no {role:?}"))?;
    Ok((lab.by_name(node["Description"]["Hostname"].as_str().unwrap_or_default())?, node["ID"].clone()))
}

/// Opens, for each step of the observation, one connection to the victim's task through each frontend.
fn open_connections(frontends: &[Frontend], victim: &Node) -> Result<Vec<Vec<Connection>>> {
    let steps = OBSERVATION_MAX.as_millis() / STEP.as_millis();
    (0..steps).map(|_| frontends.iter().map(|frontend| frontend.connect_to_host(victim.name())).collect()).collect()
}

fn seconds_until_reset(lost: Instant, mut connections: Vec<Vec<Connection>>) -> f64 {
    let mut unused = connections.iter_mut();
    let write_is_reset = |connection: &mut Connection| is_reset(&connection.request(RESET_TIMEOUT));
    seconds_until(lost, || unused.next().is_some_and(|step| step.iter_mut().all(write_is_reset)))
}

fn runs_all_replicas_without(manager: &Node, node_id: &Value) -> bool {
    // The request may fail during the election.
    let Ok(tasks) = manager.get("/tasks?filters=%7B%22service%22%3A%5B%22web%22%5D%7D") else { return false };
    let runs_elsewhere = |task: &&Value| task["Status"]["State"] == "running" && task["NodeID"] != *node_id;
    tasks.as_array().into_iter().flatten().filter(runs_elsewhere).count() == NODES
}

fn seconds_until_last_failure(lost: Instant, traffic: &Traffic) -> f64 {
    loop {
        let last = traffic.last_failure().unwrap_or_default();
        if last > OBSERVATION_MAX {
            return f64::INFINITY;
        }
        if lost.elapsed() > last + QUIET {
            return last.as_secs_f64();
        }
        std::thread::sleep(STEP);
    }
}

fn seconds_until(lost: Instant, mut has_occurred: impl FnMut() -> bool) -> f64 {
    while lost.elapsed() < OBSERVATION_MAX {
        let step = Instant::now();
        if has_occurred() {
            return lost.elapsed().as_secs_f64();
        }
        std::thread::sleep(STEP.saturating_sub(step.elapsed()));
    }
    f64::INFINITY
}
