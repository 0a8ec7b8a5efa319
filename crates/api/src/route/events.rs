//! `GET /events`: streams the engine's events, and on a manager also the swarm's.

use crate::backend::ApiBackend;
use crate::error::{HandlerResult, ok_json};
use crate::extractors::{NameParam, QueryParams};
use crate::filters::Filters;
use crate::json::event::{EventJson, FILTERS, matches_filters};
use crate::streaming_responses::streaming_response;
use axum::extract::State;
use bytes::Bytes;
use skep_engine::events::Event;
use skep_model::Timestamp;
use skep_os::now;
use std::future::pending;
use tokio::sync::{broadcast, mpsc};
use tokio_stream::wrappers::ReceiverStream;

/// Maximum number of lines queued for a slow client. Beyond that, the event bus drops the oldest events.
const LINES_MAX: usize = 64;

pub(crate) async fn stream_events(State(backend): State<ApiBackend>, query: QueryParams) -> HandlerResult {
    let filters = query.parse_filters(&FILTERS)?;
    let since = query.get_timestamp("since")?;
    let until = query.get_timestamp("until")?;
    // `until=0` is in the past, not "never".
    let until = until.or_else(|| query.get_nonempty("until").map(|_| Timestamp(1)));
    let (history, live) = backend.engine.events().subscribe(since);
    let (lines, body) = mpsc::channel(LINES_MAX);
    tokio::spawn(async move {
        let feed = EventStream { lines, filters, until };
        // Fails when the client has gone, which ends the task.
        let _ = feed.stream_to_client(history, live).await;
    });
    Ok(streaming_response("application/json", ReceiverStream::new(body)))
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
    until: Option<Timestamp>,
}

type ClientDisconnected = mpsc::error::SendError<Bytes>;

impl EventStream {
    async fn stream_to_client(
        &self,
        history: Vec<Event>,
        mut live: broadcast::Receiver<Event>,
    ) -> Result<(), ClientDisconnected> {
        for event in history.iter().filter(|event| self.until.is_none_or(|until| event.at <= until)) {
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

    async fn send_if_matching(&self, event: &Event) -> Result<(), ClientDisconnected> {
        if !matches_filters(event, &self.filters) {
            return Ok(());
        }
        let mut line = serde_json::to_vec(&EventJson::from_event(event)).expect("an event is strings and numbers");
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
