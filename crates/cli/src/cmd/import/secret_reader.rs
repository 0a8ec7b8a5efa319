//! Reads the data of Docker's secrets, which its API never returns. A temporary service mounts all of them, and an exec
//! in its task prints each one over the attached connection. The data never appears in a log, file or argument.

use super::{HELPER_NAME, run_with_temporary_objects};
use crate::client::{build_query_string, encode_filters, encode_path_segment};
use crate::stream::FrameReader;
use crate::{Client, CommandError, CommandResult};
use anyhow::anyhow;
use serde_json::json;
use skep_api_types::container::{ExecState, IdResponse};
use skep_api_types::mount::Driver;
use skep_api_types::object_metadata::ObjectId;
use skep_api_types::service::{
    ContainerSpec, FileTarget, Mode, Placement, RestartPolicy, SecretReference, ServiceSpec, TaskSpec,
};
use skep_api_types::task::Task;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The label on the temporary service that reads secrets in Docker's swarm. If an import is killed, the next import
/// finds the leftover service by this label and removes it.
const LABEL: &str = skep_settings::IMPORT;
/// Timeout for starting the temporary task that reads the secrets, which may include pulling its image.
const START_TIMEOUT: Duration = Duration::from_secs(180);
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum size of a secret that is read. Docker's own limit is 500 KiB.
const SECRET_BYTES_MAX: usize = 1 << 20;

/// Reads the content of Docker's secrets, which its API never returns, by mounting them in a temporary task in Docker's
/// swarm. `secrets` holds (ID, name) pairs, and the task runs `image` on `node`. Returns the contents by secret name.
///
/// # Errors
/// The task does not start on the Docker daemon's own node, or cannot print a secret.
pub(super) async fn read_secrets(
    docker: &Client,
    node: &str,
    image: &str,
    secrets: &[(String, String)],
) -> CommandResult<BTreeMap<String, Vec<u8>>> {
    remove_secret_reader_services(docker).await?;
    let had_image = docker.get(&format!("/images/{}/json", encode_path_segment(image))).await.is_ok();
    let spec = Box::new(build_reader_spec(node, image, secrets));
    let make = async { docker.post("/services/create", spec).await.map(drop) };
    let read = async {
        let container = wait_for_container(docker, image).await?;
        let mut found = BTreeMap::new();
        for (number, (_, name)) in secrets.iter().enumerate() {
            found.insert(
                name.clone(),
                read_container_file(docker, &container, &format!("/run/secrets/{number}")).await?,
            );
        }
        Ok(found)
    };
    run_with_temporary_objects(make, read, async || {
        remove_secret_reader_services(docker).await?;
        if had_image { Ok(()) } else { remove_image(docker, image).await }
    })
    .await
}

/// Returns a service that mounts each of the `secrets` under its position in that list.
fn build_reader_spec(node: &str, image: &str, secrets: &[(String, String)]) -> ServiceSpec {
    let mut container = ContainerSpec {
        image: image.into(),
        command: vec!["sleep".into(), "3600".into()],
        user: "0".into(),
        stop_signal: "SIGKILL".into(),
        ..ContainerSpec::default()
    };
    for (number, (id, name)) in secrets.iter().enumerate() {
        let file = FileTarget { name: number.to_string(), uid: "0".into(), gid: "0".into(), mode: 0o400 };
        container.secrets.push(SecretReference { secret_id: id.clone(), secret_name: name.clone(), file: Some(file) });
    }
    ServiceSpec {
        name: HELPER_NAME.into(),
        labels: [(LABEL.into(), "reader".into())].into(),
        task_template: TaskSpec {
            container_spec: Some(container),
            restart_policy: Some(RestartPolicy::never()),
            log_driver: Some(Driver::named("none")),
            placement: Some(Placement { constraints: vec![format!("node.id=={node}")], ..Placement::default() }),
            ..TaskSpec::default()
        },
        mode: Mode::replicated(Some(1)),
        ..ServiceSpec::default()
    }
}

/// Removes the temporary services that read Docker's secrets, including those left by killed imports, and waits until
/// their containers are gone.
async fn remove_secret_reader_services(docker: &Client) -> CommandResult {
    let label = build_query_string(&[("filters", &encode_filters(&[format!("label={LABEL}")])?)]);
    let begin = Instant::now();
    loop {
        let services: Vec<ObjectId> = docker.get_decoded(&format!("/services{label}")).await?;
        for service in &services {
            docker.delete(&format!("/services/{}", encode_path_segment(&service.id))).await?;
        }
        let given = [format!("label=com.docker.swarm.service.name={HELPER_NAME}")];
        let options = build_query_string(&[("all", "1"), ("filters", &encode_filters(&given)?)]);
        let containers: Vec<IdResponse> = docker.get_decoded(&format!("/containers/json{options}")).await?;
        if services.is_empty() && containers.is_empty() {
            return Ok(());
        }
        if begin.elapsed() > STOP_TIMEOUT {
            let text =
                format!("Docker does not remove the service {HELPER_NAME}: 'docker service rm {HELPER_NAME}' does");
            return Err(anyhow!(text).into());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn remove_image(docker: &Client, image: &str) -> CommandResult {
    match docker.delete(&format!("/images/{}", encode_path_segment(image))).await {
        Err(CommandError::Api(error)) if error.status == 404 => Ok(()),
        outcome => outcome.map(drop),
    }
}

/// Waits until the temporary task that reads the secrets is running, and returns its container ID.
async fn wait_for_container(docker: &Client, image: &str) -> CommandResult<String> {
    let options = build_query_string(&[("filters", &encode_filters(&[format!("service={HELPER_NAME}")])?)]);
    let begin = Instant::now();
    loop {
        let tasks: Vec<Task> = docker.get_decoded(&format!("/tasks{options}")).await?;
        let status = tasks.into_iter().next().unwrap_or_default().status;
        let state = status.state;
        if state == "running" {
            return Ok(status.container_status.unwrap_or_default().container_id);
        }
        let is_over = matches!(state.as_str(), "failed" | "rejected" | "complete" | "shutdown" | "orphaned");
        if is_over || begin.elapsed() > START_TIMEOUT {
            let reason = status.err;
            return Err(anyhow!(
                "the task that reads secrets on Docker's side is {state}: {reason}. It needs the image {image} on \
                 the node of that socket (--reader-image names another one with 'sleep' and 'cat'), and that node \
                 must take tasks"
            )
            .into());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Reads a file in a container by running `cat` in it.
async fn read_container_file(docker: &Client, container: &str, path: &str) -> CommandResult<Vec<u8>> {
    let body = json!({"AttachStdout": true, "AttachStderr": true, "Cmd": ["cat", path]});
    let exec = docker.post_decoded::<IdResponse>(&format!("/containers/{container}/exec"), body).await?.id;
    let (stream, _) =
        docker.post_and_hijack(&format!("/exec/{exec}/start"), json!({"Detach": false, "Tty": false})).await?;
    let mut frames = FrameReader::new(stream);
    let mut content = Vec::new();
    let mut complaint = Vec::new();
    while let Some((stream, bytes)) = frames.next_frame().await? {
        let to = if stream == 1 { &mut content } else { &mut complaint };
        to.extend_from_slice(&bytes);
        if to.len() > SECRET_BYTES_MAX {
            return Err(anyhow!("a secret of more than {SECRET_BYTES_MAX} bytes").into());
        }
    }
    let ended: ExecState = docker.get_decoded(&format!("/exec/{exec}/json")).await?;
    if ended.exit_code == Some(0) {
        return Ok(content);
    }
    let reason = String::from_utf8_lossy(&complaint);
    Err(anyhow!("the task on Docker's side cannot print a secret: {}", reason.trim()).into())
}
