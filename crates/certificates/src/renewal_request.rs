//! A user's request for a new certificate. Any manager stores it, and the leader places the order.

use crate::hosts::{HostSource, list_hosts};
use crate::records::{read_record, update_record};
use skep_manager::ControlApi;
use skep_model::{Error, Result};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The time that the leader has to begin the order or to refuse it.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a user waits. The order goes on after that.
const ORDER_TIMEOUT: Duration = Duration::from_secs(20 * 60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Has the certificate of `host` ordered now, and waits until it is stored.
///
/// # Errors
/// The host's certificate is not from ACME, a limit of the CA forbids an order now, or the order fails.
pub async fn renew_now(control: &ControlApi, host: &str) -> Result<()> {
    let renewed = async {
        control.catch_up_for_read().await;
        require_acme_source(control, host)?;
        let finished = update_record(control, host, None, |record, _| {
            record.is_requested = true;
            record.finished_requests
        });
        wait_for_outcome(control, host, finished.await?).await
    };
    renewed.await.map_err(|error| error.context(format!("cannot renew the certificate of {host}")))
}

fn require_acme_source(control: &ControlApi, host: &str) -> Result<()> {
    match list_hosts(&control.services()).remove(host).map(|host| host.source) {
        Some(HostSource::Acme(_)) => Ok(()),
        Some(HostSource::Secret(name)) => {
            Err(Error::invalid(format!("it comes from secret {name}: replace it with skep secret update")))
        }
        Some(HostSource::Wildcard(name)) => Err(Error::invalid(format!("it is that of {name}: renew that one"))),
        Some(HostSource::None) => Err(Error::invalid("its routes ask for no certificate: see --https-challenge")),
        None => Err(Error::not_found("no service has a route for this host: see skep certificate ls")),
    }
}

async fn wait_for_outcome(control: &ControlApi, host: &str, finished_before: u64) -> Result<()> {
    let began = Instant::now();
    let mut active_at = began;
    while began.elapsed() < ORDER_TIMEOUT {
        let record = read_record(control, host);
        if record.finished_requests > finished_before {
            return if record.request_error.is_empty() { Ok(()) } else { Err(Error::conflict(record.request_error)) };
        }
        if record.unused_since.is_set() {
            require_acme_source(control, host)?;
        }
        if record.is_ordering {
            active_at = Instant::now();
        } else if active_at.elapsed() > START_TIMEOUT {
            return Err(Error::unavailable(
                "the leader has not begun the order, which stays requested: check with skep node ls that there is a \
                 leader and that it runs this version",
            ));
        }
        sleep(POLL_INTERVAL).await;
    }
    Err(Error::unavailable("the order has not ended yet: follow it with skep certificate ls"))
}
