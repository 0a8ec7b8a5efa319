//! `import-docker`: imports the images, volumes with their data, networks and containers of one Docker host.

use super::docker_host_plan::{HostInventory, plan_host_import};
use super::plan::{ImportPlan, ImportStep};
use super::{
    HELPER_NAME, confirm_plan, connect_to_docker, ensure_no_failed_steps, print_step_outcome,
    run_with_temporary_objects,
};
use crate::client::{RequestPayload, build_query_string, encode_path_segment};
use crate::flags::system::ImportDockerFlags;
use crate::response::decode;
use crate::stream::{copy_body_to_writer, fail_if_progress_reports_error, for_each_json_line, get_streaming_response};
use crate::{Client, CommandError, CommandResult};
use anyhow::anyhow;
use hyper::{Method, Response, body::Incoming};
use serde_json::Value;
use skep_api_types::container::{ContainerCreated, ContainerSummary};
use skep_api_types::container_config::{ContainerCreateRequest, StringOrList};
use skep_api_types::mount::{Mount, VolumeOptions};
use skep_api_types::network::NetworkCreateRequest;
use skep_api_types::system::DiskUsage;
use skep_api_types::volume::VolumeCreateRequest;
use std::cell::RefCell;
use std::io::Cursor;

/// Size of the buffer for data that is streamed from the Docker daemon to the skep daemon.
const PIPE_BYTES: usize = 1 << 20;
/// The name of an empty image for the import's temporary containers. These never run, and exist only so that data can
/// be copied from and to their volumes.
const EMPTY_IMAGE: &str = "skep-import:empty";
/// An empty tar archive: just the two zero blocks that mark the end.
const EMPTY_ARCHIVE: [u8; 1024] = [0; 1024];

/// The name of the volume currently being copied, which must be removed if the copy is interrupted.
type VolumeBeingCopied = RefCell<Option<String>>;

pub(crate) async fn import_docker_host(client: &Client, flags: &ImportDockerFlags) -> CommandResult {
    let docker = connect_to_docker(&flags.socket).await?;
    if docker.fetch_system_info().await?.id == client.fetch_system_info().await?.id {
        return Err(anyhow!("{} is this daemon's own socket: name Docker's", flags.socket).into());
    }
    let plan = plan_host_import(&fetch_inventory(&docker).await?, &fetch_inventory(client).await?);
    if !confirm_plan(&plan, flags.yes, flags.dry_run)? {
        return Ok(());
    }
    let copying = VolumeBeingCopied::default();
    let has_data = plan.steps.iter().any(|step| step.kind.ends_with("volume"));
    let failed = if has_data {
        let both = [&docker, client];
        let undo = async || {
            remove_helper_containers_and_images(both).await?;
            remove_partial_volume(client, &copying).await
        };
        run_with_temporary_objects(create_helper_images(both), execute_steps(&docker, client, &plan, &copying), undo)
            .await?
    } else {
        execute_steps(&docker, client, &plan, &copying).await?
    };
    ensure_no_failed_steps(failed)?;
    if plan.steps.iter().any(|step| step.kind == "container") {
        println!(
            "The containers are made and do not run yet: stop Docker's, then 'skep start NAME' or 'skep compose up'."
        );
    }
    Ok(())
}

async fn fetch_inventory(client: &Client) -> CommandResult<HostInventory> {
    let mut containers = Vec::new();
    for container in client.get_decoded::<Vec<ContainerSummary>>("/containers/json?all=1").await? {
        match client.get_lossless(&format!("/containers/{}/json", encode_path_segment(&container.id))).await {
            // The container was removed since the listing.
            Err(CommandError::Api(error)) if error.status == 404 => {}
            found => containers.push(found?),
        }
    }
    Ok(HostInventory {
        images: client.get_decoded("/images/json").await?,
        volumes: client.get_decoded::<DiskUsage>("/system/df?type=volume").await?.volumes,
        networks: client.get_decoded("/networks").await?,
        containers,
    })
}

/// Executes the plan's steps and returns how many failed.
async fn execute_steps(
    docker: &Client,
    client: &Client,
    plan: &ImportPlan,
    copying: &VolumeBeingCopied,
) -> CommandResult<usize> {
    let mut failed = 0;
    for step in &plan.steps {
        failed +=
            usize::from(!print_step_outcome(step.kind, &step.name, execute_step(docker, client, step, copying).await));
    }
    Ok(failed)
}

async fn execute_step(
    docker: &Client,
    client: &Client,
    step: &ImportStep,
    copying: &VolumeBeingCopied,
) -> CommandResult {
    let body = step.body.clone();
    match step.kind {
        "image" => {
            let names: Vec<String> = decode::<Vec<String>>(&body)?
                .iter()
                .map(|name| build_query_string(&[("names", name)]).replacen('?', "", 1))
                .collect();
            let images = get_streaming_response(docker, &format!("/images/get?{}", names.join("&"))).await?;
            stream_tar_between_daemons(images, client, Method::POST, "/images/load?quiet=1").await
        }
        "network" => import_network(client, decode(&body)?).await,
        "data of volume" => {
            let copied = copy_volume_data(docker, client, &step.name).await;
            if copied.is_err() {
                eprintln!("volume {}: the copy may be incomplete: empty the volume before you retry", step.name);
                remove_helper_containers([docker, client]).await?;
            }
            copied
        }
        "volume" => import_volume(docker, client, &step.name, decode(&body)?, copying).await,
        _ => {
            let options = build_query_string(&[("name", &step.name)]);
            let created: ContainerCreated = client.post_decoded(&format!("/containers/create{options}"), body).await?;
            for warning in created.warnings {
                eprintln!("{}: {warning}", step.name);
            }
            Ok(())
        }
    }
}

/// Creates a network with the same subnets as in Docker. If those are in use, new subnets are allocated instead. This
/// happens when Docker runs on the same host, because Docker's bridge for that network still exists.
async fn import_network(client: &Client, mut body: NetworkCreateRequest) -> CommandResult {
    match client.post("/networks/create", &body).await {
        Err(CommandError::Api(error)) if body.ipam.is_some() => {
            body.ipam = None;
            client.post("/networks/create", &body).await?;
            eprintln!("network {} has other addresses: {}", body.name, error.message);
            Ok(())
        }
        outcome => outcome.map(drop),
    }
}

/// Creates a volume and copies its data. The volume is removed on failure, so that a partial copy never looks complete.
async fn import_volume(
    docker: &Client,
    client: &Client,
    name: &str,
    body: VolumeCreateRequest,
    copying: &VolumeBeingCopied,
) -> CommandResult {
    client.post("/volumes/create", &body).await?;
    // A volume with driver options mounts external storage, which needs no copy.
    if !body.driver_opts.is_empty() {
        return Ok(());
    }
    *copying.borrow_mut() = Some(name.to_owned());
    let copied = copy_volume_data(docker, client, name).await;
    if copied.is_ok() {
        copying.take();
    } else {
        remove_helper_containers([docker, client]).await?;
        remove_partial_volume(client, copying).await?;
    }
    copied
}

/// Removes the partially copied volume, if any.
async fn remove_partial_volume(client: &Client, copying: &VolumeBeingCopied) -> CommandResult {
    match copying.take() {
        Some(name) => ignore_not_found(client.delete(&format!("/volumes/{}", encode_path_segment(&name))).await),
        None => Ok(()),
    }
}

async fn copy_volume_data(docker: &Client, client: &Client, name: &str) -> CommandResult {
    let volume_options = Some(VolumeOptions { no_copy: true, ..VolumeOptions::default() });
    let mut container = Box::<ContainerCreateRequest>::default();
    container.config.image = EMPTY_IMAGE.into();
    container.config.cmd = Some(StringOrList(vec!["none".into()]));
    container.host_config.mounts = vec![Mount { volume_options, ..Mount::new("volume", name, "/volume") }];
    container.host_config.network_mode = "none".into();
    for side in [docker, client] {
        side.post(&format!("/containers/create?name={HELPER_NAME}"), &container).await?;
    }
    let data = get_streaming_response(docker, &format!("/containers/{HELPER_NAME}/archive?path=/volume")).await?;
    stream_tar_between_daemons(data, client, Method::PUT, &format!("/containers/{HELPER_NAME}/archive?path=/")).await?;
    remove_helper_containers([docker, client]).await
}

/// Streams one daemon's response body into a request to the other, without storing it.
async fn stream_tar_between_daemons(
    from: Response<Incoming>,
    to: &Client,
    method: Method,
    path: &str,
) -> CommandResult {
    let (writer, reader) = tokio::io::duplex(PIPE_BYTES);
    let payload = RequestPayload::Stream { reader: Box::new(reader), content_type: "application/x-tar" };
    let (sent, response) = tokio::join!(copy_body_to_writer(from, writer), to.send(method, path, &[], payload));
    let received = match response {
        Ok(response) => for_each_json_line(response, |line| fail_if_progress_reports_error(&line)).await,
        Err(failure) => Err(failure),
    };
    // Report the receiver's error first, since the sender then only sees a closed pipe.
    received?;
    sent.map(drop)
}

async fn create_helper_images(both: [&Client; 2]) -> CommandResult {
    remove_helper_containers_and_images(both).await?;
    for side in both {
        let reader = Box::new(Cursor::new(EMPTY_ARCHIVE));
        let payload = RequestPayload::Stream { reader, content_type: "application/x-tar" };
        let path = format!(
            "/images/create{}",
            build_query_string(&[("fromSrc", "-"), ("repo", HELPER_NAME), ("tag", "empty")])
        );
        for_each_json_line(side.send(Method::POST, &path, &[], payload).await?, |line| {
            fail_if_progress_reports_error(&line)
        })
        .await?;
    }
    Ok(())
}

/// Removes the import's temporary containers and images from both daemons, including those left by an earlier import
/// that was killed.
async fn remove_helper_containers_and_images(both: [&Client; 2]) -> CommandResult {
    remove_helper_containers(both).await?;
    for side in both {
        ignore_not_found(side.delete(&format!("/images/{}", encode_path_segment(EMPTY_IMAGE))).await)?;
    }
    Ok(())
}

async fn remove_helper_containers(both: [&Client; 2]) -> CommandResult {
    for side in both {
        ignore_not_found(side.delete(&format!("/containers/{HELPER_NAME}?force=1")).await)?;
    }
    Ok(())
}

fn ignore_not_found(outcome: CommandResult<Value>) -> CommandResult {
    match outcome {
        Err(CommandError::Api(error)) if error.status == 404 => Ok(()),
        outcome => outcome.map(drop),
    }
}
