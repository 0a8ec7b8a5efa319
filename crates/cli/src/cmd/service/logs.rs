//! `service logs`: prints each line prefixed with the name of its task.

use super::response::fetch_service;
use crate::client::{encode_segment, query};
use crate::flags::service::Logs;
use crate::{Client, Failure, Outcome, output, stream};
use chrono::Utc;
use serde::de::DeserializeOwned;
use skep_api_types::node::Node;
use skep_api_types::service::Service;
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

pub(crate) async fn logs(client: &Client, flags: &Logs) -> Outcome {
    let one = |on: bool| if on { "1" } else { "" };
    let since = crate::cmd::system::parse_time_argument(&flags.since, Utc::now())?;
    let options = query(&[
        ("stdout", "1"),
        ("stderr", "1"),
        ("follow", one(flags.follow)),
        ("timestamps", one(flags.timestamps)),
        ("details", one(flags.details || !flags.raw)),
        ("tail", &flags.tail),
        ("since", &since),
    ]);
    let name = encode_segment(&flags.name);
    let (kind, tty) = match fetch_service(client, &flags.name).await {
        Err(Failure::Api(error)) if error.status == 404 => {
            ("tasks", client.get_as::<Task>(&format!("/tasks/{name}")).await?.spec.has_tty())
        }
        service => ("services", service?.spec.task_template.has_tty()),
    };
    let response = stream::get_stream(client, &format!("/{kind}/{name}/logs{options}")).await?;
    let reader = stream::body_reader(response);
    if flags.raw || tty {
        return stream::copy_output(reader, !tty).await;
    }
    let mut names =
        NameResolver { client, flags, services: BTreeMap::new(), tasks: BTreeMap::new(), nodes: BTreeMap::new() };
    let mut frames = stream::FrameReader::new(reader);
    while let Some((number, line)) = frames.next().await? {
        if number == ERROR_STREAM {
            // The available logs were printed. This message explains why the rest is missing.
            output::write_stream(number, &[&line[..], b"\n"].concat())?;
            continue;
        }
        let line = names.line(&line).await?;
        output::write_stream(number, &line)?;
    }
    Ok(())
}

/// Resolves IDs to names, caching each result.
struct NameResolver<'a> {
    client: &'a Client,
    flags: &'a Logs,
    services: BTreeMap<String, String>,
    tasks: BTreeMap<String, String>,
    nodes: BTreeMap<String, String>,
}

impl NameResolver<'_> {
    /// Rewrites a log line from `[time ]details text` to `[time ]web.1.id@node    | text`.
    async fn line(&mut self, line: &[u8]) -> Outcome<Vec<u8>> {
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
        let details = parse_details(&details);
        let detail = |key: &str| details.get(key).map_or("", String::as_str);
        let prefix = self.prefix(detail(TASK), detail(NODE), detail(SERVICE_ID_LABEL)).await?;
        out.extend_from_slice(format!("{prefix}    | ").as_bytes());
        if self.flags.details {
            out.extend_from_slice(format!("{} ", format_other_details(&details)).as_bytes());
        }
        out.extend_from_slice(written);
        Ok(out)
    }

    async fn prefix(&mut self, task: &str, node: &str, service: &str) -> Outcome<String> {
        let id = if self.flags.no_trunc { task } else { task.get(..SHORT_ID_LENGTH).unwrap_or(task) };
        let id = if self.flags.no_task_ids { String::new() } else { format!(".{id}") };
        let slot = self.slot(task).await?;
        let (service, node) = if self.flags.no_resolve {
            (service.to_owned(), node.to_owned())
        } else {
            (self.service(service).await?, self.node(node).await?)
        };
        Ok(format!("{service}.{slot}{id}@{node}"))
    }

    async fn slot(&mut self, task: &str) -> Outcome<String> {
        let name = |task: Task| if task.slot > 0 { task.slot.to_string() } else { task.node_id };
        cached_name(self.client, &mut self.tasks, "tasks", task, name).await
    }

    async fn service(&mut self, service: &str) -> Outcome<String> {
        cached_name(self.client, &mut self.services, "services", service, |service: Service| service.spec.name).await
    }

    async fn node(&mut self, node: &str) -> Outcome<String> {
        cached_name(self.client, &mut self.nodes, "nodes", node, |node: Node| node.description.hostname).await
    }
}

async fn cached_name<T: DeserializeOwned + Default>(
    client: &Client,
    known: &mut BTreeMap<String, String>,
    kind: &str,
    id: &str,
    name: impl Fn(T) -> String,
) -> Outcome<String> {
    if let Some(name) = known.get(id) {
        return Ok(name.clone());
    }
    // Use the ID as the name of an object that no longer exists.
    let name = match client.get_as(&format!("/{kind}/{}", encode_segment(id))).await {
        Ok(object) => name(object),
        Err(Failure::Api(error)) if error.status == 404 => id.to_owned(),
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

fn parse_details(text: &str) -> BTreeMap<&str, String> {
    text.split(',').filter_map(|pair| pair.split_once('=')).map(|(key, value)| (key, value.to_owned())).collect()
}

/// Formats a line's log details, except for the task, node and service IDs.
fn format_other_details(details: &BTreeMap<&str, String>) -> String {
    let other_details = details.iter().filter(|(key, _)| ![TASK, NODE, SERVICE_ID_LABEL].contains(key));
    other_details.map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_taken_apart() {
        assert_eq!(split_first_word(b"a=b,c=d two words\n"), (&b"a=b,c=d"[..], &b"two words\n"[..]));
        assert_eq!(split_first_word(b"alone"), (&b"alone"[..], &b""[..]));
        assert_eq!(parse_details("a=b,c=d")["c"], "d");
        assert!(parse_details("").is_empty());
        assert_eq!(format_other_details(&parse_details("b=2,com.docker.swarm.task.id=t,a=1")), "a=1,b=2");
    }
}
