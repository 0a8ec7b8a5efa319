//! Parses the skep-specific daemon options: the host privileges that services may use, automatic image pruning, the
//! history of logs, and ACME certificates.

use anyhow::{Context, Result, bail, ensure};
use skep_certificates::{AcmeSettings, ExternalAccount};
use skep_model::certificate_orders::pacing::{ORDER_LIMIT_DEFAULT, ORDER_LIMIT_MIN};
use skep_model::host_privileges::GRANT_KEYWORDS;
use skep_swarm_images::ImagePruning;
use std::collections::BTreeSet;
use std::time::Duration;

const LOG_HISTORY_DEFAULT: &str = "7d";
const ACME_DIRECTORY: &str = "https://acme-v02.api.letsencrypt.org/directory";

pub(super) fn parse_allowed_host_privileges(given: &[String]) -> Result<BTreeSet<String>> {
    let words: BTreeSet<String> =
        given.iter().flat_map(|text| text.split(',')).map(|word| word.trim().to_owned()).collect();
    for word in &words {
        let is_device = word.starts_with('/') || word.split_once('=').is_some_and(|(kind, _)| kind.contains('/'));
        let known = GRANT_KEYWORDS.join(", ");
        ensure!(
            is_device || GRANT_KEYWORDS.contains(&word.as_str()),
            "invalid allow-service {word:?}: want {known}, a device's path or its CDI name"
        );
    }
    Ok(words)
}

pub(super) fn parse_image_pruning(text: &str) -> Result<ImagePruning> {
    if text == "never" {
        return Ok(ImagePruning::Never);
    }
    let percent = text.trim_end_matches('%').trim().parse().ok().filter(|percent| (1..100).contains(percent));
    percent
        .map(ImagePruning::AtPercent)
        .with_context(|| format!("invalid prune-images-at {text:?}: want a percentage from 1 to 99, or never"))
}

pub(super) fn parse_log_history(text: Option<&str>) -> Result<Duration> {
    let text = text.unwrap_or(LOG_HISTORY_DEFAULT);
    if text == "off" {
        return Ok(Duration::ZERO);
    }
    let nanoseconds = skep_units::duration::parse_ns_with_days(text).and_then(|count| u64::try_from(count).ok());
    // Elsewhere 0 often means no limit, and here it would delete all logs.
    nanoseconds
        .filter(|count| *count > 0)
        .map(Duration::from_nanos)
        .with_context(|| format!("invalid log-history {text:?}: want a duration such as 30d or 12h, or off"))
}

pub(super) fn parse_acme_settings<'a>(text: impl Fn(&str) -> Option<&'a str>) -> Result<AcmeSettings> {
    let directory = text("acme-directory").unwrap_or(ACME_DIRECTORY).to_owned();
    ensure!(
        directory.starts_with("https://"),
        "invalid acme-directory {directory:?}: want a URL that begins with https://"
    );
    let ca = text("acme-ca").map(std::path::absolute).transpose().context("invalid acme-ca")?;
    let external_account = match (text("acme-eab-key-id"), text("acme-eab-key-file")) {
        (Some(key_id), Some(file)) => {
            let key_file = std::path::absolute(file).context("invalid acme-eab-key-file")?;
            Some(ExternalAccount { key_id: key_id.to_owned(), key_file })
        }
        (None, None) => None,
        _ => bail!("set both acme-eab-key-id and acme-eab-key-file, or neither"),
    };
    let order_limit = match text("acme-order-limit") {
        Some(given) => (given.parse().ok().filter(|limit| *limit >= ORDER_LIMIT_MIN))
            .with_context(|| format!("invalid acme-order-limit {given:?}: want a number from {ORDER_LIMIT_MIN} up"))?,
        None => ORDER_LIMIT_DEFAULT,
    };
    let email = text("acme-email").unwrap_or_default().to_owned();
    Ok(AcmeSettings { directory, email, ca, external_account, order_limit })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_word_off_deletes_the_kept_logs() {
        assert_eq!(parse_log_history(Some("off")).unwrap(), Duration::ZERO);
        assert!(parse_log_history(Some("0")).is_err() && parse_log_history(Some("0d")).is_err());
    }
}
