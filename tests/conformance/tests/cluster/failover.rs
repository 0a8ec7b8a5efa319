//! Tests of managers that crash, are partitioned, or are lost permanently.

use crate::Scenario;
use crate::swarm::{all_ready, create, formed, ids_beside, leader, running, settled, settled_without};
use crate::writer::{Writers, same_state};
use crate::{rounds, say};
use anyhow::{Result, ensure};
use skep_conformance::{Cli, Lab, Node, Options, wait};
use std::time::{Duration, Instant};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "a_killed_leader_costs_no_write",
        options: || Options::for_test(3),
        run: a_killed_leader_costs_no_write,
        every_client: false,
    },
    Scenario {
        name: "a_leader_cut_off_refuses_writes",
        options: || Options::for_test(3),
        run: a_leader_cut_off_refuses_writes,
        every_client: false,
    },
    Scenario {
        name: "tasks_outlive_their_managers",
        options: || Options::for_test(5),
        run: tasks_outlive_their_managers,
        every_client: false,
    },
    Scenario {
        name: "a_write_is_read_at_once_through_every_manager",
        options: || Options::for_test(3),
        run: a_write_is_read_at_once_through_every_manager,
        every_client: false,
    },
    Scenario {
        name: "only_a_lost_leaders_tasks_are_replaced",
        options: || Options::for_test(4),
        run: only_a_lost_leaders_tasks_are_replaced,
        every_client: false,
    },
];

/// Rounds in a normal run; `SKEP_TEST_ROUNDS` asks for more.
const ROUNDS: usize = 3;
const CLIENTS: usize = 4;
/// Writes between two kills.
const WRITES: u64 = 40;
/// Limits for replacing a leader: the worst case, and the median.
const WORST: Duration = Duration::from_secs(3);
const MEDIAN: Duration = Duration::from_secs(1);
/// With at least this many rounds the run is a benchmark, which `cargo xtask nightly` runs alone in an optimised build.
const MEASURED_ROUNDS: usize = 10;
/// The failover limit in a normal run. Parallel scenarios slow down heartbeats, so managers use longer timeouts.
const WORST_WHEN_BUSY: Duration = Duration::from_secs(20);
/// Time within which a leader without a quorum must reject writes. It notices within a second and waits one more for a
/// new leader; the rest allows for a busy machine.
const REFUSES_WITHIN: Duration = Duration::from_secs(5);

fn clis(lab: &Lab, managers: &[usize]) -> Vec<Cli> {
    managers.iter().map(|number| (**lab.node(*number)).clone()).collect()
}

fn a_killed_leader_costs_no_write(lab: &mut Lab) -> Result<()> {
    formed(lab, 3)?;
    let managers = clis(lab, &[1, 2, 3]);
    let writers = Writers::start(&managers, CLIENTS);
    writers.wait_for(WRITES)?;
    let mut gaps = Vec::new();
    for _ in 0..rounds(ROUNDS) {
        let victim = leader(lab, lab.node(1))?;
        let killed = Instant::now();
        victim.kill_daemon()?;
        gaps.push(writers.accepted_after(killed)?);
        writers.wait_for(WRITES)?;
        victim.start_daemon()?;
        all_ready(lab, 3)?;
    }
    let accepted = writers.finish(&managers)?;
    same_state(lab, &[1, 2, 3])?;
    let in_order = gaps.clone();
    gaps.sort();
    let median = gaps[gaps.len() / 2];
    let worst = gaps[gaps.len() - 1];
    say(&format!(
        "{} leaders killed, {accepted} writes accepted; until the next one: median {median:?}, worst {worst:?}",
        gaps.len()
    ));
    let in_time =
        if gaps.len() < MEASURED_ROUNDS { worst <= WORST_WHEN_BUSY } else { worst <= WORST && median <= MEDIAN };
    ensure!(in_time, "{in_order:?}");
    Ok(())
}

/// Sends a write to one manager and returns the response's status and body.
fn write(node: &Node, name: &str) -> Result<(u16, String)> {
    let spec = serde_json::json!({
        "Name": name,
        "TaskTemplate": { "ContainerSpec": { "Image": "busybox" } },
        "Mode": { "Replicated": { "Replicas": 0 } },
    });
    node.request("POST", "/services/create", Some(&spec), Duration::from_secs(20))
}

fn a_leader_cut_off_refuses_writes(lab: &mut Lab) -> Result<()> {
    formed(lab, 3)?;
    let old = leader(lab, lab.node(1))?;
    let others: Vec<usize> = (1..=3).filter(|number| *number != old.number()).collect();
    create(old, "before", &["--replicas", "0", "busybox", "true"])?;
    lab.part(&[old.number()], &others)?;
    let parted = Instant::now();
    // The write must never succeed, because it cannot be replicated.
    wait::within(REFUSES_WITHIN, "the old leader to refuse", || {
        let (status, text) = write(old, "lost")?;
        ensure!(status >= 500, "{status} {text}");
        Ok(())
    })?;
    let refused = parted.elapsed();
    let begin = Instant::now();
    let (status, text) = write(old, "lost-too")?;
    ensure!(status >= 500 && begin.elapsed() < Duration::from_secs(6), "{status} {text} after {:?}", begin.elapsed());
    let (status, info) = old.request("GET", "/info", None, Duration::from_secs(5))?;
    ensure!(status == 200 && info.contains("may be stale"), "reads do not say that they may be stale: {info}");
    let (status, text) = old.request("GET", "/skep/images/pin?image=busybox", None, Duration::from_secs(20))?;
    ensure!(status == 503 && text.contains("cannot look for builds"), "{status} {text}");
    let majority = lab.node(others[0]);
    wait::within(Duration::from_secs(10), "the majority to go on", || {
        let (status, text) = write(majority, "during")?;
        ensure!(status == 201 || text.contains("name conflicts"), "{status} {text}");
        Ok(())
    })?;
    say(&format!("cut off: refuses after {refused:?}, the majority writes after {:?}", parted.elapsed()));
    let names = majority.ok(&["service", "ls", "--format", "{{.Name}}"])?;
    ensure!(names.contains("before") && names.contains("during"), "{names}");
    lab.heal()?;
    all_ready(lab, 3)?;
    same_state(lab, &[1, 2, 3])?;
    for number in 1..=3 {
        let names = lab.node(number).ok(&["service", "ls", "--format", "{{.Name}}"])?;
        ensure!(names.contains("during") && !names.contains("lost"), "{names}");
    }
    write(old, "after").and_then(|(status, text)| {
        ensure!(status == 201, "{status} {text}");
        Ok(())
    })
}

fn tasks_outlive_their_managers(lab: &mut Lab) -> Result<()> {
    formed(lab, 3)?;
    let manager = lab.node(1);
    create(manager, "web", &["--replicas", "4", "--constraint", "node.role==worker", "busybox", "sleep", "100000"])?;
    let before = settled(manager, "web", 4)?;
    let containers = |number: usize| lab.node(number).ok(&["ps", "-q", "--no-trunc"]);
    let held = (containers(4)?, containers(5)?);

    // Partition the managers from the workers until both workers have noticed, but are not yet declared down.
    manager.ok(&["swarm", "update", "--dispatcher-heartbeat", "10s"])?;
    lab.part(&[1, 2, 3], &[4, 5])?;
    for number in [4, 5] {
        wait::until("the worker to miss its manager", || {
            let error = lab.node(number).ok(&["info", "--format", "{{.Swarm.Error}}"])?;
            ensure!(!error.is_empty(), "it has a session");
            Ok(())
        })?;
    }
    ensure!((containers(4)?, containers(5)?) == held, "tasks ended when the managers were cut off");
    lab.heal()?;
    all_ready(lab, 3)?;
    ensure!(running(manager, "web")?.len() == 4);
    let same = |when: &str| -> Result<()> {
        let after = settled(manager, "web", 4)?;
        let ids = |tasks: &[crate::swarm::Task]| crate::swarm::ids_beside(tasks, "");
        ensure!(ids(&before) == ids(&after), "{when}: tasks were replaced: {before:?} {after:?}");
        ensure!((containers(4)?, containers(5)?) == held, "{when}: containers were replaced");
        Ok(())
    };
    same("cut off")?;

    // All managers dead at once, their disks kept.
    for number in 1..=3 {
        lab.node(number).kill_daemon()?;
    }
    ensure!((containers(4)?, containers(5)?) == held, "tasks ended with their managers");
    for number in 1..=3 {
        lab.node(number).start_daemon()?;
    }
    all_ready(lab, 3)?;
    same("killed")?;
    manager.ok(&["service", "scale", "--detach", "web=6"])?;
    settled(manager, "web", 6).map(drop)
}

fn a_write_is_read_at_once_through_every_manager(lab: &mut Lab) -> Result<()> {
    formed(lab, 3)?;
    for round in 0..90 {
        let name = format!("s{round}");
        let (status, text) = write(lab.node(1 + round % 3), &name)?;
        ensure!(status == 201, "{status} {text}");
        let service = lab.node(1 + round / 3 % 3).get(&format!("/services/{name}"))?;
        ensure!(service["Spec"]["Name"] == name, "{service}");
    }
    Ok(())
}

fn only_a_lost_leaders_tasks_are_replaced(lab: &mut Lab) -> Result<()> {
    formed(lab, 3)?;
    create(lab.node(1), "web", &["--replicas", "4", "busybox", "sleep", "100000"])?;
    let before = settled(lab.node(1), "web", 4)?;
    let restarted = leader(lab, lab.node(1))?;
    restarted.stop_daemon()?;
    restarted.start_daemon()?;
    all_ready(lab, 3)?;

    let lost = leader(lab, lab.node(1))?;
    lab.cut(&[lost.number()])?;
    let begin = Instant::now();
    let after = settled_without(lab.node(lost.number() % 3 + 1), "web", 4, lost.name())?;
    say(&format!("a lost leader's tasks run elsewhere after {:?}", begin.elapsed()));
    let listed = lab.node(lost.number() % 3 + 1).ok(&["service", "ls", "--format", "{{.Replicas}}"])?;
    ensure!(listed.trim() == "4/4", "the tasks of the lost node are counted: {listed}");
    let kept = ids_beside(&before, lost.name());
    ensure!(kept.iter().all(|id| after.iter().any(|task| task.id == *id)), "{before:?} {after:?}");
    lab.mend(&[lost.number()])
}
