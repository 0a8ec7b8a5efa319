//! Tests the lease of a task with automatic failover under systemd, with the freezer of cgroup v2.

use crate::{World, docker, docker_sh};
use anyhow::{Result, ensure};
use skep_conformance::{Guest, wait};
use std::time::Duration;

/// The lab multiplies this for the emulator.
const STEP_MAX: Duration = Duration::from_secs(60);
const SERVICE: &str = "service create -d --name leased --stop-grace-period 1s --constraint node.role==worker \
                       --label skep.standby=1 --label skep.failover=auto --mount src=leased,dst=/data \
                       --publish mode=host,published=7000,target=7000 busybox";
const SERVER: &str = "echo row >/data/index.html; exec httpd -f -p 7000 -h /data";
/// Blocks both ways on which renewals arrive: the lease port, and the tunnels to the manager. In an input chain, skep
/// would accept the port inside the link.
const ISOLATE: &str = "nft 'table inet own { \
                       chain in { type filter hook prerouting priority 0; tcp dport 7947 drop; }; \
                       chain out { type filter hook output priority 0; tcp dport 2377 reject with tcp reset; }; }'";
const RECONNECT: &str = "nft delete table inet own";

pub(crate) fn run(world: &mut World) -> Result<()> {
    let World { guest, lab } = world;
    let manager = lab.node(1);
    let becomes = |what: &str, fact: &dyn Fn() -> Result<bool>| {
        wait::within(STEP_MAX, what, || {
            ensure!(fact()?, "not yet");
            Ok(())
        })
    };
    let url = format!("http://{}:7000/", Guest::ADDRESS);
    let responds = || lab.outside_ok(&["curl", "-sSf", "--max-time", "5", &url]).is_ok();
    let is_frozen =
        || Ok(guest.run("find /sys/fs/cgroup -name cgroup.events -exec cat {} + || true")?.contains("frozen 1"));
    let lease_process = || guest.run("pgrep -f '^skep lease'");

    docker(guest, "volume create leased")?;
    becomes("its report", &|| Ok(manager.get("/skep/volumes?all=1")?.to_string().contains("leased")))?;
    docker_sh(manager, SERVICE, SERVER)?;
    becomes("a lease", &|| Ok(manager.get("/skep/standbys")?[0]["HasLease"] == true && responds()))?;

    // A running daemon would replace the hung process before the lease expires.
    let process = lease_process()?;
    guest.run("systemctl stop skep")?;
    ensure!(lease_process()? == process, "the lease process did not outlive the unit");
    guest.run(&format!("kill -STOP {process}"))?;
    becomes("the gate to close", &|| Ok(!responds() && !is_frozen()?))?;
    guest.run(&format!("kill -CONT {process}"))?;
    becomes("the gate to open", &|| Ok(responds()))?;
    guest.run("systemctl start skep")?;

    guest.run(ISOLATE)?;
    becomes("the task to be frozen", &is_frozen)?;
    guest.run(RECONNECT)?;
    becomes("the task to be thawed", &|| Ok(responds()))?;

    guest.run(ISOLATE)?;
    becomes("the task to be frozen again", &is_frozen)?;
    let container = docker(guest, "ps -q --filter name=^leased")?;
    docker(guest, &format!("stop --time 1 {container}"))?;
    ensure!(docker(guest, "ps -q --filter name=^leased")?.is_empty(), "the frozen task was not killed");
    docker(manager, "service rm leased")?;
    guest.run(RECONNECT)?;
    becomes("the task to be removed", &|| Ok(docker(guest, "ps -aq --filter name=^leased")?.is_empty()))
}
