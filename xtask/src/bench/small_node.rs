//! Benchmarks a manager with 1 GiB: a site beside a hungry build, and the daemon's memory over many deploys.

use super::network::lab_options;
use super::proxy::start_app;
use super::table::{number, plain};
use crate::images;
use crate::sh::{output, say};
use anyhow::{Context, Result};
use skep_lab::{Lab, Node, hungry_build, wait};
use std::fs;
use std::path::Path;

const BUILDS: usize = 5;
const MEASURED_DEPLOYS: [usize; 5] = [1, 100, 250, 500, 1000];
const COMPOSE: &str = "services:
  web:
    build: .
    command: sleep 100000
    stop_signal: SIGKILL
    deploy: {update_config: {monitor: 1ms}}
";

pub(super) fn measure(skep: &Path) -> Result<String> {
    let lab = Lab::up_small(&lab_options(skep, 1))?;
    let node = lab.node(1);
    start_app(&lab)?;
    node.ok(&["import", &images::busybox_tar()?.to_string_lossy(), "busybox"])?;
    let mut rows = vec![measure_site_beside_builds(&lab, node)?];
    rows.extend(measure_deploys(node)?);
    Ok(plain(&["on a manager with 1 GiB", "skep"].map(str::to_owned), &rows))
}

fn measure_site_beside_builds(lab: &Lab, node: &Node) -> Result<Vec<String>> {
    let place = format!("app.test:443:{}", node.address());
    let request = ["curl", "-fsk", "--noproxy", "*", "--resolve", &place, "https://app.test/"];
    wait::until("the site", || lab.outside_ok(&request))?;
    let responses = hungry_build::request_during(lab, node, || (0..BUILDS).try_for_each(|_| hungry_build::run(node)))?;
    let [most, all] = [99, 100].map(|percent| number(responses.percentile_ms(percent)));
    let count = responses.times_ms.len();
    let result = format!("{} of {count} failed; 99 % within {most} ms, all within {all} ms", responses.failed);
    say(&result);
    Ok(vec!["requests while a build takes all CPU and memory".to_owned(), result])
}

fn measure_deploys(node: &Node) -> Result<Vec<Vec<String>>> {
    let directory = node.scratch().join("shop");
    fs::create_dir(&directory)?;
    fs::write(directory.join("Dockerfile"), "FROM busybox\nCOPY line /\n")?;
    fs::write(directory.join("compose.yaml"), COMPOSE)?;
    let mut rows = Vec::new();
    let mut deploys = 0;
    for goal in MEASURED_DEPLOYS {
        while deploys < goal {
            deploys += 1;
            fs::write(directory.join("line"), deploys.to_string())?;
            output(node.command(&["deploy"]).current_dir(&directory))?;
        }
        let memory =
            format!("{} MiB, {} of them anonymous", daemon_mib(node, "VmRSS:")?, daemon_mib(node, "RssAnon:")?);
        let raft_mib = node.inside_ok(&["sh", "-ec", "du -sm /var/lib/skep/swarm/raft | cut -f 1"])?;
        let row =
            vec![format!("the daemon's RSS after deploy {deploys}"), format!("{memory}; Raft files: {raft_mib} MiB")];
        say(&row.join(": "));
        rows.push(row);
    }
    Ok(rows)
}

fn daemon_mib(node: &Node, field: &str) -> Result<String> {
    let pid = *node.role_pids("daemon")?.first().context("no daemon runs")?;
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let size = status.lines().find_map(|line| line.strip_prefix(field)).context("the daemon has ended")?;
    Ok(number(size.trim_end_matches("kB").trim().parse::<f64>()? / 1024.0))
}
