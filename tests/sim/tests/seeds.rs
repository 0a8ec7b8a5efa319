//! The simulation as a test: old failures, fresh seeds, planted bugs, determinism.

use skep_sim::{Sabotage, Workload, run, run_with};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Every planted bug must be detected within this many seeds.
const SEEDS: u64 = 50;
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

fn failure(seed: &u64) -> Option<String> {
    let failure = run(*seed, None, false).failure?;
    Some(format!("seed {seed}: {failure}; repeat with: cargo run --release -p skep-sim -- --seed {seed} --show"))
}

fn database_failure(seed: &u64) -> Option<String> {
    Some(format!("seed {seed} with --databases: {}", run_with(Workload::Databases, *seed, None, false).failure?))
}

#[test]
fn old_failures_stay_fixed() {
    let lines = include_str!("../regressions.txt").lines().filter(|line| !line.starts_with('#'));
    let seeds: Vec<u64> = lines.filter_map(|line| line.split_whitespace().next()?.parse().ok()).collect();
    assert!(!seeds.is_empty());
    assert_eq!(on_all_cores(&seeds, failure), Vec::<String>::new());
    assert_eq!(on_all_cores(&seeds, database_failure), Vec::<String>::new());
}

#[test]
fn fresh_seeds_pass() {
    let seeds: Vec<u64> = (1000..1000 + FRESH_SEEDS).collect();
    assert_eq!(on_all_cores(&seeds, failure), Vec::<String>::new());
}

#[test]
fn databases_lose_no_row() {
    let seeds: Vec<u64> = (1..=2 * FRESH_SEEDS).collect();
    let steps = Mutex::new(Vec::new());
    let failures = on_all_cores(&seeds, |seed| {
        let outcome = run_with(Workload::Databases, *seed, None, false);
        steps.lock().unwrap().push(outcome.storage_steps);
        Some(format!("seed {seed} with --databases: {}", outcome.failure?))
    });
    assert_eq!(failures, Vec::<String>::new());
    let steps = steps.into_inner().unwrap();
    assert!(steps.iter().any(|run| run.standby_rounds > 0), "no seed updates a standby");
    assert!(steps.iter().any(|run| run.disposed_mirrors > 0), "no seed disposes of a mirror");
    assert!(steps.iter().any(|run| run.promotions > 0), "no seed fails over");
}

#[test]
fn planted_bugs_are_found() {
    let missed = on_all_cores(&Sabotage::ALL, |sabotage| {
        // The bugs with volumes and updates must be found by their own checker, not by a side effect.
        let is_shown = |failure: String| match sabotage {
            Sabotage::ForgetFailures | Sabotage::NeverPause => {
                failure.starts_with("updates end as prescribed:") || failure.ends_with("is still being updated")
            }
            Sabotage::StopWhenDown => failure.starts_with("healthy tasks run on:"),
            Sabotage::DeleteUnmentioned => failure.starts_with("volumes: the last copy"),
            Sabotage::StayStranded => failure.starts_with("no rest"),
            _ => sabotage.workload() == Workload::General || failure.starts_with("volumes:"),
        };
        let found = (1..=SEEDS).any(|seed| run(seed, Some(*sabotage), false).failure.is_some_and(is_shown));
        (!found).then(|| format!("{sabotage:?} is not found within {SEEDS} seeds"))
    });
    assert_eq!(missed, Vec::<String>::new());
}

#[test]
fn a_seed_decides_everything() {
    for seed in [3, 7] {
        let first = run(seed, None, false);
        let second = run(seed, None, false);
        assert_eq!((first.hash, first.events), (second.hash, second.events), "seed {seed}");
    }
}
