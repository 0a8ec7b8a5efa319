//! Benchmarks `skep deploy`: the time from a one-line change until three replicas on three nodes serve it.

use super::network::lab;
use super::table::{Measured, plain};
use crate::images;
use crate::sh::{output, say};
use anyhow::{Result, ensure};
use skep_lab::Lab;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

const REPLICAS: usize = 3;
const ROUNDS: usize = 5;
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const LIVE_TIMEOUT: Duration = Duration::from_secs(300);
const DOCKERFILE: &str = "FROM busybox\nCOPY line /www/\n";
/// Each response is the changed line and the replica's host name.
const COMPOSE: &str = "services:
  web:
    build: .
    init: true
    command: sh -c 'echo $$(cat /www/line) $$(hostname) >/www/index.html; exec httpd -f -h /www'
    ports: [app.test:80/https, '8080:80']
    deploy: {replicas: 3, labels: {skep.https-secret: certificate}}
";
const VARIANTS: [(&str, &str); 2] = [
    ("without a health check", ""),
    ("with a health check every 5 s", "    healthcheck: {test: wget -qO- 127.0.0.1, interval: 5s}\n"),
];

pub(super) fn measure(skep: &Path) -> Result<String> {
    let lab = lab(skep, REPLICAS)?;
    lab.form_swarm(REPLICAS, &[])?;
    let manager = lab.node(1);
    manager.ok(&["import", &images::busybox_tar()?.to_string_lossy(), "busybox"])?;
    let request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=app.test -keyout -";
    let pem = manager.inside_ok(&["sh", "-ec", &format!("{request} -addext subjectAltName=DNS:app.test")])?;
    manager.ok_with_input(&["secret", "create", "certificate", "-"], &pem)?;
    let directory = manager.scratch().join("shop");
    fs::create_dir(&directory)?;
    fs::write(directory.join("Dockerfile"), DOCKERFILE)?;

    let mut rows = Vec::new();
    for (number, (title, health_check)) in VARIANTS.into_iter().enumerate() {
        say(&format!("skep deploy {title}"));
        fs::write(directory.join("compose.yaml"), format!("{COMPOSE}{health_check}"))?;
        deploy_line(&lab, &directory, &format!("{number}.first"))?;
        let rounds = (0..ROUNDS).map(|round| deploy_line(&lab, &directory, &format!("{number}.{round}")));
        let (live, ended) = rounds.collect::<Result<Vec<_>>>()?.into_iter().unzip();
        rows.push(vec![title.to_owned(), Measured::median(live, "s")?.show(), Measured::median(ended, "s")?.show()]);
    }
    Ok(plain(&["a one-line change", "served by all three replicas", "the command has ended"].map(str::to_owned), &rows))
}

/// Deploys `line`, and returns the seconds until it is live and until the command has ended.
fn deploy_line(lab: &Lab, directory: &Path, line: &str) -> Result<(f64, f64)> {
    fs::write(directory.join("line"), line)?;
    let begin = Instant::now();
    std::thread::scope(|scope| {
        let live = scope.spawn(|| wait_until_live(lab, line, begin));
        output(lab.node(1).command(&["deploy"]).current_dir(directory))?;
        let ended = begin.elapsed();
        let live = live.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        Ok((live.as_secs_f64(), ended.as_secs_f64()))
    })
}

/// Returns the time from `begin` until requests reach every replica, and all responses have `line`.
fn wait_until_live(lab: &Lab, line: &str, begin: Instant) -> Result<Duration> {
    // Through the route, these requests would be traffic by which the release is judged first.
    let url = format!("http://{}:8080/?[1-{}]", lab.node(2).address(), 3 * REPLICAS);
    loop {
        let responses = lab.outside_ok(&["curl", "-sS", "--max-time", "5", &url]);
        // Requests fail until the first release runs.
        let text = responses.as_deref().unwrap_or_default();
        let replicas: Option<BTreeSet<&str>> = text.lines().map(|response| response.strip_prefix(line)).collect();
        if replicas.is_some_and(|replicas| replicas.len() == REPLICAS) {
            return Ok(begin.elapsed());
        }
        ensure!(begin.elapsed() < LIVE_TIMEOUT, "{line} is not live: {responses:?}");
        std::thread::sleep(POLL_INTERVAL);
    }
}
