//! `stack run`: runs a command once with the settings of a service. Only a task gets secrets and the stack's networks,
//! so the command runs as a job, which is removed afterwards. Its node starts it only when this client has attached.

mod spec;

use super::list_objects::{self, DeployedService};
use super::{image_tags, validate_stack_name};
use crate::client::{build_query_string, encode_filters};
use crate::cmd::service::api_requests::post_service_spec;
use crate::cmd::{pull_push, service};
use crate::flags::stack::StackRunFlags;
use crate::stream::{self, StdinMode};
use crate::terminal::{self, RawModeGuard};
use crate::{Client, CommandError, CommandResult, parse};
use anyhow::anyhow;
use serde_json::Value;
use skep_api_types::Lossless;
use skep_api_types::node::Node;
use skep_api_types::service::ServiceSpec;
use skep_api_types::task::Task;
use skep_model::feature_level::FeatureLevel;
use std::hash::{BuildHasher, Hasher};
use std::time::{Duration, Instant};
use tokio::signal::unix::{SignalKind, signal};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between checks that a task whose output is awaited has not been lost.
const WATCH_INTERVAL: Duration = Duration::from_millis(500);
/// How long the task may stay in one state before its start, except while its image is fetched.
const START_STEP_MAX: Duration = Duration::from_secs(60);
/// How long after the end of the output the node may take to report the exit.
const EXIT_REPORT_MAX: Duration = Duration::from_secs(60);
/// A service's name has 63 characters at most. This leaves room for the job's suffix.
const NAME_PREFIX_LENGTH_MAX: usize = 52;
/// The first version whose nodes wait for the client before they start a one-off.
const WAITS_FOR_CLIENT: FeatureLevel = FeatureLevel(0, 4);

pub(super) async fn run_one_off(client: &Client, flags: &StackRunFlags) -> CommandResult {
    if flags.options.tty && flags.options.interactive && !terminal::input_is_terminal() {
        return Err(anyhow!("the input device is not a TTY").into());
    }
    let stack = validate_stack_name(&flags.stack)?;
    let services = list_objects::fetch_services_by_name(client, stack).await?;
    let service = services
        .get(&skep_settings::stack_names::name_in_stack(stack, &flags.service))
        .or_else(|| services.get(&flags.service));
    let service = service
        .ok_or_else(|| anyhow!("stack {stack} has no service {}: see skep stack services {stack}", flags.service))?;
    if let Some(fork) = crate::cmd::forks::find_fork(client, stack).await? {
        crate::cmd::forks::wake(client, &fork).await?;
    }
    let spec = prepare_spec(client, service, flags).await?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    let headers = pull_push::auth_header(service.spec.task_template.image());
    let id = post_service_spec(client, "/services/create", &headers, spec).await?.id;
    // The exit codes are those that a shell reports for these signals.
    let outcome = tokio::select! {
        outcome = Box::pin(attach_and_wait(client, &id, flags)) => outcome,
        _ = hangup.recv() => Err(CommandError::Code(129)),
        _ = interrupt.recv() => Err(CommandError::Code(130)),
        _ = terminate.recv() => Err(CommandError::Code(143)),
    };
    if let Err(error) = client.delete(&format!("/services/{id}")).await {
        eprintln!("WARNING: the command's job is left: {error}. Remove it with skep service rm {id}");
    }
    outcome
}

async fn prepare_spec(
    client: &Client,
    service: &DeployedService,
    flags: &StackRunFlags,
) -> CommandResult<Lossless<ServiceSpec>> {
    let original = &service.spec.name;
    let prefix = original.get(..NAME_PREFIX_LENGTH_MAX).unwrap_or(original);
    let name = format!("{prefix}-run-{:06x}", std::hash::RandomState::new().build_hasher().finish() >> 40);
    let env = parse::collect_env_vars(&flags.options.env, &[])?;
    let (mut spec, left_out) = spec::one_off_spec(&service.editable_spec(), &name, flags, &env);
    if !left_out.is_empty() {
        eprintln!("Not mounted: {}. To work on the service's data, use skep exec {original}.1", left_out.join(", "));
    }
    let image = service.spec.task_template.image();
    // A new service gets the newest build of its tag, which need not be the one that this service runs.
    if let Some(id) = service.pinned_image_id()
        && service::find_swarm_built_image(client, image, "").await?.image_id.as_deref() != Some(id)
    {
        let fixed = image_tags::tag_for_service(client, id, original).await?.ok_or_else(|| {
            anyhow!(
                "service {original} runs a build of {image} that this manager does not have: use a manager that has it"
            )
        })?;
        spec.container_mut().image = fixed.name;
    }
    let nodes: Vec<Node> = client.get_decoded("/nodes").await?;
    let is_old = |node: &&Node| FeatureLevel::parse(&node.description.engine.engine_version) < Some(WAITS_FOR_CLIENT);
    for node in nodes.iter().filter(is_old) {
        spec.placement_mut().constraints.push(format!("node.id!={}", node.id));
    }
    Ok(spec)
}

/// Connects the standard streams to the task of the job `id`, and returns the outcome of its command.
async fn attach_and_wait(client: &Client, id: &str, flags: &StackRunFlags) -> CommandResult {
    let (task, connection, is_multiplexed) = attach_before_start(client, id, flags.options.interactive).await?;
    let raw_mode = if flags.options.tty && flags.options.interactive { RawModeGuard::enter() } else { None };
    let input = if flags.options.interactive { StdinMode::Piped } else { StdinMode::Nothing };
    let watch = async {
        let mut resize = None;
        loop {
            // The output is what matters, so a failed look at the task is only repeated.
            if let Ok(Some(task)) = fetch_task(client, id).await {
                if has_ended_without_exit(&task) {
                    return task;
                }
                if flags.options.tty && task.status.state == "running" && resize.is_none() {
                    let sync = stream::sync_tty_size(client.clone(), format!("/containers/{}", task.id));
                    resize = Some(tokio_util::task::AbortOnDropHandle::new(sync));
                }
            }
            tokio::time::sleep(if flags.options.tty && resize.is_none() { POLL_INTERVAL } else { WATCH_INTERVAL })
                .await;
        }
    };
    tokio::select! {
        ended = stream::attach_stdio(connection, is_multiplexed, input) => drop(ended?),
        task = watch => return task_outcome(&task),
    }
    drop(raw_mode);
    let deadline = Instant::now() + EXIT_REPORT_MAX;
    while Instant::now() < deadline {
        match fetch_task(client, id).await? {
            Some(task) if has_ended(&task) => return task_outcome(&task),
            _ => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
    Err(anyhow!("the connection to task {task} ended, but its node has reported no exit code").into())
}

type Connection = hyper_util::rt::TokioIo<hyper::upgrade::Upgraded>;

/// Waits until the job's container exists, and attaches to it. Returns the task's ID, the connection, and whether its
/// output is multiplexed.
async fn attach_before_start(client: &Client, id: &str, has_input: bool) -> CommandResult<(String, Connection, bool)> {
    let stdin = if has_input { "1" } else { "" };
    let query = build_query_string(&[("stream", "1"), ("stdin", stdin), ("stdout", "1"), ("stderr", "1")]);
    let mut state = String::new();
    let mut changed_at = Instant::now();
    loop {
        let task = fetch_task(client, id).await?.unwrap_or_default();
        if has_ended(&task) {
            return Err(anyhow!("the command did not start: {}", task.status.err).into());
        }
        let mut obstacle = task.status.err.clone();
        if task.status.state == "ready" {
            match client.post_and_hijack(&format!("/containers/{}/attach{query}", task.id), Value::Null).await {
                Ok((connection, is_multiplexed)) => return Ok((task.id, connection, is_multiplexed)),
                Err(CommandError::Api(error)) => obstacle = error.message,
                Err(failure) => return Err(failure),
            }
        }
        if task.status.state != state || state == "preparing" {
            state = task.status.state;
            changed_at = Instant::now();
        } else if changed_at.elapsed() >= START_STEP_MAX {
            let seconds = START_STEP_MAX.as_secs();
            return Err(
                anyhow!("the command did not start: its task has been {state} for {seconds} s: {obstacle}").into()
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Fetches the only task of the job `id`, if it has been created.
async fn fetch_task(client: &Client, id: &str) -> CommandResult<Option<Task>> {
    let filters = encode_filters(&[format!("service={id}")])?;
    let tasks: Vec<Task> =
        client.get_decoded(&format!("/tasks{}", build_query_string(&[("filters", &filters)]))).await?;
    Ok(tasks.into_iter().min_by(|a, b| a.meta.created_at.cmp(&b.meta.created_at)))
}

fn has_ended(task: &Task) -> bool {
    matches!(task.status.state.as_str(), "complete" | "failed" | "rejected" | "shutdown" | "orphaned")
}

/// Returns the exit code of the task's command, if the command has run and exited.
fn exit_code(task: &Task) -> Option<i64> {
    match task.status.state.as_str() {
        "complete" => Some(0),
        "failed" => task.status.container_status.as_ref().map(|status| status.exit_code).filter(|code| *code != 0),
        _ => None,
    }
}

/// Whether the task has ended in a way that may leave its output open: it never started, or its node was lost.
fn has_ended_without_exit(task: &Task) -> bool {
    has_ended(task) && exit_code(task).is_none()
}

fn task_outcome(task: &Task) -> CommandResult {
    match exit_code(task) {
        Some(0) => Ok(()),
        Some(code) => Err(CommandError::Code(i32::try_from(code).unwrap_or(1))),
        None if task.status.err.is_empty() => {
            Err(anyhow!("the command was stopped: its task is {}", task.status.state).into())
        }
        None => Err(anyhow!("the command failed: {}", task.status.err).into()),
    }
}
