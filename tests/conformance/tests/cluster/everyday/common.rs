//! Helpers shared by these scenarios.

use crate::swarm::all_ready;
use anyhow::{Result, ensure};
use skep_conformance::{Cli, Client, Lab, Node, client, wait};
use std::fs;

/// Returns a machine's `skep`, whichever client the trial has.
pub(crate) fn own(node: &Node) -> Cli {
    node.with(Client::skep())
}

/// Runs a client command line, splitting it at whitespace.
pub(crate) fn run(client: &Cli, line: &str) -> Result<String> {
    client.ok(&line.split_whitespace().collect::<Vec<_>>())
}

pub(crate) fn refused(client: &Cli, line: &str, reason: &str) -> Result<()> {
    let said = client.refused(&line.split_whitespace().collect::<Vec<_>>())?;
    ensure!(said.contains(reason), "{line}: {said}");
    Ok(())
}

pub(crate) fn create(client: &Cli, name: &str, rest: &str) -> Result<String> {
    run(client, &format!("service create -d --name {name} --stop-grace-period 100ms --restart-delay 500ms {rest}"))
}

/// Waits until `look` returns a text with `wanted` in it.
pub(crate) fn becomes(wanted: &str, look: impl Fn() -> Result<String>) -> Result<String> {
    wait::until(wanted, || {
        let seen = look()?;
        ensure!(seen.contains(wanted), "{seen}");
        Ok(seen)
    })
}

/// Forms a swarm in which only the first machine has an image.
pub(crate) fn form(lab: &Lab, managers: usize) -> Result<()> {
    lab.form_swarm(managers, &["--dispatcher-heartbeat", "2s"])?;
    lab.node(1).import_busybox()?;
    all_ready(lab, managers)
}

/// Builds a web server on port 80 that serves `text`. The node must have busybox.
pub(crate) fn build(node: &Node, name: &str, text: &str) -> Result<()> {
    build_with(
        node,
        name,
        &format!("RUN mkdir /www && echo {text} >/www/index.html\nCMD [\"httpd\", \"-f\", \"-h\", \"/www\"]"),
    )
}

pub(crate) fn build_with(node: &Node, name: &str, steps: &str) -> Result<()> {
    let context = node.scratch().join("context");
    fs::create_dir_all(&context)?;
    fs::write(context.join("Dockerfile"), format!("FROM busybox\n{steps}\n"))?;
    own(node).ok(&["build", "-t", name, &context.to_string_lossy()]).map(drop)
}

pub(crate) fn shell(node: &Node, script: &str) -> Result<String> {
    node.inside_ok(&["sh", "-ec", script])
}

/// Restarts a machine's daemon with a configuration file.
pub(crate) fn configure(node: &Node, json: &str) -> Result<()> {
    shell(node, &format!("mkdir -p /etc/skep; echo '{json}' >/etc/skep/daemon.json"))?;
    node.stop_daemon()?;
    node.start_daemon()
}

/// Fills a machine's disk, leaving `left_mib` MiB free. The lab must have [`skep_conformance::Options::images`].
pub(crate) fn fill_disk(node: &Node, left_mib: u32) -> Result<()> {
    let device = shell(node, "df --output=source /var/lib | tail -n 1")?;
    ensure!(device.starts_with("/dev/loop"), "{device} is the host's disk, which a test must not fill");
    shell(node, &format!("cat /dev/zero >/var/lib/filler || truncate -s -{left_mib}M /var/lib/filler; sync")).map(drop)
}

pub(crate) fn free_disk(node: &Node) -> Result<()> {
    shell(node, "rm /var/lib/filler; sync").map(drop)
}

/// Turns a condition into a `Result`, for use in wait loops.
pub(crate) fn holds(condition: bool) -> Result<()> {
    ensure!(condition, "it is not so");
    Ok(())
}

/// Runs a command of `skep` that succeeds, and returns its standard error.
pub(crate) fn warnings(manager: &Node, words: &[&str]) -> Result<String> {
    let output = own(manager).command(words).output()?;
    ensure!(output.status.success(), "{output:?}");
    Ok(String::from_utf8(output.stderr)?)
}

/// Restarts a machine's daemon with the program that an environment variable names.
pub(crate) fn restart_with(node: &Node, variable: &str) -> Result<()> {
    node.set_program(&client::environment(variable));
    node.stop_daemon()?;
    node.start_daemon()
}

/// Sets whether the traffic between the nodes uses WireGuard.
pub(crate) fn set_encryption(manager: &Node, value: &str) -> Result<()> {
    wait::until("all nodes to be ready", || {
        holds(run(manager, "node ls --format {{.Status}}")?.lines().all(|status| status == "Ready"))
    })?;
    own(manager).ok(&["swarm", "update", "--encryption", value]).map(drop)
}
