//! `/skep/alerts`: the swarm's problems, and where they are reported.

use crate::backend::ApiBackend;
use crate::error::{HandlerResult, no_content_response, ok_json};
use crate::extractors::{JsonBody, QueryParams};
use axum::Router;
use axum::extract::State;
use axum::routing::{get, post};
use skep_alerts::disks::DiskUsages;
use skep_alerts::observe;
use skep_alerts::outages::RouteOutages;
use skep_alerts::records::{read_ledger, read_status, run_test, update_status};
use skep_alerts::settings::{message_format, origin, read_settings, swarm_name, update_settings};
use skep_api_types::alert as wire;
use skep_manager::ControlApi;
use skep_model::alerts::AlertSettings;
use skep_model::operation::Subject;
use skep_model::{Error, Result, Timestamp};
use std::time::Duration;

const MUTE_DAYS_MAX: u64 = 30;

pub(crate) fn routes() -> Router<ApiBackend> {
    Router::new()
        .route("/skep/alerts", get(list))
        .route("/skep/alerts/settings", get(show_settings).post(change_settings))
        .route("/skep/alerts/test", post(test))
}

async fn list(State(backend): State<ApiBackend>, query: QueryParams) -> HandlerResult {
    let filters = query.parse_filters(&["kind"])?;
    let control = backend.swarm.manager_handle()?;
    let (disks, outages) = tokio::join!(DiskUsages::measure(&control), RouteOutages::collect(&control));
    let now = skep_os::now();
    let ledger = read_ledger(&control);
    let mut alerts = Vec::new();
    let seen = observe(&control, &disks, &outages, now);
    for (key, alert) in &seen.with_reported_undecided(&ledger) {
        let stack = seen.stack_of(&alert.subject);
        let is_hidden = alert.subject.split_once(' ').is_some_and(|(_, name)| control.hides_service(stack, name));
        let is_visible = backend.limits.as_ref().is_none_or(|grant| grant.sees(stack) && !is_hidden);
        if is_visible && filters.matches_exactly("kind", alert.kind.name()) {
            let alert = control.explain_alert(alert, now);
            let restore = alert.diagnosed.as_ref().and_then(|id| control.operation(Subject::Restore(id.as_str())));
            alerts.push(wire::Alert {
                is_expected: alert.is_expected || restore.is_some(),
                kind: alert.kind.name().into(),
                subject: alert.subject,
                stack: stack.to_owned(),
                title: alert.title,
                cause: alert.cause,
                command: alert.command,
                reported_at: ledger.reported_at(key).map(|at| at.to_rfc3339()).unwrap_or_default(),
            });
        }
    }
    ok_json(&alerts)
}

async fn show_settings(State(backend): State<ApiBackend>) -> HandlerResult {
    ok_json(&settings_json(&backend.swarm.manager_handle()?))
}

async fn change_settings(
    State(backend): State<ApiBackend>,
    JsonBody(change): JsonBody<wire::AlertSettingsChange>,
) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let muted_until = change.mute_seconds.map(end_of_mute).transpose()?;
    let apply = |settings: &mut AlertSettings| {
        apply_change(settings, &change);
        settings.muted_until = muted_until.unwrap_or(settings.muted_until);
    };
    update_settings(&control, apply).await?;
    let cleared = update_status(&control, |status| {
        change.webhook.iter().for_each(|_| status.webhook_error.clear());
        change.stack.iter().for_each(|stack| status.set_webhook_error(&stack.name, ""));
        change.heartbeat.iter().for_each(|_| status.heartbeat_error.clear());
    });
    cleared.await?;
    ok_json(&settings_json(&control))
}

fn end_of_mute(seconds: u64) -> Result<Timestamp> {
    if seconds > MUTE_DAYS_MAX * 24 * 3600 {
        return Err(Error::invalid(format!("alerts can be muted for at most {MUTE_DAYS_MAX} days")));
    }
    Ok(if seconds == 0 { Timestamp::NEVER } else { skep_os::now().saturating_add(Duration::from_secs(seconds)) })
}

fn apply_change(settings: &mut AlertSettings, change: &wire::AlertSettingsChange) {
    set_webhook(&mut settings.webhook, &mut settings.format, change.webhook.as_deref());
    set_text(&mut settings.format, change.format.as_deref());
    set_text(&mut settings.heartbeat, change.heartbeat.as_deref());
    set_text(&mut settings.name, change.name.as_deref());
    set_text(&mut settings.link, change.link.as_deref());
    match &change.stack {
        Some(stack) if stack.webhook.as_deref() == Some("") => _ = settings.stacks.remove(&stack.name),
        Some(stack) => {
            let webhook = settings.stacks.entry(stack.name.clone()).or_default();
            set_webhook(&mut webhook.url, &mut webhook.format, stack.webhook.as_deref());
            set_text(&mut webhook.format, stack.format.as_deref());
        }
        None => {}
    }
}

fn set_webhook(url: &mut String, format: &mut String, new: Option<&str>) {
    // The format of the previous receiver says nothing about the new one.
    if new.is_some_and(|new| !url.is_empty() && origin(new) != origin(url)) {
        format.clear();
    }
    set_text(url, new);
}

fn set_text(field: &mut String, new: Option<&str>) {
    if let Some(new) = new {
        new.trim().clone_into(field);
    }
}

async fn test(State(backend): State<ApiBackend>) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    if !read_settings(&control).has_receiver() {
        return Err(Error::invalid("the swarm has no webhook: set one with skep alert config --webhook URL").into());
    }
    run_test(&control).await?;
    no_content_response()
}

fn settings_json(control: &ControlApi) -> wire::AlertSettings {
    let settings = read_settings(control);
    let status = read_status(control);
    let stacks = settings.stacks.iter().map(|(stack, webhook)| wire::StackWebhook {
        stack: stack.clone(),
        webhook: origin(&webhook.url),
        format: message_format(&webhook.url, &webhook.format).name().into(),
        error: status.stack_errors.get(stack).cloned().unwrap_or_default(),
    });
    wire::AlertSettings {
        stacks: stacks.collect(),
        link: settings.link.clone(),
        muted_until: if settings.is_muted(skep_os::now()) {
            settings.muted_until.to_chrono().format("%FT%TZ").to_string()
        } else {
            String::new()
        },
        webhook: origin(&settings.webhook),
        format: message_format(&settings.webhook, &settings.format).name().into(),
        heartbeat: origin(&settings.heartbeat),
        name: swarm_name(&settings, control),
        webhook_error: status.webhook_error,
        heartbeat_error: status.heartbeat_error,
        queued: read_ledger(control).queue.len() as u64,
    }
}
