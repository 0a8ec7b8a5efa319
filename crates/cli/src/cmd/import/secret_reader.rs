//! Reads the data of Docker's secrets, which its API never returns. A temporary service mounts all of them, and an exec
//! in its task prints each one over the attached connection. The data never appears in a log, file or argument.

use super::{HELPER_NAME, array_items, run_with_temporary_objects};
use crate::client::{build_query_string, encode_filters, encode_path_segment};
use crate::stream::FrameReader;
use crate::table_cell::format_cell;
use crate::{Client, CommandError, CommandResult};
use anyhow::anyhow;
use serde_json::{Value, json};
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
    let references: Vec<Value> = secrets
        .iter()
        .enumerate()
        .map(|(number, (id, name))| {
            let file = json!({"Name": number.to_string(), "UID": "0", "GID": "0", "Mode": 0o400});
            json!({"SecretID": id, "SecretName": name, "File": file})
        })
        .collect();
    let container = json!({"Image": image, "Command": ["sleep", "3600"], "User": "0", "StopSignal": "SIGKILL", "Secrets": references});
    let task = json!({
        "ContainerSpec": container, "RestartPolicy": {"Condition": "none"}, "LogDriver": {"Name": "none"},
        "Placement": {"Constraints": [format!("node.id=={node}")]},
    });
    let spec = json!({
        "Name": HELPER_NAME, "Labels": {LABEL: "reader"}, "TaskTemplate": task, "Mode": {"Replicated": {"Replicas": 1}},
    });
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

/// Removes the temporary services that read Docker's secrets, including those left by killed imports, and waits until
/// their containers are gone.
async fn remove_secret_reader_services(docker: &Client) -> CommandResult {
    let label = build_query_string(&[("filters", &encode_filters(&[format!("label={LABEL}")])?)]);
    let begin = Instant::now();
    loop {
        let services = docker.get(&format!("/services{label}")).await?;
        for service in array_items(&services) {
            docker.delete(&format!("/services/{}", encode_path_segment(&format_cell(&service["ID"])))).await?;
        }
        let given = [format!("label=com.docker.swarm.service.name={HELPER_NAME}")];
        let options = build_query_string(&[("all", "1"), ("filters", &encode_filters(&given)?)]);
        let containers = docker.get(&format!("/containers/json{options}")).await?;
        if array_items(&services).next().is_none() && array_items(&containers).next().is_none() {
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
        let tasks = docker.get(&format!("/tasks{options}")).await?;
        let status = array_items(&tasks).next().map(|task| task["Status"].clone()).unwrap_or_default();
        let state = format_cell(&status["State"]);
        if state == "running" {
            return Ok(format_cell(&status["ContainerStatus"]["ContainerID"]));
        }
        let is_over = matches!(state.as_str(), "failed" | "rejected" | "complete" | "shutdown" | "orphaned");
        if is_over || begin.elapsed() > START_TIMEOUT {
            let reason = format_cell(&status["Err"]);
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
    let exec = format_cell(&docker.post(&format!("/containers/{container}/exec"), body).await?["Id"]);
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
    let ended = docker.get(&format!("/exec/{exec}/json")).await?;
    if ended["ExitCode"] == 0 {
        return Ok(content);
    }
    let reason = String::from_utf8_lossy(&complaint);
    Err(anyhow!("the task on Docker's side cannot print a secret: {}", reason.trim()).into())
}
