//! Derives a verdict from the sampled requests, and decides whether the update waits for more of them.

use super::comparison::{Count, Counts, Finding, Request, compare_by_period, compare_totals, since_recovery};
use super::excuses::without_excused;
use crate::labels::request_watch::hold_max;
use skep_model::Timestamp;
use skep_model::request_watch::{RequestOutcome, RequestVerdict, SAMPLE_AGE_MAX};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

/// Under traffic, an update is held for the first time, then up to the second until the new tasks have had
/// [`REQUESTS_WANTED`], and up to [`hold_max`] while they look worse.
const HOLD_MIN: Duration = Duration::from_secs(5);
const HOLD_USUAL_MAX: Duration = Duration::from_secs(10);
pub(super) const REQUESTS_WANTED: u64 = 50;
/// New tasks that look worse and have failed this share of their requests are held for longer, even without traffic.
/// A database that fails over makes both versions fail or hang, and the comparison can go on only after that.
const UNPROVEN_FAILED_SHARE_MIN: f64 = 0.8;
const UNPROVEN_EXTRA_HOLD: Duration = Duration::from_secs(25);
/// Each version needs this many requests for the new one to be called not worse.
const REQUESTS_MIN: u64 = 10;
/// A service has traffic if it has had this many requests in this time.
pub(super) const TRAFFIC_REQUESTS_MIN: usize = 12;
pub(super) const TRAFFIC_PERIOD: Duration = Duration::from_secs(3);
/// New tasks that look worse may themselves have slowed the visitors down.
const SUSPICIOUS_TRAFFIC_REQUESTS_MIN: usize = 3;
/// The requests of this time before the comparison show who the visitors are, and how the old tasks served them.
const EARLIER_PERIOD: Duration = Duration::from_secs(10);
const FAILING_PATHS_MAX: usize = 3;

pub(super) struct Judgement {
    pub(super) verdict: RequestVerdict,
    /// Whether more requests may show that the new tasks are worse.
    is_suspicious: bool,
    /// Whether the old tasks are clearly worse, so that keeping them would prolong an outage.
    is_repair: bool,
}

pub(super) fn judge(requests: &[Request]) -> Judgement {
    let first_new = requests.iter().position(|request| request.is_new).unwrap_or(requests.len());
    let (before, after) = requests.split_at(first_new);
    let side_by_side = &after[..after.iter().rposition(|request| !request.is_new).map_or(0, |last| last + 1)];
    let earlier = after.first().map_or(before, |first| within(before, EARLIER_PERIOD, first.at));

    let is_worse = |requests: &&[Request]| compare_by_period(without_excused(earlier, requests)) == Finding::Worse;
    if let Some(recent) = since_recovery(side_by_side).filter(is_worse) {
        return Judgement {
            verdict: build_verdict(RequestOutcome::Worse, recent),
            is_suspicious: true,
            is_repair: false,
        };
    }

    let of_all = compare_by_period(side_by_side);
    let of_counted = compare_by_period(without_excused(earlier, side_by_side));
    let outcome = match (of_counted, of_all) {
        (Finding::Worse, _) => RequestOutcome::Worse,
        (_, Finding::Worse) => RequestOutcome::WorseForSingleVisitors,
        _ if has_enough(Counts::of(side_by_side)) => RequestOutcome::NotWorse,
        _ => return judge_one_after_the_other(requests),
    };
    let is_suspicious = of_all != Finding::NotWorse || of_counted != Finding::NotWorse;
    let is_repair = !is_suspicious && are_old_tasks_worse(side_by_side);
    Judgement { verdict: build_verdict(outcome, side_by_side), is_suspicious, is_repair }
}

fn are_old_tasks_worse(side_by_side: &[Request]) -> bool {
    let mut swapped = side_by_side.to_vec();
    for request in &mut swapped {
        request.is_new = !request.is_new;
    }
    compare_by_period(without_excused(&[], &swapped)) == Finding::Worse
}

/// Judges versions that have hardly served at the same time.
fn judge_one_after_the_other(requests: &[Request]) -> Judgement {
    let counts = Counts::of(requests);
    let finding = compare_totals(counts);
    let outcome = match finding {
        Finding::Worse => RequestOutcome::WorseThanBefore,
        _ if has_enough(counts) => RequestOutcome::NotWorse,
        _ => RequestOutcome::TooFew,
    };
    Judgement {
        verdict: build_verdict(outcome, requests),
        is_suspicious: finding != Finding::NotWorse,
        is_repair: false,
    }
}

fn has_enough(counts: Counts) -> bool {
    counts.new.requests.min(counts.old.requests) >= REQUESTS_MIN
}

fn build_verdict(outcome: RequestOutcome, requests: &[Request]) -> RequestVerdict {
    let mut failures = BTreeMap::<&str, u64>::new();
    for path in requests.iter().filter(|request| request.is_new).filter_map(|request| request.failed_path.as_ref()) {
        *failures.entry(path).or_default() += 1;
    }
    let mut paths = Vec::from_iter(failures);
    paths.sort_by_key(|(_, count)| Reverse(*count));
    let Counts { new, old } = Counts::of(requests);
    RequestVerdict {
        outcome,
        new_requests: new.requests,
        new_failures: new.failures,
        old_requests: old.requests,
        old_failures: old.failures,
        failing_paths: paths.into_iter().take(FAILING_PATHS_MAX).map(|(path, _)| path.to_owned()).collect(),
        ..RequestVerdict::default()
    }
}

impl Judgement {
    /// Whether the update should wait. New tasks have run for the time `elapsed`, and the user has asked for `length`.
    pub(super) fn needs_more(&self, requests: &[Request], elapsed: Duration, length: Duration, now: Timestamp) -> bool {
        if self.is_repair {
            return false;
        }
        if self.is_unproven() {
            return self.may_await_proof(elapsed, length);
        }
        // Once the watch is under way, a short lull does not end it.
        let period = elapsed.clamp(TRAFFIC_PERIOD, TRAFFIC_PERIOD * 2);
        let needed = if self.is_suspicious { SUSPICIOUS_TRAFFIC_REQUESTS_MIN } else { TRAFFIC_REQUESTS_MIN };
        let has_traffic = within(requests, period, now).len() >= needed;
        if elapsed < length {
            return has_traffic || expected_requests(requests, length, now) >= (REQUESTS_MIN * 2) as f64;
        }
        let limit = match self.verdict.new_requests {
            _ if self.is_suspicious => hold_max(length),
            // If the new tasks have had no request by then, the visitors stick to the old ones.
            0 | REQUESTS_WANTED.. => HOLD_MIN,
            _ => HOLD_USUAL_MAX,
        };
        has_traffic && elapsed < limit
    }

    /// Whether there is still time to wait for the end of an outage.
    pub(super) fn may_await_proof(&self, elapsed: Duration, length: Duration) -> bool {
        !self.is_repair && elapsed < hold_max(length) + UNPROVEN_EXTRA_HOLD
    }

    fn is_unproven(&self) -> bool {
        let new = Count { requests: self.verdict.new_requests, failures: self.verdict.new_failures };
        self.is_suspicious && new.failed_share() >= UNPROVEN_FAILED_SHARE_MIN
    }
}

/// Returns how many requests arrive in the time `length` at the recent rate.
fn expected_requests(requests: &[Request], length: Duration, now: Timestamp) -> f64 {
    let recent = within(requests, SAMPLE_AGE_MAX, now);
    let Some(first) = recent.first() else { return 0.0 };
    recent.len() as f64 * length.div_duration_f64(now.duration_since(first.at).max(TRAFFIC_PERIOD))
}

/// Returns the requests of the `period` before `end`, and any later ones.
fn within(requests: &[Request], period: Duration, end: Timestamp) -> &[Request] {
    &requests[requests.partition_point(|request| end.duration_since(request.at) > period)..]
}
