//! Decides when an alert is reported and resolved, and queues the notifications.

use super::{Alert, AlertKind, Observation};
use skep_model::Timestamp;
use skep_model::alerts::{AlertLedger, Notification, ReportedAlert};
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a problem must be gone before it is resolved.
const RESOLUTION_DELAY: Duration = Duration::from_secs(15);
/// The same for a problem that has returned within [`REMEMBERED_FOR`], so that one that comes and goes causes no flood.
const FLAPPING_RESOLUTION_DELAY: Duration = Duration::from_secs(600);
const REMEMBERED_FOR: Duration = Duration::from_secs(3600);
/// These two limits keep the ledger below the size of a secret.
const REPORTED_MAX: usize = 1000;
const QUEUED_MAX: usize = 100;

/// Since when the leader has seen each problem, or its absence. A new leader starts again, which only delays a report.
#[derive(Debug, Default)]
pub struct AlertTimes {
    present_since: BTreeMap<String, Timestamp>,
    absent_since: BTreeMap<String, Timestamp>,
}

impl AlertTimes {
    /// Takes in an observation. Returns the alerts that must be reported now, and the keys of those that are resolved.
    pub fn advance<'a>(
        &mut self,
        ledger: &AlertLedger,
        seen: &'a Observation,
        now: Timestamp,
    ) -> (Vec<&'a Alert>, Vec<String>) {
        self.present_since.retain(|key, _| seen.alerts.get(key).is_some_and(|alert| !alert.is_expected));
        let mut raised = Vec::new();
        for (key, alert) in seen.alerts.iter().filter(|(_, alert)| !alert.is_expected) {
            let since = *self.present_since.entry(key.clone()).or_insert(now);
            if now.duration_since(since) >= alert.delay && is_new(ledger, key, alert) {
                raised.push(alert);
            }
        }
        let is_absent = |key: &String| !seen.alerts.contains_key(key) && !seen.undecided.contains(key);
        self.absent_since.retain(|key, _| is_absent(key) && ledger.reported_at(key).is_some());
        let mut resolved = Vec::new();
        for (key, reported) in ledger.reported.iter().filter(|(key, one)| !one.resolved_at.is_set() && is_absent(key)) {
            let since = *self.absent_since.entry(key.clone()).or_insert(now);
            let delay = if reported.is_flapping { FLAPPING_RESOLUTION_DELAY } else { RESOLUTION_DELAY };
            if now.duration_since(since) >= delay {
                resolved.push(key.clone());
            }
        }
        (raised, resolved)
    }
}

/// Queues the notifications for the result of [`AlertTimes::advance`]. Repeating a call changes nothing.
pub fn record_in_ledger(
    ledger: &mut AlertLedger,
    seen: &Observation,
    raised: &[Alert],
    resolved: &[String],
    now: Timestamp,
) {
    ledger.reported.retain(|_, one| !one.resolved_at.is_set() || now.duration_since(one.resolved_at) < REMEMBERED_FOR);
    resolved.iter().for_each(|key| resolve(ledger, seen, key, now));
    raised.iter().for_each(|alert| raise(ledger, seen, alert, now));
}

fn is_new(ledger: &AlertLedger, key: &str, alert: &Alert) -> bool {
    match ledger.reported.get(key) {
        Some(reported) => reported.resolved_at.is_set() || reported.occurred_at != alert.occurred_at,
        None => ledger.reported.values().filter(|one| !one.resolved_at.is_set()).count() < REPORTED_MAX,
    }
}

fn raise(ledger: &mut AlertLedger, seen: &Observation, alert: &Alert, now: Timestamp) {
    let key = alert.kind.key(&alert.subject);
    if !is_new(ledger, &key, alert) {
        return;
    }
    if ledger.reported.len() >= REPORTED_MAX {
        ledger.reported.retain(|_, one| !one.resolved_at.is_set());
    }
    let stack = seen.subjects.get(&alert.subject).filter(|_| alert.kind.is_for_team()).cloned().unwrap_or_default();
    let reported = ReportedAlert {
        stack: stack.clone(),
        title: alert.title.clone(),
        occurred_at: alert.occurred_at,
        reported_at: now,
        resolved_at: Timestamp::NEVER,
        // Each failed deploy is the act of a person, who wants to hear of its repair at once.
        is_flapping: !alert.occurred_at.is_set() && ledger.reported.contains_key(&key),
        ..ReportedAlert::default()
    };
    ledger.reported.insert(key, reported);
    enqueue(
        ledger,
        Notification {
            at: now,
            kind: alert.kind.name().into(),
            subject: alert.subject.clone(),
            title: alert.title.clone(),
            cause: alert.cause.clone(),
            command: alert.command.clone(),
            stack,
            ..Notification::default()
        },
    );
}

fn resolve(ledger: &mut AlertLedger, seen: &Observation, key: &str, now: Timestamp) {
    let Some(reported) = ledger.reported.get_mut(key).filter(|one| !one.resolved_at.is_set()) else { return };
    reported.resolved_at = now;
    let title = reported.title.clone();
    let stack = reported.stack.clone();
    // Nothing resolves a failover: its writes stay lost.
    if let Some((kind, subject)) = key.split_once('/').filter(|(kind, _)| *kind != AlertKind::Failover.name()) {
        let about = Notification { kind: kind.into(), subject: subject.into(), title, ..Notification::default() };
        enqueue(
            ledger,
            Notification { at: now, is_resolved: true, is_removed: seen.is_removed(subject), stack, ..about },
        );
    }
}

fn enqueue(ledger: &mut AlertLedger, notification: Notification) {
    ledger.last_number += 1;
    ledger.queue.push(Notification { number: ledger.last_number, ..notification });
    if ledger.queue.len() > QUEUED_MAX {
        ledger.queue.remove(0);
        ledger.dropped += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Default)]
    struct Leader {
        ledger: AlertLedger,
        times: AlertTimes,
        second: u64,
    }

    impl Leader {
        /// Observes the same for some seconds, and returns the notifications as `+SUBJECT` or `-SUBJECT`.
        fn see(&mut self, seconds: u64, seen: &Observation) -> Vec<String> {
            let before = self.ledger.last_number;
            for _ in 0..seconds {
                self.second += 1;
                let now = Timestamp(1).saturating_add(Duration::from_secs(self.second));
                let (raised, resolved) = self.times.advance(&self.ledger, seen, now);
                let raised: Vec<Alert> = raised.into_iter().cloned().collect();
                // A write is repeated after a conflict.
                (0..2).for_each(|_| record_in_ledger(&mut self.ledger, seen, &raised, &resolved, now));
            }
            let new = self.ledger.queue.iter().filter(|one| one.number > before);
            new.map(|one| format!("{}{}", if one.is_resolved { '-' } else { '+' }, one.subject)).collect()
        }
    }

    fn problems(kind: AlertKind, subjects: &[&str], occurred_at: Timestamp) -> Observation {
        let mut seen = Observation::default();
        for subject in subjects {
            let alert = Alert::new(kind, (*subject).to_owned(), "fails", String::new(), String::new());
            seen.add(Alert { delay: Duration::from_secs(30), occurred_at, ..alert });
        }
        seen
    }

    fn down(subjects: &[&str]) -> Observation {
        problems(AlertKind::NodeLost, subjects, Timestamp::NEVER)
    }

    #[test]
    fn a_lasting_problem_is_reported_and_resolved_once_across_leaders() {
        let mut leader = Leader::default();
        assert_eq!(leader.see(29, &down(&["a/1", "b"])), [""; 0]);
        assert_eq!(leader.see(100, &down(&["a/1"])), ["+a/1"]);
        leader.times = AlertTimes::default();
        let mut unknown = Observation::default();
        unknown.leave_undecided(AlertKind::NodeLost, "a/1");
        assert_eq!(leader.see(100, &unknown), [""; 0]);
        assert_eq!(leader.see(100, &down(&["a/1"])), [""; 0]);
        assert_eq!(leader.see(100, &down(&[])), ["-a/1"]);
    }

    #[test]
    fn a_problem_that_comes_and_goes_is_reported_twice() {
        let mut leader = Leader::default();
        let mut all = Vec::new();
        for _ in 0..50 {
            all.extend(leader.see(60, &down(&["a"])));
            all.extend(leader.see(120, &down(&[])));
        }
        assert_eq!(all, ["+a", "-a", "+a"]);
        assert_eq!(leader.see(600, &down(&[])), ["-a"]);
    }

    #[test]
    fn each_failover_is_reported_and_none_is_resolved() {
        let mut leader = Leader::default();
        for at in [1, 2] {
            assert_eq!(leader.see(100, &problems(AlertKind::Failover, &["db"], Timestamp(at))), ["+db"]);
        }
        assert_eq!(leader.see(100, &down(&[])), [""; 0]);
    }

    #[test]
    fn a_full_queue_counts_what_it_drops() {
        let subjects: Vec<String> = (0..REPORTED_MAX + 10).map(|number| number.to_string()).collect();
        let mut leader = Leader::default();
        leader.see(32, &down(&subjects.iter().map(String::as_str).collect::<Vec<_>>()));
        assert_eq!((leader.ledger.queue.len(), leader.ledger.dropped), (QUEUED_MAX, 900));
        leader.ledger.confirm_delivery(&Vec::from_iter(901..=999), 900);
        assert_eq!((leader.ledger.queue.len(), leader.ledger.dropped), (1, 0));
    }

    #[test]
    fn the_delay_begins_when_a_problem_is_no_longer_expected() {
        let mut leader = Leader::default();
        let mut rebooting = down(&["a"]);
        rebooting.alerts.values_mut().for_each(|alert| alert.is_expected = true);
        assert_eq!(leader.see(200, &rebooting), [""; 0]);
        assert_eq!(leader.see(29, &down(&["a"])), [""; 0]);
        assert_eq!(leader.see(2, &down(&["a"])), ["+a"]);
    }

    #[test]
    fn the_end_of_a_removed_service_is_told_to_its_stack_as_a_removal() {
        let mut leader = Leader::default();
        let mut seen = problems(AlertKind::CrashLoop, &["service web"], Timestamp::NEVER);
        seen.subjects.insert("service web".into(), "shop".into());
        leader.see(40, &seen);
        leader.see(40, &down(&[]));
        let told: Vec<_> = leader.ledger.queue.iter().map(|one| (one.stack.as_str(), one.is_removed)).collect();
        assert_eq!(told, [("shop", false), ("shop", true)]);
    }
}
