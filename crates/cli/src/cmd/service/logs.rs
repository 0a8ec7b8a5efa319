//! `service logs` and `stack logs`: prints each line prefixed with the name of its task.

use super::api_requests::fetch_service;
use crate::client::{append_query_parameter, build_query_string, encode_path_segment};
use crate::cmd::system::parse_time_argument;
use crate::flags::service::LogsFlags;
use crate::{Client, CommandError, CommandResult, output, stream};
use anyhow::anyhow;
use chrono::Utc;
use serde::de::DeserializeOwned;
use skep_api_types::node::Node;
use skep_api_types::service::{LOG_HISTORY_HEADER, LOG_SERVICE_DETAIL, LOG_SLOT_DETAIL, Service};
use skep_api_types::task::Task;
use skep_model::task::SERVICE_ID_LABEL;
use std::collections::BTreeMap;

/// Length of a truncated task ID.
const SHORT_ID_LENGTH: usize = 12;
/// The stream number in a multiplexed log frame that marks an error message from the daemon rather than container
/// output.
const ERROR_STREAM: u8 = 3;
const TASK: &str = "com.docker.swarm.task.id";
const NODE: &str = "com.docker.swarm.node.id";

pub(crate) async fn show_logs(client: &Client, flags: &LogsFlags) -> CommandResult {
    let options = log_query(flags)?;
    let name = encode_path_segment(&flags.name);
    let (kind, tty) = match fetch_service(client, &flags.name).await {
        Err(CommandError::Api(error)) if error.status == 404 => {
            ("tasks", client.get_decoded::<Task>(&format!("/tasks/{name}")).await?.spec.has_tty())
        }
        service => ("services", service?.spec.task_template.has_tty()),
    };
    print_log_stream(client, &format!("/{kind}/{name}/logs{options}"), flags, tty).await
}

/// Prints the logs of the stack `flags.name`: of the `services` with these keys, or of all if none is given.
pub(crate) async fn show_stack_logs(client: &Client, flags: &LogsFlags, services: &[String]) -> CommandResult {
    let mut options = log_query(flags)?;
    for service in services {
        append_query_parameter(&mut options, "service", service);
    }
    let path = format!("/skep/stacks/{}/logs{options}", encode_path_segment(&flags.name));
    print_log_stream(client, &path, flags, false).await
}

/// Returns the values of `--since` and `--until` as the API takes them. One that is not given is empty.
pub(crate) fn parse_time_span(since: &str, until: &str) -> CommandResult<(String, String)> {
    let first = parse_time_argument(since, Utc::now())?;
    let last = parse_time_argument(until, Utc::now())?;
    if first.parse::<f64>().is_ok_and(|first| last.parse().is_ok_and(|last: f64| last < first)) {
        return Err(anyhow!("--until {until} is earlier than --since {since}: swap them").into());
    }
    Ok((first, last))
}

fn log_query(flags: &LogsFlags) -> CommandResult<String> {
    let one = |on: bool| if on { "1" } else { "" };
    let (since, until) = parse_time_span(&flags.since, &flags.until)?;
    let grep = match flags.grep.as_slice() {
        [pattern] => pattern.clone(),
        patterns => Vec::from_iter(patterns.iter().map(|pattern| format!("(?:{pattern})"))).join("|"),
    };
    Ok(build_query_string(&[
        ("stdout", "1"),
        ("stderr", "1"),
        ("follow", one(flags.follow)),
        ("timestamps", one(flags.timestamps)),
        ("details", one(flags.details || !flags.raw)),
        ("tail", &flags.tail),
        ("since", &since),
        ("until", &until),
        ("grep", &grep),
        ("history", one(!since.is_empty() || !until.is_empty() || !flags.grep.is_empty())),
    ]))
}

/// Prints the log at `path`. With `tty`, the stream has no frames.
async fn print_log_stream(client: &Client, path: &str, flags: &LogsFlags, tty: bool) -> CommandResult {
    let response = stream::get_streaming_response(client, path).await?;
    let has_history = response.headers().contains_key(LOG_HISTORY_HEADER);
    if !has_history && !flags.grep.is_empty() {
        return Err(anyhow!("--grep needs skep 0.5 on the manager: upgrade it, or pipe the output to grep").into());
    }
    let tty = tty && !has_history;
    let reader = stream::body_reader(response);
    if flags.raw || tty {
        return stream::copy_output(reader, !tty).await;
    }
    let mut names =
        NameResolver { client, flags, services: BTreeMap::new(), tasks: BTreeMap::new(), nodes: BTreeMap::new() };
    let mut frames = stream::FrameReader::new(reader);
    while let Some((number, line)) = frames.next_frame().await? {
        if number == ERROR_STREAM {
            // The available logs were printed. This message explains why the rest is missing.
            output::write_stdout_or_stderr(number, &[&line[..], b"\n"].concat())?;
            continue;
        }
        let line = names.format_log_line(&line).await?;
        output::write_stdout_or_stderr(number, &line)?;
    }
    Ok(())
}

/// Resolves IDs to names, caching each result.
struct NameResolver<'a> {
    client: &'a Client,
    flags: &'a LogsFlags,
    services: BTreeMap<String, String>,
    tasks: BTreeMap<String, String>,
    nodes: BTreeMap<String, String>,
}

impl NameResolver<'_> {
    /// Rewrites a log line from `[time ]details text` to `[time ]web.1.id@node    | text`.
    async fn format_log_line(&mut self, line: &[u8]) -> CommandResult<Vec<u8>> {
        let mut rest = line;
        let mut out = Vec::with_capacity(line.len() + 64);
        if self.flags.timestamps {
            let (time, after) = split_first_word(rest);
            out.extend_from_slice(time);
            out.push(b' ');
            rest = after;
        }
        let (details, written) = split_first_word(rest);
        let details = String::from_utf8_lossy(details);
        let details = parse_log_details(&details);
        let detail = |key: &str| details.get(key).map_or("", String::as_str);
        let slot = match details.get(LOG_SLOT_DETAIL) {
            Some(slot) => slot.clone(),
            None => self.task_slot(detail(TASK)).await?,
        };
        if let Some(name) = details.get(LOG_SERVICE_DETAIL) {
            self.services.insert(detail(SERVICE_ID_LABEL).to_owned(), name.clone());
        }
        let prefix = self.format_line_prefix(detail(TASK), &slot, detail(NODE), detail(SERVICE_ID_LABEL)).await?;
        out.extend_from_slice(format!("{prefix}    | ").as_bytes());
        if self.flags.details {
            out.extend_from_slice(format!("{} ", format_extra_log_details(&details)).as_bytes());
        }
        out.extend_from_slice(written);
        Ok(out)
    }

    async fn format_line_prefix(&mut self, task: &str, slot: &str, node: &str, service: &str) -> CommandResult<String> {
        let id = if self.flags.no_trunc { task } else { task.get(..SHORT_ID_LENGTH).unwrap_or(task) };
        let id = if self.flags.no_task_ids { String::new() } else { format!(".{id}") };
        let (service, node) = if self.flags.no_resolve {
            (service.to_owned(), node.to_owned())
        } else {
            (self.service_name(service).await?, self.node_name(node).await?)
        };
        Ok(format!("{service}.{slot}{id}@{node}"))
    }

    async fn task_slot(&mut self, task: &str) -> CommandResult<String> {
        let name = |task: Task| if task.slot > 0 { task.slot.to_string() } else { task.node_id };
        look_up_name_cached(self.client, &mut self.tasks, "tasks", task, name).await
    }

    async fn service_name(&mut self, service: &str) -> CommandResult<String> {
        look_up_name_cached(self.client, &mut self.services, "services", service, |service: Service| service.spec.name)
            .await
    }

    async fn node_name(&mut self, node: &str) -> CommandResult<String> {
        look_up_name_cached(self.client, &mut self.nodes, "nodes", node, |node: Node| node.description.hostname).await
    }
}

async fn look_up_name_cached<T: DeserializeOwned + Default>(
    client: &Client,
    known: &mut BTreeMap<String, String>,
    kind: &str,
    id: &str,
    name: impl Fn(T) -> String,
) -> CommandResult<String> {
    if let Some(name) = known.get(id) {
        return Ok(name.clone());
    }
    // Use the ID as the name of an object that no longer exists.
    let name = match client.get_decoded(&format!("/{kind}/{}", encode_path_segment(id))).await {
        Ok(object) => name(object),
        Err(CommandError::Api(error)) if error.status == 404 => id.to_owned(),
        Err(failure) => return Err(failure),
    };
    known.insert(id.to_owned(), name.clone());
    Ok(name)
}

/// Splits a line at its first space.
fn split_first_word(line: &[u8]) -> (&[u8], &[u8]) {
    match line.iter().position(|byte| *byte == b' ') {
        Some(space) => (&line[..space], &line[space + 1..]),
        None => (line, &[]),
    }
}

fn parse_log_details(text: &str) -> BTreeMap<&str, String> {
    text.split(',').filter_map(|pair| pair.split_once('=')).map(|(key, value)| (key, value.to_owned())).collect()
}

/// Formats a line's log details, except for those that its prefix shows.
fn format_extra_log_details(details: &BTreeMap<&str, String>) -> String {
    let other_details = details
        .iter()
        .filter(|(key, _)| ![TASK, NODE, SERVICE_ID_LABEL, LOG_SLOT_DETAIL, LOG_SERVICE_DETAIL].contains(key));
    other_details.map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_taken_apart() {
        assert_eq!(split_first_word(b"a=b,c=d two words\n"), (&b"a=b,c=d"[..], &b"two words\n"[..]));
        assert_eq!(split_first_word(b"alone"), (&b"alone"[..], &b""[..]));
        assert_eq!(parse_log_details("a=b,c=d")["c"], "d");
        assert!(parse_log_details("").is_empty());
        assert_eq!(format_extra_log_details(&parse_log_details("b=2,com.docker.swarm.task.id=t,a=1")), "a=1,b=2");
    }
}
