//! Tests that resource use does not grow with very many concurrent or sequential containers.

use crate::{Scenario, rounds, say};
use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use skep_conformance::{Cli, Host, leftovers, wait};
use std::collections::BTreeSet;
use std::fs;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::time::Duration;

pub(crate) const SCENARIOS: &[Scenario] = &[
    ("many_containers_leave_nothing", many_containers_leave_nothing),
    ("clients_that_stop_reading_hold_up_nobody", clients_that_stop_reading),
];

/// Number of stalled clients of each kind; more than the daemon has threads for file I/O.
const STOPPED_CLIENTS: usize = 80;

/// Number of concurrent containers in a normal run; `SKEP_TEST_ROUNDS` overrides it.
const AT_ONCE: usize = 20;
/// Number of sequential containers for each concurrent one.
const CYCLES_EACH: usize = 25;
/// One in this many containers is also started.
const STARTED: usize = 10;
/// Number of concurrent clients.
const CLIENTS: usize = 4;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// Allowed growth in file descriptors, for pooled connections.
const DESCRIPTORS_MORE_MAX: usize = 16;
/// Growth allowed for memory that allocators keep. Thousands of cycles may not need more than hundreds.
const MEMORY_MORE_KIB_MAX: u64 = 8 * 1024;

fn many_containers_leave_nothing(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    let count = rounds(AT_ONCE);
    all_at_once(host, count)?;
    // Warm up, so that one-time allocations happen before measuring.
    one_after_the_other(host, count * CYCLES_EACH / 5)?;
    let before = Held::by(host)?;
    one_after_the_other(host, count * CYCLES_EACH)?;
    let after = Held::by(host)?;
    say(&format!(
        "{count} containers at once, {} more one after the other: {before:?}, {after:?}",
        count * CYCLES_EACH
    ));
    ensure!(after.in_the_kernel == before.in_the_kernel, "{:?}\n{:?}", before.in_the_kernel, after.in_the_kernel);
    ensure!(after.descriptors <= before.descriptors + DESCRIPTORS_MORE_MAX, "descriptors");
    ensure!(after.memory_kib <= before.memory_kib + MEMORY_MORE_KIB_MAX, "memory");
    Ok(())
}

/// Models a log left open in a pager, or a log collector whose server is down.
fn clients_that_stop_reading(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    // More output than the buffers between daemon and client can hold.
    let talk = "yes 'a line of the log that nobody reads to its end' | head -n 40000";
    host.ok(&["run", "--name", "talks", "--detach", "busybox", "sh", "-c", &format!("{talk}; sleep 10000")])?;
    wait::until("the whole log", || {
        let last = host.ok(&["logs", "--tail", "40000", "talks"])?;
        ensure!(last.lines().count() == 40000, "{}", last.lines().count());
        Ok(())
    })?;
    let mut stopped = Vec::new();
    for path in ["containers/talks/logs?stdout=1", "containers/talks/logs?stdout=1&follow=1", "images/busybox/get"] {
        for number in 1..=STOPPED_CLIENTS {
            let mut client = UnixStream::connect(host.socket())?;
            client.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
            write!(client, "GET /{path} HTTP/1.1\r\nHost: docker\r\n\r\n")?;
            let mut first = [0; 512];
            client.read_exact(&mut first).with_context(|| format!("{path}: client {number} gets nothing"))?;
            stopped.push(client);
        }
    }
    host.ok(&["run", "--rm", "busybox", "true"])?;
    drop(stopped);
    host.ok(&["rm", "--force", "talks"]).map(drop)
}

/// Resources that the daemon and netd hold.
#[derive(Debug)]
struct Held {
    descriptors: usize,
    /// Anonymous memory, excluding file-backed pages.
    memory_kib: u64,
    /// Mounts, cgroups, processes, links and tables.
    in_the_kernel: usize,
}

impl Held {
    fn by(host: &Host) -> Result<Self> {
        let mut held = Self { descriptors: 0, memory_kib: 0, in_the_kernel: leftovers::find(host)?.len() };
        for pid in host.role_pids("netd")?.into_iter().chain([host.daemon_pid()]) {
            held.descriptors += fs::read_dir(format!("/proc/{pid}/fd"))?.count();
            let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
            let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).context("no RssAnon")?;
            held.memory_kib += line.trim().trim_end_matches(" kB").parse::<u64>()?;
        }
        Ok(held)
    }
}

/// Starts `count` containers at once, checks that each has its own address, and removes them.
fn all_at_once(host: &Host, count: usize) -> Result<()> {
    let ids = in_parallel(host, count, |cli, _| {
        let id = create(cli)?;
        call(cli, "POST", &format!("/containers/{id}/start"), None, 204)?;
        Ok(id)
    })?;
    let running = host.get("/containers/json")?;
    let addresses: BTreeSet<&str> = running
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|container| container["NetworkSettings"]["Networks"]["bridge"]["IPAddress"].as_str())
        .collect();
    ensure!(addresses.len() == count, "{} addresses of {count} containers", addresses.len());
    in_parallel(host, count, |cli, number| remove(cli, &ids[number])).map(drop)
}

fn one_after_the_other(host: &Host, count: usize) -> Result<()> {
    let cycle = |cli: &Cli, number: usize| {
        let id = create(cli)?;
        if number.is_multiple_of(STARTED) {
            call(cli, "POST", &format!("/containers/{id}/start"), None, 204)?;
        }
        remove(cli, &id)
    };
    in_parallel(host, count, cycle).map(drop)
}

/// Runs `work` for every number below `count`, spread over a few clients.
fn in_parallel<T: Send>(host: &Host, count: usize, work: impl Fn(&Cli, usize) -> Result<T> + Sync) -> Result<Vec<T>> {
    let share = |client: usize| (client..count).step_by(CLIENTS);
    let done = std::thread::scope(|scope| {
        let work = &work;
        let clients: Vec<_> = (0..CLIENTS)
            .map(|client| {
                let cli: Cli = (**host).clone();
                scope.spawn(move || share(client).map(|number| Ok((number, work(&cli, number)?))).collect())
            })
            .collect();
        clients.into_iter().map(|client| client.join().unwrap()).collect::<Result<Vec<Vec<(usize, T)>>>>()
    })?;
    let mut done: Vec<(usize, T)> = done.into_iter().flatten().collect();
    done.sort_by_key(|(number, _)| *number);
    Ok(done.into_iter().map(|(_, value)| value).collect())
}

fn create(cli: &Cli) -> Result<String> {
    let body = json!({ "Image": "busybox", "Cmd": ["sleep", "100000"] });
    let response: Value = serde_json::from_str(&call(cli, "POST", "/containers/create", Some(&body), 201)?)?;
    Ok(response["Id"].as_str().context("no id")?.to_owned())
}

fn remove(cli: &Cli, id: &str) -> Result<()> {
    call(cli, "DELETE", &format!("/containers/{id}?force=1"), None, 204).map(drop)
}

fn call(cli: &Cli, method: &str, path: &str, body: Option<&Value>, expect: u16) -> Result<String> {
    let (status, text) = cli.request(method, path, body, RESPONSE_TIMEOUT)?;
    ensure!(status == expect, "{method} {path}: {status} {text}");
    Ok(text)
}
