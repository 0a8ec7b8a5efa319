//! Benchmarks a cluster of managers: write latency, write throughput, and leader failover time.
//!
//! Each client keeps its connection. The image has no digest, so a follower first asks the leader whether a node has
//! built it. The 16 clients write three times for four seconds, all to the leader. Docker's failover is measured fewer
//! times, because each round takes 10 to 25 seconds.
//!
//! A new service takes one Raft entry, for which sled writes its pages and then syncs the file. A removal takes two:
//! the request, and the deletion once no task is left, for which the next request waits. According to `perf`, half of
//! the CPU time of a removal is in the kernel, and the daemon's threads switch 55 times.

use super::api::Api;
use super::engine::Engine;
use super::machines::Machines;
use super::table::{Column, Line, Measured};
use super::writer::Writer;
use crate::sh::say;
use anyhow::{Context, Result, bail, ensure};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

pub(crate) const LINES: [Line; 8] = [
    line("create", "one create after another, 1 manager"),
    line("list", "`GET /services` with 600 services"),
    line("remove", "one removal after another, 1 manager"),
    line("leader", "write through the leader, 3 managers"),
    line("follower", "write through a follower, 3 managers"),
    line("one", "16 clients create, 1 manager"),
    line("three", "16 clients create, 3 managers"),
    line("failover", "leader killed: until the next write is accepted"),
];

const fn line(name: &'static str, title: &'static str) -> Line {
    Line { name, title }
}

const MANAGERS: usize = 3;
const CLIENTS: usize = 16;
const WRITES: usize = 300;
const LISTED_SERVICES: usize = 600;
const LISTS: usize = 30;
const WRITES_TO_WARM_UP: usize = 20;
const RATE_WINDOW: Duration = Duration::from_secs(4);
const RATES: usize = 3;
const FAILOVERS: usize = 11;
/// Number of failovers measured for Docker. Kept low because each of its elections takes 10 to 25 seconds.
const FAILOVERS_OF_DOCKER: usize = 5;
const FAILOVER_MAX: Duration = Duration::from_secs(120);
const RETRY: Duration = Duration::from_millis(5);

/// Counter that gives each write a unique name.
static NEXT: AtomicU64 = AtomicU64::new(0);

/// Measures one engine. A failed measurement is reported and omitted.
pub(crate) fn measure(engine: &dyn Engine, cli: &Path) -> Result<Column> {
    let mut values = Vec::new();
    let mut machines = Machines::up(engine, cli, MANAGERS)?;
    machines.found()?;
    let mut take = |name: &'static str, measured: Result<Measured>| match measured {
        Ok(measured) => {
            println!("    {name}: {}", measured.show());
            values.push((name, measured));
        }
        Err(reason) => println!("    {name}: failed: {reason:#}"),
    };
    say(&format!("{}: one manager", engine.label()));
    take("create", latency(&machines, 0));
    let names: Vec<String> = (0..LISTED_SERVICES).map(|_| fresh_name()).collect();
    let mut api = machines.api(0)?;
    names.iter().try_for_each(|name| api.create_idle_service(name))?;
    take("list", time_requests(&mut api, "GET", (0..LISTS).map(|_| "/services".to_owned())));
    take("remove", time_requests(&mut api, "DELETE", names.iter().map(|name| format!("/services/{name}"))));
    take("one", rate(&machines, 0));
    machines.join_all()?;
    say(&format!("{}: three managers", engine.label()));
    let leader = machines.leader()?;
    take("leader", latency(&machines, leader));
    take("follower", latency(&machines, (leader + 1) % MANAGERS));
    take("three", rate(&machines, leader));
    say(&format!("{}: leaders are killed", engine.label()));
    let rounds = if engine.label() == "skep" { FAILOVERS } else { FAILOVERS_OF_DOCKER };
    take("failover", failover(&mut machines, rounds));
    Ok(Column { label: engine.label(), values })
}

fn fresh_name() -> String {
    format!("w{}", NEXT.fetch_add(1, Ordering::Relaxed))
}

/// Measures the latency of sequential writes.
fn latency(machines: &Machines<'_>, number: usize) -> Result<Measured> {
    let mut api = machines.api(number)?;
    let mut values = Vec::new();
    for count in 0..WRITES_TO_WARM_UP + WRITES {
        let name = fresh_name();
        let begin = Instant::now();
        api.create_idle_service(&name)?;
        if count >= WRITES_TO_WARM_UP {
            values.push(begin.elapsed().as_secs_f64() * 1000.0);
        }
    }
    clear(machines, number)?;
    Measured::median(values, "ms")
}

fn time_requests(api: &mut Api, method: &str, paths: impl Iterator<Item = String>) -> Result<Measured> {
    let mut values = Vec::new();
    for path in paths {
        let begin = Instant::now();
        let (status, _) = api.call(method, &path, None)?;
        values.push(begin.elapsed().as_secs_f64() * 1000.0);
        ensure!(status == 200, "{method} {path}: {status}");
    }
    Measured::median(values, "ms")
}

fn rate(machines: &Machines<'_>, number: usize) -> Result<Measured> {
    let rates: Result<Vec<f64>> = (0..RATES).map(|_| one_rate(machines, number)).collect();
    Measured::median(rates?, "/s")
}

/// Measures writes per second from concurrent clients.
fn one_rate(machines: &Machines<'_>, number: usize) -> Result<f64> {
    let begin = Instant::now();
    let client = || -> Result<u64> {
        let mut writer = Writer::connect(&machines.socket(number))?;
        let mut count = 0;
        while begin.elapsed() < RATE_WINDOW {
            writer.create_idle_service(&fresh_name())?;
            count += 1;
        }
        Ok(count)
    };
    let counts = in_parallel(|_| client())?;
    let rate = counts.iter().sum::<u64>() as f64 / begin.elapsed().as_secs_f64();
    clear(machines, number)?;
    Ok(rate)
}

/// Runs `work` for all clients concurrently.
fn in_parallel<T: Send>(work: impl Fn(usize) -> Result<T> + Sync) -> Result<Vec<T>> {
    std::thread::scope(|scope| {
        let work = &work;
        let clients: Vec<_> = (0..CLIENTS).map(|client| scope.spawn(move || work(client))).collect();
        let ended = clients.into_iter().map(|client| match client.join() {
            Ok(outcome) => outcome,
            Err(panic) => std::panic::resume_unwind(panic),
        });
        ended.collect()
    })
}

/// Removes all services, so that every measurement starts from the same store.
fn clear(machines: &Machines<'_>, number: usize) -> Result<()> {
    let services = machines.api(number)?.get("/services")?;
    let ids: Vec<&str> =
        services.as_array().into_iter().flatten().filter_map(|service| service["ID"].as_str()).collect();
    in_parallel(|client| {
        let mut api = machines.api(number)?;
        for id in ids.iter().skip(client).step_by(CLIENTS) {
            let (status, _) = api.call("DELETE", &format!("/services/{id}"), None)?;
            ensure!(status == 200, "removing a service: {status}");
        }
        Ok(())
    })
    .map(drop)
}

/// Measures failover time by repeatedly killing the leader while continuously sending writes to a surviving manager.
fn failover(machines: &mut Machines<'_>, rounds: usize) -> Result<Measured> {
    let mut gaps = Vec::new();
    for _ in 0..rounds {
        let victim = machines.leader()?;
        let mut survivor = machines.api((victim + 1) % MANAGERS)?;
        survivor.create_idle_service(&fresh_name()).context("a write before the leader is killed")?;
        let begin = Instant::now();
        machines.kill_daemon(victim)?;
        until_written(&mut survivor, begin)?;
        gaps.push(begin.elapsed().as_secs_f64());
        machines.start_daemon(victim)?;
        machines.wait_for_managers()?;
    }
    let worst = gaps.iter().copied().fold(0.0, f64::max);
    println!("    worst of {rounds}: {worst:.2} s");
    Measured::median(gaps, "s")
}

fn until_written(survivor: &mut Api, begin: Instant) -> Result<()> {
    loop {
        match survivor.create_idle_service(&fresh_name()) {
            Ok(()) => return Ok(()),
            Err(reason) if begin.elapsed() > FAILOVER_MAX => bail!("no write was accepted: {reason:#}"),
            Err(_) => std::thread::sleep(RETRY),
        }
    }
}
