//! The leader's job that records when the alerts of stacks begin and end, whether or not a webhook gets them.

use super::TimelineFiles;
use super::recorder::EventWriter;
use skep_alerts::outages::RouteOutages;
use skep_manager::ControlApi;
use skep_manager::control::alerts::{AlertTimes, record_in_ledger};
use skep_model::alerts::{AlertLedger, Notification};
use skep_model::history::TimelineEvent;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;

const OBSERVATION_INTERVAL: Duration = Duration::from_secs(5);
const OUTAGE_INTERVAL: Duration = Duration::from_secs(20);

/// Runs until the future is dropped. A new leader records the problems that still exist once more.
pub async fn record_alerts(control: &ControlApi, files: TimelineFiles) {
    let outages = watch::Sender::default();
    let collect_outages = async {
        loop {
            outages.send_replace(RouteOutages::collect(control).await);
            sleep(OUTAGE_INTERVAL).await;
        }
    };
    tokio::join!(Box::pin(collect_outages), Box::pin(observe_alerts(control, files, &outages)));
}

async fn observe_alerts(control: &ControlApi, files: TimelineFiles, outages: &watch::Sender<RouteOutages>) {
    let mut writer = EventWriter::new(files);
    let mut times = AlertTimes::default();
    let mut ledger = AlertLedger::default();
    // The stack and time of each open alert, by kind and subject. The subject of a resolved alert may be gone.
    let mut stacks = BTreeMap::new();
    loop {
        let now = skep_os::now();
        let mut seen = control.observe_problems(now);
        outages.borrow().clone().observe(control, &mut seen);
        let (raised, resolved) = times.advance(&ledger, &seen, now);
        let raised = Vec::from_iter(raised.into_iter().map(|alert| control.explain_alert(alert, now)));
        record_in_ledger(&mut ledger, &seen, &raised, &resolved, now);
        let mut events = Vec::new();
        for notification in std::mem::take(&mut ledger.queue) {
            let key = (notification.kind.clone(), notification.subject.clone());
            let (stack, raised_at) = match notification.is_resolved {
                true => stacks.remove(&key).unwrap_or_default(),
                false => (seen.stack_of(&notification.subject).to_owned(), now),
            };
            if !notification.is_resolved {
                stacks.insert(key, (stack.clone(), raised_at));
            }
            // A younger stack has only the name of the one that had the problem.
            if control.stack_created_at(&stack).is_some_and(|created_at| created_at <= raised_at) {
                events.push((stack, to_event(&notification)));
            }
        }
        writer.write(events).await;
        sleep(OBSERVATION_INTERVAL).await;
    }
}

fn to_event(Notification { at, kind, subject, title, cause, is_resolved, .. }: &Notification) -> TimelineEvent {
    let message = match (is_resolved, cause.is_empty()) {
        (true, _) => format!("resolved: {title}"),
        (false, true) => title.clone(),
        (false, false) => format!("{title}: {cause}"),
    };
    let service = subject.strip_prefix("service ").or_else(|| subject.strip_prefix("job ")).unwrap_or_default();
    let event = TimelineEvent::new("alert", &format!("{kind}/{subject}/{}", at.0), *at, message).of_service(service);
    TimelineEvent { is_problem: !is_resolved, ..event }
}
