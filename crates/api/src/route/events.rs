//! `GET /events`: streams the engine's events, and on a manager also the swarm's.

use crate::backend::ApiBackend;
use crate::caller_limits::event_filter::EventFilter;
use crate::error::{HandlerResult, ok_json};
use crate::extractors::{NameParam, QueryParams};
use crate::filters::Filters;
use crate::json::event::{EventJson, FILTERS, matches_filters};
use crate::streaming_responses::streaming_response;
use crate::version::ApiVersion;
use axum::Extension;
use axum::extract::State;
use bytes::Bytes;
use http::{HeaderMap, header};
use skep_engine::events::Event;
use skep_model::Timestamp;
use skep_os::now;
use std::future::pending;
use tokio::sync::{broadcast, mpsc};
use tokio_stream::wrappers::ReceiverStream;

/// Maximum number of lines queued for a slow client. Beyond that, the event bus drops the oldest events.
const LINES_MAX: usize = 64;
const JSON_LINES: &str = "application/x-ndjson";
/// The format of RFC 7464, in which each event begins with [`RECORD_SEPARATOR`].
const JSON_SEQUENCE: &str = "application/json-seq";
const RECORD_SEPARATOR: u8 = 0x1e;

pub(crate) async fn stream_events(
    State(backend): State<ApiBackend>,
    query: QueryParams,
    Extension(version): Extension<ApiVersion>,
    headers: HeaderMap,
) -> HandlerResult {
    let filters = query.parse_filters(&FILTERS)?;
    let since = query.get_timestamp("since")?;
    let until = query.get_timestamp("until")?;
    // `until=0` is in the past, not "never".
    let until = until.or_else(|| query.get_nonempty("until").map(|_| Timestamp(1)));
    // `since=0`, and `until` without `since`, ask for all events that are kept.
    let wants_history = until.is_some() || query.get_nonempty("since").is_some();
    let (history, live) = backend.engine.events().subscribe(since.or_else(|| wants_history.then_some(Timestamp(1))));
    let limits = EventFilter::for_caller(&backend)?;
    let media_type = choose_media_type(&headers, version);
    let (lines, body) = mpsc::channel(LINES_MAX);
    tokio::spawn(async move {
        let mut feed = EventStream { lines, filters, limits, until, version, media_type };
        // Fails when the client has gone, which ends the task.
        let _ = feed.stream_to_client(history, live).await;
    });
    Ok(streaming_response(media_type, ReceiverStream::new(body)))
}

/// Returns the first format in `Accept` that the API version has.
fn choose_media_type(headers: &HeaderMap, version: ApiVersion) -> &'static str {
    let values = headers.get_all(header::ACCEPT).into_iter().filter_map(|value| value.to_str().ok());
    let mut accepted = values.flat_map(|value| value.split([',', ';'])).map(str::trim);
    let chosen = accepted.find_map(|name| [JSON_LINES, JSON_SEQUENCE].into_iter().find(|known| *known == name));
    chosen.filter(|_| version.is_at_least(52)).unwrap_or("application/json")
}

/// Lists the past events of one container. This skep extension lets a manager fetch them from a task's node.
pub(crate) async fn list_container_events(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
) -> HandlerResult {
    let id = backend.engine.inspect_container(&name)?.id.to_string();
    let (history, _) = backend.engine.events().subscribe(Some(Timestamp(1)));
    ok_json(
        &history
            .iter()
            .filter(|event| event.kind == "container" && event.id == id)
            .map(EventJson::from_event)
            .collect::<Vec<_>>(),
    )
}

struct EventStream {
    lines: mpsc::Sender<Bytes>,
    filters: Filters,
    limits: Option<EventFilter>,
    until: Option<Timestamp>,
    version: ApiVersion,
    media_type: &'static str,
}

type ClientDisconnected = mpsc::error::SendError<Bytes>;

impl EventStream {
    async fn stream_to_client(
        &mut self,
        history: Vec<Event>,
        mut live: broadcast::Receiver<Event>,
    ) -> Result<(), ClientDisconnected> {
        let until = self.until;
        for event in history.iter().filter(|event| until.is_none_or(|until| event.at <= until)) {
            self.send_if_matching(event).await?;
        }
        let end = sleep_until_deadline(self.until);
        let mut end = std::pin::pin!(end);
        loop {
            tokio::select! {
                () = end.as_mut() => return Ok(()),
                () = self.lines.closed() => return Ok(()),
                event = live.recv() => match event {
                    Ok(event) => self.send_if_matching(&event).await?,
                    Err(broadcast::error::RecvError::Lagged(count)) => {
                        tracing::warn!(count, "dropped events for a slow client");
                    }
                    Err(broadcast::error::RecvError::Closed) => return Ok(()),
                },
            }
        }
    }

    async fn send_if_matching(&mut self, event: &Event) -> Result<(), ClientDisconnected> {
        let is_too_new = event.kind == "image" && event.action == "create" && !self.version.is_at_least(46);
        let is_hidden = self.limits.as_mut().is_some_and(|limits| !limits.shows(event));
        if is_too_new || is_hidden || !matches_filters(event, &self.filters) {
            return Ok(());
        }
        let mut line = if self.media_type == JSON_SEQUENCE { vec![RECORD_SEPARATOR] } else { Vec::new() };
        serde_json::to_writer(&mut line, &EventJson::from_event(event)).expect("an event is strings and numbers");
        line.push(b'\n');
        self.lines.send(line.into()).await
    }
}

async fn sleep_until_deadline(until: Option<Timestamp>) {
    match until {
        Some(until) => tokio::time::sleep(until.duration_since(now())).await,
        None => pending().await,
    }
}
