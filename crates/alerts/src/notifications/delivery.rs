//! Sends the queued notifications, test messages and heartbeats, and retries.

use super::is_current;
use super::messages::{Message, test_notification};
use super::requests::{self, RequestFailure};
use crate::records::{read_ledger, read_status, update_ledger, update_status};
use crate::settings::{message_format, read_settings, swarm_name};
use skep_jobs::TICK;
use skep_manager::ControlApi;
use skep_model::alerts::{AlertSettings, AlertStatus};
use skep_recurring::Backoff;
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

pub(super) async fn deliver_notifications(control: &ControlApi) {
    let mut settings = read_settings(control);
    let mut backoff = RETRY_BACKOFF;
    let mut next_at = Instant::now();
    let mut pace = Pace { rested_at: next_at };
    // What the webhook has accepted, until that is stored. It must not be sent again because the store is slow.
    let mut accepted = None;
    loop {
        let before = std::mem::replace(&mut settings, read_settings(control));
        if run_requested_test(control, &settings).await || before != settings {
            backoff.reset();
            next_at = Instant::now();
        }
        let is_due = accepted.is_none() && Instant::now() >= next_at && !settings.webhook.is_empty();
        if is_due && !read_ledger(control).queue.is_empty() && is_current(control).await {
            let outcome = send_queue(control, &settings).await;
            store_error(control, "webhook", &outcome, |status| &mut status.webhook_error).await;
            match outcome {
                Ok(sent) => {
                    accepted = sent;
                    backoff.reset();
                    next_at = pace.record_message(Instant::now());
                }
                Err(failure) => next_at = Instant::now() + backoff.next_delay().max(failure.retry_after),
            }
        }
        if let Some((number, dropped)) = accepted {
            match update_ledger(control, |ledger| ledger.confirm_delivery(number, dropped)).await {
                Ok(()) => accepted = None,
                Err(error) => tracing::debug!(%error, "cannot record a delivery yet"),
            }
        }
        sleep(TICK).await;
    }
}

/// Returns the number of the last notification sent, and how many dropped ones the message has mentioned.
async fn send_queue(control: &ControlApi, settings: &AlertSettings) -> Result<Option<(u64, u64)>, RequestFailure> {
    let ledger = read_ledger(control);
    let Some(last) = ledger.queue.last() else { return Ok(None) };
    let swarm = swarm_name(settings, control);
    let message = Message { swarm: &swarm, notifications: &ledger.queue, dropped: ledger.dropped };
    requests::post(&settings.webhook, message.render(message_format(settings))).await?;
    Ok(Some((last.number, ledger.dropped)))
}

/// Returns `true` if a test was requested, and the webhook has accepted it.
async fn run_requested_test(control: &ControlApi, settings: &AlertSettings) -> bool {
    let AlertStatus { test_requested, test_served, .. } = read_status(control);
    if test_requested <= test_served {
        return false;
    }
    let mut errors = Vec::new();
    if !settings.webhook.is_empty() {
        let swarm = swarm_name(settings, control);
        let message = Message { swarm: &swarm, notifications: &[test_notification(skep_os::now())], dropped: 0 };
        let outcome = requests::post(&settings.webhook, message.render(message_format(settings))).await;
        store_error(control, "webhook", &outcome, |status| &mut status.webhook_error).await;
        errors.extend(outcome.err().map(|failure| format!("the webhook {}", failure.reason)));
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
    store_error(control, "heartbeat", &outcome, |status| &mut status.heartbeat_error).await;
    outcome
}

/// Logs a new error of a receiver and stores it in `field`, or clears that after a success.
async fn store_error<T>(
    control: &ControlApi,
    receiver: &str,
    outcome: &Result<T, RequestFailure>,
    field: fn(&mut AlertStatus) -> &mut String,
) {
    let reason = outcome.as_ref().err().map(|failure| failure.reason.clone()).unwrap_or_default();
    if !reason.is_empty() && *field(&mut read_status(control)) != reason {
        tracing::warn!("the {receiver} {reason}");
    }
    if let Err(error) = update_status(control, |status| field(status).clone_from(&reason)).await {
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
