//! Tests skep and Docker on one host, whichever comes first.

use anyhow::{Result, ensure};
use skep_conformance::client::environment;
use skep_conformance::docker::Docker;
use skep_conformance::host::{HOST_ADDRESS, OUTSIDE_ADDRESS};
use skep_conformance::{Cli, Host, wait};
use std::fs;

const INSTALLER: &str = include_str!("../../../../deploy/install.sh");
const SERVER: &str = "busybox httpd -f -h /etc";

pub(crate) fn docker_first(host: &mut Host) -> Result<()> {
    remove_skep(host)?;
    let docker = start_docker(host)?;
    ensure!(host.inside_ok(&["iptables", "-S", "FORWARD"])?.contains("-P FORWARD DROP"));
    install_twice(host)?;
    // The installed program takes the place of the first argument.
    let installed = host.scratch().join("local/bin/skep");
    host.restart_under(&["sh", "-c", "shift; exec \"$0\" \"$@\"", &installed.to_string_lossy()])?;
    both_work(host, &docker)
}

pub(crate) fn skep_first(host: &mut Host) -> Result<()> {
    both_work(host, &start_docker(host)?)
}

/// Undoes the daemon's first start.
fn remove_skep(host: &mut Host) -> Result<()> {
    host.stop_daemon()?;
    for pid in host.role_pids("netd")? {
        host.inside_ok(&["sh", "-c", &format!("kill {pid}")])?;
    }
    wait::until("netd's end", || {
        ensure!(host.role_pids("netd")?.is_empty());
        Ok(())
    })?;
    fs::remove_dir_all(host.exec_root().join("netd"))?;
    fs::remove_dir_all(host.scratch().join("lib"))?;
    // netd may have ended before it created the bridge.
    let script = "if ip link show docker0; then ip link del docker0; fi
        nft flush ruleset; echo 0 >/proc/sys/net/ipv4/ip_forward";
    host.inside_ok(&["sh", "-ec", script]).map(drop)
}

/// The second run is an upgrade by a `sudo` whose search path lacks the prefix. An empty `/run` hides systemd.
fn install_twice(host: &Host) -> Result<()> {
    fs::write(host.scratch().join("install.sh"), INSTALLER)?;
    let script =
        r#"mount -t tmpfs tmpfs /run; for _ in 1 2; do PREFIX=$0/local sh "$0/install.sh" --binary "$1"; done"#;
    let program = environment("SKEP_TEST_SKEP");
    host.inside_ok(&[
        "unshare",
        "--mount",
        "sh",
        "-ec",
        script,
        &host.scratch().to_string_lossy(),
        &program.to_string_lossy(),
    ])
    .map(drop)
}

fn start_docker(host: &Host) -> Result<Docker> {
    host.inside_ok(&["modprobe", "-a", "br_netfilter", "veth"])?;
    let docker = Docker::start_on(host)?;
    serve(&docker, "bridge", 8080)?;
    Ok(docker)
}

fn both_work(host: &mut Host, docker: &Docker) -> Result<()> {
    host.import_busybox()?;
    serve(host, "bridge", 9090)?;
    run(docker, "network create --subnet 10.77.0.0/24 own")?;
    ensure!(run(host, "network create --subnet 10.77.0.0/24 own").is_err(), "skep has taken Docker's subnet");
    run(host, "network create own")?;
    serve(docker, "own", 8081)?;
    serve(host, "own", 9091)?;
    run(host, "swarm init")?;
    run(host, &format!("service create -d --hostname p9092 -p 9092:80 {SERVER}"))?;
    check_traffic(host, docker)?;
    host.kill_daemon()?;
    host.start_daemon()?;
    check_traffic(host, docker)
}

fn check_traffic(host: &Host, docker: &Docker) -> Result<()> {
    for port in [8080, 8081, 9090, 9091, 9092] {
        let url = format!("http://{HOST_ADDRESS}:{port}/hostname");
        let name = wait::until(&url, || host.outside_ok(&["curl", "-sSf", "--max-time", "5", &url]))?;
        ensure!(name == format!("p{port}"), "port {port} leads to {name}");
    }
    let containers: [(&Cli, u16); 4] = [(docker, 8080), (docker, 8081), (host, 9090), (host, 9091)];
    for (engine, port) in containers {
        wait::until("the way out", || run(engine, &format!("exec p{port} ping -c 1 -W 5 {OUTSIDE_ADDRESS}")))?;
    }
    Ok(())
}

fn serve(engine: &Cli, network: &str, port: u16) -> Result<String> {
    run(engine, &format!("run -d --name p{port} --hostname p{port} --network {network} -p {port}:80 {SERVER}"))
}

fn run(engine: &Cli, line: &str) -> Result<String> {
    engine.ok(&line.split(' ').collect::<Vec<_>>())
}
