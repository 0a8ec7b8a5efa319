//! `cargo xtask nightly`: tests that take too long to run on every change. All parts run even after a failure, and a
//! final table shows each result. Each day uses different seeds.

use crate::sh::say;
use crate::{fuzz, test};
use anyhow::{Result, bail};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

const SIMULATION_SEEDS: u64 = 10_000;
const TURMOIL_SEEDS: u64 = 300;
const TURMOIL_TWICE_SEEDS: u64 = 20;
const LEADERS_KILLED: u32 = 50;
const FAILOVERS: u32 = 50;
const POWER_CUTS: u32 = 100;
const ENGINES_KILLED: u32 = 200;
/// Number of concurrent containers; each slot runs 25 in sequence.
const CONTAINERS_AT_ONCE: u32 = 200;
/// Number of storm rounds, each with six events followed by a quiet point. Takes more than ten minutes.
const STORM_ROUNDS: u32 = 100;
/// Number of nemesis rounds: every kind of fault three times.
const NEMESIS_ROUNDS: u32 = 42;
const FUZZ_SECONDS: u32 = 120;
/// Attempts per kind of attack; more than 10,000 in total.
const ATTACKS: u32 = 2_000;

/// A named part of the run.
type Part = (String, Box<dyn Fn() -> Result<()>>);

pub(crate) fn run() -> Result<()> {
    let mut lines = Vec::new();
    let mut failures = 0;
    for (name, part) in parts() {
        let started = Instant::now();
        let ended = part();
        failures += usize::from(ended.is_err());
        lines.push(line(&name, &ended, started.elapsed()));
    }
    say("nightly");
    lines.iter().for_each(|line| println!("{line}"));
    if failures > 0 {
        bail!("{failures} of {} parts failed", lines.len());
    }
    Ok(())
}

fn parts() -> Vec<Part> {
    let part = |name: String, run: Box<dyn Fn() -> Result<()>>| (name, run);
    let turmoil = |name: &str, words: &'static [&'static str], seeds: u64| {
        let first = first_seed(seeds).to_string();
        let count = seeds.to_string();
        let run = move || test::turmoil(&[words, &["--from", &first, "--seeds", &count]].concat());
        part(format!("simulated network, {seeds} seeds{name}"), Box::new(run))
    };
    let mut parts = vec![
        part(
            format!("simulation, {SIMULATION_SEEDS} seeds"),
            Box::new(|| test::simulation(first_seed(SIMULATION_SEEDS), SIMULATION_SEEDS)),
        ),
        turmoil("", &[], TURMOIL_SEEDS),
        turmoil(" twice", &["--twice"], TURMOIL_TWICE_SEEDS),
        part("simulated network, planted bugs".into(), Box::new(|| test::turmoil(&["--planted"]))),
    ];
    parts.push(part(format!("attacks on the cluster port, {ATTACKS} rounds"), Box::new(|| test::attacks(ATTACKS))));
    parts.push(part(format!("each fuzzer for {FUZZ_SECONDS} s"), Box::new(|| fuzz::run_all(None, FUZZ_SECONDS))));
    for (kind, scenario, rounds) in [
        ("clients", "kills_at_random_moments_leave_no_half_state", ENGINES_KILLED),
        ("clients", "many_containers_leave_nothing", CONTAINERS_AT_ONCE),
        ("cluster", "a_killed_leader_costs_no_write", LEADERS_KILLED),
        ("cluster", "power_cuts_of_the_only_manager_lose_no_write", POWER_CUTS),
        ("cluster", "power_cuts_of_any_manager_lose_no_write", POWER_CUTS),
        ("cluster", "power_cuts_lose_no_container_and_no_image", POWER_CUTS),
        ("cluster", "a_storm_leaves_no_difference", STORM_ROUNDS),
        ("cluster", "nemesis", NEMESIS_ROUNDS),
        ("cluster", "standby_fails_over_through_faults", FAILOVERS),
    ] {
        parts
            .push(part(format!("{scenario}, {rounds} rounds"), Box::new(move || test::rounds(kind, scenario, rounds))));
    }
    parts
}

/// Returns today's first seed, given the number of seeds used per day.
fn first_seed(seeds_a_day: u64) -> u64 {
    let days = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() / 86_400;
    days * seeds_a_day
}

fn line(name: &str, ended: &Result<()>, took: Duration) -> String {
    let word = if ended.is_ok() { "passed" } else { "FAILED" };
    let reason = ended.as_ref().err().map(|error| format!("  {error:#}")).unwrap_or_default();
    format!("{word}  {:>6.0} s  {name}{reason}", took.as_secs_f64())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_says_how_it_ended_and_why() {
        let took = Duration::from_secs(61);
        assert_eq!(line("a", &Ok(()), took), "passed      61 s  a");
        assert_eq!(line("a", &Err(anyhow::anyhow!("no")), took), "FAILED      61 s  a  no");
    }
}
