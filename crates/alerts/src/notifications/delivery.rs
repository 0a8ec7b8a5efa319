//! Sends the queued notifications, test messages and heartbeats, and retries.

use super::is_current;
use super::links;
use super::messages::{Message, test_notification};
use super::requests::{self, RequestFailure};
use crate::records::{read_ledger, read_status, update_ledger, update_status};
use crate::settings::{message_format, read_settings, swarm_name};
use futures_util::future::join_all;
use skep_jobs::TICK;
use skep_manager::ControlApi;
use skep_model::alerts::{AlertSettings, AlertStatus, Notification, Webhook};
use skep_recurring::Backoff;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(300));
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(60);
const HEARTBEAT_RETRY_DELAY: Duration = Duration::from_secs(15);
/// After a burst of this many messages, one is sent per interval. Each has all that is queued, so nothing is lost.
const BURST_MAX: u32 = 20;
const MESSAGE_INTERVAL: Duration = Duration::from_secs(60);

/// Limits the rate of messages.
struct Pace {
    /// When the whole burst is available again.
    rested_at: Instant,
}

impl Pace {
    /// Accounts for a message, and returns the earliest time of the next one.
    fn record_message(&mut self, now: Instant) -> Instant {
        self.rested_at = self.rested_at.max(now) + MESSAGE_INTERVAL;
        now + (self.rested_at - now).saturating_sub(MESSAGE_INTERVAL * (BURST_MAX - 1))
    }
}

/// The state of the delivery to one webhook.
struct Delivery {
    backoff: Backoff,
    next_at: Instant,
    pace: Pace,
    /// The numbers of the notifications that the webhook has accepted, and how many dropped ones, until that is stored.
    /// They must not be sent again because the store is slow.
    accepted: Option<(Vec<u64>, u64)>,
}

pub(super) async fn deliver_notifications(control: &ControlApi, console: Option<&str>) {
    let read_settings = |control| {
        let mut settings = read_settings(control);
        if settings.link.is_empty() {
            settings.link = console.and_then(|listener| links::console_url(control, listener)).unwrap_or_default();
        }
        settings
    };
    let mut settings = read_settings(control);
    let mut deliveries = BTreeMap::<String, Delivery>::new();
    loop {
        let before = std::mem::replace(&mut settings, read_settings(control));
        let may_work_again = run_requested_test(control, &settings).await || before != settings;
        let webhooks = settings.webhooks();
        deliveries.retain(|stack, _| webhooks.contains_key(stack));
        for stack in webhooks.keys() {
            deliveries.entry(stack.clone()).or_insert_with(Delivery::new);
        }
        let queue = read_ledger(control).queue;
        let mut sending = Vec::new();
        for (stack, delivery) in &mut deliveries {
            if may_work_again {
                delivery.backoff.reset();
                delivery.next_at = Instant::now();
            }
            if delivery.accepted.is_some() || queue.iter().any(|one| settings.receiver_of(one) == stack) {
                sending.push(delivery.advance(control, &settings, stack, &webhooks[stack]));
            }
        }
        join_all(sending).await;
        sleep(TICK).await;
    }
}

impl Delivery {
    fn new() -> Self {
        let now = Instant::now();
        Self { backoff: RETRY_BACKOFF, next_at: now, pace: Pace { rested_at: now }, accepted: None }
    }

    async fn advance(&mut self, control: &ControlApi, settings: &AlertSettings, stack: &str, webhook: &Webhook) {
        let is_due = self.accepted.is_none() && Instant::now() >= self.next_at && !settings.is_muted(skep_os::now());
        if is_due && is_current(control).await {
            self.send_queue(control, settings, stack, webhook).await;
        }
        if let Some((numbers, dropped)) = &self.accepted {
            match update_ledger(control, |ledger| ledger.confirm_delivery(numbers, *dropped)).await {
                Ok(()) => self.accepted = None,
                Err(error) => tracing::debug!(%error, "cannot record a delivery yet"),
            }
        }
    }

    async fn send_queue(&mut self, control: &ControlApi, settings: &AlertSettings, stack: &str, webhook: &Webhook) {
        let mut ledger = read_ledger(control);
        ledger.queue.retain(|one| settings.receiver_of(one) == stack);
        if ledger.queue.is_empty() {
            return;
        }
        let dropped = if stack.is_empty() { ledger.dropped } else { 0 };
        match send_message(control, settings, stack, webhook, &ledger.queue, dropped).await {
            Ok(()) => {
                self.accepted = Some((ledger.queue.iter().map(|one| one.number).collect(), dropped));
                self.backoff.reset();
                self.next_at = self.pace.record_message(Instant::now());
            }
            Err(failure) => self.next_at = Instant::now() + self.backoff.next_delay().max(failure.retry_after),
        }
    }
}

async fn send_message(
    control: &ControlApi,
    settings: &AlertSettings,
    stack: &str,
    webhook: &Webhook,
    notifications: &[Notification],
    dropped: u64,
) -> Result<(), RequestFailure> {
    let swarm = swarm_name(settings, control);
    let link = links::link_for(&settings.link, notifications);
    let message = Message { swarm: &swarm, link: &link, notifications, dropped };
    let outcome = requests::post(&webhook.url, message.render(message_format(&webhook.url, &webhook.format))).await;
    store_error(control, &webhook_name(stack), &outcome, |status, error| status.set_webhook_error(stack, error)).await;
    outcome
}

fn webhook_name(stack: &str) -> String {
    if stack.is_empty() { "webhook".into() } else { format!("webhook of stack {stack}") }
}

/// Returns `true` if a test was requested, and the webhooks have accepted it.
async fn run_requested_test(control: &ControlApi, settings: &AlertSettings) -> bool {
    let AlertStatus { test_requested, test_served, .. } = read_status(control);
    if test_requested <= test_served {
        return false;
    }
    let webhooks = settings.webhooks();
    let test = [test_notification(skep_os::now())];
    let sending: Vec<_> =
        webhooks.iter().map(|(stack, webhook)| send_message(control, settings, stack, webhook, &test, 0)).collect();
    let mut errors = Vec::new();
    for (outcome, stack) in join_all(sending).await.into_iter().zip(webhooks.keys()) {
        errors.extend(outcome.err().map(|failure| format!("the {} {}", webhook_name(stack), failure.reason)));
    }
    let is_accepted = errors.is_empty();
    if !settings.heartbeat.is_empty() {
        errors.extend(
            send_heartbeat(control, settings).await.err().map(|failure| format!("the heartbeat {}", failure.reason)),
        );
    }
    let serve = |status: &mut AlertStatus| {
        status.test_served = test_requested;
        status.test_error = errors.join("; ");
    };
    if let Err(error) = update_status(control, serve).await {
        tracing::debug!(%error, "cannot store the outcome of a test message");
    }
    is_accepted
}

pub(super) async fn send_heartbeats(control: &ControlApi) {
    let mut last_url = String::new();
    let mut next_at = Instant::now();
    loop {
        let settings = read_settings(control);
        let is_due = Instant::now() >= next_at || settings.heartbeat != last_url;
        if is_due && !settings.heartbeat.is_empty() && is_current(control).await {
            let began = Instant::now();
            let is_sent = send_heartbeat(control, &settings).await.is_ok();
            next_at = began + if is_sent { HEARTBEAT_INTERVAL } else { HEARTBEAT_RETRY_DELAY };
            last_url = settings.heartbeat;
        }
        sleep(TICK).await;
    }
}

async fn send_heartbeat(control: &ControlApi, settings: &AlertSettings) -> Result<(), RequestFailure> {
    let outcome = requests::get(&settings.heartbeat).await;
    store_error(control, "heartbeat", &outcome, |status, error| error.clone_into(&mut status.heartbeat_error)).await;
    outcome
}

/// Logs a new error of a receiver and stores it with `set`, or clears it after a success.
async fn store_error<T>(
    control: &ControlApi,
    receiver: &str,
    outcome: &Result<T, RequestFailure>,
    set: impl Fn(&mut AlertStatus, &str),
) {
    let reason = outcome.as_ref().err().map(|failure| failure.reason.clone()).unwrap_or_default();
    let before = read_status(control);
    let mut after = before.clone();
    set(&mut after, &reason);
    if !reason.is_empty() && after != before {
        tracing::warn!("the {receiver} {reason}");
    }
    if let Err(error) = update_status(control, |status| set(status, &reason)).await {
        tracing::debug!(%error, "cannot store the state of the {receiver}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_is_followed_by_one_message_a_minute() {
        let start = Instant::now();
        let mut pace = Pace { rested_at: start };
        let mut at = start;
        let mut seconds = Vec::new();
        for _ in 0..BURST_MAX + 1 {
            at = pace.record_message(at);
            seconds.push((at - start).as_secs());
        }
        assert_eq!(seconds[BURST_MAX as usize - 2..], [0, 60, 120]);
    }
}
