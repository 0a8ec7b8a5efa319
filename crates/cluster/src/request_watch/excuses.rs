//! Leaves out the requests whose failures say little about a release: those of a URL that fails on both versions, and
//! those of single visitors.

use super::comparison::{Count, Counts, Request};
use std::collections::{BTreeMap, BTreeSet};

/// A URL is failing if this share of its requests fails.
const FAILING_SHARE_MIN: f64 = 0.8;
/// The old tasks have served a visitor well if they have failed no more than this share of several requests.
const HEALTHY_SHARE_MAX: f64 = 0.1;
const SEVERAL: u64 = 3;
/// Among this many visitors, none can stand for all.
const CROWD_MIN: usize = 5;
/// A visitor who asks for various URLs stands for all, unless the others send this share of the requests.
const OTHERS_SHARE_MIN: f64 = 0.2;

/// Returns those of the `compared` requests that count. The old tasks have answered the `earlier` ones just before.
pub(super) fn without_excused<'a>(earlier: &[Request], compared: &'a [Request]) -> Vec<&'a Request> {
    let traffic = Traffic::of(earlier.iter().chain(compared));
    let on_old: BTreeSet<u64> = compared.iter().filter(|one| !one.is_new).map(|one| one.visitor).collect();
    let mut have_failed = BTreeSet::new();
    let mut counted = Vec::new();
    for request in compared {
        let Request { visitor, url, .. } = *request;
        if traffic.fails_on_both(url) || traffic.repeats_failing_url(visitor, url) || traffic.fails_alone(visitor) {
            continue;
        }
        // A visitor who sticks to a new task might fail just as often on an old one, and so counts once.
        let is_uncompared_failure =
            request.failed_path.is_some() && !on_old.contains(&visitor) && !traffic.was_served_well(visitor);
        if !is_uncompared_failure || have_failed.insert(visitor) {
            counted.push(request);
        }
    }
    counted
}

#[derive(Default)]
struct Traffic {
    all: Counts,
    by_visitor: BTreeMap<u64, Counts>,
    by_url: BTreeMap<u64, Counts>,
    by_visitor_and_url: BTreeMap<(u64, u64), Counts>,
}

impl Traffic {
    fn of<'a>(requests: impl Iterator<Item = &'a Request>) -> Self {
        let mut traffic = Self::default();
        for request in requests {
            traffic.all.add(request);
            traffic.by_visitor.entry(request.visitor).or_default().add(request);
            traffic.by_url.entry(request.url).or_default().add(request);
            traffic.by_visitor_and_url.entry((request.visitor, request.url)).or_default().add(request);
        }
        traffic
    }

    fn fails_on_both(&self, url: u64) -> bool {
        let counts = self.by_url[&url];
        is_failing(counts.new) && is_failing(counts.old)
    }

    /// Whether the URL keeps failing for this visitor, and for none of the others. A sole visitor is not excused: that
    /// may be a load balancer, or the only client of an API.
    fn repeats_failing_url(&self, visitor: u64, url: u64) -> bool {
        let repeated = self.by_visitor_and_url[&(visitor, url)];
        if repeated.new.failures < SEVERAL || !is_failing(repeated.new) {
            return false;
        }
        let for_others = self.by_url[&url].new.without(repeated.new);
        if for_others.failures > 1 && is_failing(for_others) {
            return false;
        }
        let own = self.by_visitor[&visitor];
        let all = self.all.both().requests;
        let of_others = all - own.both().requests;
        let does_little_else = repeated.new.requests * 2 >= own.new.requests;
        of_others >= SEVERAL && (does_little_else || of_others as f64 >= all as f64 * OTHERS_SHARE_MIN)
    }

    /// Whether this one of many visitors has most of the new tasks' failures, on whichever URLs.
    fn fails_alone(&self, visitor: u64) -> bool {
        self.by_visitor.len() >= CROWD_MIN && self.by_visitor[&visitor].new.failures * 2 > self.all.new.failures
    }

    fn was_served_well(&self, visitor: u64) -> bool {
        let old = self.by_visitor[&visitor].old;
        old.requests >= SEVERAL && old.failed_share() <= HEALTHY_SHARE_MAX
    }
}

fn is_failing(count: Count) -> bool {
    count.failed_share() >= FAILING_SHARE_MIN
}
