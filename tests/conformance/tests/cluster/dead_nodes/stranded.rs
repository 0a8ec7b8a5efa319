//! Tests that a node whose daemon is stopped or starved keeps its tasks, and that they keep serving.

use super::{keeps_holding, request_timeout};
use crate::everyday::common::{becomes, own, run};
use crate::swarm::{all_ready, nodes, nodes_become, on_all, running, settled};
use crate::{rounds, say};
use anyhow::{Context, Result, ensure};
use skep_conformance::{Lab, Node, wait};
use skep_lab::frontend::Frontend;
use skep_lab::traffic::Traffic;
use skep_lab::web_service::{CLIENT, WEB, create_on_overlay, create_overlay_and_clients, ensure_served_by};
use std::time::{Duration, Instant};

/// Time for one task to start on a tenth of a CPU, in an unoptimised build.
const STARVED_START_MAX: Duration = Duration::from_secs(15);

/// Each round keeps the daemon stopped for another 8 s.
pub(super) fn database_without_its_daemon(lab: &Lab, flags: &str) -> Result<()> {
    lab.form_swarm(1, &["--dispatcher-heartbeat", "2s"])?;
    on_all(lab, |node| node.build_whoami().map(drop))?;
    let manager = lab.node(1);
    let home = lab.node(3);
    create_overlay_and_clients(manager, "")?;
    // A service starts on the node that has its volume.
    run(home, "volume create data")?;
    becomes("data", || run(&own(manager), "volume ls --swarm"))?;
    WEB.create(&own(manager), &format!("--mount src=data,dst=/data {flags}"))?;
    let frontends = WEB.wait_until_served_by(lab, &[1, 2], &[3])?;
    if !flags.is_empty() {
        becomes("failover is automatic", || run(&own(manager), "service why web"))?;
    }
    settled(manager, CLIENT, 3)?;
    let before = containers(home)?;

    let traffic = Traffic::start(&frontends, Instant::now(), request_timeout());
    home.stop_daemon()?;
    nodes_become(manager, &["h1 Ready Active Leader", "h2 Ready Active", "h3 Down Active"])?;
    becomes("it may still run", || run(&own(manager), "service why web"))?;
    for _ in 0..rounds(1) {
        keeps_holding(|| ensure_served_by(lab, &frontends, &[3], request_timeout()))?;
    }
    home.start_daemon()?;
    all_ready(lab, 1)?;
    settled(manager, WEB.name, 1)?;
    settled(manager, CLIENT, 3)?;
    ensure_no_failure(traffic)?;
    ensure!(containers(home)? == before, "{}", run(home, "ps --all")?);
    Ok(())
}

/// The last machine runs 30 tasks, gets a tenth of a CPU, and has to start as many more as there are rounds.
pub(super) fn starved_node(lab: &Lab) -> Result<()> {
    lab.form_swarm(1, &[])?;
    on_all(lab, |node| node.build_whoami().map(drop))?;
    let manager = lab.node(1);
    let starved = lab.nodes().last().context("no machine")?;
    let there = format!("--constraint node.hostname=={}", starved.name());
    run(manager, "network create --driver overlay --subnet 10.20.0.0/22 back")?;
    WEB.create(manager, &format!("--replicas 30 {there}"))?;
    let mut before = settled(manager, WEB.name, 30)?;
    let frontends = [Frontend::mesh(lab, manager, WEB.port)?];
    wait::until("the mesh", || ensure_served_by(lab, &frontends, &[starved.number()], request_timeout()))?;

    let more = rounds(60);
    starved.limit_cpu_percent(Some(10))?;
    let began = Instant::now();
    create_on_overlay(manager, "more", &format!("--replicas {more} {there}"))?;
    let mut requests = 0;
    for look in 1.. {
        ensure!(began.elapsed() < STARVED_START_MAX * u32::try_from(more)?, "{}", run(manager, "service ls")?);
        frontends[0].responding_hosts(2, request_timeout()).with_context(|| format!("after {:?}", began.elapsed()))?;
        requests += 2;
        // This sleep sets the request rate. Requests and queries use the starved CPU too.
        std::thread::sleep(Duration::from_millis(500));
        if look % 20 == 0 {
            ensure!(nodes(manager)?.iter().all(|row| !row.contains(" Down ")), "{:?}", nodes(manager)?);
            if run(manager, "service ls --filter name=more --format {{.Replicas}}")? == format!("{more}/{more}") {
                break;
            }
        }
    }
    starved.limit_cpu_percent(None)?;
    say(&format!("{more} tasks started in {} s, under {requests} requests", began.elapsed().as_secs()));
    before.sort();
    let ids = |tasks: Vec<crate::swarm::Task>| tasks.into_iter().map(|task| task.id).collect::<Vec<_>>();
    ensure!(ids(running(manager, WEB.name)?) == ids(before), "{}", run(manager, "service ps web")?);
    ensure!(crate::swarm::tasks(manager, "more")?.len() == more, "{}", run(manager, "service ps --no-trunc more")?);
    Ok(())
}

fn containers(node: &Node) -> Result<String> {
    run(node, "ps --quiet --no-trunc")
}

fn ensure_no_failure(traffic: Traffic) -> Result<()> {
    let last_failure = traffic.last_failure();
    let requests = traffic.finish()?;
    ensure!(last_failure.is_none(), "a request failed after {last_failure:?}");
    say(&format!("none of {} requests failed", requests.len()));
    Ok(())
}
