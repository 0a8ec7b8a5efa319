//! `run`, `create`, `start`, `exec` and `attach`: the subcommands that connect a terminal to a process.

use super::cidfile::ContainerIdFile;
use super::create_request;
use crate::client::{ApiError, build_query_string, encode_path_segment};
use crate::cmd::pull_push;
use crate::detach_keys::DetachKeys;
use crate::docker_config::DockerConfig;
use crate::flags::container::{
    AttachFlags, ContainerConfigFlags, ContainerCreateFlags, ExecFlags, RunFlags, StartFlags,
};
use crate::response::require_non_empty_id;
use crate::stream::{self, AttachEndReason, StdinMode};
use crate::terminal::{self, RawModeGuard};
use crate::{Client, CommandError, CommandResult, parse};
use anyhow::{Context, anyhow};
use http_body_util::BodyExt;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use skep_api_types::container::{ContainerCreated, ExecState, IdResponse, WaitResponse};
use skep_api_types::container_config::ContainerCreateRequest;

/// Docker's exit code for a container that could not be started.
const CANNOT_RUN: i32 = 125;
const CANNOT_INVOKE: i32 = 126;
const NOT_FOUND: i32 = 127;

pub(crate) async fn create_and_print_id(client: &Client, flags: ContainerCreateFlags) -> CommandResult {
    let body = create_request::build_create_body(&flags.create, true, flags.rm)?;
    println!("{}", create_container(client, &flags.create, body).await?);
    Ok(())
}

pub(crate) async fn run_container(client: &Client, flags: RunFlags) -> CommandResult {
    let attach = !flags.detach;
    if attach && flags.create.tty && flags.create.interactive && !terminal::input_is_terminal() {
        return Err(anyhow!("the input device is not a TTY").into());
    }
    let started = async {
        let body = create_request::build_create_body(&flags.create, attach, flags.rm)?;
        let id = create_container(client, &flags.create, body).await?;
        if flags.detach {
            client.post(&format!("/containers/{id}/start"), Value::Null).await?;
            println!("{id}");
            return Ok(());
        }
        run_attached(client, &flags, &id).await
    };
    match started.await {
        Err(CommandError::Api(error)) => {
            let text = error.to_string();
            let end = if text.ends_with('.') { "" } else { "." };
            eprintln!("skep: {text}{end}\nSee 'skep run --help'.");
            Err(CommandError::Code(start_error_to_exit_code(&error)))
        }
        Err(CommandError::Other(error)) => {
            eprintln!("skep: {error:#}");
            Err(CommandError::Code(CANNOT_RUN))
        }
        other => other,
    }
}

fn start_error_to_exit_code(error: &ApiError) -> i32 {
    let text = &error.message;
    if text.contains("executable file not found") || text.contains("no such file or directory") {
        NOT_FOUND
    } else if text.contains("permission denied") || text.contains("is a directory") {
        CANNOT_INVOKE
    } else {
        CANNOT_RUN
    }
}

/// Starts a created container with its streams attached, and exits with the container's exit code.
pub(crate) async fn run_attached(client: &Client, flags: &RunFlags, id: &str) -> CommandResult {
    let create = &flags.create;
    let wants = |name: &str| {
        if create.attach.is_empty() || create.attach.iter().any(|a| a.eq_ignore_ascii_case(name)) { "1" } else { "" }
    };
    let stdin = if create.interactive { wants("stdin") } else { "" };
    let keys = DetachKeys::from_flag_or_config(&flags.detach_keys)?;
    let attach = build_query_string(&[
        ("stream", "1"),
        ("stdin", stdin),
        ("stdout", wants("stdout")),
        ("stderr", wants("stderr")),
        ("detachKeys", &flags.detach_keys),
    ]);
    let (stream, multiplexed) =
        client.post_and_hijack(&format!("/containers/{id}/attach{attach}"), Value::Null).await?;
    let end = PendingWaitRequest::send(client, id, if flags.rm { "removed" } else { "next-exit" }).await?;
    client.post(&format!("/containers/{id}/start"), Value::Null).await?;
    let session = AttachSession {
        path: format!("/containers/{id}"),
        tty: create.tty,
        with_input: !stdin.is_empty(),
        keys,
        signals_to: (flags.sig_proxy && !create.tty).then(|| id.to_owned()),
    };
    match session.run(client, stream, multiplexed).await? {
        AttachEndReason::Output => end.wait_for_exit().await,
        AttachEndReason::Detached => Ok(()),
    }
}

/// An attach session that connects the terminal or standard streams to a process.
struct AttachSession {
    /// The API path of the container or exec, used to resize its TTY.
    path: String,
    tty: bool,
    with_input: bool,
    keys: DetachKeys,
    /// The container to forward this process's signals to.
    signals_to: Option<String>,
}

impl AttachSession {
    async fn run<T>(self, client: &Client, stream: TokioIo<T>, multiplexed: bool) -> CommandResult<AttachEndReason>
    where
        T: hyper::rt::Read + hyper::rt::Write + Send + Unpin + 'static,
    {
        let raw = if self.tty && self.with_input { RawModeGuard::enter() } else { None };
        let resize = self.tty.then(|| stream::sync_tty_size(client.clone(), self.path));
        let signals = self.signals_to.map(|id| stream::forward_signals(client.clone(), id));
        let input = match (self.with_input, self.tty) {
            (false, _) => StdinMode::Nothing,
            (true, false) => StdinMode::Piped,
            (true, true) => StdinMode::Typed(self.keys),
        };
        let end = stream::attach_stdio(stream, multiplexed, input).await;
        for task in [resize, signals].into_iter().flatten() {
            task.abort();
        }
        drop(raw);
        end
    }
}

/// A container `wait` request whose exit code has not been read yet. It must be sent before the container exits,
/// because an auto-removed container cannot be queried afterwards.
struct PendingWaitRequest(hyper::Response<hyper::body::Incoming>);

impl PendingWaitRequest {
    async fn send(client: &Client, id: &str, condition: &str) -> CommandResult<Self> {
        let path = format!("/containers/{id}/wait?condition={condition}");
        client.send(http::Method::POST, &path, &[], crate::client::RequestPayload::Empty).await.map(Self)
    }

    /// Waits for the container to exit, and returns its exit code as the command's outcome.
    async fn wait_for_exit(self) -> CommandResult {
        let bytes = self.0.into_body().collect().await.map_err(anyhow::Error::from)?.to_bytes();
        wait_response_to_command_result(
            &serde_json::from_slice(&bytes).context("cannot read the container's exit status")?,
        )
    }
}

fn wait_response_to_command_result(wait: &WaitResponse) -> CommandResult {
    if !wait.error.message.is_empty() {
        return Err(anyhow!("{}", wait.error.message).into());
    }
    match wait.status_code {
        Some(0) => Ok(()),
        Some(code) => Err(CommandError::Code(i32::try_from(code).unwrap_or(CANNOT_RUN))),
        None => Err(anyhow!("the daemon did not report the container's exit code").into()),
    }
}

async fn create_container(
    client: &Client,
    flags: &ContainerConfigFlags,
    mut body: Box<ContainerCreateRequest>,
) -> CommandResult<String> {
    if !matches!(flags.pull.as_str(), "always" | "missing" | "never") {
        return Err(anyhow!(
            "invalid pull option: '{}': must be one of \"always\", \"missing\" or \"never\"",
            flags.pull
        )
        .into());
    }
    let id_file = flags.cidfile.as_deref().filter(|path| !path.is_empty()).map(ContainerIdFile::create).transpose()?;
    let image = flags.words[0].clone();
    let pull = || pull_push::pull_with_stderr_progress(client, &image, &flags.platform, flags.quiet);
    if flags.pull == "always" {
        pull().await?;
    }
    DockerConfig::read_or_default_with_warning().add_proxy_variables(client.host(), &mut body.config.env);
    let path =
        format!("/containers/create{}", build_query_string(&[("name", &flags.name), ("platform", &flags.platform)]));
    let created: ContainerCreated = match client.post_decoded(&path, body.clone()).await {
        Err(CommandError::Api(ApiError { status: 404, message }))
            if flags.pull == "missing" && message.contains("No such image") =>
        {
            eprintln!("Unable to find image '{}' locally", pull_push::with_default_tag(&image));
            pull().await?;
            client.post_decoded(&path, body).await?
        }
        other => other?,
    };
    for warning in &created.warnings {
        eprintln!("WARNING: {warning}");
    }
    let id = require_non_empty_id(created.id, "container")?;
    if let Some(file) = id_file {
        file.write(&id)?;
    }
    Ok(id)
}

pub(crate) async fn start_containers(client: &Client, flags: &StartFlags) -> CommandResult {
    if !flags.attach && !flags.interactive {
        return crate::cmd::run_for_each_name(&flags.names, |name| async move {
            client.post(&format!("/containers/{}/start", encode_path_segment(name)), Value::Null).await?;
            Ok(Some(name.to_owned()))
        })
        .await;
    }
    let [name] = flags.names.as_slice() else {
        return Err(anyhow!("you cannot start and attach multiple containers at once").into());
    };
    let container = client.inspect_container(name).await?;
    let id = container.id;
    let keys = DetachKeys::from_flag_or_config(&flags.detach_keys)?;
    let stdin = if flags.interactive { "1" } else { "" };
    let attach =
        [("stream", "1"), ("stdin", stdin), ("stdout", "1"), ("stderr", "1"), ("detachKeys", &flags.detach_keys)];
    let (stream, multiplexed) =
        client.post_and_hijack(&format!("/containers/{id}/attach{}", build_query_string(&attach)), Value::Null).await?;
    let is_removed = container.host_config.auto_remove;
    let end = PendingWaitRequest::send(client, &id, if is_removed { "removed" } else { "next-exit" }).await?;
    client.post(&format!("/containers/{id}/start"), Value::Null).await?;
    let tty = container.config.tty;
    let path = format!("/containers/{id}");
    let signals_to = (flags.sig_proxy && !tty).then_some(id);
    let session = AttachSession { path, tty, with_input: flags.interactive, keys, signals_to };
    match session.run(client, stream, multiplexed).await? {
        AttachEndReason::Output => end.wait_for_exit().await,
        AttachEndReason::Detached => Ok(()),
    }
}

pub(crate) async fn attach_to_container(client: &Client, flags: &AttachFlags) -> CommandResult {
    let container = client.inspect_container(&flags.container).await?;
    let why = match &container.state {
        state if state.paused => "You cannot attach to a paused container, unpause it first",
        state if state.restarting => "You cannot attach to a restarting container, wait until it is running",
        state if !state.running => "You cannot attach to a stopped container, start it first",
        _ => "",
    };
    if !why.is_empty() {
        return Err(anyhow!("{why}").into());
    }
    let id = container.id;
    let keys = DetachKeys::from_flag_or_config(&flags.detach_keys)?;
    let tty = container.config.tty;
    let with_input = !flags.no_stdin && container.config.open_stdin;
    let attach = build_query_string(&[
        ("stream", "1"),
        ("stdin", if with_input { "1" } else { "" }),
        ("stdout", "1"),
        ("stderr", "1"),
        ("detachKeys", &flags.detach_keys),
    ]);
    let end = PendingWaitRequest::send(client, &id, "not-running").await?;
    let (stream, multiplexed) =
        client.post_and_hijack(&format!("/containers/{id}/attach{attach}"), Value::Null).await?;
    let path = format!("/containers/{id}");
    let signals_to = (flags.sig_proxy && !tty).then_some(id);
    match (AttachSession { path, tty, with_input, keys, signals_to }).run(client, stream, multiplexed).await? {
        AttachEndReason::Output => end.wait_for_exit().await,
        AttachEndReason::Detached => Err(detach_error()),
    }
}

/// Returns the error `read escape sequence`, which the Docker CLI reports when the user types the detach keys.
fn detach_error() -> CommandError {
    anyhow!("read escape sequence").into()
}

pub(crate) async fn exec_in_container(client: &Client, flags: ExecFlags) -> CommandResult {
    // Only the name of a task has a dot, so other containers cost no further request.
    let service = flags.words[0].split_once('.').map_or("", |(service, _)| service).to_owned();
    crate::cmd::forks::while_awake(client, &service, Box::pin(run_exec(client, flags))).await
}

async fn run_exec(client: &Client, flags: ExecFlags) -> CommandResult {
    if flags.tty && flags.interactive && !terminal::input_is_terminal() {
        return Err(anyhow!("the input device is not a TTY").into());
    }
    let keys = DetachKeys::from_flag_or_config(&flags.detach_keys)?;
    let mut body = json!({
        "Cmd": flags.words[1..],
        "Env": parse::collect_env_vars(&flags.env, &flags.env_file)?,
        "User": flags.user,
        "WorkingDir": flags.workdir,
        "Tty": flags.tty,
        "Privileged": flags.privileged,
        "AttachStdin": flags.interactive && !flags.detach,
        "AttachStdout": !flags.detach,
        "AttachStderr": !flags.detach,
        "DetachKeys": flags.detach_keys,
    });
    let size = terminal::size().filter(|_| flags.tty);
    if let Some((height, width)) = size {
        body["ConsoleSize"] = json!([height, width]);
    }
    let created: IdResponse =
        client.post_decoded(&format!("/containers/{}/exec", encode_path_segment(&flags.words[0])), body).await?;
    let id = require_non_empty_id(created.id, "exec")?;
    let mut start = json!({"Detach": flags.detach, "Tty": flags.tty});
    if let Some((height, width)) = size {
        start["ConsoleSize"] = json!([height, width]);
    }
    if flags.detach {
        client.post(&format!("/exec/{id}/start"), start).await?;
        return Ok(());
    }
    let (stream, multiplexed) = client.post_and_hijack(&format!("/exec/{id}/start"), start).await?;
    let path = format!("/exec/{id}");
    let session = AttachSession { path, tty: flags.tty, with_input: flags.interactive, keys, signals_to: None };
    if session.run(client, stream, multiplexed).await? == AttachEndReason::Detached {
        return Err(detach_error());
    }
    let exec: ExecState = client.get_decoded(&format!("/exec/{id}/json")).await?;
    match exec.exit_code {
        Some(0) | None => Ok(()),
        Some(code) => Err(CommandError::Code(i32::try_from(code).unwrap_or(CANNOT_RUN))),
    }
}
