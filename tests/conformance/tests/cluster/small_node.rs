//! A node that runs out of disk space, inodes, memory and CPU, with default settings.

use crate::everyday::common::{becomes, build_with, create, fill_disk, form, free_disk, holds, own, run, shell};
use crate::everyday::https::{get, own_certificate};
use crate::swarm::{logged, running, settled};
use crate::{Scenario, say};
use anyhow::{Result, ensure};
use skep_conformance::{Lab, Node, Options, wait};
use skep_lab::{greedy_clients, hungry_build};

const fn scenario(name: &'static str, options: fn() -> Options, run: fn(&mut Lab) -> Result<()>) -> Scenario {
    Scenario { name, options, run, every_client: false }
}

pub(crate) const SCENARIOS: &[Scenario] = &[
    scenario("small_node_looks_after_itself", || Options::for_test(1).images(2048), |lab| everything_at_once(lab)),
    scenario("small_node_with_a_full_disk", || Options::for_test(1).images(256), |lab| full_disk(lab)),
    scenario("small_node_is_not_filled_by_images", || Options::for_test(1).images(256), |lab| large_images(lab)),
    scenario("small_node_without_inodes", || Options::for_test(1).images(256), |lab| no_inodes(lab)),
    scenario("small_node_is_avoided_while_full", || Options::for_test(2).images(256), |lab| full_worker(lab)),
];

const FILL_VOLUME: &str = "while :; do cat /dev/zero >>/data/all; usleep 20000; done 2>/dev/null";
const TALK: &str = r#"yes "$(head -c 4000 /dev/zero | tr '\0' x)""#;

fn full_disk(lab: &Lab) -> Result<()> {
    let node = start_with_a_service(lab)?;
    start_script(node, "writer", FILL_VOLUME)?;
    wait_until_none_left(node, "avail")?;
    becomes("volume writer (", || run(&own(node), "alert ls"))?;
    becomes("disk:\n  volume writer (", || run(&own(node), "system df"))?;
    stays_manageable(node)
}

fn large_images(lab: &Lab) -> Result<()> {
    let node = start_with_a_service(lab)?;
    let built = build_with(node, "large", "RUN while :; do head -c 5000000 /dev/zero >>/all; usleep 20000; done");
    ensure!(built.as_ref().is_err_and(|error| format!("{error:#}").contains("was stopped: no space")), "{built:?}");
    let archive = node.scratch().join("large.tar").display().to_string();
    shell(node, &format!("truncate -s 300M {archive}.file; tar -cf {archive} {archive}.file"))?;
    let imported = run(node, &format!("import {archive} large"));
    ensure!(imported.as_ref().is_err_and(|error| format!("{error:#}").contains("skep keeps free")), "{imported:?}");
    let file = node.scratch().join("context/large");
    std::fs::write(&file, vec![1; 120 << 20])?;
    let copied = build_with(node, "large", "COPY large /");
    ensure!(copied.as_ref().is_err_and(|error| format!("{error:#}").contains("what skep keeps free")), "{copied:?}");
    std::fs::remove_file(file)?;
    build_with(node, "small", "RUN touch /small")
}

fn no_inodes(lab: &Lab) -> Result<()> {
    let node = start_with_a_service(lab)?;
    start_script(node, "writer", "n=0; while :; do n=$((n+1)); true >/$n || usleep 20000; done 2>/dev/null")?;
    wait_until_none_left(node, "iavail")?;
    becomes("of its inodes", || run(&own(node), "alert ls"))?;
    stays_manageable(node)
}

/// Checks a full node on which the service `writer` keeps writing.
fn stays_manageable(node: &Node) -> Result<()> {
    let container = crash_and_wait(node, "shop")?;
    run(node, "service scale -d shop=3")?;
    settled(node, "shop", 3)?;
    run(node, "system prune -af")?;
    ensure!(!std::fs::read_to_string(node.log_path())?.contains("the manager is down"));
    run(node, "service rm writer")?;
    wait::until("the writer to end", || holds(run(node, "ps -aq --filter name=writer")?.is_empty()))?;

    node.kill_daemon()?;
    node.start_daemon()?;
    settled(node, "shop", 3)?;
    run(node, &format!("exec {container} touch /still-writable"))?;
    run(node, "service rm shop")?;
    wait::until("the memory to be freed", || holds(shell(node, "ls /run/skep/memory")?.is_empty()))
}

fn full_worker(lab: &Lab) -> Result<()> {
    let manager = start_with_a_service(lab)?;
    let worker = lab.node(2);
    fill_disk(worker, 0)?;
    logged(worker, "the disk is nearly full")?;
    let tasks_on_worker = || -> Result<usize> {
        run(manager, "service scale -d shop=0")?;
        settled(manager, "shop", 0)?;
        run(manager, "service scale -d shop=4")?;
        Ok(settled(manager, "shop", 4)?.iter().filter(|task| task.node == worker.name()).count())
    };
    ensure!(tasks_on_worker()? == 0);
    free_disk(worker)?;
    logged(worker, "the disk has room again")?;
    wait::until("tasks on the worker", || holds(tasks_on_worker()? > 0))
}

fn everything_at_once(lab: &Lab) -> Result<()> {
    lab.node(1).limit_memory_mib(1024)?;
    let node = start_with_a_service(lab)?;
    node.build_whoami()?;
    build_with(node, "files", "RUN mkdir /www && head -c 6000000 /dev/urandom | base64 >/www/index.html")?;
    publish(lab, "app", "whoami")?;
    publish(lab, "files", "--https-compress true --limit-pids 300 files httpd -f -h /www")?;
    let proxy = node.role_pids("proxy")?;

    let responses = hungry_build::request_during(lab, node, || {
        start_script(node, "chatty", TALK)?;
        wait::until("a rotated log", || shell(node, "ls /var/lib/skep/containers/*/*-json.log.4"))?;
        becomes("log of chatty.1", || run(&own(node), "system df"))?;
        let _stalled = greedy_clients::stall_streams(lab, node, "https://files.test/index.html", 10_000)?;
        let _silent = greedy_clients::open_silent_connections(lab, node, 80, 17_000)?;
        start_script(node, "writer", &format!("until [ -e /data/go ]; do usleep 100000; done; {FILL_VOLUME}"))?;
        let writer = run(node, "ps -q --filter name=writer")?;
        // A build cannot begin on a full disk, so the disk fills while it runs.
        shell(node, "fallocate -l $(($(df --output=avail /var/lib | tail -n 1) - 100000))K /var/lib/filler")?;
        std::thread::scope(|scope| {
            let build = scope.spawn(|| hungry_build::run(node));
            becomes("tail /dev/zero", || run(node, "ps --no-trunc"))?;
            run(node, &format!("exec {writer} touch /data/go"))?;
            wait_until_none_left(node, "avail")?;
            crash_and_wait(node, "shop")?;
            build.join().unwrap()
        })
    })?;
    let count = responses.times_ms.len();
    say(&format!(
        "{} of {count} requests failed, 99 % took up to {:.0} ms",
        responses.failed,
        responses.percentile_ms(99)
    ));
    ensure!(responses.failed == 0);
    ensure!(node.role_pids("proxy")? == proxy, "the proxy was restarted");
    stays_manageable(node)
}

fn start_with_a_service(lab: &Lab) -> Result<&Node> {
    let node = lab.node(1);
    form(lab, 1)?;
    create(node, "shop", "--no-resolve-image busybox sleep 100000")?;
    settled(node, "shop", 1)?;
    Ok(node)
}

fn publish(lab: &Lab, name: &str, rest: &str) -> Result<()> {
    let node = lab.node(1);
    let host = format!("{name}.test");
    own_certificate(node, &host)?;
    create(&own(node), name, &format!("-p {host}:80/https --https-secret {host} {rest}"))?;
    wait::until(&host, || get(lab, node, &host, "/", &["-fk", "-o", "/dev/null"])).map(drop)
}

/// Starts a service with a volume of the same name.
fn start_script(node: &Node, name: &str, script: &str) -> Result<()> {
    let line = format!(
        "service create -d --no-resolve-image --name {name} --stop-signal KILL --mount src={name},dst=/data busybox sh -c"
    );
    node.ok(&line.split(' ').chain([script]).collect::<Vec<_>>())?;
    settled(node, name, 1).map(drop)
}

/// `column` is one of df(1), in KiB or in inodes.
fn wait_until_none_left(node: &Node, column: &str) -> Result<()> {
    // ext4 may refuse a write while a few blocks are free.
    let left_max = if column == "avail" { 2048 } else { 10 };
    let script = format!("test $(df --output={column} /var/lib | tail -n 1) -lt {left_max}");
    wait::until("a full disk", || shell(node, &script)).map(drop)
}

/// Kills the only task of a service, and returns the container that replaces it.
fn crash_and_wait(node: &Node, service: &str) -> Result<String> {
    let container = || run(node, &format!("ps -q --filter name={service}"));
    let old = settled(node, service, 1)?.remove(0);
    run(node, &format!("kill {}", container()?))?;
    wait::until("a new task", || holds(running(node, service)?.iter().any(|task| task.id != old.id)))?;
    container()
}
