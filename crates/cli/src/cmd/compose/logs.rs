//! Shows the logs of several containers at once, prefixing each line with the container's name.

use super::observed_containers::ProjectContainer;
use super::{ProjectContext, progress};
use crate::client::build_query_string;
use crate::cmd::system::parse_time_argument;
use crate::flags::compose::LogsFlags;
use crate::stream::{self, FrameReader};
use crate::{Client, CommandError, CommandResult, output};
use chrono::Utc;
use futures_util::future::join_all;
use serde_json::Value;
use skep_api_types::container::ContainerState;
use std::time::Duration;
use tokio::io::AsyncReadExt;

/// Interval for polling a container that is restarting.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const CHUNK_BYTES: usize = 32 * 1024;
/// Lines longer than this are split.
const LINE_BYTES_MAX: usize = 1 << 20;
/// ANSI colour codes for the name prefixes, used in rotation.
const COLORS: [u8; 6] = [36, 33, 32, 35, 34, 31];
pub(super) async fn show_logs(context: &ProjectContext<'_>, flags: &LogsFlags) -> CommandResult {
    let mut containers = context.selected_containers(&flags.services).await?;
    if flags.index > 0 {
        containers.retain(|one| one.number == flags.index);
    }
    let now = Utc::now();
    let options = LogOptions {
        since: parse_time_argument(&flags.since, now)?,
        until: parse_time_argument(&flags.until, now)?,
        tail: flags.tail.clone(),
        timestamps: flags.timestamps,
        follow: flags.follow,
    };
    let has_colors = !flags.no_color && progress::has_colors();
    let prefixes = LogPrefixes::new(context.project_name(), &containers, !flags.no_log_prefix, has_colors);
    if !flags.follow {
        for one in &containers {
            print_container_logs(context.client, one, &prefixes.prefix_for(one), &options).await?;
        }
        return Ok(());
    }
    let all =
        containers.iter().map(|one| follow_container_logs(context.client, one, prefixes.prefix_for(one), &options));
    for result in join_all(all).await {
        result?;
    }
    Ok(())
}

/// Returns a container's name without the project prefix, such as `web-1`.
pub(super) fn name_without_project(project: &str, one: &ProjectContainer) -> String {
    let rest = one.name.strip_prefix(project).and_then(|rest| rest.strip_prefix(['-', '_']));
    rest.unwrap_or(&one.name).to_owned()
}

/// Builds log line prefixes: the padded container name, coloured by service.
pub(super) struct LogPrefixes {
    project: String,
    width: usize,
    /// The service names, whose positions in this list select their colours. `None` if colours are off.
    services: Option<Vec<String>>,
    is_wanted: bool,
}

impl LogPrefixes {
    pub(super) fn new(project: &str, containers: &[ProjectContainer], is_wanted: bool, has_colors: bool) -> Self {
        let widths = containers.iter().map(|one| name_without_project(project, one).chars().count());
        let mut services: Vec<String> = containers.iter().map(|one| one.service.clone()).collect();
        services.sort();
        services.dedup();
        let width = widths.max().unwrap_or(0);
        Self { project: project.to_owned(), width, services: has_colors.then_some(services), is_wanted }
    }

    pub(super) fn prefix_for(&self, one: &ProjectContainer) -> String {
        let name = name_without_project(&self.project, one);
        let width = self.width;
        match &self.services {
            _ if !self.is_wanted => String::new(),
            None => format!("{name:width$}  | "),
            Some(services) => {
                // A service that appears later gets the colour of its sorted position.
                let place = services.partition_point(|service| *service < one.service);
                format!("\u{1b}[{}m{name:width$}  | \u{1b}[0m", COLORS[place % COLORS.len()])
            }
        }
    }
}

/// Options that select and format log lines.
#[derive(Debug, Clone, Default)]
pub(super) struct LogOptions {
    pub(super) since: String,
    pub(super) until: String,
    pub(super) tail: String,
    pub(super) timestamps: bool,
    pub(super) follow: bool,
}

/// Follows a container's logs across restarts, and returns its final exit code.
pub(super) async fn follow_container_logs(
    client: &Client,
    one: &ProjectContainer,
    prefix: String,
    options: &LogOptions,
) -> CommandResult<i64> {
    print_container_logs(client, one, &prefix, options).await?;
    loop {
        let Some(state) = fetch_container_state(client, one).await? else { return Ok(0) };
        match (state.restarting, state.running) {
            (true, _) => tokio::time::sleep(POLL_INTERVAL).await,
            (false, true) => {
                let again = LogOptions {
                    since: parse_time_argument(&state.started_at, Utc::now())?,
                    until: String::new(),
                    tail: "all".into(),
                    timestamps: options.timestamps,
                    follow: true,
                };
                print_container_logs(client, one, &prefix, &again).await?;
            }
            (false, false) => return Ok(state.exit_code),
        }
    }
}

/// Waits until a container has exited and is not restarting, and returns its exit code.
pub(super) async fn wait_for_exit_without_restart(client: &Client, one: &ProjectContainer) -> CommandResult<i64> {
    loop {
        let Some(state) = fetch_container_state(client, one).await? else { return Ok(0) };
        if !state.restarting && !state.running {
            return Ok(state.exit_code);
        }
        if state.restarting {
            tokio::time::sleep(POLL_INTERVAL).await;
        } else {
            client.post(&format!("/containers/{}/wait", one.id), Value::Null).await?;
        }
    }
}

/// Returns a container's `State`, or `None` if the container has been removed.
async fn fetch_container_state(client: &Client, one: &ProjectContainer) -> CommandResult<Option<ContainerState>> {
    match client.inspect_container(&one.id).await {
        Ok(seen) => Ok(Some(seen.state)),
        Err(CommandError::Api(error)) if error.status == 404 => Ok(None),
        Err(failure) => Err(failure),
    }
}

async fn print_container_logs(
    client: &Client,
    one: &ProjectContainer,
    prefix: &str,
    options: &LogOptions,
) -> CommandResult {
    let seen = client.inspect_container(&one.id).await?;
    let flag = |on: bool| if on { "1" } else { "" };
    let path = build_query_string(&[
        ("stdout", "1"),
        ("stderr", "1"),
        ("follow", flag(options.follow)),
        ("timestamps", flag(options.timestamps)),
        ("tail", &options.tail),
        ("since", &options.since),
        ("until", &options.until),
    ]);
    let response = match stream::get_streaming_response(client, &format!("/containers/{}/logs{path}", one.id)).await {
        // An unreadable log driver must not hide the logs of other containers.
        Err(CommandError::Api(error)) if error.message.contains("does not support reading") => {
            progress::print_message(&format!("WARNING: {}: {}", one.name, error.message));
            return Ok(());
        }
        other => other?,
    };
    let mut reader = stream::body_reader(response);
    let mut lines = LineBuffer { prefix, pending: [Vec::new(), Vec::new()] };
    if seen.config.tty {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let count @ 1.. = reader.read(&mut buffer).await? {
            lines.push_chunk(1, &buffer[..count])?;
        }
    } else {
        let mut frames = FrameReader::new(reader);
        while let Some((number, data)) = frames.next_frame().await? {
            lines.push_chunk(number, &data)?;
        }
    }
    lines.flush()
}

/// Buffers a container's stdout and stderr into whole lines. Both are written to stdout, where scripts expect all of a
/// project's logs.
struct LineBuffer<'a> {
    prefix: &'a str,
    pending: [Vec<u8>; 2],
}

impl LineBuffer<'_> {
    fn push_chunk(&mut self, number: u8, data: &[u8]) -> CommandResult {
        let pending = &mut self.pending[usize::from(number == 2)];
        pending.extend_from_slice(data);
        while let Some(end) = pending.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = pending.drain(..=end).collect();
            output::write_stdout_or_stderr(1, &[self.prefix.as_bytes(), &line].concat())?;
        }
        if pending.len() > LINE_BYTES_MAX {
            let part = std::mem::take(pending);
            output::write_stdout_or_stderr(1, &[self.prefix.as_bytes(), &part, b"\n"].concat())?;
        }
        Ok(())
    }

    fn flush(self) -> CommandResult {
        for rest in self.pending {
            if !rest.is_empty() {
                output::write_stdout_or_stderr(1, &[self.prefix.as_bytes(), &rest, b"\n"].concat())?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_lose_the_project_and_are_padded() {
        let one = |name: &str, service: &str| ProjectContainer {
            name: name.into(),
            service: service.into(),
            ..ProjectContainer::default()
        };
        let all = [one("shop-web-1", "web"), one("shop_database_1", "database"), one("front", "front")];
        let lines = |is_wanted, has_colors| {
            let prefixes = LogPrefixes::new("shop", &all, is_wanted, has_colors);
            all.iter().map(|one| prefixes.prefix_for(one)).collect::<Vec<_>>()
        };
        assert_eq!(lines(true, false), ["web-1       | ", "database_1  | ", "front       | "]);
        assert_eq!(lines(false, true), ["", "", ""]);
        assert!(lines(true, true)[1].starts_with(&format!("\u{1b}[{}mdatabase_1", COLORS[0])));
    }

    #[test]
    fn containers_of_a_service_have_its_colour() {
        let one = |name: &str, service: &str| ProjectContainer {
            name: name.into(),
            service: service.into(),
            ..ProjectContainer::default()
        };
        let all = [one("shop-a-1", "a"), one("shop-b-1", "b"), one("shop-b-2", "b")];
        let prefixes = LogPrefixes::new("shop", &all, true, true);
        let color = |one: &ProjectContainer| prefixes.prefix_for(one).split('m').next().unwrap().to_owned();
        assert_eq!(color(&all[1]), color(&all[2]));
        assert_ne!(color(&all[0]), color(&all[1]));
    }
}
