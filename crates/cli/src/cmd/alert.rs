//! The `alert` subcommands, for the swarm's problems and their notifications.

use crate::client::{build_query_string, encode_filters};
use crate::flags::ListFlags;
use crate::flags::alert::{AlertCommand, AlertConfigFlags};
use crate::format::PrintableList;
use crate::{Client, CommandResult, humanize, list_format_templates};
use anyhow::{Context, anyhow};
use chrono::Utc;
use serde_json::{Value, json};
use skep_api_types::alert::{Alert, AlertSettings, AlertSettingsChange};

const SETTINGS_PATH: &str = "/skep/alerts/settings";
const COLUMNS: [(&str, &str); 5] =
    [("Kind", "KIND"), ("Subject", "SUBJECT"), ("Reported", "REPORTED"), ("Cause", "CAUSE"), ("Command", "NEXT")];
const CAUSE_WIDTH: usize = 70;

pub(crate) async fn dispatch(client: &Client, verb: AlertCommand) -> CommandResult {
    match verb {
        AlertCommand::Config(flags) => configure(client, flags).await,
        AlertCommand::Ls(flags) => list(client, &flags).await,
        AlertCommand::Test => test(client).await,
    }
}

async fn configure(client: &Client, flags: AlertConfigFlags) -> CommandResult {
    let AlertConfigFlags { webhook, format, heartbeat, name } = flags;
    let change = AlertSettingsChange { webhook: read_url(webhook)?, format, heartbeat: read_url(heartbeat)?, name };
    let settings: AlertSettings = match change == AlertSettingsChange::default() {
        true => client.get_decoded(SETTINGS_PATH).await?,
        false => client.post_decoded(SETTINGS_PATH, json!(change)).await?,
    };
    let shown = |origin: &str| if origin.is_empty() { "none".to_owned() } else { format!("{origin}/…") };
    println!("Name:       {}", settings.name);
    println!("Webhook:    {}", shown(&settings.webhook));
    if !settings.webhook.is_empty() {
        println!("Format:     {}", settings.format);
        println!("Queued:     {}", settings.queued);
    }
    println!("Heartbeat:  {}", shown(&settings.heartbeat));
    warn_of_failures(&settings);
    if [change.webhook, change.heartbeat].into_iter().flatten().any(|url| !url.is_empty()) {
        eprintln!("To try it: skep alert test");
    }
    Ok(())
}

/// Reads a line of standard input for `-`, which keeps a token out of the shell's history.
fn read_url(flag: Option<String>) -> CommandResult<Option<String>> {
    if flag.as_deref() != Some("-") {
        return Ok(flag);
    }
    let mut line = String::new();
    std::io::stdin().read_line(&mut line).context("cannot read a URL from standard input")?;
    if line.trim().is_empty() {
        return Err(anyhow!("standard input has no URL: to remove the setting, give '' instead of -").into());
    }
    Ok(Some(line))
}

fn warn_of_failures(settings: &AlertSettings) {
    for (receiver, error) in [("webhook", &settings.webhook_error), ("heartbeat", &settings.heartbeat_error)] {
        if !error.is_empty() {
            eprintln!("WARNING: the {receiver} {error}");
        }
    }
}

async fn list(client: &Client, flags: &ListFlags) -> CommandResult {
    let query = build_query_string(&[("filters", &encode_filters(&flags.filter)?)]);
    let alerts: Vec<Alert> = client.get_decoded(&format!("/skep/alerts{query}")).await?;
    warn_of_failures(&client.get_decoded(SETTINGS_PATH).await?);
    let is_cut = !flags.no_trunc && matches!(flags.format.as_str(), "" | "table");
    let row = |alert: &Alert| {
        json!({
            "Kind": alert.kind, "Subject": alert.subject, "Title": alert.title, "Command": alert.command,
            "ReportedAt": alert.reported_at, "Reported": humanize::format_time_ago(&alert.reported_at, Utc::now()),
            "Cause": if is_cut { humanize::truncate_with_ellipsis(&alert.cause, CAUSE_WIDTH) } else { alert.cause.clone() },
        })
    };
    let rows = alerts.iter().map(row).collect();
    PrintableList { columns: &COLUMNS, rows, id: "Subject", formats: list_format_templates::NONE }
        .print(&flags.format, flags.quiet)
}

async fn test(client: &Client) -> CommandResult {
    client.post("/skep/alerts/test", Value::Null).await?;
    let settings: AlertSettings = client.get_decoded(SETTINGS_PATH).await?;
    for (origin, what) in [(settings.webhook, "a test message"), (settings.heartbeat, "a heartbeat")] {
        if !origin.is_empty() {
            println!("{origin} has accepted {what}.");
        }
    }
    Ok(())
}
