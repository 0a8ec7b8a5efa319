//! The `certificate` subcommands, for the certificates of HTTPS routes.

use crate::client::{build_query_string, encode_filters, encode_path_segment};
use crate::flags::ListFlags;
use crate::flags::certificate::CertificateCommand;
use crate::format::PrintableList;
use crate::{Client, CommandError, CommandResult, humanize, list_format_templates};
use chrono::{DateTime, Utc};
use futures_util::{StreamExt, stream};
use serde_json::{Value, json};
use skep_api_types::certificate::Certificate;

const COLUMNS: [(&str, &str); 8] = [
    ("Host", "HOST"),
    ("Services", "SERVICES"),
    ("Source", "SOURCE"),
    ("Issuer", "ISSUER"),
    ("Expires", "EXPIRES"),
    ("State", "STATE"),
    ("NextAttempt", "NEXT ATTEMPT"),
    ("Error", "ERROR"),
];
const ERROR_WIDTH: usize = 60;
const RENEWALS_AT_ONCE_MAX: usize = 8;

pub(crate) async fn dispatch(client: &Client, verb: CertificateCommand) -> CommandResult {
    match verb {
        CertificateCommand::Ls(flags) => list(client, &flags).await,
        CertificateCommand::Renew { hosts } => renew(client, &hosts).await,
    }
}

async fn list(client: &Client, flags: &ListFlags) -> CommandResult {
    let query = build_query_string(&[("filters", &encode_filters(&flags.filter)?)]);
    let certificates: Vec<Certificate> = client.get_decoded(&format!("/skep/certificates{query}")).await?;
    let is_cut = !flags.no_trunc && matches!(flags.format.as_str(), "" | "table");
    let rows = certificates.iter().map(|certificate| row(certificate, is_cut, Utc::now())).collect();
    PrintableList { columns: &COLUMNS, rows, id: "Host", formats: list_format_templates::NONE }
        .print(&flags.format, flags.quiet)
}

fn row(certificate: &Certificate, is_cut: bool, now: DateTime<Utc>) -> Value {
    let error = &certificate.error;
    json!({
        "Host": certificate.host, "Services": certificate.services.join(","), "Source": certificate.source,
        "Issuer": certificate.issuer, "State": certificate.state,
        "ExpiresAt": certificate.expires_at, "NextAttemptAt": certificate.next_attempt_at,
        "Expires": time_until(&certificate.expires_at, now)
            .unwrap_or_else(|| humanize::format_time_ago(&certificate.expires_at, now)),
        "NextAttempt": time_until(&certificate.next_attempt_at, now)
            .unwrap_or_else(|| if certificate.next_attempt_at.is_empty() { "" } else { "now" }.to_owned()),
        "Error": if is_cut { humanize::truncate_with_ellipsis(error, ERROR_WIDTH) } else { error.clone() },
    })
}

/// Formats a future time like `in 2 months`.
fn time_until(text: &str, now: DateTime<Utc>) -> Option<String> {
    let left = (text.parse::<DateTime<Utc>>().ok()? - now).to_std().ok()?;
    Some(format!("in {}", skep_units::duration::format_human_readable(left).to_lowercase()))
}

async fn renew(client: &Client, hosts: &[String]) -> CommandResult {
    let request = async |host: &String| {
        let path = format!("/skep/certificates/{}/renew", encode_path_segment(host));
        client.post_decoded::<Certificate>(&path, Value::Null).await
    };
    let mut outcomes = stream::iter(hosts.iter().map(|host| Box::pin(request(host)))).buffered(RENEWALS_AT_ONCE_MAX);
    let mut has_failed = false;
    while let Some(outcome) = outcomes.next().await {
        match outcome {
            Ok(renewed) => println!("{}: renewed, valid until {}", renewed.host, renewed.expires_at),
            Err(error) => {
                eprintln!("{error}");
                has_failed = true;
            }
        }
    }
    if has_failed { Err(CommandError::Code(1)) } else { Ok(()) }
}
