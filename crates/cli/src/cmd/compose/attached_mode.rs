//! Attached mode of `up`: shows the containers' output until they exit or are stopped.

use super::logs::{self, LogOptions, LogPrefixes, name_without_project};
use super::observed_containers::{self, ProjectContainer};
use super::{ProjectContext, labels, progress, shutdown, stop_and_remove};
use crate::client::build_query_string;
use crate::cmd::system::parse_time_argument;
use crate::response::decode;
use crate::{Client, CommandError, CommandResult, stream};
use chrono::Utc;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use serde_json::json;
use skep_api_types::system::Event;
use std::collections::BTreeSet;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;

/// Exit code after Ctrl-C, by shell convention (128 + SIGINT).
const INTERRUPTED: i32 = 130;

/// Ctrl-C and SIGTERM. They must be caught before the first container starts, or they would leave it running.
pub(super) struct StopSignals {
    interrupts: Signal,
    terminations: Signal,
}

impl StopSignals {
    pub(super) fn catch() -> std::io::Result<Self> {
        Ok(Self { interrupts: signal(SignalKind::interrupt())?, terminations: signal(SignalKind::terminate())? })
    }

    pub(super) async fn next(&mut self) {
        tokio::select! {
            _ = self.interrupts.recv() => {}
            _ = self.terminations.recv() => {}
        }
    }
}

/// What to do when a container exits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ContainerExitPolicy {
    IsSaid,
    StopsAll,
    StopsAllIfItFailed,
}

impl ContainerExitPolicy {
    fn should_stop_all(self, code: i64) -> bool {
        match self {
            Self::IsSaid => false,
            Self::StopsAll => true,
            Self::StopsAllIfItFailed => code != 0,
        }
    }
}

/// Options for `up` while it stays attached to the containers and shows their output.
pub(super) struct AttachedModeOptions {
    /// Show output from this time on, in seconds since the Unix epoch.
    pub(super) since: String,
    pub(super) timestamps: bool,
    pub(super) prefix: bool,
    pub(super) color: bool,
    /// Ids of the containers whose output is shown.
    pub(super) shown: Vec<String>,
    pub(super) first_end: ContainerExitPolicy,
    pub(super) exit_code_from: Option<String>,
    pub(super) timeout: Option<i64>,
}

/// The containers whose output is shown or whose exit is awaited.
struct AttachedContainers<'a> {
    context: &'a ProjectContext<'a>,
    prefixes: LogPrefixes,
    options: LogOptions,
    /// Services whose output is shown.
    services: BTreeSet<String>,
    ends: FuturesUnordered<BoxFuture<'static, (ProjectContainer, CommandResult<i64>)>>,
    waited: BTreeSet<String>,
    /// IDs of all containers attached so far, including those that have exited.
    present: BTreeSet<String>,
}

impl AttachedContainers<'_> {
    fn add_container(&mut self, one: ProjectContainer, is_shown: bool, since: &str) {
        let client = self.context.client.clone();
        let prefix = self.prefixes.prefix_for(&one);
        let options = LogOptions { since: since.to_owned(), ..self.options.clone() };
        self.waited.insert(one.id.clone());
        self.present.insert(one.id.clone());
        self.ends.push(Box::pin(async move {
            let code = if is_shown {
                logs::follow_container_logs(&client, &one, prefix, &options).await
            } else {
                logs::wait_for_exit_without_restart(&client, &one).await
            };
            (one, code)
        }));
    }

    /// Attaches to a project container that has just started. It may be a restarted container, a replacement or a new
    /// one.
    async fn attach_started_container(&mut self, id: &str, since: &str) -> CommandResult {
        if self.waited.contains(id) {
            return Ok(());
        }
        let Some(one) = self.context.list_containers().await?.into_iter().find(|one| one.id == id) else {
            return Ok(());
        };
        let again =
            if self.present.contains(id) { Some(fetch_start_time(self.context.client, id).await?) } else { None };
        let is_shown = self.services.contains(&one.service) && !one.one_off;
        self.add_container(one, is_shown, again.as_deref().unwrap_or(since));
        Ok(())
    }

    async fn wait_for_next_exit(&mut self) -> CommandResult<Option<(ProjectContainer, i64)>> {
        let Some((one, code)) = self.ends.next().await else { return Ok(None) };
        self.waited.remove(&one.id);
        Ok(Some((one, code?)))
    }
}

/// Shows the containers' output until all have exited or Ctrl-C stops them.
///
/// # Errors
/// Fails with exit code 130 after Ctrl-C. Also fails with a container's non-zero exit code if `--exit-code-from` or
/// `--abort-on-container-failure` asks for that.
pub(super) async fn stream_logs_until_exit(
    context: &ProjectContext<'_>,
    containers: &[ProjectContainer],
    follow: &AttachedModeOptions,
    signals: &mut StopSignals,
) -> CommandResult {
    let shown: Vec<&ProjectContainer> = containers.iter().filter(|one| follow.shown.contains(&one.id)).collect();
    let names: Vec<String> = shown.iter().map(|one| name_without_project(context.project_name(), one)).collect();
    println!("Attaching to {}", names.join(", "));
    let has_colors = follow.color && progress::has_colors();
    let mut attached = AttachedContainers {
        context,
        prefixes: LogPrefixes::new(context.project_name(), containers, follow.prefix, has_colors),
        options: LogOptions {
            tail: "all".into(),
            timestamps: follow.timestamps,
            follow: true,
            ..LogOptions::default()
        },
        services: shown.iter().map(|one| one.service.clone()).collect(),
        ends: FuturesUnordered::new(),
        waited: BTreeSet::new(),
        present: BTreeSet::new(),
    };
    for one in containers {
        attached.add_container(one.clone(), follow.shown.contains(&one.id), &follow.since);
    }
    let (sender, mut started) = mpsc::unbounded_channel();
    let events = watch_container_starts(context.client, context.project_name(), sender);
    tokio::pin!(events);
    let mut exit_code = None;
    loop {
        let (one, code) = tokio::select! {
            ended = attached.wait_for_next_exit() => match ended? {
                Some(ended) => ended,
                None => break,
            },
            Some(id) = started.recv() => {
                attached.attach_started_container(&id, &follow.since).await?;
                continue;
            }
            // The event stream ended, so no more starts will be reported.
            _ = &mut events, if !started.is_closed() => {
                started.close();
                continue;
            }
            () = signals.next() => return stop_gracefully(context, follow.timeout, &attached.present, signals).await,
        };
        println!("{} exited with code {code}", name_without_project(context.project_name(), &one));
        if follow.exit_code_from.as_ref().is_none_or(|key| *key == one.service) {
            exit_code.get_or_insert(code);
        }
        if follow.first_end.should_stop_all(code) {
            println!("Aborting on container exit...");
            drop(attached);
            return stop_containers_and_exit(context, follow, code, exit_code).await;
        }
    }
    Ok(())
}

/// Stops the project's remaining containers after one has exited, and chooses the command's exit code.
///
/// With `--abort-on-container-failure`, the exit code is `first`, the code of the container that exited. Otherwise it
/// is the code of the `--exit-code-from` service, if that flag was given. `asked` holds that service's code if it is
/// already known.
async fn stop_containers_and_exit(
    context: &ProjectContext<'_>,
    follow: &AttachedModeOptions,
    first: i64,
    asked: Option<i64>,
) -> CommandResult {
    shutdown::stop_containers(context, &context.list_containers().await?, follow.timeout).await?;
    let code = match (follow.first_end, asked) {
        (ContainerExitPolicy::StopsAllIfItFailed, _) => Some(first),
        (_, Some(code)) => Some(code),
        (_, None) => fetch_service_exit_code(context, follow).await?,
    };
    match code {
        Some(code) if code != 0 => Err(CommandError::Code(i32::try_from(code).unwrap_or(1))),
        _ => Ok(()),
    }
}

async fn fetch_start_time(client: &Client, id: &str) -> CommandResult<String> {
    let state = client.inspect_container(id).await?.state;
    Ok(parse_time_argument(&state.started_at, Utc::now())?)
}

/// Watches the daemon's events, and sends a container's ID to `sender` whenever a container of `project` starts.
async fn watch_container_starts(
    client: &Client,
    project: &str,
    sender: mpsc::UnboundedSender<String>,
) -> CommandResult {
    let filters =
        json!({"type": ["container"], "event": ["start"], "label": [format!("{}={project}", labels::PROJECT)]});
    let path = format!("/events{}", build_query_string(&[("filters", &filters.to_string())]));
    let response = stream::get_streaming_response(client, &path).await?;
    stream::for_each_json_line(response, |event| {
        // The receiver is only dropped when the command ends.
        let _ = sender.send(decode::<Event>(&event)?.actor.id);
        Ok(())
    })
    .await
}

/// Returns the exit code of the `--exit-code-from` service after all containers have stopped.
async fn fetch_service_exit_code(
    context: &ProjectContext<'_>,
    follow: &AttachedModeOptions,
) -> CommandResult<Option<i64>> {
    let Some(key) = &follow.exit_code_from else { return Ok(None) };
    let Some(one) = context.list_containers().await?.into_iter().find(|one| one.service == *key && !one.one_off) else {
        return Ok(None);
    };
    Ok(Some(context.client.inspect_container(&one.id).await?.state.exit_code))
}

pub(super) async fn stop_gracefully(
    context: &ProjectContext<'_>,
    timeout: Option<i64>,
    present: &BTreeSet<String>,
    signals: &mut StopSignals,
) -> CommandResult {
    progress::print_message("Gracefully stopping... (press Ctrl+C again to force)");
    let all = observed_containers::list_project_containers(context.client, context.project_name()).await?;
    let ours: Vec<ProjectContainer> = all.into_iter().filter(|one| present.contains(&one.id)).collect();
    tokio::select! {
        stopped = shutdown::stop_containers(context, &ours, timeout) => stopped?,
        () = signals.next() => {
            for one in ours.iter().filter(|one| one.is_running()) {
                stop_and_remove::stop_container(context.client, &one.id, &one.name, Some(0)).await?;
            }
        }
    }
    Err(CommandError::Code(INTERRUPTED))
}
