//! Runs seeded traffic through whole watches, with a look every half second as on the leader.
//!
//! `SKEP_TEST_ROUNDS` sets the number of releases of each kind, and `--nocapture` prints the results.
#![allow(clippy::print_stdout, reason = "the results are a benchmark")]

use super::comparison::Request;
use super::decision::judge;
use super::disturbance::awaits_proof;
use skep_model::Timestamp;
use skep_model::request_watch::RequestOutcome;
use std::time::Duration;

const BACKGROUND_ERRORS: f64 = 0.02;
const LOOK_INTERVAL_S: f64 = 0.5;
/// After the hold, both versions serve for this long while the other replicas are replaced.
const ROLLOUT_S: f64 = 3.0;

/// SplitMix64.
struct Random(u64);

impl Random {
    fn fraction(&mut self) -> f64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) >> 11) as f64 / (1_u64 << 53) as f64
    }

    fn below(&mut self, limit: u64) -> u64 {
        (self.fraction() * limit as f64) as u64
    }
}

/// What the failure of a request may depend on.
struct Visit {
    /// Task 0 is the new one.
    task: u64,
    visitor: u64,
    url: u64,
    /// The seconds since a random instant early in the watch, and a random task.
    since_event_s: f64,
    event_task: u64,
}

#[derive(Clone, Copy)]
struct Case {
    name: &'static str,
    visitors: u64,
    urls: u64,
    is_sticky: bool,
    has_lost_node: bool,
    /// The share of requests in which a further visitor asks for a further URL. Both have the number `u64::MAX`.
    repeated_share: f64,
    background_errors: f64,
    /// Which requests fail apart from the background, and how likely.
    fails: fn(&Visit) -> bool,
    probability: f64,
}

const PLAIN: Case = Case {
    name: "many visitors",
    visitors: 30,
    urls: 10,
    is_sticky: false,
    has_lost_node: false,
    repeated_share: 0.0,
    background_errors: BACKGROUND_ERRORS,
    fails: |_| false,
    probability: 1.0,
};

/// Sends 20 requests a second to one, two or three old tasks and a new one. Returns the seconds until the rollback.
fn release(case: Case, seed: u64) -> Option<f64> {
    let mut random = Random(seed);
    let tasks = 2 + seed % 3;
    let start_s = 1000.0 + random.fraction();
    let time = |seconds: f64| Timestamp(((start_s + seconds) * 1e9) as i64);
    let event_s = random.fraction() * 5.0;
    let event_task = random.below(tasks);
    let mut requests = Vec::new();
    let mut sent_s = -10.0;
    let mut now_s = 0.0;
    let mut held_until_s = 0.0;
    while now_s < held_until_s + ROLLOUT_S {
        now_s += LOOK_INTERVAL_S;
        while sent_s < now_s {
            let is_repeated = random.fraction() < case.repeated_share;
            let visitor = if is_repeated { u64::MAX } else { random.below(case.visitors) };
            let url = if is_repeated { u64::MAX } else { random.below(case.urls) };
            let chosen = if case.is_sticky { Random((seed << 16) ^ visitor).below(tasks) } else { random.below(tasks) };
            let task = if sent_s < 0.0 { chosen.max(1) } else { chosen };
            let visit = Visit { task, visitor, url, since_event_s: sent_s - event_s, event_task };
            let fails =
                random.fraction() < if (case.fails)(&visit) { case.probability } else { case.background_errors };
            let failed_path = fails.then(String::new);
            requests.push(Request { at: time(sent_s), is_new: task == 0, visitor, url, failed_path });
            sent_s -= (1.0 - random.fraction()).ln() / 20.0;
        }
        let judgement = judge(&requests);
        if judgement.verdict.outcome == RequestOutcome::Worse {
            return Some(now_s);
        }
        let elapsed = Duration::from_secs_f64(now_s);
        if judgement.needs_more(&requests, elapsed, Duration::ZERO, time(now_s))
            || (awaits_proof(&requests, time(0.0), case.has_lost_node)
                && judgement.may_await_proof(elapsed, Duration::ZERO))
        {
            held_until_s = now_s;
        }
    }
    None
}

fn rounds() -> u64 {
    std::env::var("SKEP_TEST_ROUNDS").map_or(60, |rounds| rounds.parse().unwrap())
}

#[test]
fn fewer_than_one_good_release_in_a_thousand_is_rolled_back() {
    let repeating = Case { repeated_share: 0.4, fails: |it| it.url == u64::MAX && it.task == 0, ..PLAIN };
    let cases = [
        PLAIN,
        Case { name: "one address", visitors: 1, urls: 1, ..PLAIN },
        Case { name: "shared bursts", fails: |it| it.since_event_s.rem_euclid(3.0) < 0.3, ..PLAIN },
        Case {
            name: "a burst on one task",
            fails: |it| it.task == it.event_task && (0.0..1.0).contains(&it.since_event_s),
            ..PLAIN
        },
        Case { name: "a shared outage", fails: |it| it.since_event_s > 0.0, ..PLAIN },
        Case { name: "an outage that ends", fails: |it| (0.0..10.0).contains(&it.since_event_s), ..PLAIN },
        Case { name: "a partial outage", fails: |it| it.since_event_s > 0.0, probability: 0.3, ..PLAIN },
        Case { name: "a URL that fails on both", visitors: 1, urls: 3, fails: |it| it.url == 0, ..PLAIN },
        Case { name: "one of many repeats a URL", ..repeating },
        Case { name: "one of two repeats a URL", visitors: 1, ..repeating },
        Case { name: "sticky visitors, of whom three fail", is_sticky: true, fails: |it| it.visitor < 3, ..PLAIN },
    ];
    for case in cases {
        let rolled_back = (0..rounds()).filter_map(|seed| release(case, seed)).count() as u64;
        println!("{}: {rolled_back} of {} good releases rolled back", case.name, rounds());
        assert!(rolled_back * 1000 < rounds(), "{}", case.name);
    }
}

#[test]
fn a_release_that_fails_three_requests_in_ten_is_rolled_back_within_seconds() {
    let bad = Case { fails: |it| it.task == 0, probability: 0.3, background_errors: 0.0, ..PLAIN };
    let on_paths = Case { fails: |it| it.task == 0 && it.url == 0, urls: 3, probability: 1.0, ..bad };
    // Each case has the percentage of releases that must be rolled back within 15 s.
    let cases = [
        (bad, 98),
        (Case { name: "one address", visitors: 1, urls: 1, ..bad }, 99),
        (Case { name: "two addresses", visitors: 2, urls: 1, ..bad }, 99),
        (Case { name: "one address beside a monitor", visitors: 1, repeated_share: 0.05, ..bad }, 98),
        (Case { name: "one path, one address", visitors: 1, ..on_paths }, 99),
        (Case { name: "one path, many visitors", ..on_paths }, 98),
        (Case { name: "every request", visitors: 1, urls: 1, probability: 1.0, ..bad }, 100),
        (Case { name: "with background errors", background_errors: BACKGROUND_ERRORS, ..bad }, 90),
        (Case { name: "sticky visitors", is_sticky: true, ..bad }, 90),
    ];
    for (case, percent) in cases {
        let mut seconds: Vec<f64> = (0..rounds()).filter_map(|seed| release(case, seed)).collect();
        seconds.sort_by(f64::total_cmp);
        let in_time = seconds.partition_point(|seconds| *seconds <= 15.0) as u64;
        let median = seconds[seconds.len() / 2];
        println!(
            "{}: {} of {} rolled back, {in_time} within 15 s, median {median} s",
            case.name,
            seconds.len(),
            rounds()
        );
        assert!(in_time * 100 >= rounds() * percent, "{}", case.name);
    }
}

#[test]
fn a_release_that_fails_every_write_is_rolled_back_after_a_failover_of_the_database() {
    let fails = |it: &Visit| it.url == 0 && it.since_event_s > 0.0 && (it.task == 0 || it.since_event_s < 35.0);
    let case = Case { visitors: 1, urls: 4, background_errors: 0.0, has_lost_node: true, fails, ..PLAIN };
    let rolled_back = (0..rounds()).filter_map(|seed| release(case, seed)).count() as u64;
    println!("{rolled_back} of {} rolled back", rounds());
    assert!(rolled_back * 100 >= rounds() * 95);
}
