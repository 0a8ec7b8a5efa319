//! The simulation as a test: old failures, fresh seeds, planted bugs, determinism.

use skep_sim::{Outcome, Sabotage, Step, Workload, run, run_with};
use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Every planted bug must be detected within this many seeds.
const SEEDS: usize = 50;
/// Few, at a second each unoptimised; `cargo xtask sim` runs hundreds.
const FRESH_SEEDS: u64 = 10;

/// Runs jobs on all cores and returns their failures.
fn on_all_cores<T: Sync>(jobs: &[T], job: impl Fn(&T) -> Option<String> + Sync) -> Vec<String> {
    let next = AtomicUsize::new(0);
    let failures = Mutex::new(Vec::new());
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while let Some(one) = jobs.get(next.fetch_add(1, Ordering::Relaxed)) {
                    failures.lock().expect("no run panics while holding it").extend(job(one));
                }
            });
        }
    });
    failures.into_inner().expect("all threads have ended")
}

/// Runs seeds that must all pass.
fn run_seeds(workload: Workload, seeds: impl IntoIterator<Item = u64>) -> Vec<Outcome> {
    let outcomes = Mutex::new(Vec::new());
    let failures = on_all_cores(&Vec::from_iter(seeds), |seed| {
        let outcome = run_with(workload, *seed, None, false);
        let failure = outcome.failure.clone();
        outcomes.lock().expect("no run panics while holding it").push(outcome);
        let command = format!("cargo run --release -p skep-sim -- --seed {seed} {} --show", workload.flag());
        Some(format!("seed {seed}: {}; repeat with: {command}", failure?))
    });
    assert_eq!(failures, Vec::<String>::new());
    outcomes.into_inner().expect("all threads have ended")
}

fn assert_reached(outcomes: &[Outcome], steps: &[Step]) {
    let missed: Vec<_> = steps.iter().filter(|step| outcomes.iter().all(|run| !run.steps.contains(step))).collect();
    assert!(missed.is_empty(), "no seed reaches {missed:?}");
}

#[test]
fn old_failures_stay_fixed() {
    let lines = include_str!("../regressions.txt").lines().filter(|line| !line.starts_with('#'));
    let seeds: Vec<u64> = lines.filter_map(|line| line.split_whitespace().next()?.parse().ok()).collect();
    assert!(!seeds.is_empty());
    for workload in Workload::ALL {
        run_seeds(workload, seeds.clone());
    }
}

#[test]
fn fresh_seeds_pass() {
    run_seeds(Workload::General, 1000..1000 + FRESH_SEEDS);
}

#[test]
fn databases_lose_no_row() {
    let outcomes = run_seeds(Workload::Databases, 1..=8);
    assert_reached(&outcomes, &[Step::StandbyRound]);
}

#[test]
fn databases_survive_restores_in_every_layout() {
    let outcomes = run_seeds(Workload::Recovery, 1..=FRESH_SEEDS);
    assert_reached(&outcomes, &Step::ALL);
    let restored = outcomes.iter().filter(|run| run.steps.contains(&Step::Restore));
    let layouts: BTreeSet<_> = restored.map(|run| run.layout).collect();
    assert_eq!(layouts, [(1, 1), (1, 2), (1, 3), (3, 3), (3, 5)].into());
}

#[test]
fn planted_bugs_are_found() {
    let missed = on_all_cores(&Sabotage::ALL, |sabotage| {
        let is_shown = |failure: String| sabotage.is_shown_by(&failure);
        let found = (sabotage.first_seed()..)
            .take(SEEDS)
            .any(|seed| run(seed, Some(*sabotage), false).failure.is_some_and(is_shown));
        (!found).then(|| format!("{sabotage:?} is not found within {SEEDS} seeds"))
    });
    assert_eq!(missed, Vec::<String>::new());
}

#[test]
fn a_seed_decides_everything() {
    for (workload, seed) in [(Workload::General, 3), (Workload::Recovery, 7)] {
        let first = run_with(workload, seed, None, false);
        let second = run_with(workload, seed, None, false);
        assert_eq!((first.hash, first.events), (second.hash, second.events), "seed {seed}");
    }
}
