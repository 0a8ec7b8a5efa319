//! The leader's job that records when the alerts of stacks begin and end, whether or not a webhook gets them.

use super::TimelineFiles;
use super::recorder::EventWriter;
use skep_alerts::disks::DiskUsages;
use skep_alerts::outages::RouteOutages;
use skep_alerts::records::read_ledger;
use skep_manager::ControlApi;
use skep_manager::control::alerts::{AlertKind, AlertTimes, Observation, record_in_ledger};
use skep_model::alerts::{AlertLedger, Notification};
use skep_model::history::TimelineEvent;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;

const OBSERVATION_INTERVAL: Duration = Duration::from_secs(5);
const NODE_QUERY_INTERVAL: Duration = Duration::from_secs(20);

/// Runs until the future is dropped. A new leader records the problems that still exist once more, and the end of those
/// that the previous one has reported.
pub async fn record_alerts(control: &ControlApi, files: TimelineFiles) {
    let reports = watch::Sender::default();
    let ask_nodes = async {
        loop {
            reports.send_replace(tokio::join!(RouteOutages::collect(control), DiskUsages::measure(control)));
            sleep(NODE_QUERY_INTERVAL).await;
        }
    };
    tokio::join!(Box::pin(ask_nodes), Box::pin(observe_alerts(control, files, &reports)));
}

async fn observe_alerts(
    control: &ControlApi,
    files: TimelineFiles,
    reports: &watch::Sender<(RouteOutages, DiskUsages)>,
) {
    let mut writer = EventWriter::new(files);
    let mut times = AlertTimes::default();
    let mut ledger = AlertLedger::default();
    let mut inherited = read_ledger(control).reported;
    inherited.retain(|_, alert| !alert.resolved_at.is_set());
    // The stacks and time of each open alert, by kind and subject. The subject of a resolved alert may be gone.
    let mut stacks = BTreeMap::new();
    loop {
        let now = skep_os::now();
        let mut seen = control.observe_problems(now);
        let (outages, disks) = reports.borrow().clone();
        outages.observe(control, &mut seen);
        disks.observe(control, &mut seen);
        for (key, alert) in inherited.extract_if(.., |key, _| !seen.undecided.contains(key)) {
            let Some((kind, subject)) = key.split_once('/').filter(|_| !seen.alerts.contains_key(&key)) else {
                continue;
            };
            let about = Notification { at: now, kind: kind.into(), subject: subject.into(), ..Notification::default() };
            stacks.insert(
                (kind.to_owned(), subject.to_owned()),
                (find_stacks(control, &seen, &about), alert.reported_at),
            );
            ledger.reported.insert(key, alert);
        }
        let (raised, resolved) = times.advance(&ledger, &seen, now);
        let raised = Vec::from_iter(raised.into_iter().map(|alert| control.explain_alert(alert, now)));
        record_in_ledger(&mut ledger, &seen, &raised, &resolved, now);
        let mut events = Vec::new();
        for notification in std::mem::take(&mut ledger.queue) {
            let key = (notification.kind.clone(), notification.subject.clone());
            let (concerned, raised_at) = match notification.is_resolved {
                true => stacks.remove(&key).unwrap_or_default(),
                false => (find_stacks(control, &seen, &notification), now),
            };
            if !notification.is_resolved {
                stacks.insert(key, (concerned.clone(), raised_at));
            }
            // A younger stack has only the name of the one that had the problem.
            let had_it =
                |stack: &String| control.stack_created_at(stack).is_some_and(|created_at| created_at <= raised_at);
            events.extend(concerned.into_iter().filter(had_it).map(|stack| (stack, to_event(&notification))));
        }
        writer.write(events).await;
        sleep(OBSERVATION_INTERVAL).await;
    }
}

/// Of the alerts about nodes, only a full disk has no event of its own.
fn find_stacks(
    control: &ControlApi,
    seen: &Observation,
    Notification { kind, subject, at, .. }: &Notification,
) -> Vec<String> {
    if kind != AlertKind::DiskFull.name() {
        return vec![seen.stack_of(subject).to_owned()];
    }
    let node = control.node_subjects().into_iter().find(|(other, _)| other == subject);
    node.map(|(_, node)| control.stacks_on_node(&node, *at)).unwrap_or_default()
}

fn to_event(Notification { at, kind, subject, title, cause, is_resolved, .. }: &Notification) -> TimelineEvent {
    // The cause of a full disk names the volumes of other teams.
    let message = match (is_resolved, cause.is_empty() || kind == AlertKind::DiskFull.name()) {
        (true, _) => format!("resolved: {title}"),
        (false, true) => title.clone(),
        (false, false) => format!("{title}: {cause}"),
    };
    let service = subject.strip_prefix("service ").or_else(|| subject.strip_prefix("job ")).unwrap_or_default();
    let event = TimelineEvent::new("alert", &format!("{kind}/{subject}/{}", at.0), *at, message).of_service(service);
    TimelineEvent { is_problem: !is_resolved, ..event }
}
