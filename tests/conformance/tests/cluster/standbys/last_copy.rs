//! Situations in which a standby has the last copy of the data, or the newest.

use super::by_hand::{SERVICE, VOLUMES, in_task, runs_on};
use super::{FAILOVER_MAX, armed_standby, standby, updated_standby, why};
use crate::everyday::common::{becomes, create, form, holds, own, refused, run, shell};
use crate::swarm::all_ready;
use anyhow::{Result, ensure};
use skep_conformance::{Lab, Node, wait};
use std::time::Duration;

const WRITE_ROWS: &str = "echo rows >/data/table; echo commits >/log/a";

fn require_rows(manager: &Node) -> Result<()> {
    wait::within(FAILOVER_MAX, "the rows", || holds(in_task(manager, "cat /data/table /log/a")? == "rows\ncommits"))
}

/// The only manager is lost with the database, and the swarm is restored on the standby's machine.
pub(super) fn swarm_restore(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let manager = lab.node(1);
    let worker = lab.node(2);
    run(manager, "volume create data")?;
    create(&own(manager), "db", &format!("{SERVICE} --failover auto busybox sleep 100000"))?;
    runs_on(manager, "h1")?;
    armed_standby(manager)?;
    ensure!(why(manager, "db")?.contains("node h1 is a single point of failure"));
    let doctor = String::from_utf8(own(manager).command(&["doctor"]).output()?.stdout)?;
    ensure!(doctor.contains("single point of failure"), "{doctor}");
    let key = worker.scratch().join("backup.key").display().to_string();
    let file = worker.scratch().join("swarm.backup").display().to_string();
    std::fs::write(&key, "a passphrase that is long enough")?;
    run(&own(manager), &format!("swarm backup --passphrase-file {key} {file}"))?;
    in_task(manager, WRITE_ROWS)?;
    updated_standby(manager)?;
    becomes("busybox", || run(worker, "images"))?;

    manager.power_off()?;
    let skep = own(worker);
    run(&skep, "swarm leave")?;
    ensure!(run(&skep, "volume standby ls")?.contains("data, log"));
    run(&skep, &format!("swarm restore --passphrase-file {key} --advertise-addr {} {file}", worker.address()))?;
    wait::within(FAILOVER_MAX, "the standby to be found", || {
        let why = why(worker, "db")?;
        ensure!(why.contains("not updated there now") && why.contains("skep volume failover db"), "{why}");
        Ok(())
    })?;
    run(&skep, "volume failover --force --quiet db")?;
    require_rows(worker)
}

/// The primary node is lost while the standby is being copied from its drained node to another one.
pub(super) fn drain(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let manager = lab.node(1);
    let primary = lab.node(2);
    let skep = own(manager);
    run(primary, "volume create data")?;
    run(&skep, "node update --availability pause h4")?;
    create(&skep, "db", &format!("{SERVICE} --failover auto busybox sleep 100000"))?;
    runs_on(manager, "h2")?;
    in_task(manager, &format!("{WRITE_ROWS}; head -c 30000000 /dev/urandom >/data/large"))?;
    ensure!(armed_standby(manager)?["Node"] == "h3", "the only manager must not be the witness");
    becomes("busybox", || run(lab.node(3), "images"))?;

    primary.slow_down(2, Duration::from_millis(50))?;
    run(&skep, "node update --availability active h4")?;
    run(&skep, "node update --availability drain h3")?;
    wait::within(FAILOVER_MAX, "a lease with the new witness", || {
        let standby = standby(manager)?;
        ensure!(standby["Node"] == "h3" && standby["NextNode"] == "h4" && standby["HasLease"] == true, "{standby:#}");
        Ok(())
    })?;
    primary.power_off()?;
    require_rows(manager)?;
    // The task moves once more, away from the drained node.
    wait::until("the large file", || holds(in_task(manager, "wc -c </data/large")? == "30000000"))
}

/// The standby's machine leaves, and then starts a swarm that knows nothing of it.
pub(super) fn without_its_swarm(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let manager = lab.node(1);
    let skep = own(manager);
    run(manager, "volume create data")?;
    run(&skep, "node update --availability pause h3")?;
    create(&skep, "db", &format!("{SERVICE} busybox sleep 100000"))?;
    runs_on(manager, "h1")?;
    in_task(manager, WRITE_ROWS)?;
    updated_standby(manager)?;
    run(lab.node(2), "swarm leave")?;
    run(&skep, "node update --availability active h3")?;
    wait::until("the node's removal", || run(&skep, "node rm h2"))?;
    wait::until("a new standby", || holds(updated_standby(manager)?["Node"] == "h3"))?;
    manager.power_off()?;

    run(lab.node(2), &format!("swarm init --advertise-addr {}", lab.node(2).address()))?;
    becomes("rows\ncommits", || shell(lab.node(2), &format!("cat {VOLUMES}/*-standby-*/_data/*")))?;

    // A worker needs no manager to use its standby.
    let worker = own(lab.node(3));
    refused(&worker, "volume standby extract other", "no complete standby other")?;
    run(&worker, "volume create log")?;
    refused(&worker, "volume standby extract --original-names data", "has a volume log already")?;
    run(&worker, "volume rm log")?;
    ensure!(run(&worker, "volume standby extract --original-names data")? == "data\nlog");
    ensure!(run(&worker, "volume standby ls --quiet")?.is_empty());
    holds(shell(lab.node(3), &format!("cat {VOLUMES}/data/_data/table"))? == "rows")
}

/// The primary node returns with an older copy of its volumes' disk, which must not overwrite the standby.
pub(super) fn restored_disk(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let manager = lab.node(1);
    let primary = lab.node(2);
    run(primary, "volume create data")?;
    create(&own(manager), "db", &format!("{SERVICE} busybox sleep 100000"))?;
    runs_on(manager, "h2")?;
    updated_standby(manager)?;
    primary.stop_daemon()?;
    shell(primary, &format!("cp -a {VOLUMES} {VOLUMES}.old"))?;
    primary.start_daemon()?;
    all_ready(lab, 1)?;
    wait::until("a write", || in_task(manager, WRITE_ROWS))?;
    updated_standby(manager)?;

    shell(primary, "sync")?;
    primary.power_off()?;
    primary.power_on()?;
    shell(primary, &format!("rm -r {VOLUMES} && mv {VOLUMES}.old {VOLUMES}"))?;
    primary.start_daemon()?;
    updated_standby(manager)?;
    ensure!(shell(manager, &format!("cat {VOLUMES}/*-standby-*/_data/*"))? == "rows\ncommits");
    becomes("skep volume rm data-standby-", || run(&own(manager), "volume ls --swarm")).map(drop)
}
