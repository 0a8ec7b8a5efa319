//! skep extension that reads a service's access log from all nodes, as JSON lines in the order of their time.

use super::node_queries::get_json_from_node;
use crate::backend::ApiBackend;
use crate::error::{HandlerResult, ok_json};
use crate::extractors::{NameParam, QueryParams};
use axum::body::Body;
use axum::extract::State;
use axum::response::IntoResponse;
use bytes::Bytes;
use futures_util::StreamExt;
use http::header;
use serde::Deserialize;
use serde_json::json;
use skep_manager::ControlApi;
use skep_model::access_log::{AccessLogPage, AccessLogPosition, AccessLogQuery};
use skep_model::feature_level::FeatureLevel;
use skep_model::node::Node;
use skep_model::route_labels::{ACCESS_LOG, setting_labels};
use skep_model::{Error, Result, Timestamp};
use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

pub(crate) const NODE_PATH: &str = "/skep/https/access-log";

const NODE_TIMEOUT: Duration = Duration::from_secs(10);
const CONCURRENT_NODES_MAX: usize = 16;
const FOLLOW_INTERVAL: Duration = Duration::from_millis(500);
/// The last lines are held in memory until all nodes have sent theirs.
const TAIL_MAX: usize = 100_000;
/// The lines that may wait for a slow client.
const QUEUED_LINES_MAX: usize = 256;

/// Streams the log. A node that cannot be read yields one line with only the fields `node` and `unavailable`.
pub(crate) async fn stream_access_log(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
) -> HandlerResult {
    let control = backend.swarm.manager_handle()?;
    let service = control.service(&name)?;
    if !setting_labels(&service.spec.labels).any(|label| label.name == ACCESS_LOG) {
        let name = &service.spec.name;
        return Err(Error::invalid(format!(
            "service {name} has no access log: turn it on with skep service update --https-access-log true {name}"
        ))
        .into());
    }
    let (output, lines) = mpsc::channel(QUEUED_LINES_MAX);
    let reader = LogReader {
        control,
        query: AccessLogQuery {
            service_id: service.id.to_string(),
            position: None,
            tail: parse_tail(&query)?,
            since: query.get_timestamp("since")?,
        },
        nodes: BTreeMap::new(),
        output: output.clone(),
    };
    let follows = query.get_bool("follow");
    tokio::spawn(async move {
        tokio::select! {
            _client_left = reader.run(follows) => {}
            () = output.closed() => {}
        }
    });
    let chunks = ReceiverStream::new(lines).ready_chunks(QUEUED_LINES_MAX);
    let body = Body::from_stream(chunks.map(|lines| Ok::<_, Infallible>(Bytes::from(lines.concat()))));
    Ok(([(header::CONTENT_TYPE, "application/x-ndjson")], body).into_response())
}

/// Returns one page of this node's log, for a manager.
pub(crate) async fn read_local_page(State(backend): State<ApiBackend>, query: QueryParams) -> HandlerResult {
    let number = |key| query.get(key).parse::<u64>().ok();
    let position = number("generation").zip(number("offset"));
    let wanted = AccessLogQuery {
        service_id: query.get("service").to_owned(),
        position: position.map(|(generation, offset)| AccessLogPosition { generation, offset }),
        tail: parse_tail(&query)?,
        since: query.get_integer("since_ns")?.map(Timestamp),
    };
    ok_json(&backend.network.read_access_log(wanted).await?)
}

fn parse_tail(query: &QueryParams) -> Result<Option<usize>> {
    let Some(text) = query.get_nonempty("tail").filter(|text| *text != "all") else { return Ok(None) };
    let count = text.parse().ok().filter(|count| *count <= TAIL_MAX);
    count.map(Some).ok_or_else(|| Error::invalid(format!("tail: {text:?} is not all or a number up to {TAIL_MAX}")))
}

struct LogReader {
    control: ControlApi,
    query: AccessLogQuery,
    /// By node id.
    nodes: BTreeMap<String, NodeLog>,
    output: mpsc::Sender<String>,
}

struct NodeLog {
    node: Arc<Node>,
    position: Option<AccessLogPosition>,
    /// The lines that were read and not yet sent.
    lines: VecDeque<String>,
    has_more: bool,
    is_failing: bool,
}

/// The client has disconnected.
type Disconnected = mpsc::error::SendError<String>;

impl LogReader {
    async fn run(mut self, follows: bool) -> Result<(), Disconnected> {
        let mut tail = self.query.tail;
        loop {
            self.send_new_lines(tail.take()).await?;
            if !follows {
                return Ok(());
            }
            tokio::time::sleep(FOLLOW_INTERVAL).await;
        }
    }

    /// Reads every node's log to its end, and sends all lines or the last `tail`.
    async fn send_new_lines(&mut self, tail: Option<usize>) -> Result<(), Disconnected> {
        let nodes = self.control.nodes();
        self.nodes.retain(|id, _| nodes.iter().any(|node| node.id.as_str() == id));
        for node in nodes.into_iter().filter(|node| node.feature_level() >= Some(FeatureLevel::ROUTE_SETTINGS)) {
            let id = node.id.to_string();
            let new = NodeLog { node, position: None, lines: VecDeque::new(), has_more: true, is_failing: false };
            self.nodes.entry(id).or_insert(new).has_more = true;
        }
        let mut last_lines = VecDeque::new();
        while let Some(line) = self.next_line().await? {
            match tail {
                None => self.output.send(line).await?,
                Some(count) => {
                    last_lines.push_back(line);
                    last_lines.drain(..last_lines.len().saturating_sub(count));
                }
            }
        }
        for line in last_lines {
            self.output.send(line).await?;
        }
        Ok(())
    }

    /// Returns the earliest line of all nodes. Each line begins with its time, so the lines sort as text.
    async fn next_line(&mut self) -> Result<Option<String>, Disconnected> {
        let Self { control, query, nodes, output } = self;
        let mut reads = Vec::new();
        for log in nodes.values_mut().filter(|log| log.lines.is_empty() && log.has_more) {
            reads.push(log.read_next_page(control, query));
        }
        let failures: Vec<_> = futures_util::stream::iter(reads).buffer_unordered(CONCURRENT_NODES_MAX).collect().await;
        for line in failures.into_iter().flatten() {
            output.send(line).await?;
        }
        let waiting = nodes.values_mut().filter(|log| !log.lines.is_empty());
        Ok(waiting
            .min_by(|one, other| one.lines.front().cmp(&other.lines.front()))
            .and_then(|log| log.lines.pop_front()))
    }
}

impl NodeLog {
    /// Returns a line that reports the failure, if the node has just become unavailable.
    async fn read_next_page(&mut self, control: &ControlApi, query: &AccessLogQuery) -> Option<String> {
        let path = page_path(&AccessLogQuery { position: self.position, ..query.clone() });
        let page = get_json_from_node(control, &self.node, &path, NODE_TIMEOUT).await.and_then(|page| {
            AccessLogPage::deserialize(page).map_err(|_| Error::internal("its response is malformed"))
        });
        let name = json!(self.node.description.hostname);
        let was_failing = std::mem::replace(&mut self.is_failing, page.is_err());
        match page {
            Ok(AccessLogPage { lines, next, has_more }) => {
                let with_node = |line: &String| Some(format!("{},\"node\":{name}}}\n", line.strip_suffix('}')?));
                self.lines = lines.iter().filter_map(with_node).collect();
                self.position = Some(next);
                self.has_more = has_more;
                None
            }
            Err(error) => {
                self.has_more = false;
                (!was_failing).then(|| format!("{}\n", json!({"node": name, "unavailable": error.message})))
            }
        }
    }
}

fn page_path(query: &AccessLogQuery) -> String {
    let mut path = format!("{NODE_PATH}?service={}", query.service_id);
    path.extend(query.position.map(|at| format!("&generation={}&offset={}", at.generation, at.offset)));
    path.extend(query.tail.map(|count| format!("&tail={count}")));
    path.extend(query.since.map(|since| format!("&since_ns={}", since.0)));
    path
}
