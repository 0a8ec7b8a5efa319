//! Tests with the Rust SDK (bollard): run, build, exec, follow logs and events, copy files, volumes and networks.

use anyhow::{Context, Result, bail, ensure};
use bollard::Docker;
use bollard::container::LogOutput;
use bollard::errors::Error;
use bollard::exec::StartExecResults;
use bollard::models::{
    ContainerCreateBody, EventMessage, ExecConfig, HostConfig, NetworkConnectRequest, NetworkCreateRequest,
    VolumeCreateRequest,
};
use bollard::query_parameters::{
    AttachContainerOptionsBuilder, BuildImageOptionsBuilder, CreateContainerOptionsBuilder,
    DownloadFromContainerOptionsBuilder, EventsOptionsBuilder, LogsOptionsBuilder, RemoveContainerOptionsBuilder,
    RemoveVolumeOptions, StatsOptionsBuilder, UploadToContainerOptionsBuilder,
};
use futures_util::{Stream, TryStreamExt};
use std::collections::HashMap;
use std::io::Read;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::io::AsyncWriteExt;

/// Time limit for the whole script, including builds.
const TIME_MAX: Duration = Duration::from_secs(120);
const ANSWER_SECONDS_MAX: u64 = 30;

/// Runs the script against the daemon at `socket`, which must have a `busybox` image.
pub(crate) fn script(socket: &str) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let docker = Docker::connect_with_unix(socket, ANSWER_SECONDS_MAX, bollard::API_DEFAULT_VERSION)?;
        let docker = docker.negotiate_version().await?;
        tokio::time::timeout(TIME_MAX, all(&docker)).await.context("it takes too long")?
    })
}

async fn all(docker: &Docker) -> Result<()> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
    build(docker).await?;
    // Include events from before the subscription.
    let filters = HashMap::from([("type", vec!["network", "volume", "container"])]);
    let options = EventsOptionsBuilder::default().since(&now.to_string()).filters(&filters).build();
    let events = docker.events(Some(options));
    let (heard, ()) = tokio::try_join!(until_a_network_goes(Box::pin(events)), containers(docker))?;
    for wanted in ["volume create", "network create", "container start", "network connect", "container die"] {
        ensure!(heard.iter().any(|event| event == wanted), "{wanted}: {heard:?}");
    }
    Ok(())
}

async fn until_a_network_goes(
    mut events: impl Stream<Item = Result<EventMessage, Error>> + Unpin,
) -> Result<Vec<String>> {
    let mut heard = Vec::new();
    while heard.last().is_none_or(|last| last != "network destroy") {
        let EventMessage { typ, action, .. } = events.try_next().await?.context("the events ended")?;
        heard.push(format!("{} {}", typ.context("an event has a type")?, action.unwrap_or_default()));
    }
    Ok(heard)
}

fn tar(files: &[(&str, &str)]) -> Result<Vec<u8>> {
    let mut archive = tar::Builder::new(Vec::new());
    for (path, content) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o644);
        archive.append_data(&mut header, path, content.as_bytes())?;
    }
    Ok(archive.into_inner()?)
}

async fn build(docker: &Docker) -> Result<()> {
    let options = |name: &str| {
        let arguments = HashMap::from([("WORD", "argument")]);
        BuildImageOptionsBuilder::default().t(name).buildargs(&arguments).rm(true).build()
    };
    let dockerfile = "FROM busybox\nARG WORD\nCOPY note /note\nRUN echo $WORD >> /note\n";
    let context = tar(&[("Dockerfile", dockerfile), ("note", "from the folder\n")])?;
    let steps: Vec<_> =
        docker.build_image(options("made:1"), None, Some(bollard::body_full(context.into()))).try_collect().await?;
    let said: String = steps.into_iter().filter_map(|step| step.stream).collect();
    ensure!(said.contains("Step 4/4") && said.contains("Successfully tagged made:1"), "{said}");
    let context = tar(&[("Dockerfile", "FROM busybox\nRUN exit 3\n")])?;
    let failed: Result<Vec<_>, Error> =
        docker.build_image(options("never"), None, Some(bollard::body_full(context.into()))).try_collect().await;
    match failed {
        Err(Error::DockerStreamError { error }) => ensure!(error.contains("non-zero code: 3"), "{error}"),
        other => bail!("a failed build was not told: {other:?}"),
    }
    Ok(())
}

/// Collects stdout and stderr of a finite stream.
async fn outputs(mut stream: impl Stream<Item = Result<LogOutput, Error>> + Unpin) -> Result<(String, String)> {
    let mut out = String::new();
    let mut err = String::new();
    while let Some(piece) = stream.try_next().await? {
        match &piece {
            LogOutput::StdErr { .. } => err += &piece.to_string(),
            LogOutput::StdOut { .. } => out += &piece.to_string(),
            other => bail!("not an output: {other:?}"),
        }
    }
    Ok((out, err))
}

fn command(words: &[&str]) -> Option<Vec<String>> {
    Some(words.iter().map(|&word| word.to_owned()).collect())
}

async fn containers(docker: &Docker) -> Result<()> {
    docker.create_volume(VolumeCreateRequest { name: Some("shelf".into()), ..Default::default() }).await?;
    docker.create_network(NetworkCreateRequest { name: "yard".into(), ..Default::default() }).await?;
    let script = "echo one; echo two >&2; while [ ! -e /data/go ]; do usleep 20000; done; cat /note; exit 5";
    let body = ContainerCreateBody {
        image: Some("made:1".into()),
        cmd: command(&["sh", "-c", script]),
        host_config: Some(HostConfig {
            binds: command(&["shelf:/data"]),
            init: Some(true),
            network_mode: Some("yard".into()),
            ..Default::default()
        }),
        ..Default::default()
    };
    docker.create_container(Some(CreateContainerOptionsBuilder::default().name("box").build()), body).await?;
    docker.start_container("box", None).await?;
    let follow = LogsOptionsBuilder::default().follow(true).stdout(true).stderr(true).build();
    let logs = outputs(Box::pin(docker.logs("box", Some(follow))));
    let work = async {
        exec(docker).await?;
        files(docker).await?;
        neighbour(docker).await?;
        let once = StatsOptionsBuilder::default().stream(false).build();
        let stats = Box::pin(docker.stats("box", Some(once))).try_next().await?.context("no figures")?;
        ensure!(stats.memory_stats.and_then(|memory| memory.usage).is_some_and(|usage| usage > 0));
        ensure!(execute(docker, &["touch", "/data/go"], "").await? == (String::new(), String::new(), 0));
        match Box::pin(docker.wait_container("box", None)).try_next().await {
            Err(Error::DockerContainerWaitError { code: 5, .. }) => anyhow::Ok(()),
            other => bail!("not exit code 5: {other:?}"),
        }
    };
    let (logs, ()) = tokio::try_join!(logs, work)?;
    ensure!(logs == ("one\nfrom the folder\nargument\n".into(), "two\n".into()));
    ensure!(
        status_code(docker.remove_volume("shelf", None::<RemoveVolumeOptions>).await) == Some(409),
        "a volume in use was removed"
    );
    docker.remove_container("box", None).await?;
    docker.remove_volume("shelf", None::<RemoveVolumeOptions>).await?;
    docker.remove_network("yard").await?;
    ensure!(status_code(docker.inspect_container("box", None).await) == Some(404), "the container is still there");
    Ok(())
}

fn status_code<T>(response: Result<T, Error>) -> Option<u16> {
    match response {
        Err(Error::DockerResponseServerError { status_code, .. }) => Some(status_code),
        _ => None,
    }
}

/// Runs a command in the test container and returns its stdout, stderr and exit code.
async fn execute(docker: &Docker, words: &[&str], typed: &str) -> Result<(String, String, i64)> {
    let yes = Some(true);
    let config = ExecConfig {
        cmd: command(words),
        attach_stdin: yes,
        attach_stdout: yes,
        attach_stderr: yes,
        ..Default::default()
    };
    let id = docker.create_exec("box", config).await?.id;
    let StartExecResults::Attached { output, mut input } = docker.start_exec(&id, None).await? else {
        bail!("not attached")
    };
    input.write_all(typed.as_bytes()).await?;
    input.shutdown().await?;
    let (out, err) = outputs(output).await?;
    let code = docker.inspect_exec(&id).await?.exit_code.context("it has ended")?;
    Ok((out, err, code))
}

async fn exec(docker: &Docker) -> Result<()> {
    let ended = execute(docker, &["sh", "-c", "cat; echo no >&2; exit 4"], "typed in").await?;
    ensure!(ended == ("typed in".into(), "no\n".into(), 4), "{ended:?}");
    Ok(())
}

async fn files(docker: &Docker) -> Result<()> {
    let there = UploadToContainerOptionsBuilder::default().path("/data").build();
    let sent = tar(&[("sent", "hello\n")])?;
    docker.upload_to_container("box", Some(there), bollard::body_full(sent.into())).await?;
    let (out, ..) = execute(docker, &["cat", "/data/sent"], "").await?;
    ensure!(out == "hello\n", "{out}");
    let from = DownloadFromContainerOptionsBuilder::default().path("/data/sent").build();
    let pieces: Vec<_> = docker.download_from_container("box", Some(from)).try_collect().await?;
    let pieces = pieces.concat();
    let mut archive = tar::Archive::new(pieces.as_slice());
    let mut text = String::new();
    archive.entries()?.next().context("an empty archive")??.read_to_string(&mut text)?;
    ensure!(text == "hello\n", "{text}");
    Ok(())
}

/// Runs another container that joins the network later and resolves the test container by name.
async fn neighbour(docker: &Docker) -> Result<()> {
    let body = ContainerCreateBody {
        image: Some("busybox".into()),
        cmd: command(&["sh", "-c", "read word; nslookup $word"]),
        open_stdin: Some(true),
        stdin_once: Some(true),
        attach_stdin: Some(true),
        ..Default::default()
    };
    let id = docker.create_container(None, body).await?.id;
    let join = NetworkConnectRequest { container: id.clone(), ..Default::default() };
    docker.connect_network("yard", join).await?;
    let all = AttachContainerOptionsBuilder::default().stdin(true).stdout(true).stderr(true).stream(true).build();
    let mut attached = docker.attach_container(&id, Some(all)).await?;
    docker.start_container(&id, None).await?;
    attached.input.write_all(b"box\n").await?;
    let said = outputs(attached.output).await?;
    let ended = Box::pin(docker.wait_container(&id, None)).try_next().await;
    ensure!(ended.is_ok(), "{ended:?}: {said:?}");
    docker.remove_container(&id, Some(RemoveContainerOptionsBuilder::default().v(true).build())).await?;
    Ok(())
}
