//! What only an arm64 guest can show: its archive, the code that is specific to its processor, and a swarm of mixed
//! architectures.

use crate::{World, docker, docker_sh};
use anyhow::{Result, ensure};
use skep_conformance::client::{environment, success};
use skep_conformance::{Cli, Client, Guest, wait};
use std::collections::BTreeSet;
use std::fs::{self, File};

const VERSION: &str = env!("CARGO_PKG_VERSION");
const COMPOSE: &str = "services:
  web:
    build: .
    init: true
    command: sh -c 'uname -m >/www/index.html; exec httpd -f -h /www'
    ports: [mixed.test:80/https]
    deploy: {replicas: 3, labels: {skep.https-secret: certificate}}
";

/// Installs the archive with its script, runs a container, and removes everything again.
pub(crate) fn try_archive(guest: &Guest) -> Result<()> {
    let name = format!("skep-{VERSION}-linux-aarch64");
    let archive = File::open(environment("SKEP_TEST_RELEASE").join(format!("{name}.tar.gz")))?;
    guest.run_with_input(&format!("tar -C /tmp -xzf -; /tmp/{name}/install.sh"), archive)?;
    crate::import_busybox(guest)?;
    let machine = docker(guest, "run --rm busybox uname -m")?;
    ensure!(machine == "aarch64", "{machine}");
    guest.run(&format!("/tmp/{name}/install.sh --uninstall --purge; rm -r /tmp/{name}")).map(drop)
}

/// The init program and the seccomp filter contain machine code and system call numbers.
pub(crate) fn processes(world: &mut World) -> Result<()> {
    let guest = &world.guest;
    let names = docker(guest, "info --format {{.Architecture}}")? + &docker(guest, "version -f ,{{.Server.Arch}}")?;
    ensure!(names == "aarch64,arm64", "{names}");
    docker(guest, "run -d --init --name sleeper busybox sleep 9999")?;
    let seen = docker_sh(guest, "exec -t sleeper", "cat /proc/1/comm; grep Seccomp: /proc/1/status; tty")?;
    let seen: Vec<&str> = seen.split_whitespace().collect();
    ensure!(seen == ["docker-init", "Seccomp:", "2", "/dev/pts/0"], "{seen:?}");
    let refusal = guest.refused(&["exec", "sleeper", "unshare", "--user", "true"])?;
    ensure!(refusal.contains("Operation not permitted"), "{refusal}");
    docker(guest, "run --rm --security-opt seccomp=unconfined busybox unshare --user true")?;
    docker(guest, "stop --time 60 sleeper")?;
    let code = docker(guest, "wait sleeper")?;
    ensure!(code == "143", "init did not pass the stop signal on: exit code {code}");
    Ok(())
}

/// Deploys an app from the x86-64 manager, and then from the guest as a manager. Each build runs only on its
/// architecture, and every node serves it.
pub(crate) fn mixed_swarm(world: &mut World) -> Result<()> {
    let World { guest, lab } = &*world;
    let manager = lab.node(1);
    manager.import_busybox()?;
    let request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=mixed.test -keyout -";
    let pem = manager.inside_ok(&["sh", "-ec", &format!("{request} -addext subjectAltName=DNS:mixed.test")])?;
    manager.ok_with_input(&["secret", "create", "certificate", "-"], &pem)?;
    let directory = manager.scratch().join("mixed");
    fs::create_dir(&directory)?;
    fs::write(directory.join("compose.yaml"), COMPOSE)?;
    let deploy = |cli: &Cli, line: &str| {
        fs::write(directory.join("Dockerfile"), format!("FROM busybox\nRUN mkdir /www && echo {line} >/www/line\n"))?;
        success(&cli.with(Client::skep()).command(&["deploy"]).current_dir(&directory).output()?)
    };

    deploy(manager, "first")?;
    is_served_by(world, &["h1", "h2"], "x86_64")?;
    // Docker's client names no platform for an image that no registry has.
    docker(manager, "service create --quiet --name everywhere --mode global --init mixed-web sleep 9999")?;
    let placed = docker(manager, "service ps --format {{.Node}} everywhere")?;
    ensure!(placed.lines().collect::<BTreeSet<_>>() == ["h1", "h2"].into(), "tasks on {placed}");
    docker(manager, &format!("node promote h2 {}", Guest::NAME))?;
    wait::until("the guest to vote", || {
        let status = docker(guest, "node inspect self --format {{.ManagerStatus.Reachability}}")?;
        ensure!(status == "reachable", "{status}");
        Ok(())
    })?;
    deploy(guest, "second")?;
    is_served_by(world, &[Guest::NAME], "aarch64")
}

/// Checks that the app's tasks run on `nodes` without a failure, and that every node's proxy leads to `machine`.
fn is_served_by(World { lab, .. }: &World, nodes: &[&str], machine: &str) -> Result<()> {
    let placed = docker(lab.node(1), "service ps --filter desired-state=running --format {{.Node}} mixed_web")?;
    ensure!(placed.lines().collect::<BTreeSet<_>>() == nodes.iter().copied().collect(), "tasks on {placed}");
    let errors = docker(lab.node(1), "service ps --no-trunc --format {{.Error}} mixed_web")?;
    ensure!(errors.trim().is_empty(), "{errors}");
    for address in [lab.node(1).address(), lab.node(2).address(), Guest::ADDRESS.to_owned()] {
        let resolve = format!("mixed.test:443:{address}");
        let request = ["curl", "-sSk", "-m", "60", "--resolve", &resolve, "https://mixed.test/"];
        // A node starts its proxy for the swarm's first route, which takes the emulated one longer than the deploy.
        let response = wait::until("the node's proxy", || lab.outside_ok(&request))?;
        ensure!(response == machine, "through {address}: {response}");
    }
    Ok(())
}
