//! Measures the side effects of netd's peer probes: healthy peers that are dropped, and CPU time.
//!
//! Each of the 100 peers has one task, on the mesh and on one overlay. All nodes share one kernel, which charges the
//! sender for the switch and for the peers' responses too. According to `perf`, 76 % of the time is spent delivering
//! packets in softirqs, and 10 % in user space.

use super::network::lab_options;
use super::table::{Measured, number, plain};
use crate::images;
use crate::sh::say;
use anyhow::{Context, Result, ensure};
use skep_lab::web_service::{WEB, create_overlay_and_clients};
use skep_lab::{Distance, KillOnDrop, Lab, Node, cpu_time, wait};
use std::path::Path;
use std::time::{Duration, Instant};

const NODES: usize = 5;
const OBSERVATION: Duration = Duration::from_secs(600);
const DISTANCE: Distance = Distance { round_trip: Duration::from_millis(250), lost_per_thousand: 10 };
const METRICS_ADDRESS: &str = "127.0.0.1:9323";
const LOSSES_METRIC: &str = "skep_tunnel_peer_losses_total";
/// Leaves room for retransmissions over a lossy link.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const PEERS: usize = 100;
const PEERS_AT_ONCE: usize = 10;
const CPU_WINDOW: Duration = Duration::from_secs(10);
const CPU_WINDOWS: usize = 3;

/// Counts the healthy peers that are dropped in two swarms, which run at the same time.
pub(super) fn measure(skep: &Path) -> Result<String> {
    let busy = lab_with_metrics(skep, "busy")?;
    deploy_web(&busy, 1)?;
    let mut distant = lab_with_metrics(skep, "far")?;
    distant.add_latency(DISTANCE)?;
    deploy_web(&distant, 1)?;
    let swarms = [
        ("with busy CPUs", &busy, peer_losses(&busy)?),
        ("with 250 ms round trip and 1 % loss", &distant, peer_losses(&distant)?),
    ];
    let minutes = OBSERVATION.as_secs() / 60;
    say(&format!("watching a busy and a distant swarm for {minutes} minutes"));
    let busy_loops = start_busy_loops(&busy)?;
    std::thread::sleep(OBSERVATION);
    drop(busy_loops);
    let mut rows = Vec::new();
    for (title, lab, before) in swarms {
        let after = peer_losses(lab)?;
        let dropped = after.checked_sub(before).context("a netd has restarted and lost its counters")?;
        println!("    {title}: {dropped}");
        rows.push(vec![format!("{NODES} nodes {title}"), dropped.to_string()]);
        // A result of zero means something only if a real loss is counted.
        lab.cut(&[NODES])?;
        wait::until("a real loss to be counted", || {
            ensure!(peer_losses(lab)? > after, "{LOSSES_METRIC} is missing or does not grow");
            Ok(())
        })?;
    }
    Ok(plain(&["scenario".to_owned(), format!("healthy peers dropped in {minutes} minutes")], &rows))
}

fn lab_with_metrics(skep: &Path, name_suffix: &str) -> Result<Lab> {
    let mut options = lab_options(skep, NODES);
    options.name.push_str(name_suffix);
    options.daemon_options = vec!["--metrics-addr".into(), METRICS_ADDRESS.into()];
    Lab::up(&options)
}

/// Forms a swarm with one replica of [`WEB`] per node, and waits until every node reaches all of them.
pub(super) fn deploy_web(lab: &Lab, managers: usize) -> Result<()> {
    let count = lab.nodes().len();
    lab.form_swarm(managers, &[])?;
    let context = images::whoami_context()?;
    in_parallel(lab.nodes(), |node| build_whoami(node, &context))?;
    wait::until("all nodes to be ready", || {
        let states = lab.node(1).ok(&["node", "ls", "--format", "{{.Status}}"])?;
        ensure!(states.matches("Ready").count() == count, "{states}");
        Ok(())
    })?;
    create_overlay_and_clients(lab.node(1), "")?;
    WEB.create(lab.node(1), &format!("--replicas {count}"))?;
    in_parallel(lab.nodes(), |node| wait_for_backends(lab, node, count))
}

/// Starts one busy loop per CPU on every machine, in the cgroup of its daemon and netd.
fn start_busy_loops(lab: &Lab) -> Result<Vec<KillOnDrop>> {
    let cpus = std::thread::available_parallelism()?.get();
    let nodes = lab.nodes().iter().flat_map(|node| std::iter::repeat_n(node, cpus));
    nodes.map(|node| node.spawn_beside_daemon(&["sh", "-c", "while :; do :; done"]).map(KillOnDrop)).collect()
}

/// Returns the sum of [`LOSSES_METRIC`] over all nodes.
fn peer_losses(lab: &Lab) -> Result<u64> {
    let mut sum = 0;
    for node in lab.nodes() {
        let page = wait::until("the metrics", || node.curl(&format!("http://{METRICS_ADDRESS}/metrics")))?;
        for series in page.lines().filter(|line| line.starts_with(LOSSES_METRIC)) {
            sum += series.rsplit(' ').next().unwrap_or_default().parse::<u64>().with_context(|| series.to_owned())?;
        }
    }
    Ok(sum)
}

/// Measures the CPU share of a netd with backends on [`PEERS`] nodes, in the mesh and on one overlay. Returns the
/// title, the median and the worst value. The peers share this kernel, which may charge their replies to the sender.
pub(super) fn cpu_share_row(skep: &Path) -> Result<Vec<String>> {
    let title = format!("probing {PEERS} peers: netd's share of one core");
    say(&title);
    let lab = swarm_with_suspended_peers(skep)?;
    let netd = *lab.node(1).role_pids("netd")?.first().context("no netd")?;
    let mut percents = Vec::new();
    for _ in 0..CPU_WINDOWS {
        let begin = Instant::now();
        let before = cpu_time(netd)?;
        std::thread::sleep(CPU_WINDOW);
        percents.push(100.0 * (cpu_time(netd)? - before).div_duration_f64(begin.elapsed()));
    }
    wait_for_backends(&lab, lab.node(1), PEERS).context("after the measurement")?;
    let worst = percents.iter().copied().fold(0.0, f64::max);
    Ok(vec![title, Measured::median(percents, "%")?.show(), format!("{} %", number(worst))])
}

/// Forms a swarm of a manager and [`PEERS`] workers with one task each. A worker's daemon and netd are suspended once
/// its task answers, so that this host need not carry the probes between all pairs. Its kernel still answers.
fn swarm_with_suspended_peers(skep: &Path) -> Result<Lab> {
    let lab = Lab::without_daemons(&lab_options(skep, 1 + PEERS))?;
    let manager = lab.node(1);
    manager.start_daemon()?;
    let context = images::whoami_context()?;
    build_whoami(manager, &context)?;
    // With this heartbeat the leader marks no suspended worker down.
    manager.ok(&["swarm", "init", "--advertise-addr", &manager.address(), "--dispatcher-heartbeat", "10m"])?;
    create_overlay_and_clients(manager, "--constraint node.role==manager")?;
    WEB.create(manager, "--mode global --constraint node.role==worker")?;
    let token = manager.ok(&["swarm", "join-token", "--quiet", "worker"])?;
    let mut joined = 0;
    for workers in lab.nodes()[1..].chunks(PEERS_AT_ONCE) {
        in_parallel(workers, |worker| {
            worker.start_daemon()?;
            build_whoami(worker, &context)?;
            worker.ok(&["swarm", "join", "--token", &token, &format!("{}:2377", manager.address())]).map(drop)
        })?;
        joined += workers.len();
        wait_for_backends(&lab, manager, joined)?;
        workers.iter().try_for_each(Node::suspend_daemon_and_netd)?;
    }
    Ok(lab)
}

/// Waits until `count` nodes answer requests through both the mesh and the VIP of `node`.
fn wait_for_backends(lab: &Lab, node: &Node, count: usize) -> Result<()> {
    wait::until(&format!("{count} backends"), || {
        WEB.frontends(lab, &[node.number()])?.iter().try_for_each(|frontend| {
            let hosts = frontend.responding_hosts(2 * count, REQUEST_TIMEOUT)?;
            ensure!(hosts.len() == count, "{frontend} is served by {hosts:?}");
            Ok(())
        })
    })
}

fn build_whoami(node: &Node, context: &Path) -> Result<()> {
    node.ok(&["build", "--quiet", "--tag", "whoami", &context.to_string_lossy()]).map(drop)
}

pub(super) fn in_parallel(nodes: &[Node], work: impl Fn(&Node) -> Result<()> + Sync) -> Result<()> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = nodes.iter().map(|node| scope.spawn(|| work(node))).collect();
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}
