//! Everyday commands with the client of Docker 29, whose requests differ from those of older clients.

use anyhow::{Result, ensure};
use libtest_mimic::Trial;
use skep_conformance::host::HOST_ADDRESS;
use skep_conformance::trials::{self, Skipped};
use skep_conformance::{Client, Host, wait};

const NAME: &str = "everyday_commands";
const MISSING: &str = "needs the client of Docker 29: install micromamba, with which `cargo xtask test` gets it";
const STACK: &str = "services: {idle: {image: busybox, command: sleep 9999, stop_grace_period: 0s}}";

pub(crate) fn trial() -> Trial {
    match Client::docker_29() {
        Some(client) => crate::trial(&client, NAME, everyday_commands, false),
        None => trials::trial(format!("docker_29::{NAME}"), false, || {
            trials::completion(Err(Skipped(MISSING).into()), String::new)
        }),
    }
}

fn everyday_commands(host: &mut Host) -> Result<()> {
    prints(host, "version --format {{.Client.Version}}", "29.")?;
    prints(host, "version --format {{.Client.APIVersion}}", "1.52")?;
    host.import_busybox()?;
    host.build_whoami()?;
    containers(host)?;
    services(host)
}

fn run(host: &Host, line: &str) -> Result<String> {
    host.ok(&line.split_whitespace().collect::<Vec<_>>())
}

fn prints(host: &Host, line: &str, expected: &str) -> Result<()> {
    let output = run(host, line)?;
    ensure!(output.contains(expected), "docker {line}: no {expected:?} in: {output}");
    Ok(())
}

fn containers(host: &Host) -> Result<()> {
    prints(host, "images", "whoami")?;
    run(host, "network create back")?;
    run(host, "volume create data")?;
    run(host, "run -d --name web --network back -p 8081:80 whoami")?;
    wait::until("the first log line", || prints(host, "logs web", "Starting up"))?;
    prints(host, "run --rm --network back busybox wget -qO- http://web/", "Hostname: ")?;
    prints(host, "ps", "8081->80/tcp")?;
    run(host, "run -d --name idle -v data:/data busybox sleep 9999")?;
    prints(host, "exec idle ls -d /data", "/data")?;
    run(host, "update --pids-limit 50 idle")?;
    prints(host, "inspect --format {{.HostConfig.PidsLimit}} idle", "50")?;
    prints(host, "system df --format {{.Type}}={{.TotalCount}}/{{.Active}}", "Containers=2/2\nLocal Volumes=1/1")?;
    prints(host, "system df --verbose", "idle")?;
    prints(host, "network inspect back", "\"IPsInUse\": 4")?;
    run(host, "stop web")?;
    prints(host, "wait web", "0")?;
    run(host, "rm -f web idle")?;
    prints(host, "system prune --force", "back")
}

fn services(host: &Host) -> Result<()> {
    run(host, &format!("swarm init --advertise-addr {HOST_ADDRESS}"))?;
    prints(host, "node ls", "Leader")?;
    host.ok_with_input(&["secret", "create", "word", "-"], "sesame")?;
    let service = "--name web --secret word -e WHOAMI_NAME=first -p 8080:80 --update-monitor 0s whoami";
    run(host, &format!("service create --detach --no-resolve-image {service}"))?;
    let responds = |name: &str| {
        wait::until(name, || {
            let response = host.outside_ok(&["curl", "-sS", "-m", "5", &format!("http://{HOST_ADDRESS}:8080/")])?;
            ensure!(response.starts_with(&format!("Name: {name}\n")), "{response}");
            Ok(())
        })
    };
    responds("first")?;
    run(host, "service update --detach --env-add WHOAMI_NAME=second web")?;
    responds("second")?;
    run(host, "service rollback --detach web")?;
    responds("first")?;
    run(host, "service scale --detach web=2")?;
    wait::until("two replicas", || prints(host, "service ls", "2/2"))?;
    prints(host, "service ps web", "web.2")?;
    prints(host, "service logs web", "Starting up")?;
    run(host, "service rm web")?;

    let limits = "--limit-memory 64m --memory-swap 32m --memory-swappiness 10";
    run(host, &format!("service create --detach --no-resolve-image --name swapper {limits} busybox sleep 9999"))?;
    let container = wait::until("the task with swap", || {
        let container = run(host, "ps --quiet --filter name=^swapper")?;
        ensure!(!container.is_empty(), "no container");
        Ok(container)
    })?;
    // A container's figure includes its memory.
    prints(host, &format!("inspect --format {{{{.HostConfig.MemorySwap}}}} {container}"), &(96 << 20).to_string())?;
    run(host, "service rm swapper")?;

    host.ok_with_input(&["stack", "deploy", "--detach", "--resolve-image", "never", "-c", "-", "shop"], STACK)?;
    wait::until("the stack's task", || prints(host, "stack services shop", "1/1"))?;
    run(host, "stack rm shop").map(drop)
}
