//! What a lease does to a task while no failover happens.

use super::recorder::Recorder;
use super::{armed_standby, copies, standby};
use crate::everyday::common::{becomes, build_with, create, form, holds, own, run, shell};
use crate::swarm::{all_ready, settled};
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

pub(super) fn outlives_daemons(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let manager = lab.node(1);
    let primary = lab.node(2);
    let witness = lab.node(3);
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

    // Without any daemon, the standby's node renews the lease.
    lab.nodes().iter().try_for_each(Node::stop_daemon)?;
    acknowledges_after(&recorder, LONGER_THAN_A_LEASE)?;
    ensure!(!is_frozen(primary)?);

    // Without a renewal the task is frozen, and with the next one it goes on.
    lab.part(&[2], &[3])?;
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

    // A firewall freezes the task of a node that is up, and the swarm does not count it as running.
    armed_standby(manager)?;
    let closed = "table inet own { chain in { type filter hook input priority 0; tcp dport 7947 drop; }; }";
    primary.inside_ok(&["nft", closed])?;
    becomes("0/1", || run(&skep, "service ls"))?;
    ensure!(run(&skep, "service ps --no-trunc db")?.contains("frozen, because"));
    ensure!(run(&skep, "service why db")?.contains("db.1 is frozen"));
    primary.inside_ok(&["nft", "delete table inet own"])?;
    becomes("1/1", || run(&skep, "service ls"))?;
    acknowledges_after(&recorder, Duration::ZERO)?;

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
