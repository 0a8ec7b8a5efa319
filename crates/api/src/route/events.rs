//! `GET /events`: streams the engine's events, and on a manager also the swarm's.

use crate::backend::Backend;
use crate::error::{Reply, ok};
use crate::filters::Filters;
use crate::json::event::{EventJson, FILTERS, matches_filters};
use crate::request::{Name, Query};
use crate::stream::streaming_response;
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

pub(crate) async fn events(State(backend): State<Backend>, query: Query) -> Reply {
    let filters = query.filters(&FILTERS)?;
    let since = query.time("since")?;
    let until = query.time("until")?;
    // `until=0` is in the past, not "never".
    let until = until.or_else(|| query.nonempty("until").map(|_| Timestamp(1)));
    let (history, live) = backend.engine.events().subscribe(since);
    let (lines, body) = mpsc::channel(LINES_MAX);
    tokio::spawn(async move {
        let feed = EventStream { lines, filters, until };
        // Fails when the client has gone, which ends the task.
        let _ = feed.run(history, live).await;
    });
    Ok(streaming_response("application/json", ReceiverStream::new(body)))
}

/// Lists the past events of one container. This skep extension lets a manager fetch them from a task's node.
pub(crate) async fn container_events(State(backend): State<Backend>, Name(name): Name) -> Reply {
    let id = backend.engine.inspect(&name)?.id.to_string();
    let (history, _) = backend.engine.events().subscribe(Some(Timestamp(1)));
    ok(&history
        .iter()
        .filter(|event| event.kind == "container" && event.id == id)
        .map(EventJson::of)
        .collect::<Vec<_>>())
}

struct EventStream {
    lines: mpsc::Sender<Bytes>,
    filters: Filters,
    until: Option<Timestamp>,
}

type ClientDisconnected = mpsc::error::SendError<Bytes>;

impl EventStream {
    async fn run(&self, history: Vec<Event>, mut live: broadcast::Receiver<Event>) -> Result<(), ClientDisconnected> {
        for event in history.iter().filter(|event| self.until.is_none_or(|until| event.at <= until)) {
            self.send(event).await?;
        }
        let end = sleep_until_deadline(self.until);
        let mut end = std::pin::pin!(end);
        loop {
            tokio::select! {
                () = end.as_mut() => return Ok(()),
                () = self.lines.closed() => return Ok(()),
                event = live.recv() => match event {
                    Ok(event) => self.send(&event).await?,
                    Err(broadcast::error::RecvError::Lagged(count)) => {
                        tracing::warn!(count, "dropped events for a slow client");
                    }
                    Err(broadcast::error::RecvError::Closed) => return Ok(()),
                },
            }
        }
    }

    async fn send(&self, event: &Event) -> Result<(), ClientDisconnected> {
        if !matches_filters(event, &self.filters) {
            return Ok(());
        }
        let mut line = serde_json::to_vec(&EventJson::of(event)).expect("an event is strings and numbers");
        line.push(b'\n');
        self.lines.send(line.into()).await
    }
}

async fn sleep_until_deadline(until: Option<Timestamp>) {
    match until {
        Some(until) => tokio::time::sleep(until.since(now())).await,
        None => pending().await,
    }
}
