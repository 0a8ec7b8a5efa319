//! `GET /services/ID/logs`, `/tasks/ID/logs` and `/skep/stacks/NAME/logs`: merges the logs of containers on many nodes
//! into one stream, in time order. An unreachable node delays the others only briefly.
//!
//! With `history=1`, the stream also has the lines that nodes keep of removed containers. Docker's client cannot print
//! those, because it looks up the task of each line.

use super::log_subject::{LogSubject, has_key, services_of_stack};
use crate::backend::ApiBackend;
use crate::error::HandlerResult;
use crate::extractors::{NameParam, QueryParams};
use crate::log_details::container_log_details;
use crate::log_merge::{LogMerge, LogMergeInput};
use crate::log_query::parse_log_options;
use crate::node_forwarding::history::HistoryStream;
use crate::node_forwarding::{RemoteLogStream, open_remote_log};
use crate::streaming_responses::{
    LogFormat, encode_error_frame, encode_log_line, stream_content_type, streaming_response,
};
use crate::version::ApiVersion;
use axum::Extension;
use axum::extract::State;
use bytes::Bytes;
use http::HeaderValue;
use skep_api_types::service::{LOG_HISTORY_HEADER, LOG_SERVICE_DETAIL, LOG_SLOT_DETAIL};
use skep_engine::container::{LogLine, LogOptions, LogOrigin, OutputStreamKind};
use skep_manager::ControlApi;
use skep_model::access::AccessRole;
use skep_model::feature_level::FeatureLevel;
use skep_model::id::{NodeId, ServiceId, TaskId};
use skep_model::task::Task;
use skep_model::{Error, ErrorKind, Result, Timestamp};
use skep_node_client::NodeClient;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;

/// Maximum number of lines queued for a slow client, across all tasks.
const LINES_MAX: usize = 256;
/// Maximum number of task logs opened concurrently without `--follow`. The number is limited because each log needs its
/// own connection to a node.
const READERS_MAX: usize = 32;
/// How long the other logs wait for one that is being opened or has stalled, before they go on without it.
const STALL_MAX: Duration = Duration::from_secs(3);
/// The same for a log that is being searched, in which the next line may be far away.
const SEARCH_STALL_MAX: Duration = Duration::from_secs(30);
/// A followed log that has no further line for this long has reached the present.
const CAUGHT_UP_AFTER: Duration = Duration::from_millis(500);
/// Minimum interval between checks for new tasks when following.
const TASK_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Delay before retrying an unreachable node.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) async fn service_logs(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
    Extension(version): Extension<ApiVersion>,
) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let service = control.service(&name)?;
    let tty = service.spec.task.container.tty;
    let subject = LogSubject::Service(service.id.clone());
    stream_logs(backend, control, subject, &query, tty, version)
}

/// Streams the logs of all services of a stack, or of those that `?service=` names by their keys in the compose file.
pub(crate) async fn stack_logs(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
    Extension(version): Extension<ApiVersion>,
) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let keys = query.get_all("service");
    let all = services_of_stack(&control, &name, &[]);
    let former = control.former_services(&name);
    if all.is_empty() && (former.is_empty() || control.stack_created_at(&name).is_none()) {
        return Err(Error::not_found(format!("nothing found in stack: {name}")).into());
    }
    for key in keys.iter().filter(|key| !all.iter().any(|service| has_key(&service.spec.name, &name, key))) {
        let problem = match former.iter().any(|service| has_key(&service.name, &name, key)) {
            true if query.get_bool("history") => continue,
            true => format!("no longer has the service {key}: for its logs, add --since 7d"),
            false => format!("has no service {key}: see skep stack services {name}"),
        };
        return Err(Error::not_found(format!("stack {name} {problem}")).into());
    }
    // Always in frames, because only some of the services may have a terminal.
    stream_logs(backend, control, LogSubject::Stack { name, keys }, &query, false, version)
}

pub(crate) async fn task_logs(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
    Extension(version): Extension<ApiVersion>,
) -> HandlerResult {
    let options = parse_log_options(&query)?;
    let control = backend.swarm.manager_handle()?;
    let task = control.find_task_preferring_started(&name)?;
    if task.status.container.is_none() && !options.follow {
        return Err(Error::invalid(format!("task {name} has not been started yet")).into());
    }
    let tty = task.spec.container.tty;
    stream_logs(backend, control, LogSubject::Task(task.id.clone()), &query, tty, version)
}

fn stream_logs(
    backend: ApiBackend,
    control: ControlApi,
    subject: LogSubject,
    query: &QueryParams,
    tty: bool,
    version: ApiVersion,
) -> HandlerResult {
    let mut options = parse_log_options(query)?;
    options.follow &= !time_left(&options).is_zero();
    let has_history = query.get_bool("history");
    let names_slots = has_history || query.get_bool("slots");
    // Only frames can tell the client which nodes are missing.
    let tty = tty && !has_history;
    let format = LogFormat { tty, timestamps: query.get_bool("timestamps"), details: query.get_bool("details") };
    let (lines, body) = mpsc::channel(LINES_MAX);
    let slots = Arc::new(Semaphore::new(if options.follow { Semaphore::MAX_PERMITS } else { READERS_MAX }));
    let skips_removed_containers = options.follow || !matches!(subject, LogSubject::Task(_));
    let former_services = Arc::new(subject.former_services(&control));
    tokio::spawn(collect_logs(
        subject,
        TaskLogReader {
            backend,
            control,
            options,
            format,
            lines,
            slots,
            skips_removed_containers,
            has_history,
            names_slots,
            former_services,
        },
    ));
    let mut response = streaming_response(stream_content_type(tty, version), ReceiverStream::new(body));
    if has_history {
        response.headers_mut().insert(LOG_HISTORY_HEADER, HeaderValue::from_static("1"));
    }
    Ok(response)
}

/// Returns how long a log can still get lines that are asked for.
fn time_left(options: &LogOptions) -> Duration {
    options.until.map_or(Duration::MAX, |until| until.duration_since(skep_os::now()))
}

/// Reads the tasks' logs concurrently. When following, new tasks are included as they start.
async fn collect_logs(subject: LogSubject, reader: TaskLogReader) {
    let mut version = reader.control.watch_store_version();
    let mut known = BTreeSet::new();
    let mut readers = JoinSet::new();
    let mut missing = Vec::new();
    let mut merge = LogMerge::new(reader.lines.clone(), reader.options.follow.then(skep_os::now));
    for task in subject.tasks_with_containers(&reader.control).into_iter().flatten() {
        known.insert(task.id.clone());
        readers.spawn(reader.clone().stream_task_log(task, reader.options.tail, merge.add_input()));
    }
    let mut services = subject.service_ids(&reader.control);
    services.extend(reader.former_services.keys().map(|id| ServiceId::from(id.as_str())));
    if reader.has_history && !services.is_empty() {
        let known = Arc::new(known.iter().map(TaskId::to_string).collect());
        for node in reader.control.nodes().iter().filter(|node| reader.keeps_logs(&node.id)) {
            let input = merge.add_input();
            readers.spawn(reader.clone().stream_history(node.id.clone(), services.clone(), Arc::clone(&known), input));
        }
    }
    let later = merge.unmerged_input();
    readers.spawn(async move {
        merge.run().await;
        Ok(())
    });
    loop {
        if !reader.options.follow {
            break;
        }
        version.borrow_and_update();
        let tasks = subject.tasks_with_containers(&reader.control);
        for task in tasks.iter().flatten() {
            if known.insert(task.id.clone()) {
                // `tail` only applies to the tasks that existed at first. Later ones are read from the start.
                readers.spawn(reader.clone().stream_task_log(Arc::clone(task), None, later.unmerged_input()));
            }
        }
        if tasks.is_none() && readers.is_empty() {
            break;
        }
        tokio::select! {
            () = reader.lines.closed() => return,
            Some(ended) = readers.join_next() => missing.extend(log_reader_error_message(ended)),
            () = wait_for_swarm_state_change(&mut version) => {}
            () = tokio::time::sleep(time_left(&reader.options)) => break,
        }
    }
    while let Some(ended) = readers.join_next().await {
        missing.extend(log_reader_error_message(ended));
    }
    if !missing.is_empty() {
        // A send error only means that the client has disconnected.
        let _ = reader.lines.send(encode_error_frame(&incomplete_logs_warning(&missing))).await;
    }
}

async fn wait_for_swarm_state_change(version: &mut watch::Receiver<u64>) {
    tokio::time::sleep(TASK_POLL_INTERVAL).await;
    if version.changed().await.is_err() {
        // The manager has stopped, so no more changes will arrive.
        std::future::pending::<()>().await;
    }
}

fn log_reader_error_message(ended: Result<Result<()>, tokio::task::JoinError>) -> Option<String> {
    match ended {
        Ok(Ok(())) => None,
        Ok(Err(error)) => Some(error.message),
        Err(error) => Some(error.to_string()),
    }
}

fn incomplete_logs_warning(reasons: &[String]) -> String {
    // Each task of a lost node gives the same reason.
    let mut reasons = reasons.to_vec();
    reasons.sort();
    reasons.dedup();
    format!(
        "warning: incomplete log stream. some logs could not be retrieved for the following reasons: {}",
        reasons.join(", ")
    )
}

/// Reads the logs of single tasks.
#[derive(Clone)]
struct TaskLogReader {
    backend: ApiBackend,
    control: ControlApi,
    options: LogOptions,
    format: LogFormat,
    lines: mpsc::Sender<Bytes>,
    slots: Arc<Semaphore>,
    /// Whether a task whose container was removed is skipped instead of causing an error. Set when following logs or
    /// reading the logs of a whole service.
    skips_removed_containers: bool,
    /// Whether the kept logs of removed containers are read too.
    has_history: bool,
    /// Whether each line's details name its task's slot, which spares the client a look-up, and each line gets an end.
    names_slots: bool,
    /// The client cannot look up their names.
    former_services: Arc<BTreeMap<String, String>>,
}

impl TaskLogReader {
    fn keeps_logs(&self, node: &NodeId) -> bool {
        NodeClient::new(&self.control, node).has_level(FeatureLevel::HISTORY)
    }

    /// Sends the lines that `node` keeps of `services`, except those of the `known` tasks, which have their own readers.
    async fn stream_history(
        self,
        node: NodeId,
        services: Vec<ServiceId>,
        known: Arc<BTreeSet<String>>,
        mut input: LogMergeInput,
    ) -> Result<()> {
        let open = HistoryStream::open(&self.control, &node, &services, None, &self.options);
        let copied = self.copy_history(&node, Box::pin(open), &known, &mut input).await;
        match copied.map_err(|error| NodeClient::new(&self.control, &node).name_in_error(error)) {
            Err(error) if self.options.follow => {
                drop(input);
                let _client_left =
                    self.lines.send(encode_error_frame(&incomplete_logs_warning(&[error.message]))).await;
                Ok(())
            }
            copied => copied,
        }
    }

    async fn copy_history(
        &self,
        node: &NodeId,
        open: impl Future<Output = Result<HistoryStream>>,
        skipped_tasks: &BTreeSet<String>,
        input: &mut LogMergeInput,
    ) -> Result<()> {
        let slot = self.slots.acquire().await;
        let mut source = input.wait_for(STALL_MAX, open).await?;
        drop(slot);
        loop {
            let next = tokio::select! {
                next = input.wait_for(SEARCH_STALL_MAX, source.next()) => next?,
                () = self.lines.closed() => return Ok(()),
            };
            let Some((origin, line)) = next else { return Ok(()) };
            if !skipped_tasks.contains(&origin.task) {
                let name = self.former_services.get(&origin.service).map(|name| format!("{LOG_SERVICE_DETAIL}={name}"));
                let details = format_details(node, &origin, true, &name.unwrap_or_default());
                // If the client has disconnected, the next round notices that.
                input.send(line.at, encode_log_line(&with_line_end(line), &details, self.format)).await;
            }
        }
    }

    /// Sends a task's log lines to the client. With `--follow`, if the connection to the task's node is lost, this
    /// warns the client, reconnects and resumes after the last line received.
    async fn stream_task_log(self, task: Arc<Task>, tail: Option<u64>, mut input: LogMergeInput) -> Result<()> {
        // A node before 0.5 would count lines that do not match.
        let tail = tail.filter(|count| *count == 0 || self.options.pattern.is_none() || self.keeps_logs(&task.node_id));
        let mut options = LogOptions { tail, ..self.options.clone() };
        let origin = origin_of(&task);
        let details = format_details(&task.node_id, &origin, self.names_slots, "");
        let mut away = false;
        loop {
            // The slot is not held while reading, because the merge needs the next line of every log.
            let slot = self.slots.acquire().await;
            let opened = input.wait_for(STALL_MAX, Box::pin(self.open_task_log(&task, &options))).await;
            drop(slot);
            let copied = match opened {
                Ok((container_details, source)) => {
                    away = false;
                    // A container's details may hold environment variables.
                    let hides = self.backend.limits.as_ref().is_some_and(|grant| grant.role == AccessRole::View);
                    let shown = if hides { "" } else { &container_details };
                    let details = format_details(&task.node_id, &origin, self.names_slots, shown);
                    self.copy_lines_to_client(source, &details, &mut options, &mut input).await
                }
                Err(error)
                    if error.kind == ErrorKind::NotFound && self.has_history && self.keeps_logs(&task.node_id) =>
                {
                    let services = [task.service_id.clone()];
                    let open = HistoryStream::open(&self.control, &task.node_id, &services, Some(&task.id), &options);
                    let copied = self.copy_history(&task.node_id, Box::pin(open), &BTreeSet::new(), &mut input).await;
                    return copied.map_err(|error| error.context(format!("task {}", task.slot_name())));
                }
                Err(error) => Err(error),
            };
            match copied {
                Ok(()) => return Ok(()),
                Err(error) if self.skips_removed_containers && error.kind == ErrorKind::NotFound => return Ok(()),
                Err(error) if !self.options.follow => {
                    return Err(error.context(format!("task {}", task.slot_name())));
                }
                Err(error) if !away => {
                    away = true;
                    input.leave_merge();
                    self.send_warning_line(&error, &details, &mut input).await;
                }
                Err(_) => {}
            }
            tokio::select! {
                () = self.lines.closed() => return Ok(()),
                () = tokio::time::sleep(RETRY_INTERVAL) => {}
            }
            if self.control.task(task.id.as_str()).is_err() || time_left(&options).is_zero() {
                return Ok(());
            }
        }
    }

    /// Opens a task's log. Returns the container's log attributes, as shown by `logs --details`, and the source of its
    /// lines.
    async fn open_task_log(&self, task: &Task, options: &LogOptions) -> Result<(String, LogSource)> {
        if task.node_id != *self.control.node_id() {
            let lines = open_remote_log(&self.control, task, options).await?;
            return Ok((lines.details.clone(), LogSource::There(lines)));
        }
        let container = task.status.container.as_ref().map_or("", |container| container.container_id.as_str());
        let details = container_log_details(&*self.backend.engine.inspect_container(container)?);
        Ok((details, LogSource::Here(self.backend.engine.container_logs(container, options.clone()).await?)))
    }

    /// Copies lines until the source ends. Advances `options` so that a retry resumes after the last line.
    async fn copy_lines_to_client(
        &self,
        mut source: LogSource,
        details: &str,
        options: &mut LogOptions,
        input: &mut LogMergeInput,
    ) -> Result<()> {
        let timeout = match options.pattern {
            _ if options.follow => CAUGHT_UP_AFTER,
            Some(_) => SEARCH_STALL_MAX,
            None => STALL_MAX,
        };
        loop {
            let line = tokio::select! {
                line = input.wait_for(timeout, source.next()) => line?,
                () = self.lines.closed() => return Ok(()),
            };
            let Some(line) = line else { return Ok(()) };
            options.since = Some(Timestamp(line.at.0.saturating_add(1)));
            options.tail = None;
            let is_continued = line.is_fragment() && options.pattern.is_none();
            let line = if self.names_slots && !is_continued { with_line_end(line) } else { line };
            // A node before 0.5 ignores the pattern.
            if options.selects_text(&line.data)
                && !input.send(line.at, encode_log_line(&line, details, self.format)).await
            {
                return Ok(());
            }
        }
    }

    /// Sends `error` to the client as if it were a log line of the task. Errors are normally reported at the end of the
    /// stream, but with `--follow` there is no end.
    async fn send_warning_line(&self, error: &Error, details: &str, input: &mut LogMergeInput) {
        let data = format!("warning: this task's logs are interrupted and will resume when possible: {error}\n").into();
        let line = LogLine { stream: OutputStreamKind::Stderr, at: skep_os::now(), data };
        // If the client has disconnected, the caller notices that next.
        input.send(line.at, encode_log_line(&line, details, self.format)).await;
    }
}

/// A task that is killed may end in the middle of a line, which would run into the next task's.
fn with_line_end(line: LogLine) -> LogLine {
    if line.data.ends_with(b"\n") { line } else { LogLine { data: [&line.data[..], b"\n"].concat().into(), ..line } }
}

/// The source of a task's log lines.
enum LogSource {
    Here(mpsc::Receiver<LogLine>),
    There(RemoteLogStream),
}

impl LogSource {
    async fn next(&mut self) -> Result<Option<LogLine>> {
        match self {
            Self::Here(lines) => Ok(lines.recv().await),
            Self::There(lines) => lines.next().await,
        }
    }
}

/// Returns the `name=value` attributes to send with each log line of a task: `container_details`, followed by the node,
/// service and task IDs. The client turns these IDs into a prefix such as `web.1.id@node | `. The IDs come last
/// because, if a name occurs twice, clients use its last value.
fn format_details(node: &NodeId, origin: &LogOrigin, names_slot: bool, container_details: &str) -> String {
    let LogOrigin { service, task, slot } = origin;
    let separator = if container_details.is_empty() { "" } else { "," };
    let slot = if names_slot { format!("{LOG_SLOT_DETAIL}={slot},") } else { String::new() };
    format!(
        "{container_details}{separator}{slot}com.docker.swarm.node.id={node},com.docker.swarm.service.id={service},com.docker.swarm.task.id={task}"
    )
}

fn origin_of(task: &Task) -> LogOrigin {
    let slot = task.slot_name().rsplit('.').next().unwrap_or_default().to_owned();
    LogOrigin { service: task.service_id.to_string(), task: task.id.to_string(), slot }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn details_name_node_service_and_task() {
        let task = Task { id: "t".into(), service_id: "s".into(), node_id: "n".into(), ..Task::default() };
        let details = |names_slot, own| format_details(&task.node_id, &origin_of(&task), names_slot, own);
        let ids = "com.docker.swarm.node.id=n,com.docker.swarm.service.id=s,com.docker.swarm.task.id=t";
        assert_eq!(details(false, ""), ids);
        assert_eq!(details(true, "a=1"), format!("a=1,skep.slot=n,{ids}"));
    }
}
