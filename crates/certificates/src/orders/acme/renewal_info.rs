//! Asks the CA when to renew a certificate (RFC 9773). The ACME library's call for this needs an account, and drops a
//! response that has no `Retry-After`.

use super::transport::{Transport, parse_retry_after};
use crate::acme_settings::AcmeSettings;
use crate::details::CertificateDetails;
use bytes::Bytes;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use skep_model::{Error, Result, Timestamp};
use skep_os::now;
use std::time::Duration;

const INTERVAL_DEFAULT: Duration = Duration::from_secs(6 * 3600);
const INTERVAL_MIN: Duration = Duration::from_secs(60);
const INTERVAL_MAX: Duration = Duration::from_secs(24 * 3600);
const INTERVAL_AFTER_ERROR: Duration = Duration::from_secs(3600);

pub(crate) struct RenewalInfo {
    /// `None` if the CA gave no suggestion.
    pub(crate) renew_at: Option<Timestamp>,
    pub(crate) ask_again_at: Timestamp,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Directory {
    renewal_info: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Suggestion {
    suggested_window: Window,
}

#[derive(Deserialize)]
struct Window {
    start: String,
    end: String,
}

pub(crate) async fn fetch_renewal_info(settings: &AcmeSettings, certificate: &CertificateDetails) -> RenewalInfo {
    let mut ask_again_at = now().saturating_add(INTERVAL_AFTER_ERROR);
    let fetched = async {
        let transport = Transport::new(settings)?;
        let fetched = fetch(&transport, &settings.directory, certificate).await;
        ask_again_at = transport.throttle().map_or(ask_again_at, |throttle| throttle.until.max(ask_again_at));
        fetched
    };
    let fetched = fetched.await;
    fetched.unwrap_or_else(|error| {
        tracing::debug!(%error, "the CA gives no renewal information");
        RenewalInfo { renew_at: None, ask_again_at }
    })
}

async fn fetch(transport: &Transport, directory: &str, certificate: &CertificateDetails) -> Result<RenewalInfo> {
    let (directory, _) = get_json::<Directory>(transport, directory).await?;
    let Some(base) = directory.renewal_info.filter(|_| !certificate.authority_key_id.is_empty()) else {
        return Ok(RenewalInfo { renew_at: None, ask_again_at: now().saturating_add(INTERVAL_MAX) });
    };
    let url = format!("{}/{}.{}", base.trim_end_matches('/'), certificate.authority_key_id, certificate.serial);
    let (suggestion, retry_after) = get_json::<Suggestion>(transport, &url).await?;
    let renew_at = time_in_window(&suggestion.suggested_window, &certificate.serial);
    let renew_at = renew_at.ok_or_else(|| Error::unavailable("the suggested window is invalid"))?;
    let interval = retry_after.map_or(INTERVAL_DEFAULT, |until| until.duration_since(now()));
    let ask_again_at = now().saturating_add(interval.clamp(INTERVAL_MIN, INTERVAL_MAX));
    Ok(RenewalInfo { renew_at: Some(renew_at), ask_again_at })
}

async fn get_json<T: DeserializeOwned>(transport: &Transport, url: &str) -> Result<(T, Option<Timestamp>)> {
    let request = http::Request::get(url).body(Bytes::new()).map_err(|error| Error::unavailable(error.to_string()))?;
    let response = transport.send(request).await?;
    if !response.status().is_success() {
        return Err(Error::unavailable(format!("{url}: status {}", response.status())));
    }
    let value =
        serde_json::from_slice(response.body()).map_err(|error| Error::unavailable(format!("{url}: {error}")))?;
    Ok((value, parse_retry_after(response.headers(), now())))
}

/// Picks the time from the serial number, which is random. Every leader thus picks the same, and an unchanged window
/// causes no write.
fn time_in_window(window: &Window, serial: &str) -> Option<Timestamp> {
    let start = Timestamp::parse_rfc3339(&window.start)?;
    let end = Timestamp::parse_rfc3339(&window.end).filter(|end| *end > start)?;
    let fraction = serial.bytes().fold(0_u16, |sum, byte| sum.wrapping_mul(251).wrapping_add(byte.into()));
    Some(start.saturating_add(end.duration_since(start) / (1 << 16) * u32::from(fraction)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificates_are_spread_over_a_valid_window() {
        let [start, end] = ["2027-01-01T00:00:00Z", "2027-01-03T00:00:00Z"];
        let window = Window { start: start.into(), end: end.into() };
        let times = ["AIdlQyE", "BJemRzF"].map(|serial| time_in_window(&window, serial));
        assert!(times.iter().all(|at| (Timestamp::parse_rfc3339(start)..Timestamp::parse_rfc3339(end)).contains(at)));
        assert_ne!(times[0], times[1]);
        assert_eq!(time_in_window(&Window { start: end.into(), end: start.into() }, "AIdlQyE"), None);
    }
}
