//! Resource limits under systemd's unit, as the files of cgroup v2 show them.

use crate::{World, docker, docker_sh};
use anyhow::{Result, ensure};

const CGROUP_FILES: &str = "cd /sys/fs/cgroup; cat memory.max memory.swap.max cpu.max pids.max io.weight cpuset.cpus";
const OPEN_FILES: &str = "echo open files $(ulimit -Sn) $(ulimit -Hn)";
const DEFAULT_OPEN_FILES: &str = "open files 1048576 1048576";

pub(crate) fn run(world: &mut World) -> Result<()> {
    let guest = &world.guest;
    ensure!(docker(guest, "info --format {{.CgroupVersion}}")? == "2", "the guest has no cgroup v2");
    let limits = "--memory 32m --memory-swap 32m --cpus 0.5 --pids-limit 20 --blkio-weight 1000 --cpuset-cpus 0";
    docker_sh(guest, &format!("run -d --name limited {limits} busybox"), &format!("{OPEN_FILES}; exec sleep 9999"))?;
    let seen = docker_sh(guest, "exec limited", &format!("{CGROUP_FILES}; {OPEN_FILES}"))?;
    ensure!(seen == format!("33554432\n0\n50000 100000\n20\ndefault 10000\n0\n{DEFAULT_OPEN_FILES}"), "{seen}");

    docker(guest, "update --memory 40m --memory-swap 40m --cpus 1 --pids-limit 30 --blkio-weight 10 limited")?;
    // systemd rewrites the limits of the cgroups that it takes for its own.
    guest.run("systemctl daemon-reload")?;
    let seen = docker_sh(guest, "exec limited", CGROUP_FILES)?;
    ensure!(seen == "41943040\n0\n100000 100000\n30\ndefault 1\n0", "after an update: {seen}");
    let seen = docker(guest, "logs limited")?;
    ensure!(seen == DEFAULT_OPEN_FILES, "the main process: {seen}");
    docker(guest, "rm -f limited")?;

    let hungry = "run --name hungry --memory 16m --memory-swap 16m --ulimit nofile=2000000 busybox";
    let failure = docker_sh(guest, hungry, &format!("{OPEN_FILES}; exec tail /dev/zero")).err();
    let state = docker(guest, "inspect --format {{.State.OOMKilled}},{{.State.ExitCode}} hungry")?;
    ensure!(state == "true,137", "{state}: {failure:?}");
    let seen = docker(guest, "logs hungry")?;
    ensure!(seen == "open files 2000000 2000000", "--ulimit above the default: {seen}");

    let built = guest.ok_with_input(&["build", "-"], &format!("FROM busybox\nRUN {OPEN_FILES}\n"))?;
    ensure!(built.contains(DEFAULT_OPEN_FILES), "a build step: {built}");
    Ok(())
}
