//! What a lease does to a task while no failover happens.

use super::recorder::Recorder;
use super::{FAILOVER_MAX, armed_standby, copies, standby};
use crate::everyday::common::{becomes, build_with, create, form, holds, own, run, shell};
use crate::snapshots::{boot_from_snapshot, take_snapshot};
use crate::swarm::{all_ready, logged, nodes, settled};
use anyhow::{Context, Result, ensure};
use skep_conformance::{Lab, Node, wait};
use std::time::{Duration, SystemTime};

const PORT: u16 = 7000;
/// Longer than a lease lasts, and than the swarm takes to notice a lost node.
const LONGER_THAN_A_LEASE: Duration = Duration::from_secs(15);
const WRITER: &str = r#"RUN printf '#!/bin/sh\nwhile usleep 50000; do date >>/data/rows; echo row; done' >/write && chmod +x /write
CMD ["nc", "-ll", "-p", "7000", "-e", "/write"]"#;

/// Waits for a row that is acknowledged at least `delay` from now.
fn acknowledges_after(recorder: &Recorder, delay: Duration) -> Result<()> {
    let since = SystemTime::now() + delay;
    wait::until("a row", || recorder.first_after(PORT, since).context("none has arrived")).map(drop)
}

fn is_frozen(node: &Node) -> Result<bool> {
    let states =
        "find /sys/fs/cgroup -mindepth 3 '(' -name freezer.self_freezing -o -name cgroup.freeze ')' -exec cat {} +";
    Ok(shell(node, states)?.lines().any(|state| state == "1"))
}

fn signal_lease_process(node: &Node, signal: &str) -> Result<()> {
    shell(node, &format!("pkill -{signal} -f '^skep lease'")).map(drop)
}

/// Runs `db` on h2, with a standby on h3 and the only manager on h1.
fn start_database(lab: &Lab) -> Result<Recorder> {
    form(lab, 1)?;
    let manager = lab.node(1);
    let primary = lab.node(2);
    let skep = own(manager);
    build_with(manager, "writer", WRITER)?;
    run(primary, "volume create data")?;
    let settings = "--standby 1 --standby-interval 1s --failover auto --constraint node.role==worker";
    create(
        &skep,
        "db",
        &format!("{settings} --mount src=data,dst=/data --publish mode=host,published=7000,target=7000 writer"),
    )?;
    let recorder = Recorder::start(lab, &[PORT])?;
    armed_standby(manager)?;
    Ok(recorder)
}

pub(super) fn outlives_daemons(lab: &Lab) -> Result<()> {
    let recorder = start_database(lab)?;
    let [manager, primary, witness] = [1, 2, 3].map(|number| lab.node(number));
    let skep = own(manager);

    // Without any daemon, the standby's node renews the lease.
    lab.nodes().iter().try_for_each(Node::stop_daemon)?;
    acknowledges_after(&recorder, LONGER_THAN_A_LEASE)?;
    ensure!(!is_frozen(primary)?);

    // Without a renewal the task is frozen, and with the next one it goes on. The manager's machine would relay them.
    lab.part(&[2], &[1, 3])?;
    wait::until("the task to be frozen", || holds(is_frozen(primary)?))?;
    lab.heal()?;
    acknowledges_after(&recorder, Duration::ZERO)?;

    // If the lease process hangs, the kernel blocks the task's traffic.
    signal_lease_process(primary, "STOP")?;
    let stopped_at = SystemTime::now();
    wait::until("the lease to expire", || holds(stopped_at.elapsed()? > LONGER_THAN_A_LEASE))?;
    let late = recorder.first_after(PORT, stopped_at + Duration::from_secs(11));
    ensure!(late.is_none() && !is_frozen(primary)?, "{late:?}");
    signal_lease_process(primary, "KILL")?;

    // The daemon replaces a lease process that has died.
    lab.nodes().iter().try_for_each(Node::start_daemon)?;
    all_ready(lab, 1)?;
    acknowledges_after(&recorder, Duration::ZERO)?;

    // A node whose daemon is down long enough to be marked so causes no failover.
    primary.kill_daemon()?;
    becomes("waits while the node still holds its lease", || run(&skep, "service why db"))?;
    acknowledges_after(&recorder, LONGER_THAN_A_LEASE)?;
    ensure!(standby(manager)?["IsFailingOver"] == false);
    primary.start_daemon()?;
    settled(manager, "db", 1)?;
    ensure!(copies(manager)? == "data h2 current");

    // The leader alone renews the lease too.
    armed_standby(manager)?;
    witness.power_off()?;
    acknowledges_after(&recorder, LONGER_THAN_A_LEASE)?;

    // With manual failover, nothing depends on a lease any more.
    run(&skep, "service update --detach --failover manual db")?;
    wait::until("the lease process to end", || holds(primary.role_pids("lease")?.is_empty()))?;
    manager.power_off()?;
    acknowledges_after(&recorder, LONGER_THAN_A_LEASE)
}

/// Fails unless rows keep arriving for longer than a lease lasts.
fn keeps_acknowledging(recorder: &Recorder) -> Result<()> {
    let began = SystemTime::now();
    acknowledges_after(recorder, LONGER_THAN_A_LEASE)?;
    for second in 0..LONGER_THAN_A_LEASE.as_secs() {
        let since = began + Duration::from_secs(second);
        let next = recorder.first_after(PORT, since).context("no row")?;
        ensure!(next.at.duration_since(since)? < Duration::from_secs(2), "no row after second {second}");
    }
    Ok(())
}

pub(super) fn outlives_a_closed_port_and_hung_processes(lab: &Lab) -> Result<()> {
    let recorder = start_database(lab)?;
    let [manager, primary, witness] = [1, 2, 3].map(|number| lab.node(number));

    // Only the witness renews, and both processes hang in turn.
    manager.stop_daemon()?;
    for node in [witness, primary] {
        signal_lease_process(node, "STOP")?;
        keeps_acknowledging(&recorder)?;
        logged(node, "the lease process does not respond, and is replaced")?;
    }
    manager.start_daemon()?;
    all_ready(lab, 1)?;
    armed_standby(manager)?;

    // The leader renews through the node's session, and names the port.
    let closed = "table inet own { chain in { type filter hook prerouting priority 0; tcp dport 7947 drop; }; }";
    primary.inside_ok(&["nft", closed])?;
    keeps_acknowledging(&recorder)?;
    becomes("open 7947/tcp", || run(&own(manager), "service why db"))?;
    signal_lease_process(primary, "STOP")?;
    keeps_acknowledging(&recorder)?;

    // Without that session, the task is frozen and replaced.
    lab.part(&[2], &[1])?;
    wait::until("the task to be frozen", || holds(is_frozen(primary)?))?;
    wait::within(FAILOVER_MAX, "a failover", || holds(copies(manager)?.contains("data h3 current")))
}

pub(super) fn is_not_renewed_by_a_restored_manager(lab: &Lab) -> Result<()> {
    let _recorder = start_database(lab)?;
    let [manager, primary, witness] = [1, 2, 3].map(|number| lab.node(number));
    let skep = own(manager);
    let snapshot = take_snapshot(manager)?;
    all_ready(lab, 1)?;
    armed_standby(manager)?;
    // The primary node has seen later changes than the snapshot, but misses the failover.
    create(&skep, "later", "--constraint node.hostname==h2 writer")?;
    settled(manager, "later", 1)?;
    lab.cut(&[2])?;
    wait::within(FAILOVER_MAX, "a failover", || holds(copies(manager)?.contains("data h3 current")))?;
    wait::until("a write to the new copy", || run(&skep, "exec db.1 touch /data/newer"))?;
    let rows = || shell(primary, "find /var/lib/skep/volumes -name rows -exec cat {} + | wc -l");
    let before = rows()?;

    // The only node that knows of the failover is away at first.
    boot_from_snapshot(manager, &snapshot)?;
    witness.stop_daemon()?;
    lab.mend(&[2])?;
    manager.start_daemon()?;
    becomes("h3 Down", || Ok(nodes(manager)?.join("\n")))?;
    becomes("node h3, which may have a newer copy", || run(&skep, "service why db"))?;
    witness.start_daemon()?;
    becomes("skep volume use data h3", || run(&skep, "service why db"))?;
    becomes("0/1", || run(&skep, "service ls"))?;
    ensure!(run(&skep, "service ps --no-trunc db")?.contains("frozen, because"));
    ensure!(run(&skep, "service why db")?.contains("db.1 is frozen"));
    ensure!(is_frozen(primary)? && rows()? == before);

    run(&skep, "service stop db")?;
    run(&skep, "volume use data h3")?;
    run(&skep, "service start --detach db")?;
    becomes("newer", || run(&skep, "exec db.1 ls /data")).map(drop)
}
