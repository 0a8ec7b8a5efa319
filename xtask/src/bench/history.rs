//! Benchmarks what the history costs, a search of kept logs beside `zstdgrep`, and a plot of 14 days.

use super::network::lab;
use super::standby::{STEP_MAX, run, shell};
use super::table::{number, plain};
use crate::sh::say;
use anyhow::{Context, Result, ensure};
use skep_lab::{Lab, Node, wait};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

const ROUNDS: usize = 5;
const IDLE_PERIOD: Duration = Duration::from_secs(60);
const TICKS_PER_SECOND: f64 = 100.0;
const HISTORY: &str = "/var/lib/skep/log-history";
/// Each node's task writes 333 MB like a web server's, of which one line in 100,000 matches.
const WRITER: &str = r#"awk 'BEGIN { for (n = 1; n <= 3000000; n++) printf "10.0.%3d.%3d GET /shop/items/%9d 200 %5d ms user=%9d agent=Mozilla/5.0 (X11; Linux) %s\n", rand() * 255, rand() * 255, rand() * 1e9, rand() * 900, rand() * 1e9, n % 100000 ? "status=served" : "status=needle" }'; touch /done; exec sleep 100000"#;
const MATCHES: usize = 90;
/// The layout of a usage file: the records of the minutes, and then those of the quarters of an hour.
const RECORD_BYTES: usize = 64;
const MINUTES: usize = 2880;
const QUARTERS: usize = 1344;

pub(super) fn measure(skep: &Path) -> Result<String> {
    let mut rows = measure_cost(skep)?;
    let lab = lab(skep, 3)?;
    lab.form_swarm(1, &[])?;
    rows.extend(measure_search(&lab)?);
    rows.push(("a plot of 14 days from three nodes", format!("{} ms", number(measure_plot(&lab)? * 1000.0))));
    let rows = Vec::from_iter(rows.into_iter().map(|(title, figure)| vec![title.to_owned(), figure]));
    Ok(plain(&["scenario", "result"].map(str::to_owned), &rows))
}

/// Measures the whole daemon, because the recording cannot be turned off.
fn measure_cost(skep: &Path) -> Result<Vec<(&'static str, String)>> {
    say("100 idle tasks");
    let lab = lab(skep, 1)?;
    lab.form_swarm(1, &[])?;
    let node = lab.node(1);
    import_busybox(node)?;
    for stack in 0..20 {
        let name = format!("--name s{stack}_web --label com.docker.stack.namespace=s{stack}");
        run(node, &format!("service create -d {name} --replicas 5 busybox sleep 100000"))?;
    }
    wait::within(STEP_MAX, "100 tasks", || {
        ensure!(run(node, "ps -q")?.lines().count() == 100, "fewer run");
        Ok(())
    })?;
    let daemon = daemon_pid(node)?;
    std::thread::sleep(IDLE_PERIOD / 2);
    let before = busy_seconds(daemon)?;
    std::thread::sleep(IDLE_PERIOD);
    let share = (busy_seconds(daemon)? - before) / IDLE_PERIOD.as_secs_f64();
    Ok(vec![
        (
            "CPU of the whole daemon, on a manager with 100 idle tasks in 20 stacks",
            format!("{} % of a core", number(share * 100.0)),
        ),
        ("its anonymous memory", format!("{} MiB", number(anonymous_mib(daemon)?))),
    ])
}

fn measure_search(lab: &Lab) -> Result<Vec<(&'static str, String)>> {
    say("1 GB of logs");
    lab.nodes().iter().try_for_each(import_busybox)?;
    let manager = lab.node(1);
    let create = "service create -d --name web --mode global --init --log-opt max-size=2g busybox sh -c";
    manager.ok(&[Vec::from_iter(create.split(' ')), vec![WRITER]].concat())?;
    for node in lab.nodes() {
        wait::within(STEP_MAX, "the last line", || run(node, &format!("exec {} ls /done", run(node, "ps -q")?)))?;
    }
    run(manager, "swarm update --task-history-limit 0")?;
    run(manager, "service update -d --args true --restart-condition none --update-parallelism 0 web")?;
    for node in lab.nodes() {
        let is_compressed = format!("ls {HISTORY}/*/*.zst; test -z \"$(find {HISTORY} -path '*/new/*')\"");
        wait::within(STEP_MAX, "the compression", || shell(node, &is_compressed))?;
    }
    let zstdgrep = median_seconds(|| {
        let search = format!("cat {HISTORY}/*/*.zst | zstdgrep needle");
        let searches = lab.nodes().iter().map(|node| node.spawn_inside(&["sh", "-c", &search]));
        let mut lines = 0;
        for search in searches.collect::<Result<Vec<_>>>()? {
            lines += String::from_utf8(search.wait_with_output()?.stdout)?.lines().count();
        }
        ensure!(lines == MATCHES, "zstdgrep has found {lines} lines");
        Ok(())
    })?;
    let (seconds, growth_mib) = with_memory_growth(daemon_pid(manager)?, || {
        median_seconds(|| {
            let lines = run(manager, "service logs --grep needle web")?.lines().count();
            ensure!(lines == MATCHES, "skep has found {lines} lines");
            Ok(())
        })
    })?;
    Ok(vec![
        ("`--grep` over 1 GB of logs on three nodes", format!("{} s", number(seconds))),
        ("`zstdgrep` on the same files, on all nodes at once", format!("{} s", number(zstdgrep))),
        ("growth of the manager's memory during the search", format!("{} MiB", number(growth_mib))),
    ])
}

fn measure_plot(lab: &Lab) -> Result<f64> {
    let manager = lab.node(1);
    let id = run(manager, "service inspect --format {{.ID}} web")?;
    let now = chrono::Utc::now().timestamp().unsigned_abs();
    let mut content = vec![0; (MINUTES + QUARTERS) * RECORD_BYTES];
    for period in (now / 900 - QUARTERS as u64)..(now / 900) {
        let figures = [(period as f64).sin().abs() * 1e6; 7].map(f64::to_le_bytes);
        let record = [period.to_le_bytes()].into_iter().chain(figures).flatten();
        let offset = (MINUTES + period as usize % QUARTERS) * RECORD_BYTES;
        content.splice(offset..offset + RECORD_BYTES, record);
    }
    for node in lab.nodes() {
        let file = node.scratch().join("usage");
        std::fs::write(&file, &content)?;
        shell(node, &format!("cp {} /var/lib/skep/usage-history/{}", file.display(), id.trim()))?;
    }
    median_seconds(|| {
        let history = manager.get(&format!("/services/web/usage?since={}", now - 14 * 24 * 3600))?;
        let periods = history["Periods"].as_array().map_or(0, Vec::len);
        ensure!(periods >= QUARTERS - 1, "the plot has {periods} periods");
        Ok(())
    })
}

fn import_busybox(node: &Node) -> Result<()> {
    run(node, &format!("import {} busybox", crate::images::busybox_tar()?.display())).map(drop)
}

fn median_seconds(mut work: impl FnMut() -> Result<()>) -> Result<f64> {
    let mut times = Vec::new();
    for _ in 0..ROUNDS {
        let began = Instant::now();
        work()?;
        times.push(began.elapsed());
    }
    times.sort();
    Ok(times[ROUNDS / 2].as_secs_f64())
}

fn with_memory_growth<T>(pid: u32, work: impl FnOnce() -> Result<T>) -> Result<(T, f64)> {
    let before = anonymous_mib(pid)?;
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let sampler = scope.spawn(|| {
            let mut most = before;
            while !is_done.load(Ordering::Relaxed) {
                most = most.max(anonymous_mib(pid)?);
                std::thread::sleep(Duration::from_millis(20));
            }
            anyhow::Ok(most)
        });
        let result = work();
        is_done.store(true, Ordering::Relaxed);
        let most = sampler.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        Ok((result?, most - before))
    })
}

fn daemon_pid(node: &Node) -> Result<u32> {
    node.role_pids("daemon")?.first().copied().context("no daemon runs")
}

fn busy_seconds(pid: u32) -> Result<f64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
    // The user and system times are the 12th and 13th fields after the name.
    let fields = stat.rsplit(") ").next().unwrap_or_default().split(' ');
    Ok(fields.skip(11).take(2).map(str::parse::<f64>).sum::<Result<f64, _>>()? / TICKS_PER_SECOND)
}

fn anonymous_mib(pid: u32) -> Result<f64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).context("no RssAnon")?;
    Ok(line.trim_end_matches("kB").trim().parse::<f64>()? / 1024.0)
}
