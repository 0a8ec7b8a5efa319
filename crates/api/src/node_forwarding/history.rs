//! The routes of a node's history, and a manager's call for the logs of ended tasks.
//!
//! A node sends its lines like those of a [remote log](super::remote_logs), each with `SERVICE.TASK.SLOT` as details.

use super::remote_logs::{RemoteLogStream, log_query_string, open_log_stream};
use crate::backend::ApiBackend;
use crate::error::{HandlerResult, no_content_response, ok_json};
use crate::extractors::QueryParams;
use crate::log_query::parse_log_options;
use crate::streaming_responses::{
    LogFormat, MULTIPLEXED_STREAM, encode_error_frame, encode_log_line, streaming_response,
};
use axum::Router;
use axum::extract::State;
use axum::routing::{get, post};
use futures_util::StreamExt;
use skep_engine::container::{KeptLine, LogLine, LogOptions, LogOrigin};
use skep_fs::dedicated_thread;
use skep_history::timeline::TimelineFiles;
use skep_history::usage::{NodeRecords, Periods, UsageFiles};
use skep_manager::ControlApi;
use skep_model::history::{EVENTS_PATH, FORGET_PATH, HistoryOwners, LINES_PATH, OWNERS_PATH, USAGE_PATH};
use skep_model::id::{NodeId, ServiceId, TaskId};
use skep_model::{Error, Result};
use tokio_stream::wrappers::ReceiverStream;

const LINES_PER_CHUNK_MAX: usize = 256;

pub(crate) fn routes() -> Router<ApiBackend> {
    Router::new()
        .route(LINES_PATH, get(serve_lines))
        .route(USAGE_PATH, get(serve_usage))
        .route(EVENTS_PATH, get(serve_events))
        .route(OWNERS_PATH, get(list_owners))
        .route(FORGET_PATH, post(forget))
}

async fn serve_lines(State(backend): State<ApiBackend>, query: QueryParams) -> HandlerResult {
    let task = query.get_nonempty("task").map(str::to_owned);
    let lines = backend.engine.read_log_history(query.get_all("service"), task, parse_log_options(&query)?)?;
    let frames = ReceiverStream::new(lines).map(|kept| match kept {
        Ok(KeptLine { origin, line }) => {
            let details = format!("{}.{}.{}", origin.service, origin.task, origin.slot);
            encode_log_line(&line, &details, LogFormat { tty: false, timestamps: true, details: true })
        }
        Err(error) => encode_error_frame(&error.message),
    });
    let chunks = frames.ready_chunks(LINES_PER_CHUNK_MAX).map(|frames| frames.concat().into());
    Ok(streaming_response(MULTIPLEXED_STREAM, chunks))
}

async fn serve_usage(State(backend): State<ApiBackend>, query: QueryParams) -> HandlerResult {
    let number = |key| query.get(key).parse().map_err(|_| Error::invalid(format!("{key} must be a number")));
    let periods = Periods { step_seconds: number("step")?, first: number("first")?, last: number("last")? };
    let files = UsageFiles::new(backend.engine.data_root());
    let subjects = query.get_all("subject");
    let read = move || {
        let records = subjects.into_iter().map(|subject| Ok((subject.clone(), files.read(&subject, periods)?)));
        records.collect::<Result<NodeRecords>>()
    };
    ok_json(&dedicated_thread::spawn_and_wait("usage", read).await?)
}

async fn serve_events(State(backend): State<ApiBackend>, query: QueryParams) -> HandlerResult {
    ok_json(&skep_history::timeline::read_events(backend.engine.data_root(), query.get("stack")).await?)
}

async fn list_owners(State(backend): State<ApiBackend>) -> HandlerResult {
    let root = backend.engine.data_root();
    let mut services = backend.engine.services_with_logs()?;
    services.extend(UsageFiles::new(root).list_services().map_err(Error::from)?);
    ok_json(&HistoryOwners { services, stacks: TimelineFiles::new(root).list_stacks().map_err(Error::from)? })
}

async fn forget(State(backend): State<ApiBackend>, query: QueryParams) -> HandlerResult {
    if let Some(stack) = query.get_nonempty("stack") {
        TimelineFiles::new(backend.engine.data_root()).forget(stack).map_err(Error::from)?;
        return no_content_response();
    }
    backend.engine.forget_log_history(query.get("service").to_owned()).await?;
    UsageFiles::new(backend.engine.data_root()).forget(query.get("service")).map_err(Error::from)?;
    no_content_response()
}

/// The kept lines of one node.
pub(crate) struct HistoryStream(RemoteLogStream);

impl HistoryStream {
    /// Asks `node` for the lines of `services`, or only of their `task`.
    pub(crate) async fn open(
        control: &ControlApi,
        node: &NodeId,
        services: &[ServiceId],
        task: Option<&TaskId>,
        options: &LogOptions,
    ) -> Result<Self> {
        let mut path = format!("{LINES_PATH}?{}", log_query_string(options));
        path.extend(services.iter().map(|service| format!("&service={service}")));
        path.extend(task.map(|task| format!("&task={task}")));
        open_log_stream(control, node, &path).await.map(Self)
    }

    pub(crate) async fn next(&mut self) -> Result<Option<(LogOrigin, LogLine)>> {
        let Some(line) = self.0.next().await? else { return Ok(None) };
        split_origin(line).map(Some).ok_or_else(|| Error::internal("the node's log stream is malformed"))
    }
}

fn split_origin(line: LogLine) -> Option<(LogOrigin, LogLine)> {
    let space = line.data.iter().position(|byte| *byte == b' ')?;
    let mut ids = std::str::from_utf8(&line.data[..space]).ok()?.split('.');
    let origin = LogOrigin::new(ids.next()?, ids.next()?, ids.next()?)?;
    Some((origin, LogLine { data: line.data.slice(space + 1..), ..line }))
}
