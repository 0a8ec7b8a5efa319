//! `import-docker`: imports the images, volumes with their data, networks and containers of one Docker host.

use super::machine_plan::{ObjectInventory, plan};
use super::plan::{Plan, Step};
use super::{HELPER_NAME, array_items, check_failures, confirm_plan, connect_to_docker, report_step, with_cleanup};
use crate::cell::text;
use crate::client::{Payload, encode_segment, query};
use crate::flags::system::ImportDocker;
use crate::stream::{check_progress_error, download, for_each_json_line, get_stream};
use crate::{Client, Failure, Outcome};
use anyhow::anyhow;
use hyper::{Method, Response, body::Incoming};
use serde_json::{Value, json};
use skep_api_types::container::{ContainerCreated, ContainerSummary};
use skep_api_types::system::DiskUsage;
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
type PartialVolume = RefCell<Option<String>>;

pub(crate) async fn import(client: &Client, flags: &ImportDocker) -> Outcome {
    let docker = connect_to_docker(&flags.socket).await?;
    if docker.info().await?.id == client.info().await?.id {
        return Err(anyhow!("{} is this daemon's own socket: name Docker's", flags.socket).into());
    }
    let plan = plan(&list_objects(&docker).await?, &list_objects(client).await?);
    if !confirm_plan(&plan, flags.yes, flags.dry_run)? {
        return Ok(());
    }
    let copying = PartialVolume::default();
    let has_data = plan.steps.iter().any(|step| step.kind.ends_with("volume"));
    let failed = if has_data {
        let both = [&docker, client];
        let undo = async || {
            remove_helpers(both).await?;
            remove_partial_volume(client, &copying).await
        };
        with_cleanup(create_helper_images(both), execute_steps(&docker, client, &plan, &copying), undo).await?
    } else {
        execute_steps(&docker, client, &plan, &copying).await?
    };
    check_failures(failed)?;
    if plan.steps.iter().any(|step| step.kind == "container") {
        println!(
            "The containers are made and do not run yet: stop Docker's, then 'skep start NAME' or 'skep compose up'."
        );
    }
    Ok(())
}

async fn list_objects(client: &Client) -> Outcome<ObjectInventory> {
    let mut containers = Vec::new();
    for container in client.get_as::<Vec<ContainerSummary>>("/containers/json?all=1").await? {
        match client.get(&format!("/containers/{}/json", encode_segment(&container.id))).await {
            // The container was removed since the listing.
            Err(Failure::Api(error)) if error.status == 404 => {}
            found => containers.push(found?),
        }
    }
    Ok(ObjectInventory {
        images: client.get_as("/images/json").await?,
        volumes: client.get_as::<DiskUsage>("/system/df?type=volume").await?.volumes,
        networks: client.get_as("/networks").await?,
        containers,
    })
}

/// Executes the plan's steps and returns how many failed.
async fn execute_steps(docker: &Client, client: &Client, plan: &Plan, copying: &PartialVolume) -> Outcome<usize> {
    let mut failed = 0;
    for step in &plan.steps {
        failed += usize::from(!report_step(step.kind, &step.name, execute_step(docker, client, step, copying).await));
    }
    Ok(failed)
}

async fn execute_step(docker: &Client, client: &Client, step: &Step, copying: &PartialVolume) -> Outcome {
    let body = step.body.clone();
    match step.kind {
        "image" => {
            let names: Vec<String> =
                array_items(&body["Names"]).map(|name| query(&[("names", &text(name))]).replacen('?', "", 1)).collect();
            let images = get_stream(docker, &format!("/images/get?{}", names.join("&"))).await?;
            pipe_to_daemon(images, client, Method::POST, "/images/load?quiet=1").await
        }
        "network" => import_network(client, body).await,
        "data of volume" => {
            let copied = copy_volume_data(docker, client, &step.name).await;
            if copied.is_err() {
                eprintln!("volume {}: the copy may be incomplete: empty the volume before you retry", step.name);
                remove_containers([docker, client]).await?;
            }
            copied
        }
        "volume" => import_volume(docker, client, &step.name, body, copying).await,
        _ => {
            let options = query(&[("name", &step.name)]);
            let created: ContainerCreated = client.post_as(&format!("/containers/create{options}"), body).await?;
            for warning in created.warnings {
                eprintln!("{}: {warning}", step.name);
            }
            Ok(())
        }
    }
}

/// Creates a network with the subnets that it has in Docker, or with new subnets if those are in use. They are in use
/// if Docker runs on the same host, because its bridge still exists.
async fn import_network(client: &Client, mut body: Value) -> Outcome {
    match client.post("/networks/create", body.clone()).await {
        Err(Failure::Api(error)) if !body["IPAM"].is_null() => {
            body["IPAM"] = Value::Null;
            client.post("/networks/create", body.clone()).await?;
            eprintln!("network {} has other addresses: {}", text(&body["Name"]), error.message);
            Ok(())
        }
        outcome => outcome.map(drop),
    }
}

/// Creates a volume and copies its data. The volume is removed on failure, so that a partial copy never looks complete.
async fn import_volume(docker: &Client, client: &Client, name: &str, body: Value, copying: &PartialVolume) -> Outcome {
    client.post("/volumes/create", body.clone()).await?;
    // A volume with driver options mounts external storage, which needs no copy.
    if body["DriverOpts"].as_object().is_some_and(|options| !options.is_empty()) {
        return Ok(());
    }
    *copying.borrow_mut() = Some(name.to_owned());
    let copied = copy_volume_data(docker, client, name).await;
    if copied.is_ok() {
        copying.take();
    } else {
        remove_containers([docker, client]).await?;
        remove_partial_volume(client, copying).await?;
    }
    copied
}

/// Removes the partially copied volume, if any.
async fn remove_partial_volume(client: &Client, copying: &PartialVolume) -> Outcome {
    match copying.take() {
        Some(name) => ignore_not_found(client.delete(&format!("/volumes/{}", encode_segment(&name))).await),
        None => Ok(()),
    }
}

async fn copy_volume_data(docker: &Client, client: &Client, name: &str) -> Outcome {
    let mount = json!({
        "Type": "volume", "Source": name, "Target": "/volume", "VolumeOptions": {"NoCopy": true},
    });
    let container = json!({
        "Image": EMPTY_IMAGE, "Cmd": ["none"], "HostConfig": {"Mounts": [mount], "NetworkMode": "none"},
    });
    for side in [docker, client] {
        side.post(&format!("/containers/create?name={HELPER_NAME}"), container.clone()).await?;
    }
    let data = get_stream(docker, &format!("/containers/{HELPER_NAME}/archive?path=/volume")).await?;
    pipe_to_daemon(data, client, Method::PUT, &format!("/containers/{HELPER_NAME}/archive?path=/")).await?;
    remove_containers([docker, client]).await
}

/// Streams one daemon's response body into a request to the other, without storing it.
async fn pipe_to_daemon(from: Response<Incoming>, to: &Client, method: Method, path: &str) -> Outcome {
    let (writer, reader) = tokio::io::duplex(PIPE_BYTES);
    let payload = Payload::Stream { reader: Box::new(reader), content_type: "application/x-tar" };
    let (sent, response) = tokio::join!(download(from, writer), to.send(method, path, &[], payload));
    let received = match response {
        Ok(response) => for_each_json_line(response, |line| check_progress_error(&line)).await,
        Err(failure) => Err(failure),
    };
    // Report the receiver's error first, since the sender then only sees a closed pipe.
    received?;
    sent.map(drop)
}

async fn create_helper_images(both: [&Client; 2]) -> Outcome {
    remove_helpers(both).await?;
    for side in both {
        let reader = Box::new(Cursor::new(EMPTY_ARCHIVE));
        let payload = Payload::Stream { reader, content_type: "application/x-tar" };
        let path = format!("/images/create{}", query(&[("fromSrc", "-"), ("repo", HELPER_NAME), ("tag", "empty")]));
        for_each_json_line(side.send(Method::POST, &path, &[], payload).await?, |line| check_progress_error(&line))
            .await?;
    }
    Ok(())
}

/// Removes the import's temporary containers and images from both daemons, including those left by an earlier import
/// that was killed.
async fn remove_helpers(both: [&Client; 2]) -> Outcome {
    remove_containers(both).await?;
    for side in both {
        ignore_not_found(side.delete(&format!("/images/{}", encode_segment(EMPTY_IMAGE))).await)?;
    }
    Ok(())
}

async fn remove_containers(both: [&Client; 2]) -> Outcome {
    for side in both {
        ignore_not_found(side.delete(&format!("/containers/{HELPER_NAME}?force=1")).await)?;
    }
    Ok(())
}

fn ignore_not_found(outcome: Outcome<Value>) -> Outcome {
    match outcome {
        Err(Failure::Api(error)) if error.status == 404 => Ok(()),
        outcome => outcome.map(drop),
    }
}
