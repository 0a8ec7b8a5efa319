//! Reports the swarm's problems to a webhook, and sends heartbeats. Runs on the leader while either is set.

mod delivery;
mod links;
mod messages;
mod requests;

use crate::disks::DiskUsages;
use crate::observe;
use crate::outages::RouteOutages;
use crate::records::{read_ledger, update_ledger};
use crate::settings::read_settings;
use skep_manager::control::alerts::{Alert, AlertTimes, record_in_ledger};
use skep_manager::{ControlApi, ReadFreshness};
use skep_os::now;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;

/// Problems that begin within one interval share a message.
const OBSERVATION_INTERVAL: Duration = Duration::from_secs(5);
const DISK_INTERVAL: Duration = Duration::from_secs(30);
const OUTAGE_INTERVAL: Duration = Duration::from_secs(20);

/// Runs until the future is dropped. The loops are separate, so that a slow receiver or node delays no other work.
/// `console` is the address on which this manager's console listens.
pub async fn run(control: &ControlApi, console: Option<&str>) {
    let disks = watch::Sender::default();
    let outages = watch::Sender::default();
    tokio::join!(
        Box::pin(collect_outages(control, &outages)),
        Box::pin(measure_disks(control, &disks)),
        Box::pin(queue_notifications(control, &disks, &outages)),
        Box::pin(delivery::deliver_notifications(control, console)),
        Box::pin(delivery::send_heartbeats(control)),
    );
}

async fn measure_disks(control: &ControlApi, disks: &watch::Sender<DiskUsages>) {
    loop {
        disks.send_replace(DiskUsages::measure(control).await);
        sleep(DISK_INTERVAL).await;
    }
}

async fn collect_outages(control: &ControlApi, outages: &watch::Sender<RouteOutages>) {
    loop {
        outages.send_replace(RouteOutages::collect(control).await);
        sleep(OUTAGE_INTERVAL).await;
    }
}

async fn queue_notifications(
    control: &ControlApi,
    disks: &watch::Sender<DiskUsages>,
    outages: &watch::Sender<RouteOutages>,
) {
    let mut times = AlertTimes::default();
    loop {
        let settings = read_settings(control);
        if settings.is_muted(now()) {
            times = AlertTimes::default();
        } else if !settings.webhook.is_empty() && is_current(control).await {
            let at = now();
            let seen = observe(control, &disks.borrow().clone(), &outages.borrow().clone(), at);
            let (raised, resolved) = times.advance(&read_ledger(control), &seen, at);
            let raised: Vec<Alert> = raised.into_iter().map(|alert| control.explain_alert(alert, at)).collect();
            if let Err(error) =
                update_ledger(control, |ledger| record_in_ledger(ledger, &seen, &raised, &resolved, at)).await
            {
                tracing::debug!(%error, "cannot queue notifications yet");
            }
        }
        sleep(OBSERVATION_INTERVAL).await;
    }
}

/// Whether a quorum confirms this manager's store. A new leader may not have applied what its predecessor has sent.
async fn is_current(control: &ControlApi) -> bool {
    control.catch_up_for_read().await == ReadFreshness::Current && control.is_leader()
}
