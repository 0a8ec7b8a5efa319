//! Tests of nodes connected by high-latency or slow links.

use crate::swarm::{create, formed, leader, nodes, settled_within};
use crate::{Scenario, say};
use anyhow::{Context, Result, ensure};
use skep_conformance::{Lab, Node, Options, wait};
use skep_lab::Distance;
use std::time::{Duration, Instant};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "managers_100_ms_apart_keep_and_replace_their_leader",
        options: || Options::for_test(5),
        run: |lab| managers_keep_and_replace_their_leader(lab, Duration::from_millis(100)),
        every_client: false,
    },
    Scenario {
        name: "managers_250_ms_apart_keep_and_replace_their_leader",
        options: || Options::for_test(5),
        run: |lab| managers_keep_and_replace_their_leader(lab, Duration::from_millis(250)),
        every_client: false,
    },
    Scenario {
        name: "large_contents_do_not_cost_the_leader",
        options: || Options::for_test(4),
        run: large_contents_do_not_cost_the_leader,
        every_client: false,
    },
    Scenario {
        name: "a_worker_behind_a_slow_line_gets_what_it_needs",
        options: || Options::for_test(2),
        run: a_worker_behind_a_slow_line_gets_what_it_needs,
        every_client: false,
    },
];

/// Frame loss per thousand.
const LOST: u32 = 10;
/// Period during which the leader must not change.
const QUIET: Duration = Duration::from_secs(30);
/// Limit for replacing a leader, on a busy machine too.
const REPLACED_WITHIN: Duration = Duration::from_secs(20);

/// Counts the leader changes in a node's log.
fn changes_of_leader(node: &Node) -> Result<usize> {
    let log = std::fs::read_to_string(node.log_path())?;
    Ok(log.lines().filter(|line| line.contains("leader elected")).count())
}

fn write(node: &Node, name: &str, bytes: usize) -> Result<()> {
    use std::io::Write as _;
    let file = node.scratch().join(name);
    std::fs::File::create(&file)?.write_all(&vec![b'x'; bytes])?;
    node.ok(&["config", "create", name, &file.to_string_lossy()]).map(drop)
}

fn managers_keep_and_replace_their_leader(lab: &mut Lab, round_trip: Duration) -> Result<()> {
    lab.add_latency(Distance { round_trip, lost_per_thousand: LOST })?;
    let from = lab.node(1);
    let to = lab.node(2).address();
    let pong = wait::until("a pong", || from.inside_ok(&["busybox", "ping", "-c", "1", "-W", "2", &to]))?;
    let took = pong.split("time=").nth(1).and_then(|rest| rest.split(' ').next()).context("no time")?;
    ensure!(took.parse::<f64>()? >= round_trip.as_secs_f64() * 1000.0, "they are not apart: {pong}");
    let begin = Instant::now();
    formed(lab, 5)?;
    let formed_in = begin.elapsed();
    let leading = leader(lab, lab.node(1))?;
    let changes = changes_of_leader(lab.node(1))?;
    let quiet = Instant::now();
    let mut writes = Vec::new();
    while quiet.elapsed() < QUIET {
        let write_begin = Instant::now();
        let asked = lab.node(1 + writes.len() % 5);
        write(asked, &format!("c{}", writes.len()), 100)?;
        writes.push(write_begin.elapsed());
        let seen = nodes(asked)?;
        ensure!(seen.contains(&format!("{} Ready Active Leader", leading.name())), "another one leads: {seen:?}");
    }
    ensure!(changes_of_leader(lab.node(1))? == changes, "the leader was lost for a moment");

    leading.kill_daemon()?;
    let killed = Instant::now();
    let other = lab.nodes().iter().find(|node| node.number() != leading.number()).context("another manager")?;
    wait::within(REPLACED_WITHIN, "a write without the old leader", || write(other, "after", 100))?;
    let replaced_in = killed.elapsed();
    writes.sort();
    say(&format!(
        "{round_trip:?} apart: formed in {formed_in:?}; {} writes, half in {:?}, worst {:?}; a killed leader replaced in {replaced_in:?}",
        writes.len(),
        writes[writes.len() / 2],
        writes[writes.len() - 1]
    ));
    leading.start_daemon()
}

/// Bytes of a large config; the limit is a million.
const LARGE: usize = 990_000;
/// Queueing delay of a typical router.
const QUEUE: Duration = Duration::from_millis(400);
/// A 5 Mbit/s link carries a large config to two managers in 3.2 s, after 1.6 s to reach the leader. The rest allows
/// for busy CPUs that encode and encrypt it in a debug build.
const LARGE_TAKEN_WITHIN: Duration = Duration::from_secs(40);

/// A new manager receives three such configs in 4.8 s; the rest allows for busy CPUs.
const SNAPSHOT_SENT_WITHIN: Duration = Duration::from_secs(120);

/// Configures the managers to keep a snapshot and no older log entries.
fn snapshot_alone(node: &Node) -> Result<()> {
    let swarm = node.get("/swarm")?;
    let mut spec = swarm["Spec"].clone();
    spec["Raft"]["SnapshotInterval"] = 10.into();
    spec["Raft"]["LogEntriesForSlowFollowers"] = 1.into();
    let path = format!("/swarm/update?version={}", swarm["Version"]["Index"]);
    let (status, text) = node.request("POST", &path, Some(&spec), Duration::from_secs(20))?;
    ensure!(status == 200, "{status} {text}");
    Ok(())
}

fn large_contents_do_not_cost_the_leader(lab: &mut Lab) -> Result<()> {
    formed(lab, 3)?;
    let all: Vec<usize> = lab.nodes().iter().map(Node::number).collect();
    for number in &all {
        lab.node(*number).slow_down(5, QUEUE)?;
    }
    let leading = leader(lab, lab.node(1))?;
    let changes = changes_of_leader(lab.node(1))?;
    let mut taken = Vec::new();
    // Also through followers, which forward the write.
    for number in [1, 2, 3] {
        let begin = Instant::now();
        write(lab.node(number), &format!("large{}", taken.len()), LARGE)?;
        ensure!(begin.elapsed() < LARGE_TAKEN_WITHIN, "taken only after {:?}", begin.elapsed());
        taken.push(begin.elapsed());
    }
    snapshot_alone(lab.node(1))?;
    // A new manager gets all of it as one snapshot.
    let manager = lab.node(1);
    let new = lab.node(4);
    let token = manager.ok(&["swarm", "join-token", "--quiet", "manager"])?;
    new.ok(&["swarm", "leave"])?;
    let begin = Instant::now();
    match new.ok(&["swarm", "join", "--token", &token, &format!("{}:2377", manager.address())]) {
        // The client waits no longer than 20 seconds.
        Err(error) if !format!("{error:#}").contains("will continue in the background") => return Err(error),
        _ => {}
    }
    wait::within(SNAPSHOT_SENT_WITHIN, "the new manager to have all configs", || {
        let names = new.ok(&["config", "ls", "--format", "{{.Name}}"])?;
        ensure!(names.lines().count() == taken.len(), "{names}");
        Ok(())
    })?;
    say(&format!(
        "at 5 Mbit/s: {LARGE} bytes taken after {taken:?}, a new manager has all after {:?}",
        begin.elapsed()
    ));
    ensure!(leader(lab, manager)?.number() == leading.number(), "another one leads");
    ensure!(changes_of_leader(manager)? == changes, "the leader was lost for a moment");
    Ok(())
}

/// Number of configs of one service, which take 36 seconds over the worker's link.
const CONFIGS: usize = 10;
const WORKER_MEGABITS: u32 = 2;
const LONG_QUEUE: Duration = Duration::from_secs(2);
const DELIVERED_WITHIN: Duration = Duration::from_secs(70);
/// Limit for the start of tasks that need none of the large contents.
const OTHERS_WITHIN: Duration = Duration::from_secs(15);

fn a_worker_behind_a_slow_line_gets_what_it_needs(lab: &mut Lab) -> Result<()> {
    formed(lab, 1)?;
    let manager = lab.node(1);
    let worker = lab.node(2);
    let names: Vec<String> = (0..CONFIGS).map(|number| format!("large{number}")).collect();
    names.iter().try_for_each(|name| write(manager, name, LARGE))?;
    for node in [manager, worker] {
        node.slow_down(WORKER_MEGABITS, LONG_QUEUE)?;
    }
    let lost = |node: &Node| -> Result<usize> {
        let log = std::fs::read_to_string(node.log_path())?;
        Ok(log.lines().filter(|line| line.contains("there is no session with a manager")).count())
    };
    let before = lost(worker)?;
    let configs = names.iter().flat_map(|name| ["--config", name]);
    let there = ["--constraint", "node.role==worker"];
    let args: Vec<&str> = configs.chain(there).chain(["busybox", "sleep", "100000"]).collect();
    let begin = Instant::now();
    create(manager, "needs-all", &args)?;
    create(manager, "needs-none", &[&there[..], &["busybox", "sleep", "100000"]].concat())?;
    settled_within(OTHERS_WITHIN, manager, "needs-none", 1)?;
    let others = begin.elapsed();
    settled_within(DELIVERED_WITHIN, manager, "needs-all", 1)?;
    let all = begin.elapsed();
    ensure!(lost(worker)? == before, "the worker lost its session");
    let container = worker.ok(&["ps", "--quiet", "--filter", "name=needs-all"])?;
    let bytes = worker.ok(&["exec", &container, "wc", "-c", "/large9"])?;
    ensure!(bytes.starts_with(&LARGE.to_string()), "{bytes}");
    say(&format!(
        "at {WORKER_MEGABITS} Mbit/s: {CONFIGS} configs of {LARGE} bytes there after {all:?}, a task without them runs after {others:?}"
    ));
    Ok(())
}
