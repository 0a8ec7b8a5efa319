//! Releases whose tasks run, and answer some requests with 500.

use super::Project;
use crate::everyday::common::{form, holds};
use crate::swarm::leader;
use crate::{rounds, say};
use anyhow::{Context, Result, ensure};
use skep_conformance::{Lab, Node, wait};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};

const COMPOSE: &str = r"
services:
  web:
    build: .
    init: true
    command: sh -c 'echo ${TENTHS:-0} ${VERSION:-1} >/failing; exec httpd -f -h /www'
    ports: [site.test:80/https]
    x-skep: {https-plain: only, request-watch: '${WATCH:-}'}
    deploy: {replicas: 3}
";
const DOCKERFILE: &str = "FROM busybox\nCOPY pay /www/cgi-bin/pay\nRUN chmod +x /www/cgi-bin/pay\n";
/// Fails if the digit in the query is below the release's `TENTHS`.
const SCRIPT: &str = r#"#!/bin/sh
read tenths version </failing
status='200 OK'
[ "$QUERY_STRING" -lt "$tenths" ] && status='500 Internal Server Error'
printf 'Status: %s\r\n\r\n' "$status"
"#;
const FILES: &[(&str, &str)] = &[("compose.yaml", COMPOSE), ("Dockerfile", DOCKERFILE), ("pay", SCRIPT)];
const REQUEST_INTERVAL: Duration = Duration::from_millis(50);
/// On a busy host, one connection can fall below the four requests a second for which an update waits.
const CONNECTIONS: u32 = 7;
const ROLLED_BACK: &[&str] = &[" requests; release ", "failing paths: /cgi-bin/pay)"];

pub(super) fn failing_releases(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let project = Project::new(lab.node(1), FILES)?;
    project.succeeds("deploy", &[])?;
    project.write(".env", "VERSION=2")?;
    let began = Instant::now();
    project.succeeds("deploy", &["too few requests"])?;
    say(&format!("a release without traffic: {:.1?}", began.elapsed()));

    let responses = start_traffic(lab, lab.node(1))?;
    let mut times = Vec::new();
    for round in 0..rounds(1) {
        project.write(".env", &format!("TENTHS=3\nVERSION=bad{round}"))?;
        let began = Instant::now();
        project.fails("deploy", ROLLED_BACK)?;
        let last_failure = responses.try_iter().filter(|response| !response.is_ok).last().context("no failure")?;
        times.push(last_failure.at - began);
        await_successes(&responses)?;
    }
    times.sort();
    say(&format!("from the start of a deploy to its last failed request: {times:.1?}"));

    project.write(".env", "VERSION=3")?;
    project.succeeds("deploy", &[])?;
    holds(responses.try_iter().all(|response| response.is_ok))
}

/// One replica, with requests that arrive at a follower.
pub(super) fn on_three_managers(lab: &Lab) -> Result<()> {
    form(lab, 3)?;
    let first = leader(lab, lab.node(1))?;
    let follower = lab.nodes().iter().find(|node| node.number() != first.number()).context("no follower")?;
    follower.import_busybox()?;
    let project = Project::new(follower, FILES)?;
    project.write("compose.yaml", &COMPOSE.replace("replicas: 3", "replicas: 1"))?;
    project.succeeds("deploy", &[])?;
    let responses = start_traffic(lab, follower)?;

    project.write(".env", "TENTHS=3")?;
    std::thread::scope(|scope| {
        let deploy = scope.spawn(|| project.fails("deploy", ROLLED_BACK));
        wait::until("a failed request", || holds(responses.try_iter().any(|response| !response.is_ok)))?;
        project.succeeds("service scale -d shop_web=2", &[])?;
        first.kill_daemon()?;
        first.start_daemon()?;
        deploy.join().unwrap()
    })?;

    project.write(".env", "TENTHS=3\nWATCH=soon")?;
    project.fails("deploy", &["request-watch"])?;
    project.write(".env", "TENTHS=3\nWATCH=off")?;
    project.succeeds("deploy", &[])?;
    // Both versions fail as often.
    project.write(".env", "TENTHS=3\nVERSION=2")?;
    project.succeeds("deploy", &[])?;

    let stop_first = "replicas: 1, update_config: {order: stop-first}";
    project.write("compose.yaml", &COMPOSE.replace("replicas: 3", stop_first))?;
    project.write(".env", "TENTHS=10")?;
    project.succeeds("deploy", &["it is not rolled back, because the service is stop-first"]).map(drop)
}

struct Response {
    at: Instant,
    is_ok: bool,
}

/// Sends 20 requests a second from one address, until the result is dropped.
fn start_traffic(lab: &Lab, node: &Node) -> Result<Receiver<Response>> {
    let (sender, responses) = mpsc::channel();
    let began = Instant::now();
    for connection in 0..CONNECTIONS {
        let (sender, address) = (sender.clone(), node.address());
        lab.thread_outside(move || {
            for number in (0_u32..).map(|round| round * CONNECTIONS + connection) {
                std::thread::sleep((REQUEST_INTERVAL * number).saturating_sub(began.elapsed()));
                let is_ok = request(&address, number * 3 % 10).is_ok();
                if sender.send(Response { at: Instant::now(), is_ok }).is_err() {
                    break;
                }
            }
            anyhow::Ok(())
        })?;
    }
    wait::until("the first responses", || await_successes(&responses))?;
    Ok(responses)
}

/// Checks that the next two seconds of requests succeed.
fn await_successes(responses: &Receiver<Response>) -> Result<()> {
    responses.try_iter().for_each(drop);
    ensure!(responses.iter().take(40).all(|response| response.is_ok), "a request has failed");
    Ok(())
}

fn request(address: &str, digit: u32) -> Result<()> {
    let mut stream = TcpStream::connect((address, 80))?;
    stream.set_read_timeout(Some(Duration::from_secs(10)))?;
    let request = format!("GET /cgi-bin/pay?{digit} HTTP/1.1\r\nHost: site.test\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes())?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    holds(response.starts_with("HTTP/1.1 200"))
}
