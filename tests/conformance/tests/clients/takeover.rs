//! Tests migration from and to Debian's Docker, which runs on its own machine next to the host.

use crate::Scenario;
use anyhow::{Context, Result, ensure};
use skep_conformance::client::{environment, success};
use skep_conformance::docker::{DOCKER_ADDRESS, Docker};
use skep_conformance::host::HOST_ADDRESS;
use skep_conformance::manual::{Step, build_postgres, steps};
use skep_conformance::{Cli, Client, Host, wait};
use std::fs;
use std::os::unix::fs::symlink;
use std::process::{Command, Stdio};

pub(crate) const OWN: &[Scenario] = &[
    ("a_swarm_of_dockers_is_taken_over", a_swarm_is_taken_over),
    ("a_machine_is_taken_over_from_docker", a_machine_is_taken_over),
    ("a_copy_that_is_interrupted_leaves_nothing", a_copy_is_interrupted),
    ("a_stack_goes_back_to_docker", a_stack_goes_back),
];

/// Size of a sparse file that takes no space on Docker's side but several seconds to transfer.
const LARGE_FILE: &str = "4G";
/// Binary data without a trailing newline, which a terminal or a log would alter.
const SECRET: &[u8] = b"\x00\xff\r\npass\x1b[0m\nword";

/// A stack with a network, a config and a secret.
fn deploy_shop(host: &Host, docker: &Docker) -> Result<()> {
    docker.ok(&["swarm", "init", "--advertise-addr", DOCKER_ADDRESS])?;
    let directory = host.scratch().join("shop");
    fs::create_dir_all(&directory)?;
    fs::write(directory.join("password"), SECRET)?;
    fs::write(directory.join("site.conf"), "listen 80\n")?;
    let file = directory.join("shop.yml");
    fs::write(
        &file,
        "version: '3.8'\nservices:\n  web:\n    image: busybox\n    command: sleep 10000\n    networks: [back]\n    \
         secrets: [password]\n    configs: [{source: site, target: /site.conf}]\n    environment: {MODE: live}\n    \
         volumes: ['data:/data']\n    deploy: {replicas: 2, labels: {tier: front}}\nnetworks: {back: {attachable: true}}\n\
         volumes: {data: {}}\nsecrets: {password: {file: password}}\nconfigs: {site: {file: site.conf}}\n",
    )?;
    docker.ok(&["stack", "deploy", "--resolve-image", "never", "-c", &file.to_string_lossy(), "shop"])?;
    wait::until("Docker's replicas", || {
        let replicas = docker.ok(&["service", "ls", "--format", "{{.Replicas}}"])?;
        ensure!(replicas == "2/2", "{replicas}");
        Ok(())
    })
}

/// Types the manual's lines of one verb, with the socket of the test's own Docker as their last word.
fn follow_manual(host: &Host, docker: &Docker, verb: &str) -> Result<()> {
    for step in steps("start/from-docker")? {
        if let Step::Type { line, .. } = step
            && line.contains(verb)
        {
            let words = line.strip_suffix(" /var/run/docker.sock").context("no socket")?.split(' ').skip(1);
            host.ok(&words.chain([docker.socket().as_str()]).collect::<Vec<_>>())?;
        }
    }
    Ok(())
}

fn a_swarm_is_taken_over(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    let docker = Docker::start(host)?;
    deploy_shop(host, &docker)?;
    let before = docker.state()?;
    let import = |more: &[&str]| host.ok(&[&["swarm", "import"], more, &[&docker.socket()]].concat());
    let refusal = host.refused(&["swarm", "import", "-y", &docker.socket()])?;
    ensure!(refusal.contains("skep swarm init"), "{refusal}");
    host.ok(&["swarm", "init", "--advertise-addr", HOST_ADDRESS])?;

    let planned = import(&["--dry-run"])?;
    for line in ["network shop_back", "config shop_site", "secret shop_password", "service shop_web (2 tasks)"] {
        ensure!(planned.contains(line), "{line}: {planned}");
    }
    ensure!(planned.contains("the data of its volume shop_data"), "{planned}");
    ensure!(host.ok(&["service", "ls", "-q"])?.is_empty(), "a dry run makes nothing");
    let refusal = host.refused(&["swarm", "import", &docker.socket()])?;
    ensure!(!refusal.contains("made") && host.ok(&["service", "ls", "-q"])?.is_empty(), "without an answer: {refusal}");

    follow_manual(host, &docker, "swarm import")?;
    let stacks = host.ok(&["stack", "ls", "--format", "{{.Name}} {{.Services}}"])?;
    ensure!(stacks == "shop 1", "{stacks}");
    let container = wait::until("the replicas here", || {
        let replicas = host.ok(&["service", "ls", "--format", "{{.Replicas}}"])?;
        ensure!(replicas == "2/2", "{replicas}");
        let ids = host.ok(&["ps", "-q", "--filter", "name=shop_web.1"])?;
        Ok(ids.lines().next().context("no container")?.to_owned())
    })?;
    let secret = host.command(&["exec", &container, "cat", "/run/secrets/password"]).output()?;
    ensure!(secret.stdout == SECRET, "{secret:?}");
    ensure!(host.ok(&["exec", &container, "cat", "/site.conf"])? == "listen 80");
    ensure!(host.ok(&["exec", &container, "sh", "-c", "echo $MODE"])? == "live");
    ensure!(docker.state()? == before, "Docker is as it was: {before}\n{}", docker.state()?);

    let again = import(&["-y"])?;
    ensure!(again.contains("Nothing is missing here") && !again.contains("other values"), "{again}");
    host.ok(&["service", "update", "--detach", "--label-add", "tier=other", "shop_web"])?;
    let differing = import(&["-y"])?;
    ensure!(differing.contains("service shop_web: Labels.tier"), "{differing}");
    interrupted(host, &docker)
}

/// Checks that an import interrupted while it reads a secret leaves nothing in Docker.
fn interrupted(host: &Host, docker: &Docker) -> Result<()> {
    docker.ok_with_input(&["secret", "create", "late", "-"], "x")?;
    let node = docker.ok(&["node", "ls", "-q"])?;
    docker.ok(&["node", "update", "--availability", "pause", &node])?;
    let mut import = host.command(&["swarm", "import", "-y", &docker.socket()]).stdout(Stdio::null()).spawn()?;
    let readers = || docker.ok(&["service", "ls", "-q", "--filter", "label=skep.import"]);
    wait::until("the service that reads", || {
        ensure!(!readers()?.is_empty());
        Ok(())
    })?;
    ensure!(Command::new("kill").args(["-INT", &import.id().to_string()]).status()?.success());
    let status = import.wait()?;
    ensure!(status.code() == Some(130), "{status}");
    ensure!(readers()?.is_empty() && host.ok(&["secret", "ls", "-q", "--filter", "name=late"])?.is_empty());
    Ok(())
}

/// Migrates images, a volume with its file ownership, a network and containers (one from a Compose project), plus data
/// for a volume that already exists and is empty.
fn a_machine_is_taken_over(host: &mut Host) -> Result<()> {
    let docker = Docker::start(host)?;
    let shell = "echo hello > /data/x; chown 33:44 /data/x; chmod 640 /data/x; echo done; exec sleep 10000";
    let project = ["--label", "com.docker.compose.project=shop", "--label", "com.docker.compose.service=db"];
    docker.ok(&["network", "create", "--label", "a=b", "shop_default"])?;
    let db = ["run", "-d", "--name", "db", "--network", "shop_default", "-v", "data:/data", "-e", "MODE=live"];
    docker.ok(&[&db[..], &project, &["busybox", "sh", "-c", shell]].concat())?;
    docker.ok(&[
        "run",
        "-d",
        "--name",
        "side",
        "--network",
        "container:db",
        "-v",
        "early:/data",
        "busybox",
        "sh",
        "-c",
        shell,
    ])?;
    for name in ["db", "side"] {
        wait::until("the data", || {
            ensure!(docker.ok(&["logs", name])? == "done");
            Ok(())
        })?;
    }
    docker.ok(&["commit", "db", "shop/db:2"])?;
    let before = docker.state()?;
    host.ok(&["volume", "create", "early"])?;
    let import = |more: &[&str]| host.ok(&[&["import-docker"], more, &[&docker.socket()]].concat());
    let planned = import(&["--dry-run"])?;
    ensure!(planned.contains("data of volume early") && host.ok(&["image", "ls", "-q"])?.is_empty(), "{planned}");
    follow_manual(host, &docker, "import-docker")?;

    let ids = |cli: &Cli| cli.ok(&["image", "ls", "--no-trunc", "--format", "{{.Repository}}:{{.Tag}} {{.ID}}"]);
    let sorted = |text: String| text.lines().map(str::to_owned).collect::<std::collections::BTreeSet<_>>();
    ensure!(sorted(ids(host)?) == sorted(ids(&docker)?), "{}\n{}", ids(host)?, ids(&docker)?);
    for volume in ["data", "early"] {
        let mount = format!("{volume}:/data");
        let said =
            host.ok(&["run", "--rm", "-v", &mount, "busybox", "sh", "-c", "stat -c '%u %g %a' /data/x; cat /data/x"])?;
        ensure!(said == "33 44 640\nhello", "{volume}: {said}");
    }
    host.ok(&["start", "db", "side"])?;
    ensure!(host.ok(&["exec", "db", "sh", "-c", "echo $MODE"])? == "live");
    let projects = host.ok(&["compose", "ls", "--format", "json"])?;
    ensure!(projects.contains("\"shop\""), "{projects}");
    ensure!(docker.state()? == before, "Docker is as it was: {before}\n{}", docker.state()?);
    let again = import(&["-y"])?;
    ensure!(again.contains("Nothing is missing here") && !again.contains("other values"), "{again}");
    Ok(())
}

fn a_copy_is_interrupted(host: &mut Host) -> Result<()> {
    let docker = Docker::start(host)?;
    docker.ok(&["run", "--rm", "-v", "large:/data", "busybox", "truncate", "-s", LARGE_FILE, "/data/zeros"])?;
    let before = docker.state()?;
    let mut import = host.command(&["import-docker", "-y", &docker.socket()]).stdout(Stdio::null()).spawn()?;
    wait::until("the copy to begin", || {
        ensure!(!host.ok(&["ps", "-aq", "--filter", "name=skep-import"])?.is_empty());
        Ok(())
    })?;
    ensure!(Command::new("kill").args(["-TERM", &import.id().to_string()]).status()?.success());
    let status = import.wait()?;
    ensure!(status.code() == Some(130), "{status}");
    ensure!(docker.state()? == before, "{before}\n{}", docker.state()?);
    let left = [host.ok(&["ps", "-aq"])?, host.ok(&["volume", "ls", "-q"])?, host.ok(&["image", "ls"])?];
    ensure!(left[0].is_empty() && left[1].is_empty() && !left[2].contains("skep-import"), "{left:?}");
    Ok(())
}

/// Follows the manual's way back with a database, and counts its rows under Docker.
fn a_stack_goes_back(host: &mut Host) -> Result<()> {
    const FILE: &str = "version: '3.8'\nservices:\n  db:\n    image: postgres:17\n    environment: {POSTGRES_PASSWORD: x}\n    \
                        volumes: ['data:/var/lib/postgresql/data']\n    x-skep: {volumes: exclusive}\nvolumes: {data: {}}\n";
    let docker = Docker::start(host)?;
    let directory = host.scratch().join("shop");
    fs::create_dir_all(&directory)?;
    fs::write(directory.join("compose.yaml"), FILE)?;
    symlink(environment("SKEP_TEST_SKEP"), directory.join("skep"))?;
    symlink(Client::debian_docker().program, directory.join("docker"))?;
    let shell = |socket: String, line: &str| {
        let mut bash = Command::new("bash");
        bash.args(["-ec", line]).current_dir(&directory).env("DOCKER_HOST", format!("unix://{socket}"));
        success(&bash.env("PATH", format!("{}:/usr/bin:/bin", directory.display())).output()?).context(line.to_owned())
    };
    build_postgres(host, "postgres:17")?;
    host.ok(&["swarm", "init", "--advertise-addr", HOST_ADDRESS])?;
    shell(host.socket(), "skep deploy")?;
    let fill = "create table orders as select generate_series(1, 10000)";
    wait::until("the database", || host.ok(&["exec", "shop_db.1", "psql", "-c", fill]))?;
    let built = host.ok(&["stack", "services", "--format", "{{.Image}}", "shop"])?;
    fs::write(directory.join("compose.yaml"), FILE.replace("postgres:17", &built))?;

    for step in steps("start/back-to-docker")? {
        let Step::Type { host: name, line, .. } = step else { continue };
        let socket = if name == "one" { host.socket() } else { docker.socket() };
        shell(socket, &line.replace("10.0.0.4", DOCKER_ADDRESS))?;
    }
    let count = "docker exec $(docker ps -q) psql -Atc 'select count(*) from orders'";
    let rows = wait::until("the database under Docker", || shell(docker.socket(), count)).with_context(|| {
        shell(docker.socket(), "docker service ps --no-trunc shop_db; docker logs $(docker ps -lq) 2>&1 || true")
            .unwrap_or_default()
    })?;
    ensure!(rows == "10000", "{rows}");
    Ok(())
}
