//! Tests a released version and this version in one swarm: three managers and two workers upgrade and downgrade one by
//! one, under requests and writes.

use crate::load::Load;
use crate::swarm::{all_ready, create, formed, leader, on_all, settled};
use crate::writer::{Writers, same_state};
use crate::{Scenario, say};
use anyhow::{Context, Result, ensure};
use skep_conformance::{Cli, Client, Lab, Node, Options, client, wait};
use std::path::Path;
use std::sync::{Mutex, PoisonError};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "upgraded_from_0_1_leader_first",
        options: || Options::for_test(5),
        run: |lab| upgrade(lab, "0.1", true),
        every_client: false,
    },
    Scenario {
        name: "upgraded_from_0_1_leader_last",
        options: || Options::for_test(5),
        run: |lab| upgrade(lab, "0.1", false),
        every_client: false,
    },
    Scenario {
        name: "upgraded_from_0_3_leader_first",
        options: || Options::for_test(5),
        run: |lab| upgrade(lab, "0.3", true),
        every_client: false,
    },
    Scenario {
        name: "upgraded_from_0_3_leader_last",
        options: || Options::for_test(5),
        run: |lab| upgrade(lab, "0.3", false),
        every_client: false,
    },
    Scenario {
        name: "upgraded_from_0_4_leader_first",
        options: || Options::for_test(5),
        run: |lab| upgrade(lab, "0.4", true),
        every_client: false,
    },
    Scenario {
        name: "upgraded_from_0_4_leader_last",
        options: || Options::for_test(5),
        run: |lab| upgrade(lab, "0.4", false),
        every_client: false,
    },
];

/// The only released version that lacks the feature of [`MODERN`].
const FIRST_RELEASE: &str = "0.1";

/// A service that needs level 0.2.
const MODERN: &str = "service create --detach --no-resolve-image --name modern --replicas 0 \
                      --mount type=image,source=busybox,target=/tools busybox /tools/bin/busybox sleep 100000";

/// Lets one upgrade run at a time. Its writers use all CPU time that they get, and a 0.1 leader resends a batch of
/// entries forever if a starved follower needs more than a second for it.
static ONE_UPGRADE_AT_A_TIME: Mutex<()> = Mutex::new(());

fn upgrade(lab: &Lab, release: &str, leader_first: bool) -> Result<()> {
    let _turn = ONE_UPGRADE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
    let old = client::environment(&format!("SKEP_TEST_RELEASED_{}", release.replace('.', "_")));
    let new = client::environment("SKEP_TEST_SKEP");
    populate(lab, &old)?;
    let before = processes(lab)?;
    let managers: Vec<Cli> = (1..=3).map(|number| (**lab.node(number)).clone()).collect();
    let load = Load::start(lab, &lab.node(5).address(), 8080)?;
    let writers = Writers::start(&managers, 2);
    let step = |node: &Node, program: &Path| {
        let restart_and_check = || -> Result<()> {
            restart(node, program)?;
            all_ready(lab, 3)?;
            start_tasks(lab)?;
            writers.wait_for(10)?;
            load.wait_for(100)?;
            let tasks = lab.node(1).ok(&["service", "ps", "--no-trunc", "web"])?;
            ensure!(tasks.lines().skip(1).count() == 5, "a task was replaced: {tasks}");
            Ok(())
        };
        restart_and_check().with_context(|| format!("{} with {}", node.name(), program.display()))
    };

    let mut waiting: Vec<&Node> = lab.nodes().iter().collect();
    while !waiting.is_empty() {
        let leading = leader(lab, lab.node(1))?.number();
        let next = waiting.iter().position(|node| (node.number() == leading) == leader_first);
        let node = waiting.remove(next.unwrap_or(0));
        step(node, &new)?;
        if waiting.len() == 4 {
            is_mixed(node, release, &waiting)?;
        }
    }
    for node in [leader(lab, lab.node(1))?, lab.node(5)] {
        step(node, &old)?;
        step(node, &new)?;
    }

    let requests = load.finish(0)?;
    let writes = writers.finish(&managers)?;
    say(&format!("0 of {requests} requests failed, 0 of {writes} writes were lost"));
    ensure!(processes(lab)? == before, "containers were restarted: {before:?}");
    same_state(lab, &[1, 2, 3])?;
    lab.nodes().iter().try_for_each(adopted)?;
    crate::everyday::after_an_upgrade(lab)?;
    if release == FIRST_RELEASE { uses_the_new_level(lab, &old) } else { Ok(()) }
}

fn populate(lab: &Lab, old: &Path) -> Result<()> {
    on_all(lab, |node| {
        node.stop_daemon()?;
        node.inside_ok(&["find", "/var/lib/skep", "-mindepth", "1", "-delete"])?;
        node.set_program(old);
        node.start_daemon()?;
        node.build_whoami().map(drop)
    })?;
    formed(lab, 3)?;
    let manager = lab.node(1);
    manager.ok(&["network", "create", "--driver", "overlay", "back"])?;
    manager.ok_with_input(&["secret", "create", "word", "-"], "sesame")?;
    let web = ["--mode", "global", "--container-label", "kept", "--network", "back", "-p", "8080:80", "whoami"];
    create(manager, "web", &web)?;
    settled(manager, "web", 5)?;
    let script = "trap 'echo bye; exit 7' TERM; echo hello; sleep 100000 & wait";
    on_all(lab, |node| {
        node.ok(&["run", "-d", "-l", "kept", "--name", "own", "busybox", "sh", "-c", script]).map(drop)
    })?;
    start_tasks(lab)
}

fn restart(node: &Node, program: &Path) -> Result<()> {
    node.set_program(program);
    node.stop_daemon()?;
    node.start_daemon()
}

/// Lists the processes of the containers that must never stop.
fn processes(lab: &Lab) -> Result<Vec<String>> {
    let of = |node: &Node| {
        let ids = node.ok(&["ps", "--all", "--quiet", "--filter", "label=kept"])?;
        ensure!(ids.lines().count() == 2, "{}: {ids}", node.name());
        node.ok(&[vec!["inspect", "--format", "{{.State.Pid}} {{.State.StartedAt}}"], ids.lines().collect()].concat())
    };
    lab.nodes().iter().map(of).collect()
}

/// Checks that a new task on every node reads a secret and reaches `web` over the overlay.
fn start_tasks(lab: &Lab) -> Result<()> {
    let script = "grep sesame /run/secrets/word && timeout 5 wget -O- http://web/";
    let job = ["--mode", "global-job", "--restart-delay", "1s", "--secret", "word", "--network", "back"];
    let manager = lab.node(1);
    create(manager, "probe", &[job.as_slice(), &["busybox", "sh", "-c", script]].concat())?;
    wait::until("a completed task on every node", || {
        let states = manager.ok(&["service", "ps", "--no-trunc", "probe"])?;
        let current = manager.ok(&["service", "ps", "--format", "{{.CurrentState}}", "probe"])?;
        ensure!(current.matches("Complete").count() == 5, "{states}");
        Ok(())
    })?;
    manager.ok(&["service", "rm", "probe"]).map(drop)
}

/// Checks that the first upgraded manager shows both versions, and holds back a feature that the others lack.
fn is_mixed(upgraded: &Node, release: &str, waiting: &[&Node]) -> Result<()> {
    // A node stays ready during a restart, and reports its version only with its next session.
    wait::until("the upgraded node to report its version", || {
        let versions = upgraded.ok(&["node", "ls", "--format", "{{.EngineVersion}}"])?;
        let old = versions.matches(&format!("skep-{release}.0")).count();
        ensure!(old == 4 && versions.contains(env!("CARGO_PKG_VERSION")), "{versions}");
        Ok(())
    })?;
    let skep = upgraded.with(Client::skep());
    let info = skep.ok(&["info"])?;
    ensure!(info.contains(&format!("Feature Level: {release}")), "{info}");
    if release != FIRST_RELEASE {
        return Ok(());
    }
    let refusal = skep.refused(&MODERN.split_whitespace().collect::<Vec<_>>())?;
    ensure!(refusal.contains("needs skep 0.2") && waiting.iter().all(|old| refusal.contains(old.name())), "{refusal}");
    Ok(())
}

/// Checks that a container under the released version's shim is entered, stopped and logged.
fn adopted(node: &Node) -> Result<()> {
    ensure!(node.ok(&["exec", "own", "echo", "inside"])? == "inside");
    node.ok(&["stop", "own"])?;
    let end = (node.ok(&["wait", "own"])?, node.ok(&["logs", "own"])?);
    ensure!(end == ("7".into(), "hello\nbye".into()), "{end:?}");
    Ok(())
}

/// Checks that the new feature now works, and that a downgraded worker is warned and gets no tasks that use it.
fn uses_the_new_level(lab: &Lab, old: &Path) -> Result<()> {
    let manager = lab.node(1);
    let worker = lab.node(5);
    let skep = manager.with(Client::skep());
    skep.ok(&MODERN.split_whitespace().collect::<Vec<_>>())?;
    restart(worker, old)?;
    wait::until("the worker to be called too old", || {
        let message = manager.ok(&["node", "inspect", "--format", "{{.Status.Message}}", worker.name()])?;
        ensure!(message.contains("too old"), "{message}");
        Ok(())
    })?;
    skep.ok(&["service", "scale", "--detach", "modern=5"])?;
    let tasks = settled(manager, "modern", 5)?;
    ensure!(tasks.iter().all(|task| task.node != worker.name()), "{tasks:?}");
    worker.ok(&["swarm", "leave"])?;
    let token = manager.ok(&["swarm", "join-token", "-q", "worker"])?;
    let refusal = worker.refused(&["swarm", "join", "--token", &token, &manager.address()])?;
    ensure!(refusal.contains("too old"), "{refusal}");
    Ok(())
}
