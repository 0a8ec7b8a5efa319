//! What the tools around Docker expect of a host: its socket and data root, its client, and its handling of images.

use crate::Scenario;
use anyhow::{Context, Result, ensure};
use skep_conformance::client::{environment, success};
use skep_conformance::host::HOST_ADDRESS;
use skep_conformance::trials::Skipped;
use skep_conformance::{Host, KillOnDrop, wait};
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

pub(crate) const OWN: &[Scenario] = &[
    ("tools_get_dockers_paths", dockers_paths),
    ("tools_real_traefik", real_traefik),
    ("tools_link_named_docker", link_named_docker),
    ("tools_forced_image_removal_keeps_containers_whole", forced_image_removal),
    ("tools_failed_mounts_name_their_cause", failed_mounts),
    ("tools_created_containers_get_the_end_of_their_input", input_of_a_created_container),
    ("tools_buildkit_paths_and_triggers", buildkit_paths_and_triggers),
    ("tools_see_the_state_that_an_event_reports", state_after_event),
    ("tools_names_follow_renames_and_networks", names_follow_changes),
    ("tools_linked_containers_start_in_order_with_the_daemon", links_at_daemon_start),
];

const SOCKET_MOUNT: &str = "/var/run/docker.sock:/var/run/docker.sock";
/// Traefik's binary needs no library, but names this program to load it.
const LOADER: &str = "/lib64/ld-linux-x86-64.so.2";

fn run(host: &Host, line: &str) -> Result<String> {
    host.ok(&line.split_whitespace().collect::<Vec<_>>())
}

/// On a machine with Docker the mounts would give the test's containers that machine's daemon.
fn require_machine_without_docker() -> Result<()> {
    let has_docker = ["/var/run/docker.sock", "/var/lib/docker/volumes", "/var/lib/docker/containers"]
        .iter()
        .any(|path| Path::new(path).exists());
    if has_docker { Err(Skipped("needs a machine without Docker").into()) } else { Ok(()) }
}

fn dockers_paths(host: &mut Host) -> Result<()> {
    require_machine_without_docker()?;
    host.import_busybox()?;
    run(host, &format!("run --rm -v {SOCKET_MOUNT} busybox test -S /var/run/docker.sock"))?;
    run(host, "run --rm -v data:/data busybox touch /data/row")?;

    // The mounts of Portainer's agent.
    run(host, &format!("swarm init --advertise-addr {HOST_ADDRESS}"))?;
    let socket = "--mount type=bind,src=//var/run/docker.sock,dst=/var/run/docker.sock";
    let volumes = "--mount type=bind,src=//var/lib/docker/volumes,dst=/var/lib/docker/volumes";
    run(host, &format!("service create --detach --name agent --mode global {socket} {volumes} busybox sleep 1000"))?;
    let container = wait::until("the agent's container", || {
        let container = run(host, "ps --quiet")?;
        ensure!(!container.is_empty(), "{}", run(host, "service ps --no-trunc agent")?);
        Ok(container)
    })?;
    run(host, &format!("exec {container} test -S /var/run/docker.sock -a -f /var/lib/docker/volumes/data/_data/row"))?;
    ensure!(require_machine_without_docker().is_ok(), "a mount has created a directory on the host");
    Ok(())
}

/// Traefik finds containers through the socket, also after a restart of the daemon.
fn real_traefik(host: &mut Host) -> Result<()> {
    require_machine_without_docker()?;
    let Ok(traefik) = std::env::var("SKEP_TEST_TRAEFIK") else {
        return Err(Skipped("needs Traefik: install micromamba, with which `cargo xtask clients` gets it").into());
    };
    host.import_busybox()?;
    host.build_whoami()?;
    let flags = "--providers.docker --entrypoints.web.address=:80 --global.checknewversion=false";
    let program = format!("-v {traefik}:/traefik:ro -v {LOADER}:{LOADER}:ro");
    run(host, &format!("run -d -p 80:80 -v {SOCKET_MOUNT} {program} busybox /traefik {flags}"))?;
    for name in ["first", "second"] {
        // Traefik misses a container that starts between its first list and its subscription.
        wait::until("Traefik to listen to events", || {
            ensure!(run(host, "info --format {{.NEventsListener}}")? == "1");
            Ok(())
        })?;
        let rule = format!("traefik.http.routers.{name}.rule=Host(`{name}.test`)");
        run(host, &format!("run -d --expose 80 --label {rule} --env WHOAMI_NAME={name} whoami"))?;
        wait::until(name, || {
            let header = format!("Host: {name}.test");
            let response = host.outside_ok(&["curl", "-sS", "-m", "5", "-H", &header, HOST_ADDRESS])?;
            ensure!(response.starts_with(&format!("Name: {name}\n")), "{response}");
            Ok(())
        })?;
        host.stop_daemon()?;
        host.start_daemon()?;
    }
    Ok(())
}

fn link_named_docker(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    let link = host.scratch().join("docker");
    std::os::unix::fs::symlink(environment("SKEP_TEST_SKEP"), &link)?;
    let docker = |args: &[&str]| {
        success(&Command::new(&link).args(["--host", &format!("unix://{}", host.socket())]).args(args).output()?)
    };
    let version = docker(&["version", "--format", "{{.Client.Version}} {{.Server.Version}}"])?;
    let (client, server) = version.split_once(' ').unwrap();
    ensure!(server.starts_with(&format!("{client}+skep-")), "{version}");
    let line = success(&Command::new(&link).arg("-v").output()?)?;
    ensure!(line.starts_with(&format!("Docker version {client}, build ")), "{line}");
    ensure!(docker(&["buildx", "version"])?.contains(" v0."));
    ensure!(docker(&["buildx", "inspect", "--bootstrap"])?.contains("Driver: docker"));
    let context = crate::builds::directory(host, "context", &[("Dockerfile", "FROM busybox\nCMD echo built\n")])?;
    docker(&["buildx", "build", "--load", "--provenance=false", "--tag", "built", &context.to_string_lossy()])?;
    ensure!(docker(&["run", "--rm", "built"])? == "built");

    let at = |name: &str| host.scratch().join(name).to_string_lossy().into_owned();
    let outputs = format!("-o {} -o type=tar,dest={} --load", at("tree"), at("tree.tar"));
    let line = format!("build --quiet --iidfile {} {outputs} {}", at("id"), context.display());
    let id = docker(&line.split(' ').collect::<Vec<_>>())?;
    ensure!(id.starts_with("sha256:") && std::fs::read_to_string(at("id"))? == id, "{id}");
    ensure!(Path::new(&at("tree/bin")).exists() && Path::new(&at("tree.tar")).exists());
    docker(&["rmi", "--force", "absent"])?;
    docker(&["network", "rm", "--force", "absent"])?;

    let _registry = crate::images::start_registry(host, 5000, "")?;
    let file = host.scratch().join("metadata.json");
    let output = "--output=type=registry,name=127.0.0.1:5000/built";
    docker(&["buildx", "build", output, "--metadata-file", &file.to_string_lossy(), &context.to_string_lossy()])?;
    let metadata: serde_json::Value = serde_json::from_slice(&std::fs::read(file)?)?;
    let digest = metadata["containerimage.digest"].as_str().context("no digest")?;
    docker(&["rmi", "--force", "built", "127.0.0.1:5000/built"])?;
    ensure!(docker(&["run", "--rm", &format!("127.0.0.1:5000/built@{digest}")])? == "built");
    Ok(())
}

fn forced_image_removal(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    let context = crate::builds::directory(host, "data", &[("Dockerfile", "FROM scratch\nCOPY f /\n"), ("f", "text")])?;
    run(host, &format!("build --tag data {}", context.display()))?;
    run(host, "create --name reader --mount type=image,src=data,dst=/data busybox cat /data/f")?;
    let ids = run(host, "images --quiet")?.replace('\n', " ");
    run(host, &format!("rmi --force {ids}"))?;
    ensure!(run(host, "images --all --quiet")?.is_empty());
    host.kill_daemon()?;
    host.start_daemon()?;
    ensure!(run(host, "start --attach reader")? == "text");
    run(host, "commit reader copy")?;
    run(host, "rm reader")?;
    run(host, "run --rm copy true")?;
    run(host, "rmi copy")?;
    ensure!(host.files_in_data_root("image/layers")?.is_empty(), "layers were left behind");
    Ok(())
}

fn failed_mounts(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    let directory = crate::builds::directory(host, "sources", &[("file", "")])?;
    let sources = directory.display();
    for (flags, cause) in [
        (format!("-v {sources}/absent:/etc/passwd"), "the source is a directory and the target is a file"),
        (format!("-v {sources}/file:/etc"), "\"/etc\": not a directory: the source is a file"),
        (format!("-v {sources}:/a:ro -v {sources}:/a/b"), "create the mount point in the source of /a"),
        ("--tmpfs /a:size=abc".to_owned(), "check the tmpfs options /a:size=abc"),
    ] {
        let refusal = host.refused(&format!("run --rm {flags} busybox true").split(' ').collect::<Vec<_>>())?;
        ensure!(refusal.contains(cause), "{flags}: {refusal}");
    }
    Ok(())
}

fn input_of_a_created_container(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    run(host, "create --interactive --name reader busybox timeout 60 cat")?;
    ensure!(host.ok_with_input(&["start", "--attach", "--interactive", "reader"], "text\n")? == "text");
    Ok(())
}

fn buildkit_paths_and_triggers(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    let dockerfile =
        "FROM scratch AS files\nCOPY ../a /a\nFROM busybox AS base\nONBUILD COPY --from=files /a /a\nFROM base\n";
    let context = crate::builds::directory(host, "context", &[("Dockerfile", dockerfile), ("a", "text")])?;
    run(host, &format!("build --tag built {}", context.display()))?;
    ensure!(run(host, "run --rm built cat /a")? == "text");
    Ok(())
}

/// compose inspects a container when it dies, and waits for ever if that still seems to run.
fn state_after_event(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    run(host, "create --name short busybox true")?;
    let mut events =
        host.command(&["events", "--since", "0", "--filter", "event=die"]).stdout(Stdio::piped()).spawn()?;
    let mut lines = BufReader::new(events.stdout.take().unwrap()).lines();
    let _events = KillOnDrop(events);
    for round in 0..20 {
        run(host, "start short")?;
        lines.next().context("the events have ended")??;
        let state = &host.get("/containers/short/json")?["State"];
        ensure!(state["Status"] == "exited", "round {round}: {state}");
    }
    Ok(())
}

fn names_follow_changes(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    run(host, "run -d --name old --expose 80 busybox sleep 1000")?;
    run(host, "run -d --name app --link old:store busybox sleep 1000")?;
    run(host, "rename old new")?;
    run(host, "restart --time 0 app")?;
    run(host, "exec app ping -c1 store")?;
    ensure!(run(host, "exec app env")?.contains("STORE_PORT=tcp://"));

    run(host, "network create --subnet 10.77.0.0/24 own")?;
    run(host, "network connect --ip 10.77.0.9 own app")?;
    run(host, "network disconnect bridge app")?;
    let addresses = run(host, "exec app hostname -i")?;
    ensure!(addresses == "10.77.0.9", "{addresses}");

    run(host, "rename app retired")?;
    host.kill_daemon()?;
    host.start_daemon()?;
    run(host, "exec retired ip link show eth1")?;
    run(host, "exec retired ping -c1 retired")?;
    let names = run(host, "inspect --format {{.NetworkSettings.Networks.own}} retired")?;
    ensure!(!names.contains("app"), "{names}");
    Ok(())
}

/// A container cannot start before the one that it links to, and is not tried again.
fn links_at_daemon_start(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    run(host, "run -d --restart always --name store busybox sleep 1000")?;
    run(host, "run -d --restart always --name app --link store busybox sleep 1000")?;
    run(host, "stop --time 0 app store")?;
    host.stop_daemon()?;
    host.start_daemon()?;
    wait::until("the linked container", || run(host, "exec app ping -c1 store").map(drop))
}
