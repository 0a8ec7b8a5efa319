//! The link through upgrades, new keys, crashes and reboots.

use super::{form, is_readable, wait_for_all_paths, wait_for_large_responses, wait_for_pair};
use crate::dead_nodes::connections::OpenConnections;
use crate::everyday::common::{becomes, holds, own, refused, restart_with, run, set_encryption, shell};
use crate::swarm::{all_ready, on_all};
use anyhow::{Result, ensure};
use skep_conformance::{Lab, Node, wait};
use skep_lab::frontend::{ClientTask, Frontend};
use skep_lab::traffic::Traffic;
use skep_lab::web_service::{CLIENT, WEB};
use std::time::{Duration, Instant};

pub(super) fn upgrade_and_switch(lab: &Lab) -> Result<()> {
    on_all(lab, |node| restart_with(node, "SKEP_TEST_RELEASED_0_4"))?;
    let frontends = form(lab)?;
    let manager = lab.node(1);
    let upgrade =
        |node| fails_no_lookup(node, || restart_with(node, "SKEP_TEST_SKEP")).and_then(|()| all_ready(lab, 1));
    let mtu_becomes = |mtu| becomes(mtu, || ClientTask::find(lab.node(2), CLIENT)?.run(&["ip", "link"])).map(drop);
    fails_no_request(&frontends, || lab.nodes()[..2].iter().try_for_each(upgrade))?;
    ensure!(shell(manager, "ip link show skep-link").is_err(), "the upgrade has changed the network");
    fails_no_request(&frontends, || {
        set_encryption(manager, "preferred")?;
        wait_for_pair(lab, (2, 1), "Path", "direct")?;
        ensure!(format!("{:#}", set_encryption(manager, "required").unwrap_err()).contains("upgrade h3"));
        upgrade(lab.node(3))?;
        wait_for_all_paths(lab, "direct")
    })?;
    fails_no_request(&frontends, || set_encryption(manager, "off").and_then(|()| mtu_becomes("mtu 1450")))?;
    ensure!(is_readable(lab, || wait_for_large_responses(lab))?, "the observer is blind");
    fails_no_request(&frontends, || set_encryption(manager, "required").and_then(|()| mtu_becomes("mtu 1370")))?;
    ensure!(!is_readable(lab, || wait_for_large_responses(lab))?, "a response was in clear");
    let downgrade_leader = || {
        restart_with(manager, "SKEP_TEST_RELEASED_0_4")?;
        all_ready(lab, 1)?;
        run(manager, "service create --quiet --name witness --mode global --network back whoami")?;
        WEB.wait_until_served_by(lab, &[2, 3], &[2, 3]).map(drop)
    };
    ensure!(!is_readable(lab, downgrade_leader)?, "a response was in clear under a leader of 0.4");
    upgrade(manager)?;
    wait_for_large_responses(lab)
}

pub(super) fn keys_and_processes(lab: &Lab) -> Result<()> {
    let frontends = form(lab)?;
    let manager = lab.node(1);
    let worker = lab.node(3);
    let keys = |node: &Node| shell(node, "cd /var/lib/skep/swarm; stat -c %a link-keys | grep 600 && cksum link-keys");
    let before = keys(worker)?;
    let rotate_and_kill = || {
        run(&own(manager), "swarm update --rotate-link-keys")?;
        wait::until("a new key", || holds(keys(worker)? != before))?;
        wait_for_large_responses(lab)?;
        let processes = worker.role_pids("wireguard")?;
        worker.kill_daemon()?;
        worker.kill_netd()?;
        wait::until("the end of its session", || {
            holds(manager.inspect(&["node", "inspect", "h3"])?["Status"]["State"] != "ready")
        })?;
        refused(&own(manager), "swarm update --rotate-link-keys", "h3 is not ready")?;
        worker.start_daemon()?;
        wait_for_all_paths(lab, "direct")?;
        ensure!(worker.role_pids("wireguard")? == processes, "netd has replaced a working process");
        Ok(())
    };
    ensure!(!is_readable(lab, || fails_no_request(&frontends, rotate_and_kill))?, "a response was in clear");
    let signal = |name| format!("pkill -{name} -f '^skep wireguard' || ip -d link show skep-link | grep wireguard");
    for fault in [
        signal("KILL"),
        signal("STOP"),
        "ip link delete skep-link".into(),
        "nft flush ruleset".into(),
        "ip route flush dev skep-link".into(),
    ] {
        let recover = || shell(worker, &fault).and_then(|_| wait_for_large_responses(lab));
        ensure!(!is_readable(lab, recover)?, "a response was in clear after: {fault}");
    }

    manager.stop_daemon()?;
    worker.power_off()?;
    worker.power_on()?;
    worker.start_daemon()?;
    wait_for_pair(lab, (3, 2), "Path", "direct")?;
    manager.start_daemon()?;
    all_ready(lab, 1)?;
    run(manager, "node rm --force h3")?;
    for other in [1, 2] {
        wait_for_pair(lab, (3, other), "Failed", true)?;
    }
    run(worker, "swarm leave")?;
    wait::until("the link to go", || shell(worker, "! ip link show skep-link && ! pgrep -f '^skep wireguard'"))
        .map(drop)
}

pub(super) fn autolock(lab: &Lab) -> Result<()> {
    let frontends = form(lab)?;
    let manager = lab.node(1);
    let key_is_below = |root| becomes(root, || shell(manager, "realpath -e /var/lib/skep/swarm/link-keys")).map(drop);
    fails_no_request(&frontends, || {
        run(manager, "swarm update --autolock=true")?;
        key_is_below("/run/")
    })?;
    let unlock_key = run(manager, "swarm unlock-key --quiet")?;
    manager.power_off()?;
    manager.power_on()?;
    manager.start_daemon()?;
    shell(manager, "! test -e /var/lib/skep/swarm/link-keys")?;
    manager.ok_with_input(&["swarm", "unlock"], &unlock_key)?;
    ensure!(!is_readable(lab, || wait_for_large_responses(lab))?, "a response was in clear");
    key_is_below("/run/")?;
    run(manager, "swarm update --autolock=false")?;
    key_is_below("/var/lib/")
}

/// Also checks that open connections to the third machine outlive `work`.
fn fails_no_request(frontends: &[Frontend], work: impl FnOnce() -> Result<()>) -> Result<()> {
    let mut connections = wait::until("connections", || OpenConnections::to_host(frontends, "h3"))?;
    let factor = wait::timeout_factor();
    let traffic = Traffic::start_slower(frontends, Instant::now(), Duration::from_secs(10) * factor, factor);
    work()?;
    connections.ensure_answered()?;
    let failures: Vec<_> = traffic.finish()?.into_iter().filter_map(|request| request.error).collect();
    ensure!(failures.is_empty(), "{failures:?}");
    Ok(())
}

fn fails_no_lookup(node: &Node, work: impl FnOnce() -> Result<()> + Send) -> Result<()> {
    let client = ClientTask::find(node, CLIENT)?;
    // nslookup would repeat a query that is refused.
    let query = r"\0\1\1\0\0\1\0\0\0\0\0\0\3web\0\0\1\0\1";
    let lookup = format!("exec 3<>/dev/udp/127.0.0.11/53; printf '{query}' >&3; timeout 30 head -c1 <&3");
    std::thread::scope(|scope| {
        let work = scope.spawn(work);
        while !work.is_finished() {
            client.run(&["bash", "-ec", &lookup])?;
        }
        work.join().unwrap()
    })
}
