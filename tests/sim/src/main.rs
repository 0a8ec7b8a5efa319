//! Runs seeds and says which of them fail.

use anyhow::{Context, bail};
use skep_sim::{Sabotage, Workload, run, run_with};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

const USAGE: &str = "usage: skep-sim [--seeds N] [--from N] [--seed N [--show]] [--general | --databases | --recovery] \
                     [--planted] [--bug NAME]";
/// Every planted bug must show within so many seeds.
const PLANTED_SEEDS: usize = 50;

#[derive(Default)]
struct Options {
    seeds: u64,
    from: u64,
    seed: Option<u64>,
    show: bool,
    planted: bool,
    /// The only planted bug to look for, or the one to plant in a single seed.
    bug: Option<Sabotage>,
    /// The only workload to run.
    workload: Option<Workload>,
}

fn main() -> anyhow::Result<()> {
    let options = parse()?;
    if options.planted {
        return planted(options.bug);
    }
    if let Some(seed) = options.seed {
        return one(options.workload.unwrap_or(Workload::General), seed, options.bug, options.show);
    }
    let workloads = options.workload.map_or_else(|| Workload::ALL.to_vec(), |only| vec![only]);
    many(&workloads, options.from, options.seeds)
}

fn parse() -> anyhow::Result<Options> {
    let mut options = Options { seeds: 200, from: 1, ..Options::default() };
    let mut words = std::env::args().skip(1);
    while let Some(word) = words.next() {
        let mut number = || -> anyhow::Result<u64> {
            let text = words.next().with_context(|| format!("{word} needs a number\n{USAGE}"))?;
            text.parse().with_context(|| format!("{text} is not a number"))
        };
        match word.as_str() {
            "--seeds" => options.seeds = number()?,
            "--from" => options.from = number()?,
            "--seed" => options.seed = Some(number()?),
            "--show" => options.show = true,
            "--general" => options.workload = Some(Workload::General),
            "--databases" => options.workload = Some(Workload::Databases),
            "--recovery" => options.workload = Some(Workload::Recovery),
            "--planted" => options.planted = true,
            "--bug" => options.bug = Some(find_bug(&words.next().unwrap_or_default())?),
            _ => bail!("unknown word {word}\n{USAGE}"),
        }
    }
    Ok(options)
}

fn find_bug(name: &str) -> anyhow::Result<Sabotage> {
    let found = Sabotage::ALL.into_iter().find(|bug| name == format!("{bug:?}"));
    found.with_context(|| format!("no planted bug has that name; there are: {:?}", Sabotage::ALL))
}

#[allow(clippy::print_stdout, reason = "this is a program for people")]
fn one(workload: Workload, seed: u64, bug: Option<Sabotage>, show: bool) -> anyhow::Result<()> {
    let outcome = run_with(workload, seed, bug, show);
    println!("seed {seed}: managers and nodes {:?}, reached {:?}", outcome.layout, outcome.steps);
    match outcome.failure {
        None => println!("seed {seed}: passed, {} events, trace {:016x}", outcome.events, outcome.hash),
        Some(failure) => bail!("seed {seed}: {failure}"),
    }
    Ok(())
}

#[allow(clippy::print_stdout, reason = "this is a program for people")]
fn many(workloads: &[Workload], from: u64, seeds: u64) -> anyhow::Result<()> {
    let started = Instant::now();
    let next = AtomicU64::new(from);
    let events = AtomicU64::new(0);
    let failures = Mutex::new(Vec::new());
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= from + seeds {
                        return;
                    }
                    for &workload in workloads {
                        let flag = workload.flag();
                        let outcome = run_with(workload, seed, None, false);
                        events.fetch_add(outcome.events, Ordering::Relaxed);
                        if let Some(failure) = outcome.failure {
                            failures.lock().expect("no run panics while holding it").push((seed, flag, failure));
                        }
                    }
                }
            });
        }
    });
    let mut failures = failures.into_inner().expect("all threads have ended");
    failures.sort();
    for (seed, flag, failure) in &failures {
        println!("seed {seed}: {failure}\n  repeat with: skep-sim --seed {seed} {flag} --show");
    }
    let count = failures.len();
    let took = started.elapsed().as_secs_f64();
    println!("sim: {seeds} seeds, {count} failures, {} steps, {took:.1} s", events.into_inner());
    if count > 0 {
        bail!("{count} of {seeds} seeds fail");
    }
    Ok(())
}

#[allow(clippy::print_stdout, reason = "this is a program for people")]
fn planted(only: Option<Sabotage>) -> anyhow::Result<()> {
    let mut missed = Vec::new();
    for sabotage in only.map_or_else(|| Sabotage::ALL.to_vec(), |bug| vec![bug]) {
        let mut failures = (sabotage.first_seed()..)
            .take(PLANTED_SEEDS)
            .filter_map(|seed| Some((seed, run(seed, Some(sabotage), false).failure?)));
        match failures.find(|(_, failure)| sabotage.is_shown_by(failure)) {
            Some((seed, failure)) => println!("{sabotage:?}: found by seed {seed}: {failure}"),
            None => missed.push(sabotage),
        }
    }
    if !missed.is_empty() {
        bail!("not found within {PLANTED_SEEDS} seeds: {missed:?}");
    }
    Ok(())
}
