//! Tests the lease of a task with automatic failover under systemd, with the freezer of cgroup v2.

use crate::{World, docker, docker_sh};
use anyhow::{Result, ensure};
use skep_conformance::wait;
use std::time::Duration;

const STEP_MAX: Duration = Duration::from_secs(240);
const SERVICE: &str = "service create -d --name leased --stop-grace-period 1s --constraint node.role==worker \
                       --label skep.standby=1 --label skep.failover=auto --mount src=leased,dst=/data \
                       --publish mode=host,published=7000,target=7000 busybox";
const SERVER: &str = "echo row >/data/index.html; exec httpd -f -p 7000 -h /data";
const BLOCK: &str = "nft 'table inet own { chain in { type filter hook input priority 0; tcp dport 7947 drop; }; }'";

pub(crate) fn run(world: &mut World) -> Result<()> {
    let World { guest, lab } = world;
    let manager = lab.node(1);
    let becomes = |what: &str, fact: &dyn Fn() -> Result<bool>| {
        wait::within(STEP_MAX, what, || {
            ensure!(fact()?, "not yet");
            Ok(())
        })
    };
    let address = guest.ok(&["info", "--format", "{{.Swarm.NodeAddr}}"])?;
    let responds = || lab.outside_ok(&["curl", "-sSf", "--max-time", "5", &format!("http://{address}:7000/")]).is_ok();
    let is_frozen =
        || Ok(guest.run("find /sys/fs/cgroup -name cgroup.events -exec cat {} + || true")?.contains("frozen 1"));
    let lease_process = || guest.run("pgrep -f '^skep lease'");

    docker(guest, "volume create leased")?;
    becomes("its report", &|| Ok(manager.get("/skep/volumes?all=1")?.to_string().contains("leased")))?;
    docker_sh(manager, SERVICE, SERVER)?;
    becomes("a lease", &|| Ok(manager.get("/skep/standbys")?[0]["HasLease"] == true && responds()))?;
    let process = lease_process()?;
    guest.run("systemctl restart skep")?;
    ensure!(lease_process()? == process, "the lease process did not outlive the unit");

    guest.run(&format!("kill -STOP {process}"))?;
    becomes("the gate to close", &|| Ok(!responds() && !is_frozen()?))?;
    guest.run(&format!("kill -CONT {process}"))?;
    becomes("the gate to open", &|| Ok(responds()))?;

    let counts = || docker(manager, "service ls --filter name=leased --format {{.Replicas}}");
    guest.run(BLOCK)?;
    becomes("the task to be frozen", &|| Ok(counts()? == "0/1" && is_frozen()?))?;
    guest.run("nft delete table inet own")?;
    becomes("the task to be thawed", &|| Ok(counts()? == "1/1" && responds()))?;

    guest.run(BLOCK)?;
    becomes("the task to be frozen again", &is_frozen)?;
    docker(manager, "service rm leased")?;
    becomes("the frozen task to be killed", &|| Ok(docker(guest, "ps -aq --filter name=leased")?.is_empty()))?;
    guest.run("nft delete table inet own").map(drop)
}
