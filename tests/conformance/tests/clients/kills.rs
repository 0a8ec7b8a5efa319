//! Kills the daemon with SIGKILL at random moments during operations that write to disk, and checks that a restarted
//! daemon finds no partial state.

mod audit;

use crate::images::start_registry;
use crate::{Scenario, rounds, say};
use anyhow::{Context, Result, ensure};
use skep_conformance::client::success;
use skep_conformance::{Cli, Host, leftovers, wait};
use std::collections::BTreeMap;
use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

pub(crate) const SCENARIOS: &[Scenario] =
    &[("kills_at_random_moments_leave_no_half_state", kills_at_random_moments_leave_no_half_state)];

/// Rounds in a normal run; `SKEP_TEST_ROUNDS` asks for more.
const ROUNDS: usize = 6;
/// Number of concurrent clients; more than one, so that their work overlaps.
const CLIENTS: u64 = 3;
/// Maximum delay between starting the clients and killing the daemon.
const MOMENT_MS_MAX: u64 = 900;
const PULLED: &str = "127.0.0.1:5000/pulled:1";
/// Made before the first round, and not touched by any client.
const KEPT: &str = "kept";

/// A seeded pseudo-random number generator.
struct SeededRng(u64);

impl SeededRng {
    fn below(&mut self, end: u64) -> u64 {
        // splitmix64, so that adjacent seeds give unrelated sequences.
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut word = self.0;
        word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (word ^ (word >> 31)) % end
    }
}

/// What a client knows about a container: present, removed, or unknown because the request got no response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ExpectedState {
    Present,
    Gone,
    Unsure,
}

fn kills_at_random_moments_leave_no_half_state(host: &mut Host) -> Result<()> {
    let seed = std::env::var("SKEP_TEST_SEED").ok().and_then(|text| text.parse().ok()).unwrap_or(1);
    let _registry = start_registry(host, 5000, "")?;
    host.import_busybox()?;
    prepare(host)?;
    let count = rounds(ROUNDS);
    let mut known = 0;
    for round in 0..count as u64 {
        let round_seed = seed + round;
        let outcome = killed_once(host, round_seed);
        known +=
            outcome.with_context(|| format!("SKEP_TEST_SEED={round_seed} SKEP_TEST_ROUNDS=1 repeats the clients"))?;
    }
    say(&format!("{count} kills of an engine, {known} acknowledged containers were as told"));
    // Nothing may still hold unused resources.
    let ids = host.ok(&["ps", "-aq"])?;
    for id in ids.lines() {
        host.ok(&["rm", "-f", id])?;
    }
    host.ok(&["system", "prune", "-a", "-f", "--volumes"])?;
    host.ok(&["builder", "prune", "-a", "-f"])?;
    audit::nothing_is_left(host)?;
    host.stop_daemon()?;
    wait::until("the processes to end", || leftovers::none(host))
}

/// Creates an image to pull and build from, and one that no client touches.
fn prepare(host: &Host) -> Result<()> {
    let context = host.scratch().join("context");
    fs::create_dir_all(&context)?;
    fs::write(context.join("file"), vec![b'x'; 2_000_000])?;
    fs::write(
        context.join("Dockerfile.pulled"),
        "FROM busybox\nRUN head -c 6000000 /dev/urandom > /large\nRUN echo 1 > /one\n",
    )?;
    fs::write(
        context.join("Dockerfile"),
        "FROM busybox\nARG N\nCOPY file /file\nRUN --mount=type=cache,target=/c echo $N > /c/n && cp /c/n /n\nRUN cat /file /file > /more\n",
    )?;
    let path = context.to_string_lossy().into_owned();
    let dockerfile = context.join("Dockerfile.pulled").to_string_lossy().into_owned();
    host.ok(&["build", "-t", PULLED, "-f", &dockerfile, &path])?;
    host.ok(&["push", PULLED])?;
    host.ok(&["save", "-o", &archive(&path), PULLED])?;
    host.ok(&["rmi", PULLED])?;
    host.ok(&["create", "--name", KEPT, "--label", "keep", "-v", "/anonymous", "busybox", "echo", KEPT]).map(drop)
}

/// The image to pull as an archive to load, beside the context to build from.
fn archive(context: &str) -> String {
    format!("{context}.tar")
}

/// Runs clients, kills the daemon while they work, restarts it and checks all state.
fn killed_once(host: &mut Host, seed: u64) -> Result<usize> {
    let stop = AtomicBool::new(false);
    let mut dice = SeededRng(seed);
    let moment = Duration::from_millis(dice.below(MOMENT_MS_MAX));
    let cli: Cli = (**host).clone();
    let context = host.scratch().join("context").to_string_lossy().into_owned();
    let known = std::thread::scope(|scope| -> Result<BTreeMap<String, ExpectedState>> {
        let clients: Vec<_> = (0..CLIENTS)
            .map(|number| {
                let cli = &cli;
                let context = &context;
                let stop = &stop;
                let dice = SeededRng(seed ^ (number << 32));
                scope.spawn(move || client(cli, context, &format!("s{seed}c{number}"), dice, stop))
            })
            .collect();
        // The sleep is deliberate: the kill must hit an arbitrary operation.
        std::thread::sleep(moment);
        let killed = host.kill_daemon();
        stop.store(true, Ordering::Relaxed);
        let mut known = BTreeMap::new();
        for client in clients {
            known.extend(client.join().map_err(|_| anyhow::anyhow!("a client panicked"))?);
        }
        killed.map(|()| known)
    })?;
    host.start_daemon()?;
    let names = host.ok(&["ps", "-a", "--format", "{{.Names}}"])?;
    let exists = |name: &str| names.lines().any(|line| line == name);
    ensure!(exists(KEPT), "{KEPT} is gone");
    for (name, known) in &known {
        ensure!(*known != ExpectedState::Present || exists(name), "{name} was acknowledged and is gone");
        ensure!(*known != ExpectedState::Gone || !exists(name), "{name} was removed and is there");
    }
    audit::whole(host)?;
    ensure!(host.ok(&["start", "-a", KEPT])? == KEPT);
    ensure!(host.ok(&["run", "--rm", "busybox", "echo", "works"])? == "works");
    Ok(known.values().filter(|known| **known != ExpectedState::Unsure).count())
}

/// Runs client commands one after another until the daemon is gone.
fn client(
    cli: &Cli,
    context: &str,
    prefix: &str,
    mut dice: SeededRng,
    stop: &AtomicBool,
) -> BTreeMap<String, ExpectedState> {
    let mut known = BTreeMap::new();
    let say = |args: &[&str]| cli.command(args).output().is_ok_and(|output| success(&output).is_ok());
    for number in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let name = format!("{prefix}n{number}");
        let present: Vec<String> = known
            .iter()
            .filter(|(_, known)| **known == ExpectedState::Present)
            .map(|(name, _): (&String, _)| name.clone())
            .collect();
        let some = present.get(dice.below(present.len().max(1) as u64) as usize).cloned().unwrap_or_default();
        match dice.below(11) {
            0 => drop(say(&["pull", "-q", PULLED])),
            1 => drop(say(&["build", "-q", "-t", &name, "--build-arg", &format!("N={name}"), context])),
            2 => {
                say(&["container", "prune", "-f", "--filter", "label!=keep"]);
                say(&["image", "prune", "-f"]);
                say(&["builder", "prune", "-f"]);
            }
            3 => drop(say(&["rmi", "-f", PULLED])),
            4 | 5 if !some.is_empty() => {
                known.insert(some.clone(), ExpectedState::Unsure);
                if say(&["rm", "-f", "-v", &some]) {
                    known.insert(some, ExpectedState::Gone);
                }
            }
            6 if !some.is_empty() => drop(say(&["exec", &some, "touch", "/touched"])),
            10 => drop(say(&["load", "-q", "-i", &archive(context)])),
            7 => drop(say(&["create", "--name", &name, "busybox", "true"])),
            8 => {
                known.insert(name.clone(), ExpectedState::Unsure);
                let create = ["create", "--name", &name, "--label", "keep", "-v", "/data", "busybox", "sleep", "1000"];
                if say(&create) {
                    known.insert(name, ExpectedState::Present);
                }
            }
            _ => {
                known.insert(name.clone(), ExpectedState::Unsure);
                let run = ["run", "-d", "--name", &name, "--label", "keep", "-v", "/data", "busybox", "sleep", "1000"];
                if say(&run) {
                    known.insert(name, ExpectedState::Present);
                }
            }
        }
    }
    known
}
