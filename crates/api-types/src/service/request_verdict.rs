//! What real requests say about a service's last update.

use crate::{is_default, wire};

/// By how much the share of failures must be higher for a warning.
const DOUBTFUL_EXCESS: f64 = 0.2;
/// From this share of failures on, a reader wonders why the release was kept.
const NOTABLE_SHARE: f64 = 0.05;

wire! {
    /// Compares the failed requests of an update's new and old tasks. It can change until the update has ended.
    pub RequestVerdict {
        /// One of the constants of this type.
        outcome: String,
        new_requests: u64,
        new_failures: u64,
        old_requests: u64,
        old_failures: u64,
        /// The paths on which the new tasks failed, commonest first.
        #[serde(skip_serializing_if = "is_default")]
        failing_paths: Vec<String>,
    }
}

impl RequestVerdict {
    pub const WATCHING: &str = "watching";
    pub const NOT_COUNTED: &str = "not-counted";
    pub const TOO_FEW: &str = "too-few";
    pub const NOT_WORSE: &str = "not-worse";
    pub const WORSE_FOR_SINGLE_VISITORS: &str = "worse-for-single-visitors";
    pub const WORSE_THAN_BEFORE: &str = "worse-than-before";
    pub const WORSE_BUT_KEPT: &str = "worse-but-kept";
    pub const WORSE: &str = "worse";

    /// Whether new tasks run, and the update waits for more requests. The managers limit that time.
    pub fn is_watching(&self) -> bool {
        self.outcome == Self::WATCHING
    }

    /// Whether the requests have failed the update.
    pub fn is_worse(&self) -> bool {
        self.outcome == Self::WORSE
    }

    /// Whether the new tasks fail more requests, but the update goes on.
    pub fn is_warning(&self) -> bool {
        [Self::WORSE_FOR_SINGLE_VISITORS, Self::WORSE_THAN_BEFORE, Self::WORSE_BUT_KEPT].contains(&&*self.outcome)
            || self.is_doubtful()
    }

    /// Whether the new tasks look much worse, without proof, as when a reboot has ended the comparison.
    fn is_doubtful(&self) -> bool {
        let excess = share(self.new_failures, self.new_requests) - share(self.old_failures, self.old_requests);
        [Self::TOO_FEW, Self::NOT_WORSE].contains(&&*self.outcome) && self.new_failures > 1 && excess >= DOUBTFUL_EXCESS
    }

    /// Describes the outcome in one line. `new` and `old` name the versions, such as `release 14`.
    pub fn describe(&self, new: &str, old: &str) -> String {
        let kept_because =
            |reason: &str| format!("{}; it is not rolled back, because {reason}", self.figures(new, old));
        match self.outcome.as_str() {
            Self::WATCHING => format!("comparing the requests of {new} with those of {old}"),
            Self::NOT_COUNTED => {
                format!(
                    "the requests of {new} were not counted: a node did not answer in time, or is older than skep 0.5"
                )
            }
            Self::TOO_FEW if self.new_requests == 0 => format!("too few requests to judge {new}: it had none"),
            Self::TOO_FEW => format!(
                "too few requests to judge {new}: it failed {} of {}, and {old} failed {} of {}",
                self.new_failures, self.new_requests, self.old_failures, self.old_requests
            ),
            Self::NOT_WORSE if self.is_doubtful() => kept_because("so few requests prove nothing: check the app"),
            Self::NOT_WORSE if share(self.new_failures, self.new_requests) >= NOTABLE_SHARE => {
                kept_because("it is not clearly worse")
            }
            Self::WORSE_FOR_SINGLE_VISITORS => kept_because("the failures are those of single visitors"),
            Self::WORSE_THAN_BEFORE => kept_because("the two served too few requests at the same time"),
            Self::WORSE_BUT_KEPT => kept_because("the service is stop-first, or its failure_action is continue"),
            _ => self.figures(new, old),
        }
    }

    fn figures(&self, new: &str, old: &str) -> String {
        let of_new = percentage(self.new_failures, self.new_requests);
        let of_old = percentage(self.old_failures, self.old_requests);
        let shares = format!("{new} failed {of_new} % of {} requests; {old} failed {of_old} %", self.new_requests);
        if self.failing_paths.is_empty() {
            return shares;
        }
        format!("{shares} (commonest failing paths: {})", self.failing_paths.join(", "))
    }
}

fn share(failures: u64, requests: u64) -> f64 {
    failures as f64 / requests.max(1) as f64
}

/// A share that is not zero is never rounded to zero.
fn percentage(part: u64, whole: u64) -> String {
    let percent = 100.0 * share(part, whole);
    if part == 0 || percent >= 10.0 { format!("{percent:.0}") } else { format!("{:.1}", percent.max(0.1)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_release_is_described_with_both_shares_and_its_paths() {
        let verdict = RequestVerdict {
            outcome: RequestVerdict::WORSE.into(),
            new_requests: 212,
            new_failures: 66,
            old_requests: 900,
            old_failures: 1,
            failing_paths: vec!["/pay".into(), "/".into()],
        };
        assert_eq!(
            verdict.describe("release 14", "release 13"),
            "release 14 failed 31 % of 212 requests; release 13 failed 0.1 % (commonest failing paths: /pay, /)"
        );
    }

    #[test]
    fn a_short_comparison_that_looks_bad_is_a_warning() {
        let verdict = |new_failures| RequestVerdict {
            outcome: RequestVerdict::NOT_WORSE.into(),
            new_requests: 11,
            new_failures,
            old_requests: 20,
            ..RequestVerdict::default()
        };
        assert!(verdict(4).is_warning() && !verdict(1).is_warning());
        assert!(verdict(1).describe("new", "old").ends_with("not rolled back, because it is not clearly worse"));
        assert_eq!(verdict(0).describe("new", "old"), "new failed 0 % of 11 requests; old failed 0 %");
    }
}
