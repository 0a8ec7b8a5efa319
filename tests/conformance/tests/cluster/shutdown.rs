//! A node whose host shuts down. A script replaces `systemctl`; the real systemd is tested in the emulator.

use crate::Scenario;
use crate::load::Load;
use crate::swarm::{create, formed, on_all, settled, spread, tasks};
use anyhow::{Result, ensure};
use skep_conformance::client::environment;
use skep_conformance::{Lab, Node, Options, wait};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "a_host_shutdown_fails_no_request",
        options: || Options::for_test(2),
        run: a_host_shutdown_fails_no_request,
        every_client: false,
    },
    Scenario {
        name: "a_host_shutdown_stops_containers_with_or_without_a_daemon",
        options: || Options::for_test(1),
        run: containers_stop_with_or_without_a_daemon,
        every_client: false,
    },
];

/// Exits with 7 on SIGINT, after its last line. Any SIGTERM is a fault.
const GRACEFUL: &str = "trap 'echo last line; exit 7' INT; trap 'echo TERM' TERM; echo up; while :; do sleep 0.1; done";

fn write_script(path: &Path, body: &str) -> Result<()> {
    fs::write(path, format!("#!/bin/sh\n{body}\n"))?;
    Ok(fs::set_permissions(path, fs::Permissions::from_mode(0o755))?)
}

/// Restarts the node's daemon so that it asks the script for the system's state.
pub(crate) fn mock_systemd(node: &Node) -> Result<()> {
    let directory = node.scratch();
    let skep = environment("SKEP_TEST_SKEP");
    write_script(&directory.join("systemctl"), &format!("cat {:?}", directory.join("state")))?;
    write_script(&directory.join("skep"), &format!("PATH={directory:?}:$PATH exec {skep:?} \"$@\""))?;
    node.set_program(&directory.join("skep"));
    node.stop_daemon()?;
    set_state(node, "running")?;
    node.start_daemon()
}

pub(crate) fn set_state(node: &Node, state: &str) -> Result<()> {
    node.inside_ok(&["mkdir", "-p", "/run/systemd/system"])?;
    Ok(fs::write(node.scratch().join("state"), format!("{state}\n"))?)
}

fn boot_again(node: &Node) -> Result<()> {
    node.power_off()?;
    node.power_on()?;
    set_state(node, "running")?;
    node.start_daemon()
}

fn a_host_shutdown_fails_no_request(lab: &mut Lab) -> Result<()> {
    let manager = lab.node(1);
    let worker = lab.node(2);
    mock_systemd(worker)?;
    formed(lab, 1)?;
    on_all(lab, |node| node.build_whoami().map(drop))?;
    worker.import_busybox()?;
    create(manager, "web", &["--replicas", "2", "-p", "8080:80", "whoami"])?;
    ensure!(spread(&settled(manager, "web", 2)?).len() == 2, "both tasks run on one node");
    // It exits with 0 when it is stopped, which is no reason for `on-failure` to leave it down.
    let options = ["--constraint", "node.role==worker", "--restart-condition", "on-failure", "--restart-delay", "0s"];
    let command = ["--stop-grace-period", "20s", "busybox", "sh", "-c", "trap 'exit 0' TERM; sleep 1000 & wait"];
    create(manager, "bound", &[&options[..], &command].concat())?;
    let first = settled(manager, "bound", 1)?.remove(0);
    let url = format!("http://{}:8080/", manager.address());
    wait::until("a response", || lab.outside_ok(&["curl", "-sS", "--max-time", "5", &url]))?;

    let load = Load::start(lab, &manager.address(), 8080)?;
    set_state(worker, "stopping")?;
    worker.stop_daemon()?;
    worker.power_off()?;
    wait::until("both tasks to run on the manager", || {
        let running = settled(manager, "web", 2)?;
        ensure!(running.iter().all(|task| task.node == manager.name()), "{running:?}");
        Ok(())
    })?;
    load.wait_for(200)?;
    load.finish(0)?;
    let ended = tasks(manager, "bound")?;
    ensure!(ended.iter().any(|task| task.id == first.id && task.current.starts_with("Shutdown")), "{ended:?}");

    worker.power_on()?;
    worker.start_daemon()?;
    ensure!(settled(manager, "bound", 1)?[0].id != first.id);
    Ok(())
}

fn containers_stop_with_or_without_a_daemon(lab: &mut Lab) -> Result<()> {
    let node = lab.node(1);
    mock_systemd(node)?;
    node.import_busybox()?;
    let policies = ["no", "always", "unless-stopped", "on-failure"];
    for policy in policies {
        let options = ["--name", policy, "--restart", policy, "--stop-signal", "INT", "--stop-timeout", "60"];
        node.ok(&[&["run", "-d"], &options[..], &["busybox", "sh", "-c", GRACEFUL]].concat())?;
    }
    let idle = ["--restart", "unless-stopped", "--stop-timeout", "1", "busybox", "sleep", "1000"];
    for name in ["paused", "stopped"] {
        node.ok(&[&["run", "-d", "--name", name], &idle[..]].concat())?;
    }
    node.ok(&["kill", "stopped"])?;
    // It can start only after the container whose network it joins.
    node.ok(&[&["run", "-d", "--name", "sidecar", "--network", "container:always"], &idle[..]].concat())?;
    let state =
        |name: &str| node.ok(&["inspect", "-f", "{{.State.Status}} {{.State.ExitCode}} {{.State.Error}}", name]);
    let logs_become = |name: &str, expected: &str| {
        wait::until(&format!("the log of {name}"), || {
            let log = node.ok(&["logs", name])?;
            ensure!(log == expected, "{log:?}");
            Ok(())
        })
    };
    let hook = node.scratch().join("skep").display().to_string();
    let mut log = "up".to_owned();
    for daemon_runs in [true, false] {
        policies.iter().try_for_each(|name| logs_become(name, &log))?;
        node.ok(&["pause", "paused"])?;
        // Neither the end of the daemon nor the hook stops anything while the host stays up.
        node.stop_daemon()?;
        node.inside_ok(&[&hook, "host-shutdown"])?;
        // Nor does the SIGTERM that init sends to every process end a shim.
        for shim in node.role_pids("shim")? {
            ensure!(std::process::Command::new("kill").arg(shim.to_string()).status()?.success());
        }
        node.start_daemon()?;
        ensure!(state("no")? == "running 0" && node.ok(&["logs", "no"])? == log);

        if !daemon_runs {
            node.stop_daemon()?;
        }
        set_state(node, "stopping")?;
        if daemon_runs {
            node.stop_daemon()?;
        }
        let output = node.spawn_beside_daemon(&[&hook, "host-shutdown"])?.wait_with_output()?;
        ensure!(output.status.success(), "{output:?}");
        ensure!(node.role_pids("netd")?.is_empty(), "netd outlives the shutdown");
        boot_again(node)?;

        ensure!(state("no")? == "exited 7", "{}", state("no")?);
        log += "\nlast line";
        logs_become("no", &log)?;
        log += "\nup";
        wait::until("the paused container and the sidecar to run again", || {
            ensure!(state("paused")? == "running 0" && state("sidecar")? == "running 0");
            Ok(())
        })?;
        ensure!(state("stopped")? == "exited 137");
        node.ok(&["start", "no"])?;
    }
    policies.iter().try_for_each(|name| logs_become(name, &log))
}
