//! Servers that are restored from a snapshot, copied, or come back after they were given up.

use crate::Scenario;
use crate::everyday::common::{becomes, create, own, refused, run, shell};
use crate::swarm::{all_ready, formed_with, logged, nodes, nodes_become, on_all, running, settled, tasks};
use anyhow::{Result, ensure};
use skep_conformance::{Lab, Node, Options, wait};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "snapshot_of_the_only_manager_leads_its_workers_again",
        options: || Options::for_test(3),
        run: |lab| restored_manager(lab),
        every_client: false,
    },
    Scenario {
        name: "snapshot_of_a_worker_is_refused_while_the_original_runs",
        options: || Options::for_test(3),
        run: |lab| cloned_worker(lab),
        every_client: false,
    },
    Scenario {
        name: "snapshot_of_the_only_manager_stops_its_original",
        options: || Options::for_test(3),
        run: |lab| returning_original(lab),
        every_client: false,
    },
    Scenario {
        name: "former_managers_lead_no_second_swarm",
        options: || Options::for_test(3),
        run: |lab| former_managers(lab),
        every_client: false,
    },
];

const FAST_HEARTBEATS: &[&str] = &["--dispatcher-heartbeat", "2s"];

/// Copies a machine's data root while its daemon is stopped, and returns the path of the archive.
pub(crate) fn take_snapshot(node: &Node) -> Result<String> {
    let archive = node.scratch().join("snapshot.tar").to_string_lossy().into_owned();
    node.stop_daemon()?;
    shell(node, &format!("tar -C /var/lib/skep --one-file-system -cf {archive} ."))?;
    node.start_daemon()?;
    Ok(archive)
}

/// Reboots a machine with the data root from `archive`. Its daemon is not started.
pub(crate) fn boot_from_snapshot(node: &Node, archive: &str) -> Result<()> {
    node.power_off()?;
    node.power_on()?;
    shell(node, &format!("rm -rf /var/lib/skep; mkdir /var/lib/skep; tar -C /var/lib/skep -xf {archive}")).map(drop)
}

/// Returns the doctor's report, whether or not it finds problems.
pub(crate) fn doctor(node: &Node) -> Result<String> {
    Ok(String::from_utf8(own(node).command(&["system", "doctor"]).output()?.stdout)?)
}

pub(crate) fn containers(node: &Node) -> Result<String> {
    run(&own(node), "ps --quiet")
}

fn restored_manager(lab: &Lab) -> Result<()> {
    formed_with(lab, 1, FAST_HEARTBEATS)?;
    let manager = lab.node(1);
    let skep = own(manager);
    create(&skep, "web", "--constraint node.hostname==h2 --env V=1 busybox sleep 1d")?;
    let places = [("kept", 1, 1), ("left", 1, 2), ("moved", 2, 3)];
    for (name, from, _) in places {
        run(&own(lab.node(from)), &format!("volume create {name}"))?;
        create(&skep, name, &format!("--mount src={name},dst=/data busybox sleep 1d"))?;
        settled(manager, name, 1)?;
        run(&skep, &format!("exec {name}.1 touch /data/before"))?;
    }
    let snapshot = take_snapshot(manager)?;

    all_ready(lab, 1)?;
    for (name, from, to) in places {
        if from != to {
            run(&skep, &format!("volume move {name} h{to}"))?;
            settled(manager, name, 1)?;
            wait::until("a write", || run(&skep, &format!("exec {name}.1 touch /data/after")))?;
        }
    }
    run(&skep, "service update --env-add V=2 web")?;

    // The workers' memory of the lost changes must survive their reboots.
    lab.nodes()[1..].iter().try_for_each(Node::stop_daemon)?;
    boot_from_snapshot(manager, &snapshot)?;
    for worker in &lab.nodes()[1..] {
        worker.power_off()?;
        worker.power_on()?;
    }
    manager.start_daemon()?;
    becomes("the manager has just started", || run(&skep, "service ps --no-trunc left"))?;
    lab.nodes()[1..].iter().try_for_each(Node::start_daemon)?;
    logged(manager, "the store is older than what a node has seen")?;
    all_ready(lab, 1)?;

    // Now the workers refuse old generations, and this manager is restored a second time.
    boot_from_snapshot(manager, &snapshot)?;
    manager.start_daemon()?;
    all_ready(lab, 1)?;
    run(&skep, "service update --detach --env-add V=3 web")?;
    becomes("V=3", || run(&skep, "exec web.1 env"))?;
    becomes("before", || run(&skep, "exec kept.1 ls /data"))?;
    becomes("after", || run(&skep, "exec moved.1 ls /data"))?;
    becomes("skep volume use left h2", || run(&skep, "service why left"))?;
    let on_manager = tasks(manager, "left")?.into_iter().filter(|task| task.node == "h1");
    ensure!(on_manager.count() == 1, "a task has started on the stale copy");
    run(&skep, "volume use left h2")?;
    becomes("after", || run(&skep, "exec left.1 ls /data")).map(drop)
}

fn cloned_worker(lab: &Lab) -> Result<()> {
    let [manager, original, copy] = [1, 2, 3].map(|number| lab.node(number));
    let skep = own(manager);
    run(&skep, "swarm init --advertise-addr eth0 --dispatcher-heartbeat 2s")?;
    let token = run(&skep, "swarm join-token --quiet worker")?;
    let join = format!("swarm join --token {token} {}", manager.address());
    run(&own(original), &join)?;
    on_all(lab, |node| node.import_busybox())?;
    create(&skep, "web", "--constraint node.role==worker busybox sleep 1d")?;
    settled(manager, "web", 1)?;
    let snapshot = take_snapshot(original)?;
    nodes_become(manager, &["h1 Ready Active Leader", "h2 Ready Active"])?;
    let before = containers(original)?;

    boot_from_snapshot(copy, &snapshot)?;
    copy.start_daemon()?;
    let warning = logged(manager, "two machines have one node's identity")?;
    ensure!(warning.contains(&original.address()) && warning.contains(&copy.address()), "{warning}");
    becomes(&format!("h3 at {} has the identity of h2 at {}", copy.address(), original.address()), || doctor(manager))?;
    becomes("is a copy of node h2", || doctor(copy))?;
    becomes("is a copy of node h2", || run(&own(copy), "info"))?;

    // The copy does not take the place of an original whose daemon is away.
    original.stop_daemon()?;
    nodes_become(manager, &["h1 Ready Active Leader", "h2 Down Active"])?;
    original.start_daemon()?;
    nodes_become(manager, &["h1 Ready Active Leader", "h2 Ready Active"])?;
    settled(manager, "web", 1)?;
    ensure!(!before.is_empty() && containers(copy)?.is_empty());

    // It replaces an original that is gone, here before the leader has noticed that.
    original.power_off()?;
    copy.stop_daemon()?;
    copy.start_daemon()?;
    nodes_become(manager, &["h1 Ready Active Leader", "h3 Ready Active"])?;
    wait::until("the task on the copy", || {
        ensure!(!containers(copy)?.is_empty());
        Ok(())
    })?;

    // Now the original is the one too many, and becomes a node of its own.
    let before = settled(manager, "web", 1)?;
    original.power_on()?;
    original.start_daemon()?;
    becomes("is a copy of node h3", || doctor(original))?;
    run(&own(original), "swarm leave --force")?;
    run(&own(original), &join)?;
    all_ready(lab, 1)?;
    ensure!(running(manager, "web")?[0].id == before[0].id);
    Ok(())
}

fn returning_original(lab: &Lab) -> Result<()> {
    let [original, worker, copy] = [1, 2, 3].map(|number| lab.node(number));
    run(&own(original), "swarm init --advertise-addr eth0 --dispatcher-heartbeat 2s")?;
    let token = run(&own(original), "swarm join-token --quiet worker")?;
    run(&own(worker), &format!("swarm join --token {token} {}", original.address()))?;
    let snapshot = take_snapshot(original)?;
    original.power_off()?;
    boot_from_snapshot(copy, &snapshot)?;
    copy.start_daemon()?;
    nodes_become(copy, &["h2 Ready Active", "h3 Ready Active Leader"])?;

    original.power_on()?;
    original.start_daemon()?;
    becomes(&format!("the swarm has gone on without this manager, says h3 at {}", copy.address()), || {
        doctor(original)
    })?;
    nodes_become(copy, &["h2 Ready Active", "h3 Ready Active Leader"]).map(drop)
}

fn former_managers(lab: &Lab) -> Result<()> {
    formed_with(lab, 3, FAST_HEARTBEATS)?;
    let survivor = lab.node(1);
    let skep = own(survivor);
    let lost = &lab.nodes()[1..];
    create(&skep, "web", "--replicas 3 busybox sleep 1d")?;
    settled(survivor, "web", 3)?;
    lost.iter().try_for_each(Node::power_off)?;
    run(&skep, "swarm init --force-new-cluster --advertise-addr eth0")?;
    run(&skep, "node rm --force h2")?;

    for node in lost {
        node.power_on()?;
    }
    std::thread::scope(|scope| {
        let starts: Vec<_> = lost.iter().map(|node| scope.spawn(|| node.start_daemon())).collect();
        starts.into_iter().try_for_each(|start| start.join().unwrap())
    })?;
    let removed = lab.node(2);
    becomes(&format!("the swarm has gone on without this manager, says h1 at {}", survivor.address()), || {
        doctor(removed)
    })?;
    refused(&own(removed), "service create --detach --name more busybox", "skep swarm leave --force")?;
    ensure!(containers(removed)?.is_empty());

    // The one that was not removed comes back as a worker by itself.
    nodes_become(survivor, &["h1 Ready Active Leader", "h3 Ready Active"])?;
    let token = run(&skep, "swarm join-token --quiet worker")?;
    run(&own(removed), "swarm leave --force")?;
    run(&own(removed), &format!("swarm join --token {token} {}", survivor.address()))?;
    all_ready(lab, 1)?;

    // A server that takes the place of a dead one has its name, but another id.
    let old = run(&skep, "node inspect --format {{.ID}} h2")?;
    run(&own(removed), "swarm leave --force")?;
    run(&own(removed), &format!("swarm join --token {token} {}", survivor.address()))?;
    becomes(&format!("{old} is down, and seems to have been replaced"), || doctor(survivor))?;
    refused(&skep, "node rm --force h2", &old)?;
    run(&skep, &format!("node rm --force {old}"))?;
    ensure!(nodes(survivor)?.len() == 3);
    Ok(())
}
