//! The record of what a swarm's users saw during a fault, and the pure checker that judges it. All times are counted
//! from one epoch.

use crate::frontend::Access;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

/// A request to a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// Number of the machine that balanced the request.
    pub node: usize,
    pub access: Access,
    pub begun: Duration,
    pub ended: Duration,
    /// Why the request failed, if it did.
    pub error: Option<String>,
}

/// A period in which requests may fail.
#[derive(Debug, Clone)]
pub struct AllowedOutage {
    /// The affected machine; `None` for all.
    pub node: Option<usize>,
    /// The affected kind of requests; `None` for all.
    pub access: Option<Access>,
    pub period: Range<Duration>,
}

/// The acknowledged creation of an object that is never removed.
#[derive(Debug, Clone)]
pub struct Write {
    pub name: String,
    pub acknowledged: Duration,
}

/// A successful listing of the written objects.
#[derive(Debug, Clone)]
pub struct Read {
    pub manager: usize,
    pub begun: Duration,
    pub names: BTreeSet<String>,
    /// Whether the response warned that it may be stale.
    pub is_marked_stale: bool,
}

/// Everything that was observed around one fault.
#[derive(Debug, Clone, Default)]
pub struct History {
    pub requests: Vec<Request>,
    pub allowed_outages: Vec<AllowedOutage>,
    pub writes: Vec<Write>,
    pub reads: Vec<Read>,
    /// Objects whose creation was acknowledged before the epoch. Only `final_names` must contain them.
    pub earlier_names: BTreeSet<String>,
    /// The objects that each manager has in the end.
    pub final_names: BTreeMap<usize, BTreeSet<String>>,
    /// Why the swarm did not return to its desired state after the repair, if it did not.
    pub convergence_error: Option<String>,
}

/// A broken guarantee.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Violation {
    NotConverged(String),
    LostWrite {
        manager: usize,
        name: String,
    },
    /// A read without a warning lacks a write that was acknowledged before the read began.
    StaleRead {
        manager: usize,
        begun: Duration,
        name: String,
    },
    /// A request failed outside the allowed outages.
    FailedRequest(Request),
    /// The history has no observations of this kind, and so proves nothing about them.
    NothingToCheck(&'static str),
}

impl History {
    /// Returns all violations, the most serious kinds first.
    #[must_use]
    pub fn check(&self) -> Vec<Violation> {
        let mut violations: Vec<_> = self.convergence_error.iter().cloned().map(Violation::NotConverged).collect();
        for (&manager, names) in &self.final_names {
            let written = self.earlier_names.iter().chain(self.writes.iter().map(|write| &write.name));
            let lost = written.filter(|name| !names.contains(*name));
            violations.extend(lost.map(|name| Violation::LostWrite { manager, name: name.clone() }));
        }
        violations.extend(self.current_reads().filter_map(|read| self.check_read(read)));
        let failed = self.required_requests().filter(|request| request.error.is_some());
        violations.extend(failed.cloned().map(Violation::FailedRequest));
        let counts = [
            ("requests", self.required_requests().count()),
            ("writes", self.writes.len()),
            ("reads", self.current_reads().count()),
            ("final states", self.final_names.len()),
        ];
        let missing = counts.into_iter().filter(|(_, count)| *count == 0);
        violations.extend(missing.map(|(kind, _)| Violation::NothingToCheck(kind)));
        violations
    }

    /// Returns the counts of observations and violations as one line.
    #[must_use]
    pub fn summary(&self) -> String {
        let violations = self.check();
        let count = |is_kind: fn(&&Violation) -> bool| violations.iter().filter(is_kind).count();
        format!(
            "{} of {} requests failed, {} outside the allowed outages; {} writes, {} lost; {} reads, {} stale",
            self.requests.iter().filter(|request| request.error.is_some()).count(),
            self.requests.len(),
            count(|violation| matches!(violation, Violation::FailedRequest(_))),
            self.writes.len(),
            count(|violation| matches!(violation, Violation::LostWrite { .. })),
            self.reads.len(),
            count(|violation| matches!(violation, Violation::StaleRead { .. })),
        )
    }

    fn current_reads(&self) -> impl Iterator<Item = &Read> {
        self.reads.iter().filter(|read| !read.is_marked_stale)
    }

    fn check_read(&self, read: &Read) -> Option<Violation> {
        let mut earlier = self.writes.iter().filter(|write| write.acknowledged <= read.begun);
        let missing = earlier.find(|write| !read.names.contains(&write.name))?;
        Some(Violation::StaleRead { manager: read.manager, begun: read.begun, name: missing.name.clone() })
    }

    fn required_requests(&self) -> impl Iterator<Item = &Request> {
        self.requests.iter().filter(|request| !self.allowed_outages.iter().any(|outage| outage.covers(request)))
    }
}

/// A request that began this long before an outage should have been answered by then, even on a busy machine.
const IN_FLIGHT_MAX: Duration = Duration::from_secs(2);

impl AllowedOutage {
    fn covers(&self, request: &Request) -> bool {
        self.node.is_none_or(|node| node == request.node)
            && self.access.is_none_or(|access| access == request.access)
            && request.begun < self.period.end
            && request.ended.min(request.begun + IN_FLIGHT_MAX) >= self.period.start
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn correct_history() -> History {
        let names = BTreeSet::from(["old".to_owned(), "new".to_owned()]);
        History {
            requests: vec![Request { node: 1, access: Access::Mesh, begun: at(0), ended: at(1), error: None }],
            allowed_outages: vec![
                AllowedOutage { node: None, access: None, period: at(10)..at(18) },
                AllowedOutage { node: Some(2), access: Some(Access::Mesh), period: at(10)..at(30) },
            ],
            writes: vec![Write { name: "new".into(), acknowledged: at(5) }],
            reads: vec![Read { manager: 1, begun: at(6), names: names.clone(), is_marked_stale: false }],
            earlier_names: BTreeSet::from(["old".to_owned()]),
            final_names: BTreeMap::from([(1, names.clone()), (2, names)]),
            convergence_error: None,
        }
    }

    #[test]
    fn a_request_may_fail_only_in_an_outage_of_its_frontend() {
        for (node, access, begun, ended, is_allowed) in [
            (1, Access::Mesh, 9, 9, false),
            (1, Access::Mesh, 6, 11, false),
            (1, Access::Mesh, 9, 14, true),
            (1, Access::Vip, 17, 22, true),
            (1, Access::Mesh, 18, 23, false),
            (2, Access::Mesh, 18, 23, true),
            (2, Access::Vip, 18, 23, false),
            (2, Access::Mesh, 30, 35, false),
        ] {
            let request = Request { node, access, begun: at(begun), ended: at(ended), error: Some("timeout".into()) };
            let mut history = correct_history();
            history.requests.push(request.clone());
            let expected = Vec::from_iter((!is_allowed).then(|| Violation::FailedRequest(request.clone())));
            assert_eq!(history.check(), expected, "{request:?}");
        }
    }

    #[test]
    fn a_write_that_one_manager_lacks_is_lost() {
        for name in ["old", "new"] {
            let mut history = correct_history();
            history.final_names.get_mut(&2).unwrap().remove(name);
            assert_eq!(history.check(), [Violation::LostWrite { manager: 2, name: name.into() }]);
        }
    }

    #[test]
    fn a_read_may_lack_a_write_only_if_it_is_concurrent_or_marked_stale() {
        let check = |begun, is_marked_stale| {
            let mut history = correct_history();
            history.reads.push(Read { manager: 2, begun: at(begun), names: BTreeSet::new(), is_marked_stale });
            history.check()
        };
        assert_eq!(check(4, false), []);
        assert_eq!(check(6, true), []);
        assert_eq!(check(6, false), [Violation::StaleRead { manager: 2, begun: at(6), name: "new".into() }]);
    }

    #[test]
    fn a_swarm_must_converge() {
        let history = History { convergence_error: Some("2 of 3 tasks".into()), ..correct_history() };
        assert_eq!(history.check(), [Violation::NotConverged("2 of 3 tasks".into())]);
    }

    #[test]
    fn an_empty_history_does_not_pass() {
        let expected = ["requests", "writes", "reads", "final states"].map(Violation::NothingToCheck);
        assert_eq!(History::default().check(), expected);
    }
}
