//! The statistical test of whether new tasks fail more requests than old ones.
//!
//! If both versions are equally good, a failure falls on the new tasks as often as a request of the same period does.
//! That holds whatever the error rate is, and however it changes from one period to the next.

use skep_model::Timestamp;

/// Chance produces this much [evidence](Comparison::evidence) less than once in e^8, or 3,000, comparisons.
const EVIDENCE_MIN: f64 = 8.0;
/// The evidence that must remain without any [`BURST_PERIODS`] in a row, so that one hiccup of a task is not enough.
const EVIDENCE_WITHOUT_BURST_MIN: f64 = 6.0;
const BURST_PERIODS: usize = 2;
/// The evidence that is worth waiting for more.
const SUSPICION_MIN: f64 = 1.0;
/// How much higher the share of failures must be. With many requests, a trifling difference is certain too.
const DIFFERENCE_MIN: f64 = 0.05;
/// A period is one second, or as many seconds as have this many requests, to both versions.
const PERIOD_REQUESTS_MIN: u64 = 8;

/// A sampled request. Lists of them are sorted by time.
#[derive(Debug, Clone)]
pub(super) struct Request {
    /// By the leader's clock.
    pub(super) at: Timestamp,
    pub(super) is_new: bool,
    pub(super) visitor: u64,
    pub(super) url: u64,
    pub(super) failed_path: Option<String>,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Count {
    pub(super) requests: u64,
    pub(super) failures: u64,
}

impl Count {
    pub(super) fn failed_share(self) -> f64 {
        self.failures as f64 / self.requests.max(1) as f64
    }

    pub(super) fn without(self, part: Self) -> Self {
        Self { requests: self.requests - part.requests, failures: self.failures - part.failures }
    }

    fn with(self, more: Self) -> Self {
        Self { requests: self.requests + more.requests, failures: self.failures + more.failures }
    }
}

/// The counts of both versions.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Counts {
    pub(super) new: Count,
    pub(super) old: Count,
}

impl Counts {
    pub(super) fn of<'a>(requests: impl IntoIterator<Item = &'a Request>) -> Self {
        let mut counts = Self::default();
        requests.into_iter().for_each(|request| counts.add(request));
        counts
    }

    pub(super) fn add(&mut self, request: &Request) {
        let count = if request.is_new { &mut self.new } else { &mut self.old };
        count.requests += 1;
        count.failures += u64::from(request.failed_path.is_some());
    }

    pub(super) fn both(self) -> Count {
        self.new.with(self.old)
    }

    /// Returns how many failures would fall on the new tasks if the versions were equally good.
    fn expected_new_failures(self) -> f64 {
        self.both().failed_share() * self.new.requests as f64
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Finding {
    NotWorse,
    Suspicious,
    Worse,
}

/// Compares requests that the versions have answered at the same time.
pub(super) fn compare_by_period<'a>(requests: impl IntoIterator<Item = &'a Request>) -> Finding {
    let periods = split_into_periods(requests);
    let whole = Comparison::of(&periods);
    let mut rests = periods.windows(BURST_PERIODS).map(|burst| whole.without(Comparison::of(burst)));
    let is_lasting = periods.len() > BURST_PERIODS && rests.all(|rest| rest.evidence() >= EVIDENCE_WITHOUT_BURST_MIN);
    match whole.finding() {
        Finding::Worse if !is_lasting => Finding::Suspicious,
        finding => finding,
    }
}

/// Compares the counts without regard to time.
pub(super) fn compare_totals(counts: Counts) -> Finding {
    Comparison::of(&[counts]).finding()
}

/// Returns the requests since the old tasks recovered from an outage, if they have. The failures that both versions
/// shared until then would hide a difference between them.
pub(super) fn since_recovery(requests: &[Request]) -> Option<&[Request]> {
    let old = Counts::of(requests).old;
    // The outage ends where the old tasks' failures are furthest above their average.
    let mut so_far = Counts::default();
    let mut end = (0.0, 0, Count::default());
    for (index, request) in requests.iter().enumerate() {
        so_far.add(request);
        let excess = so_far.old.failures as f64 - so_far.old.requests as f64 * old.failed_share();
        if excess > end.0 {
            end = (excess, index + 1, so_far.old);
        }
    }
    let (_, index, during) = end;
    let has_recovered = compare_totals(Counts { new: during, old: old.without(during) }) == Finding::Worse;
    has_recovered.then(|| &requests[index..])
}

fn split_into_periods<'a>(requests: impl IntoIterator<Item = &'a Request>) -> Vec<Counts> {
    let mut periods = Vec::new();
    let mut period = Counts::default();
    let mut last_second = 0;
    for request in requests {
        let has_both = period.new.requests > 0 && period.old.requests > 0;
        if request.at.as_secs() != last_second && has_both && period.both().requests >= PERIOD_REQUESTS_MIN {
            periods.push(std::mem::take(&mut period));
        }
        last_second = request.at.as_secs();
        period.add(request);
    }
    periods.push(period);
    periods
}

/// The sum of several periods.
#[derive(Debug, Clone, Copy, Default)]
struct Comparison {
    new: Count,
    old: Count,
    expected_new_failures: f64,
}

impl Comparison {
    fn of(periods: &[Counts]) -> Self {
        let mut sum = Self::default();
        for period in periods {
            sum.new = sum.new.with(period.new);
            sum.old = sum.old.with(period.old);
            sum.expected_new_failures += period.expected_new_failures();
        }
        sum
    }

    fn without(self, part: Self) -> Self {
        Self {
            new: self.new.without(part.new),
            old: self.old.without(part.old),
            expected_new_failures: self.expected_new_failures - part.expected_new_failures,
        }
    }

    fn finding(self) -> Finding {
        match self.evidence() {
            EVIDENCE_MIN.. => Finding::Worse,
            SUSPICION_MIN.. => Finding::Suspicious,
            _ => Finding::NotWorse,
        }
    }

    /// Returns x such that chance puts so many of the failures on the new tasks with a probability below e^-x, by the
    /// Chernoff-Hoeffding bound. It is zero if the difference does not matter.
    fn evidence(self) -> f64 {
        let on_new = self.new.failures as f64;
        let on_old = self.old.failures as f64;
        let excess = on_new - self.expected_new_failures;
        if excess <= 0.0 || self.new.failed_share() < self.old.failed_share() + DIFFERENCE_MIN {
            return 0.0;
        }
        let term = |seen: f64, expected: f64| if seen > 0.0 { seen * (seen / expected).ln() } else { 0.0 };
        term(on_new, on_new - excess) + term(on_old, on_old + excess)
    }
}
