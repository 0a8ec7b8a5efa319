//! Benchmarks node-to-node image transfer against a registry pull, and the cost of metrics.

use super::network::lab;
use super::peak_memory;
use super::table::{Measured, number, plain};
use crate::images;
use crate::sh::say;
use anyhow::{Result, ensure};
use serde_json::json;
use skep_lab::{KillOnDrop, Lab, Node, wait};
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

const RECEIVERS: usize = 10;
/// Number of 100 MB layers in the test image.
const LAYERS: usize = 5;
/// The scrape interval of the example Prometheus configuration.
const SCRAPE_PERIOD: Duration = Duration::from_secs(15);
const SPREAD_MAX: Duration = Duration::from_secs(600);

type Rows = Vec<Vec<String>>;

pub(super) fn measure(skep: &Path) -> Result<String> {
    let mut rows = spread(&lab(skep, 1 + RECEIVERS)?)?;
    rows.push(metrics(&lab(skep, 1)?)?);
    Ok(plain(&["scenario", "skep", "beside it", "ratio"].map(str::to_owned), &rows))
}

fn row(title: &str, ours: Measured, other: Measured) -> Vec<String> {
    vec![title.to_owned(), ours.show(), other.show(), number(ours.value / other.value)]
}

fn shell(node: &Node, script: &str) -> Result<String> {
    node.inside_ok(&["sh", "-ec", script])
}

fn spread(lab: &Lab) -> Result<Rows> {
    say("an image of 500 MB from a registry to one node, and from node to node");
    let builder = lab.node(1);
    let receiver = lab.node(2);
    lab.form_swarm(1, &[])?;
    builder.ok(&["import", &images::busybox_tar()?.to_string_lossy(), "busybox"])?;
    let context = builder.scratch().join("context");
    fs::create_dir(&context)?;
    let layer = |name| format!("RUN (head -c 50000000 /dev/urandom; head -c 50000000 /dev/zero) >/{name}\n");
    fs::write(context.join("Dockerfile"), format!("FROM busybox\n{}", (0..LAYERS).map(layer).collect::<String>()))?;
    builder.ok(&["build", "-q", "-t", "large", &context.to_string_lossy()])?;
    let pulled = pull(builder)?;
    let before = peak_memory::read(receiver)?;

    let start = Instant::now();
    let nodes = ["--mode", "global", "--constraint", "node.role==worker"];
    builder.ok(&[&["service", "create", "-d", "--name", "large"], &nodes[..], &["large", "sleep", "1000"]].concat())?;
    wait::within(SPREAD_MAX, "all tasks", || {
        let tasks = builder.get("/tasks")?;
        let running = tasks.as_array().into_iter().flatten().filter(|task| task["Status"]["State"] == "running");
        ensure!(running.count() == RECEIVERS, "{tasks}");
        Ok(())
    })?;
    let spread = Measured::once(start.elapsed().as_secs_f64(), "s");
    Ok(vec![
        row("500 MB: to 10 nodes until all run, one pull from a registry", spread, pulled),
        row("peak RSS of a receiver's daemon: after, before", peak_memory::read(receiver)?, before),
    ])
}

/// Measures a pull of the image `large`, and leaves the image as it was built.
fn pull(node: &Node) -> Result<Measured> {
    let storage = json!({"filesystem": {"rootdirectory": "/var/lib/registry"}});
    let config = json!({"version": "0.1", "storage": storage, "http": {"addr": "127.0.0.1:5000"}});
    let serve =
        format!("echo '{config}' >/run/registry.yml; exec docker-registry serve /run/registry.yml >/dev/null 2>&1");
    let _registry = KillOnDrop(node.spawn_inside(&["sh", "-c", &serve])?);
    let name = "127.0.0.1:5000/large";
    let saved = node.scratch().join("large.tar").display().to_string();
    node.ok(&["save", "-o", &saved, "large"])?;
    node.ok(&["tag", "large", name])?;
    wait::until("the registry", || node.ok(&["push", name]))?;
    let mut seconds = Vec::new();
    for _ in 0..3 {
        node.ok(&["system", "prune", "--all", "--force"])?;
        shell(node, "sync")?;
        let start = Instant::now();
        node.ok(&["pull", name])?;
        seconds.push(start.elapsed().as_secs_f64());
    }
    node.ok(&["system", "prune", "--all", "--force"])?;
    node.ok(&["load", "-i", &saved])?;
    shell(node, &format!("rm -r {saved} /var/lib/registry; sync"))?;
    Measured::median(seconds, "s")
}

/// Measures the daemon's total CPU time over two scrapes.
fn metrics(lab: &Lab) -> Result<Vec<String>> {
    say("an idle manager that is asked for its metrics");
    let node = lab.node(1);
    shell(node, r#"mkdir -p /etc/skep; echo '{"metrics-addr": "127.0.0.1:9323"}' >/etc/skep/daemon.json"#)?;
    node.stop_daemon()?;
    node.start_daemon()?;
    lab.form_swarm(1, &[])?;
    node.ok(&["import", &images::busybox_tar()?.to_string_lossy(), "busybox"])?;
    node.ok(&["service", "create", "--name", "idle", "--replicas", "20", "-p", "80:80", "busybox", "sleep", "1000"])?;
    let script = "curl -sS 127.0.0.1:9323/metrics | awk '/^process_cpu_seconds_total/ {print $2}'";
    let mut used = Vec::new();
    for _ in 0..3 {
        std::thread::sleep(SCRAPE_PERIOD);
        used.push(shell(node, script)?.parse::<f64>()?);
    }
    let share = Measured::once(100.0 * (used[2] - used[0]) / (2 * SCRAPE_PERIOD).as_secs_f64(), "%");
    Ok(["idle manager with 20 tasks, scraped every 15 s: share of a core", &share.show(), "-", "-"]
        .map(str::to_owned)
        .into())
}
