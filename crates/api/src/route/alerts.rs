//! `/skep/alerts`: the swarm's problems, and where they are reported.

use crate::backend::ApiBackend;
use crate::error::{HandlerResult, no_content_response, ok_json};
use crate::extractors::{JsonBody, QueryParams};
use axum::Router;
use axum::extract::State;
use axum::routing::{get, post};
use skep_alerts::disks::DiskUsages;
use skep_alerts::observe;
use skep_alerts::records::{read_ledger, read_status, run_test, update_status};
use skep_alerts::settings::{message_format, origin, read_settings, swarm_name, update_settings};
use skep_api_types::alert as wire;
use skep_manager::ControlApi;
use skep_model::Error;
use skep_model::alerts::AlertSettings;

pub(crate) fn routes() -> Router<ApiBackend> {
    Router::new()
        .route("/skep/alerts", get(list))
        .route("/skep/alerts/settings", get(show_settings).post(change_settings))
        .route("/skep/alerts/test", post(test))
}

async fn list(State(backend): State<ApiBackend>, query: QueryParams) -> HandlerResult {
    let filters = query.parse_filters(&["kind"])?;
    let control = backend.swarm.manager_handle()?;
    let disks = DiskUsages::measure(&control).await;
    let now = skep_os::now();
    let ledger = read_ledger(&control);
    let mut alerts = Vec::new();
    for (key, alert) in observe(&control, &disks, now).alerts {
        if filters.matches_exactly("kind", alert.kind.name()) {
            let alert = control.explain_alert(&alert, now);
            alerts.push(wire::Alert {
                kind: alert.kind.name().into(),
                subject: alert.subject,
                title: alert.title,
                cause: alert.cause,
                command: alert.command,
                reported_at: ledger.reported_at(&key).map(|at| at.to_rfc3339()).unwrap_or_default(),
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
    let apply = |settings: &mut AlertSettings| {
        let AlertSettings { webhook, format, heartbeat, name, .. } = settings;
        // The format of the previous receiver says nothing about the new one.
        if change.webhook.as_ref().is_some_and(|new| !webhook.is_empty() && origin(new) != origin(webhook)) {
            format.clear();
        }
        for (field, new) in
            [(webhook, &change.webhook), (format, &change.format), (heartbeat, &change.heartbeat), (name, &change.name)]
        {
            new.iter().for_each(|new| new.trim().clone_into(field));
        }
    };
    update_settings(&control, apply).await?;
    let cleared = update_status(&control, |status| {
        change.webhook.iter().for_each(|_| status.webhook_error.clear());
        change.heartbeat.iter().for_each(|_| status.heartbeat_error.clear());
    });
    cleared.await?;
    ok_json(&settings_json(&control))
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
    wire::AlertSettings {
        webhook: origin(&settings.webhook),
        format: message_format(&settings).name().into(),
        heartbeat: origin(&settings.heartbeat),
        name: swarm_name(&settings, control),
        webhook_error: status.webhook_error,
        heartbeat_error: status.heartbeat_error,
        queued: read_ledger(control).queue.len() as u64,
    }
}
