//! Tests of CPU, block I/O weight and device limits: containers get the host's resources, regardless of the daemon's
//! own limits.

use crate::Scenario;
use anyhow::{Result, ensure};
use skep_conformance::host::HOST_ADDRESS;
use skep_conformance::trials::Skipped;
use skep_conformance::{Host, wait};
use std::fs;

pub(crate) const SCENARIOS: &[Scenario] = &[
    ("the_daemons_affinity_does_not_limit_containers", the_daemons_affinity_does_not_limit_containers),
    ("a_disk_weight_never_prevents_a_start", a_disk_weight_never_prevents_a_start),
    ("services_get_gpus_from_the_configured_cdi_directories", services_get_gpus_from_the_configured_cdi_directories),
];

const AFFINITY: [&str; 3] = ["grep", "Cpus_allowed_list", "/proc/self/status"];
const GPU: &str = r#"{"kind": "acme.com/gpu", "containerEdits": {"env": ["ACME_DEVICES=void"]},
    "devices": [{"name": "0", "containerEdits": {"deviceNodes": [{"path": "/dev/acme0", "hostPath": "/dev/full"}]}}]}"#;

fn the_daemons_affinity_does_not_limit_containers(host: &mut Host) -> Result<()> {
    let all = host.inside_ok(&AFFINITY)?;
    let count = host.inside_ok(&["nproc"])?;
    if count == "1" {
        return Err(Skipped("needs two processors").into());
    }
    let last = all.rsplit(['\t', ',', '-']).next().unwrap_or_default();
    host.restart_under(&["taskset", "--cpu-list", last])?;
    host.import_busybox()?;

    let seen = host.ok(&[&["run", "--rm", "--cpuset-cpus", last, "busybox"][..], &AFFINITY].concat())?;
    ensure!(seen.ends_with(&format!("\t{last}")), "--cpuset-cpus {last}: {seen}");
    host.ok(&["run", "-d", "--name", "free", "--cpus", &count, "busybox", "sleep", "9999"])?;
    for status in ["/proc/1/status", "/proc/self/status"] {
        let seen = host.ok(&["exec", "free", "grep", "Cpus_allowed_list", status])?;
        ensure!(seen == all, "{status}: {seen}, not {all}");
    }
    let seen = host.ok(&["info", "--format", "{{.NCPU}}"])?;
    ensure!(seen == count, "info counts {seen} of {count} processors");
    host.ok(&["swarm", "init", "--advertise-addr", HOST_ADDRESS])?;
    wait::until("the node to offer all processors", || {
        let seen = host.ok(&["node", "inspect", "--format", "{{.Description.Resources.NanoCPUs}}", "self"])?;
        ensure!(seen == format!("{count}000000000"), "{seen}");
        Ok(())
    })
}

/// A kernel without an I/O scheduler that has weights discards them with a warning.
fn a_disk_weight_never_prevents_a_start(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    host.ok(&["run", "-d", "--name", "heavy", "--blkio-weight", "1000", "busybox", "sleep", "9999"])?;
    host.ok(&["update", "--blkio-weight", "500", "heavy"])?;
    let state = host.ok(&["inspect", "--format", "{{.State.Status}} {{.HostConfig.BlkioWeight}}", "heavy"])?;
    ensure!(state == "running 500", "{state}");
    Ok(())
}

fn services_get_gpus_from_the_configured_cdi_directories(host: &mut Host) -> Result<()> {
    let directory = host.scratch().join("cdi");
    let settings = host.scratch().join("daemon.json");
    fs::create_dir(&directory)?;
    fs::write(directory.join("acme.json"), GPU)?;
    fs::write(&settings, serde_json::json!({"cdi-spec-dirs": [directory], "allow-services": ["gpus"]}).to_string())?;
    host.restart_under(&["sh", "-c", &format!("exec \"$@\" --config-file {}", settings.display()), "sh"])?;
    host.import_busybox()?;
    let shown = host.get("/info")?["CDISpecDirs"].clone();
    ensure!(shown == serde_json::json!([directory]), "info names {shown}");

    host.ok(&["swarm", "init", "--advertise-addr", HOST_ADDRESS])?;
    let create = ["service", "create", "--detach", "--no-resolve-image", "--name", "learn", "-l", "skep.gpus=1"];
    host.ok(&[&create[..], &["-e", "ACME_DEVICES=all", "busybox", "sleep", "9999"]].concat())?;
    let task = wait::until("the task to run", || {
        let id = host.ok(&["ps", "-q"])?;
        ensure!(!id.is_empty(), "{}", host.ok(&["service", "ps", "--no-trunc", "learn"])?);
        Ok(id)
    })?;
    let seen = host.ok(&["exec", &task, "sh", "-c", "ls /dev/acme0; tr '\\0' '\\n' </proc/1/environ | grep ^ACME"])?;
    ensure!(seen == "/dev/acme0\nACME_DEVICES=void", "{seen}");
    Ok(())
}
