//! `GET /skep/stacks/NAME/events`: the timeline of a stack.

use crate::backend::ApiBackend;
use crate::error::{HandlerResult, ok_json};
use crate::extractors::{NameParam, QueryParams};
use axum::extract::State;
use skep_api_types::timeline::{StackEvent, Timeline};
use skep_history::timeline::collect_events;
use skep_manager::ControlApi;
use skep_model::{Error, Result, Timestamp};
use std::time::Duration;

/// An event is timed by another clock than the object that it is about, or just before it.
const CLOCK_MARGIN: Duration = Duration::from_secs(1);

pub(crate) async fn list(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let created_at = require_stack(&control, &name)?;
    let (since, until) = (query.get_timestamp("since")?, query.get_timestamp("until")?);
    let (mut events, failures) = collect_events(&control, backend.engine.data_root(), &name).await;
    events.retain(|event| {
        event.at.saturating_add(CLOCK_MARGIN) >= created_at
            && since.is_none_or(|since| event.at >= since)
            && until.is_none_or(|until| event.at <= until)
            && !control.hides_service(&name, &event.service)
    });
    let events = events.into_iter().map(|event| StackEvent {
        time: event.at.to_rfc3339(),
        kind: event.kind,
        service: event.service,
        is_problem: event.is_problem,
        message: event.message,
    });
    ok_json(&Timeline { events: events.collect(), warnings: failures.into_iter().map(|error| error.message).collect() })
}

/// Returns when the stack was created.
pub(super) fn require_stack(control: &ControlApi, name: &str) -> Result<Timestamp> {
    control.stack_created_at(name).ok_or_else(|| Error::not_found(format!("nothing found in stack: {name}")))
}
