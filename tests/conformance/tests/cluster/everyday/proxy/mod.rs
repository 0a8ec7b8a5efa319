//! The HTTPS proxy's treatment of HTTP, streams and crashes. The app runs on `h2`, and every check goes through that
//! node and through `h1`.

use super::common::{becomes, form, holds, own, run, shell};
use super::https::{get, own_certificate, under_load};
use crate::swarm::{running, settled};
use anyhow::{Context, Result, ensure};
use skep_conformance::{HostNodejs, KillOnDrop, Lab, Node, client, wait};
use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::Duration;

const SERVER: &str = include_str!("server.js");
const CLIENT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/everyday/proxy/client.js");
const ON_H2: &str = "--constraint node.hostname==h2";
/// The time after which a replaced proxy of version 0.3 cut its connections.
const OLD_CUT_AFTER: Duration = Duration::from_secs(60);

pub(super) fn http_and_grpc(lab: &Lab) -> Result<()> {
    start_app(lab, 1, &format!("{ON_H2} -p app.test/closed:83/https"))?;
    for node in lab.nodes() {
        for check in ["http", "grpc"] {
            lab.outside_ok(&["node", CLIENT, check, &node.address()]).with_context(|| node.name().to_owned())?;
        }
        ensure!(status(lab, node, "/closed")? == "502");
    }
    let log = shell(lab.node(2), "cat /run/skep/proxy/proxy.log")?;
    let explains =
        |line: &str| ["app", "502", "on port 83", "Connection refused"].iter().all(|part| line.contains(part));
    ensure!(log.lines().filter(|line| explains(line)).count() == 1, "{log}");
    Ok(())
}

pub(super) fn routine_steps(lab: &Lab) -> Result<()> {
    start_app(lab, 1, &format!("{ON_H2} --stop-grace-period 60s --update-monitor 100ms"))?;
    let manager = lab.node(1);
    // Requests wait for five seconds while the only task is replaced, so they fail if its streams delay that.
    let streams = lab.nodes().iter().map(|node| OpenCheck::start(lab, node, "update")).collect::<Result<Vec<_>>>()?;
    under_load(lab, manager, || run(&own(manager), "service update --force app").map(drop))?;
    streams.into_iter().try_for_each(OpenCheck::finish)?;

    let proxies = manager.role_pids("proxy")?;
    let peer_secret = || run(manager, "secret inspect --format {{.ID}} skep.https-nodes");
    under_load(lab, manager, || {
        (0..3).try_for_each(|_| {
            let old = peer_secret()?;
            run(manager, "secret rm skep.https-nodes")?;
            wait::until("a new peer certificate", || holds(peer_secret()? != old))
        })
    })?;
    ensure!(manager.role_pids("proxy")? == proxies, "the proxy was restarted");
    Ok(())
}

pub(super) fn affinity_and_crashes(lab: &Lab) -> Result<()> {
    start_app(lab, 4, "--label skep.session-affinity=client-address --restart-condition none")?;
    let manager = lab.node(1);
    for client in 200..208 {
        let address = format!("10.99.0.{client}");
        lab.outside_ok(&["ip", "address", "add", &format!("{address}/24"), "dev", "br0"])?;
        let through = |node| get(lab, node, "app.test", "/", &["-fk", "--interface", &address]);
        let tasks = lab.nodes().iter().map(through).collect::<Result<BTreeSet<_>>>()?;
        ensure!(tasks.len() == 1, "{address} reaches {tasks:?}");
    }
    // The crash comes first on a new connection to the task, and then on a reused one.
    for (node, left, before) in [(lab.node(1), "3", "/crash"), (lab.node(2), "2", "/{,crash}")] {
        let codes = status(lab, node, before)?;
        ensure!(codes.ends_with("502"), "{codes}");
        becomes(left, || Ok(running(manager, "app")?.len().to_string()))?;
        ensure!(status(lab, node, "/?[1-4]")? == "200".repeat(4));
        let containers = lab.nodes().iter().map(|node| run(node, "ps -q")).collect::<Result<Vec<_>>>()?;
        ensure!(containers.join("\n").split_whitespace().count().to_string() == left, "{containers:?}");
    }
    Ok(())
}

/// WebSockets outlast an upgrade of both nodes, and an upload outlasts a task that does not read.
pub(super) fn long_connections(lab: &Lab) -> Result<()> {
    start_app(lab, 1, ON_H2)?;
    let checks = lab.nodes().iter().map(|node| OpenCheck::start(lab, node, "survive")).collect::<Result<Vec<_>>>()?;
    for node in lab.nodes() {
        let newer = node.scratch().join("skep");
        fs::copy(client::environment("SKEP_TEST_SKEP"), &newer)?;
        node.set_program(&newer);
        node.stop_daemon()?;
        node.start_daemon()?;
    }
    for node in lab.nodes() {
        wait::within(2 * OLD_CUT_AFTER, "the replaced proxy to give up its keys", || {
            shell(node, "grep 'exits after its last connection' /run/skep/proxy/proxy.log")
        })?;
    }
    checks.into_iter().try_for_each(OpenCheck::finish)?;
    for node in lab.nodes() {
        wait::until("the replaced proxy to exit", || holds(node.role_pids("proxy")?.len() == 1))?;
    }
    Ok(())
}

fn start_app(lab: &Lab, replicas: usize, options: &str) -> Result<()> {
    form(lab, 1)?;
    let manager = lab.node(1);
    own_certificate(manager, "app.test")?;
    let nodejs = HostNodejs::find()?;
    let mounts = nodejs.mount_flags();
    let routes = "-p app.test:80/https -p app.test/grpc:81/https -p app.test/raw:82/https --https-secret app.test";
    let line = format!("service create -d --name app --replicas {replicas} {mounts} {routes} {options} busybox");
    own(manager).ok(&line.split_whitespace().chain([&*nodejs.program, "-e", SERVER]).collect::<Vec<_>>())?;
    settled(manager, "app", replicas)?;
    lab.nodes().iter().try_for_each(|node| becomes("200", || status(lab, node, "/")).map(drop))
}

/// Returns the status of each request that `path` stands for in curl's notation.
fn status(lab: &Lab, node: &Node, path: &str) -> Result<String> {
    get(lab, node, "app.test", path, &["-k", "-o", "/dev/null", "-w", "%{http_code}"])
}

/// A check of `client.js` that has opened its connections.
struct OpenCheck(KillOnDrop);

impl OpenCheck {
    fn start(lab: &Lab, node: &Node, check: &str) -> Result<Self> {
        let mut command = Command::new("node");
        command.args([CLIENT, check, &node.address()]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = KillOnDrop(lab.spawn_outside(command)?);
        let first_line = BufReader::new(process.0.stdout.take().context("no output")?).lines().next().transpose()?;
        ensure!(first_line.as_deref() == Some("ready"), "the check {check} through {} did not start", node.name());
        Ok(Self(process))
    }

    fn finish(mut self) -> Result<()> {
        // Waiting closes its input.
        let status = self.0.0.wait()?;
        ensure!(status.success(), "a check of open connections failed: {status}");
        Ok(())
    }
}
