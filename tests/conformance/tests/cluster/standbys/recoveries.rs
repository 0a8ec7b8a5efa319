//! The swarm goes on with an older store than the one that its standbys have seen.

use super::by_hand::{SERVICE, in_task, runs_on};
use super::{FAILOVER_MAX, armed_standby, copies, parse_time, standby, updated_standby, why};
use crate::everyday::common::{becomes, create, form, holds, own, refused, run};
use crate::snapshots::{boot_from_snapshot, containers, doctor, take_snapshot};
use crate::swarm::{all_ready, logged, nodes};
use anyhow::{Context, Result, ensure};
use skep_conformance::{Lab, Node, wait};
use std::time::SystemTime;

/// Runs `db` on h2, with its standby on `witness`.
fn start_database(lab: &Lab, options: &str, witness: &str) -> Result<()> {
    let manager = lab.node(1);
    run(lab.node(2), "volume create data")?;
    create(&own(manager), "db", &format!("{SERVICE} {options} busybox sleep 100000"))?;
    runs_on(manager, "h2")?;
    in_task(manager, "echo first >/data/table")?;
    holds(updated_standby(manager)?["Node"] == witness)
}

/// Backs the swarm up, and returns the arguments with which `swarm restore` reads the backup.
pub(crate) fn back_up(manager: &Node) -> Result<String> {
    let key = manager.scratch().join("backup.key").display().to_string();
    let file = manager.scratch().join("swarm.backup").display().to_string();
    std::fs::write(&key, "a passphrase that is long enough")?;
    let arguments = format!("--passphrase-file {key} {file}");
    run(&own(manager), &format!("swarm backup {arguments}"))?;
    Ok(arguments)
}

pub(crate) fn restore(node: &Node, backup: &str) -> Result<()> {
    run(&own(node), &format!("swarm restore --advertise-addr {} {backup}", node.address())).map(drop)
}

fn require_row(manager: &Node, row: &str) -> Result<()> {
    wait::within(FAILOVER_MAX, row, || holds(in_task(manager, "cat /data/table")? == row))
}

/// The only manager has the standby. It is replaced by a new server, and comes back.
pub(super) fn former_manager(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let [former, primary, other, successor] = [1, 2, 3, 4].map(|number| lab.node(number));
    run(&own(successor), "swarm leave")?;
    wait::until("the node's removal", || run(&own(former), "node rm h4"))?;
    start_database(lab, "--failover auto --constraint node.hostname!=h3", "h1")?;
    armed_standby(former)?;
    let backup = back_up(former)?;

    // So far the restore is a test, which must not disturb the swarm.
    restore(successor, &backup)?;
    logged(successor, "a former manager leads a second swarm")?;
    logged(former, "h4 leads a restored copy of this swarm")?;
    in_task(former, "true")?;

    former.power_off()?;
    for worker in [primary, other] {
        run(&own(worker), &format!("swarm address --manager {}", successor.address()))?;
        becomes(&format!("{} Ready", worker.name()), || Ok(nodes(successor)?.join("\n")))?;
    }
    former.power_on()?;
    former.start_daemon()?;
    let reason = format!("the swarm has gone on without this manager, says h4 at {}", successor.address());
    becomes(&reason, || doctor(former))?;
    ensure!(run(&own(former), "info")?.contains(&reason));
    ensure!(containers(former)?.is_empty() && run(former, "volume ls --quiet")?.is_empty());

    // The backup cannot tell whether the standby took over before its machine went off.
    let before = containers(primary)?;
    becomes("the former node h1 may have taken over", || why(successor, "db"))?;
    becomes("may be stale", || doctor(successor))?;
    for volume in ["data", "log"] {
        run(&own(successor), &format!("volume use {volume} h2"))?;
    }
    require_row(successor, "first")?;
    holds(containers(primary)? == before)
}

/// A test restore has taken one of two workers. The real manager restarts, and hears of that before the other is back.
pub(super) fn test_restore_with_a_worker(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let [manager, primary, taken, restored] = [1, 2, 3, 4].map(|number| lab.node(number));
    run(&own(restored), "swarm leave")?;
    wait::until("the node's removal", || run(&own(manager), "node rm h4"))?;
    start_database(lab, "--constraint node.hostname!=h3", "h1")?;
    let before = containers(primary)?;
    restore(restored, &back_up(manager)?)?;

    primary.stop_daemon()?;
    manager.stop_daemon()?;
    run(&own(taken), &format!("swarm address --manager {}", restored.address()))?;
    becomes("h3 Ready", || Ok(nodes(restored)?.join("\n")))?;
    manager.start_daemon()?;
    logged(manager, "this manager stops unless its absent workers reconnect")?;
    primary.start_daemon()?;
    // No node is marked as down while the manager waits for its workers.
    wait::within(FAILOVER_MAX, "the taken worker to be down", || {
        holds(nodes(manager)?.join("\n").contains("h3 Down"))
    })?;
    require_row(manager, "first")?;
    ensure!(containers(primary)? == before, "the database was restarted");

    primary.power_off()?;
    wait::within(FAILOVER_MAX, "the manager without workers to stop", || {
        holds(run(&own(manager), "info")?.contains("the swarm has gone on without this manager"))
    })
}

/// A backup from before a failover is restored on the node that took over.
pub(super) fn backup_before_failover(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let [former, primary, successor] = [1, 2, 3].map(|number| lab.node(number));
    start_database(lab, "--failover auto --constraint node.hostname!=h1", "h3")?;
    armed_standby(former)?;
    run(&own(former), "node update --label-add disk=ssd h3")?;
    let backup = back_up(former)?;
    primary.power_off()?;
    wait::within(FAILOVER_MAX, "a failover", || holds(copies(former)?.contains("data h3 current")))?;
    wait::until("a write to the new copy", || in_task(former, "echo second >/data/table"))?;

    former.power_off()?;
    run(&own(successor), "swarm leave")?;
    restore(successor, &backup)?;
    ensure!(run(&own(successor), "node inspect --format {{.Spec.Labels.disk}} h3")? == "ssd");
    primary.power_on()?;
    primary.start_daemon()?;
    run(&own(primary), &format!("swarm address --manager {}", successor.address()))?;
    becomes("h2 Ready", || Ok(nodes(successor)?.join("\n")))?;
    becomes("skep volume use data h3", || why(successor, "db"))?;
    ensure!(containers(primary)?.is_empty(), "a task runs on the copy from before the failover");

    // The machine of the new manager was one of the former one's two workers.
    former.power_on()?;
    former.start_daemon()?;
    becomes("the swarm has gone on without this manager, says h3", || doctor(former))?;

    for volume in ["data", "log"] {
        wait::until("the choice of the copy", || run(&own(successor), &format!("volume use {volume} h3")))?;
    }
    require_row(successor, "second")
}

/// A manager that was cut off during a move is made the only one.
pub(super) fn missed_move(lab: &Lab) -> Result<()> {
    form(lab, 3)?;
    let [survivor, source, target] = [1, 2, 3].map(|number| lab.node(number));
    start_database(lab, "--constraint node.hostname!=h1", "h3")?;
    becomes("busybox", || run(target, "images"))?;
    lab.cut(&[1])?;
    // The agents may need longer to find the new leader than it needs to mark h1 as down.
    for state in ["h1 Down", "h2 Ready", "h3 Ready"] {
        becomes(state, || Ok(nodes(source)?.join("\n")))?;
    }
    run(&own(source), "volume move data h3")?;
    runs_on(source, "h3")?;
    in_task(source, "echo second >/data/table")?;
    wait::until("a standby on the source", || holds(updated_standby(source)?["Node"] == "h2"))?;

    run(&own(survivor), "swarm init --force-new-cluster --advertise-addr eth0")?;
    lab.mend(&[1])?;
    all_ready(lab, 1)?;
    require_row(survivor, "second")?;
    ensure!(!run(&own(source), "volume standby ls --quiet")?.is_empty(), "the only standby was deleted");
    holds(updated_standby(survivor)?["Node"] == "h2")
}

/// The only manager has the volumes, and is restored from a snapshot of its disk.
pub(super) fn time_after_snapshot(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let manager = lab.node(1);
    let skep = own(manager);
    run(manager, "volume create data")?;
    create(&skep, "db", &format!("{SERVICE} busybox sleep 100000"))?;
    runs_on(manager, "h1")?;
    updated_standby(manager)?;
    let snapshot = take_snapshot(manager)?;
    all_ready(lab, 1)?;
    wait::until("a write", || in_task(manager, "echo second >/data/table"))?;
    let written_at = SystemTime::now();
    updated_standby(manager)?;
    create(&skep, "later", "--constraint node.hostname==h2 busybox sleep 100000")?;
    wait::until("a later task", || holds(!containers(lab.node(2))?.is_empty()))?;

    boot_from_snapshot(manager, &snapshot)?;
    manager.start_daemon()?;
    becomes("skep volume failover db", || why(manager, "db"))?;
    wait::until("the standby's own time", || {
        let standby = standby(manager)?;
        holds(parse_time(manager, standby["Snapshot"]["TakenAt"].as_str().context("no snapshot")?)? > written_at)
    })?;
    refused(&skep, "volume failover db", "What is left on node h1 is kept")?;
    run(&skep, "volume failover --force --quiet db")?;
    require_row(manager, "second")
}
