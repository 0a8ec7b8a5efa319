//! The `alert` subcommands, for the swarm's problems and their notifications.

use crate::client::{build_query_string, encode_filters};
use crate::flags::ListFlags;
use crate::flags::alert::{AlertCommand, AlertConfigFlags};
use crate::format::PrintableList;
use crate::{Client, CommandResult, humanize, list_format_templates};
use anyhow::{Context, anyhow};
use chrono::Utc;
use serde_json::{Value, json};
use skep_api_types::alert::{Alert, AlertSettings, AlertSettingsChange, StackWebhookChange};

const SETTINGS_PATH: &str = "/skep/alerts/settings";
const COLUMNS: [(&str, &str); 5] =
    [("Kind", "KIND"), ("Subject", "SUBJECT"), ("Reported", "REPORTED"), ("Cause", "CAUSE"), ("Command", "NEXT")];
const CAUSE_WIDTH: usize = 70;

pub(crate) async fn dispatch(client: &Client, verb: AlertCommand) -> CommandResult {
    match verb {
        AlertCommand::Config(flags) => configure(client, flags).await,
        AlertCommand::Ls(flags) => list(client, &flags).await,
        AlertCommand::Mute { duration } => mute(client, parse_seconds(&duration)?).await,
        AlertCommand::Unmute => mute(client, 0).await,
        AlertCommand::Test => test(client).await,
    }
}

async fn configure(client: &Client, flags: AlertConfigFlags) -> CommandResult {
    let AlertConfigFlags { webhook, format, heartbeat, name, link, stack } = flags;
    let webhook = read_url(webhook)?;
    let heartbeat = read_url(heartbeat)?;
    let has_new_url = [&webhook, &heartbeat].into_iter().flatten().any(|url| !url.is_empty());
    if link.is_some() || stack.is_some() {
        require_current_manager(client).await?;
    }
    let change = match stack {
        Some(name) => {
            AlertSettingsChange { stack: Some(StackWebhookChange { name, webhook, format }), ..Default::default() }
        }
        None => AlertSettingsChange { webhook, format, heartbeat, name, link, ..Default::default() },
    };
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
    if !settings.link.is_empty() {
        println!("Link:       {}", settings.link);
    }
    for one in &settings.stacks {
        println!("Stack {}: {} ({})", one.stack, shown(&one.webhook), one.format);
    }
    warn_of_failures(&settings);
    if has_new_url {
        eprintln!("To try it: skep alert test");
    }
    Ok(())
}

/// A manager of 0.4 would ignore the settings that it does not know.
async fn require_current_manager(client: &Client) -> CommandResult {
    match client.get(SETTINGS_PATH).await?.get("MutedUntil") {
        Some(_) => Ok(()),
        None => Err(anyhow!("this setting needs skep 0.5 on every manager: upgrade {}", client.host()).into()),
    }
}

fn parse_seconds(text: &str) -> CommandResult<u64> {
    let nanoseconds = skep_units::duration::parse_ns_with_days(text).filter(|nanoseconds| *nanoseconds > 0);
    let nanoseconds =
        nanoseconds.with_context(|| format!("invalid duration \"{text}\": give one such as 30m or 2h"))?;
    Ok(nanoseconds.unsigned_abs().div_ceil(1_000_000_000))
}

async fn mute(client: &Client, seconds: u64) -> CommandResult {
    require_current_manager(client).await?;
    let change = AlertSettingsChange { mute_seconds: Some(seconds), ..Default::default() };
    let settings: AlertSettings = client.post_decoded(SETTINGS_PATH, json!(change)).await?;
    match settings.muted_until.as_str() {
        "" => println!("Alerts are not muted."),
        end => println!("Alerts are muted until {end}."),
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
    if !settings.muted_until.is_empty() {
        eprintln!("WARNING: alerts are muted until {}; to end that: skep alert unmute", settings.muted_until);
    }
    for one in settings.stacks.iter().filter(|one| !one.error.is_empty()) {
        eprintln!("WARNING: the webhook of stack {} {}", one.stack, one.error);
    }
    for (receiver, error) in [("webhook", &settings.webhook_error), ("heartbeat", &settings.heartbeat_error)] {
        if !error.is_empty() {
            eprintln!("WARNING: the {receiver} {error}");
        }
    }
}

async fn list(client: &Client, flags: &ListFlags) -> CommandResult {
    let query = build_query_string(&[("filters", &encode_filters(&flags.filter)?)]);
    let alerts: Vec<Alert> = client.get_decoded(&format!("/skep/alerts{query}")).await?;
    match client.get_decoded(SETTINGS_PATH).await {
        // An identity that is limited to stacks does not see the receivers.
        Err(crate::CommandError::Api(error)) if error.status == 403 => {}
        settings => warn_of_failures(&settings?),
    }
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
    for one in &settings.stacks {
        println!("{} has accepted a test message for stack {}.", one.webhook, one.stack);
    }
    for (origin, what) in [(settings.webhook, "a test message"), (settings.heartbeat, "a heartbeat")] {
        if !origin.is_empty() {
            println!("{origin} has accepted {what}.");
        }
    }
    Ok(())
}
