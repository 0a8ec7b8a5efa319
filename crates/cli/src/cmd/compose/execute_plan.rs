//! Executes the planned steps that create, replace, rename and remove a compose project's containers.

use super::container_plan::{PlannedContainerStep, TEMPORARY_ID_LENGTH};
use super::create_request::{self, ComposeContainerKind, ProjectLabels};
use super::images::LocalImage;
use super::networks_volumes::RemovedContainerInspectData;
use super::observed_containers::ProjectContainer;
use super::progress::{print_message, report_status};
use super::stop_and_remove::{remove_container, with_error_context};
use super::{ProjectContext, hooks, stop_timeout_query};
use crate::client::{RequestPayload, build_query_string};
use crate::docker_config::DockerConfig;
use crate::response::require_non_empty_id;
use crate::{Client, CommandResult};
use futures_util::future::try_join_all;
use hyper::Method;
use serde_json::Value;
use skep_api_types::container::ContainerCreated;
use skep_api_types::container_config::ContainerCreateRequest;
use skep_compose::{FileToCopy, LocalService};
use std::io::Cursor;

/// Returns the label values that all containers of the project share.
///
/// # Errors
/// The project was selected by name only, so its compose files are not loaded.
pub(super) fn project_labels(context: &ProjectContext<'_>) -> anyhow::Result<ProjectLabels> {
    let files = context.compose_files()?;
    Ok(ProjectLabels {
        project: context.project_name().to_owned(),
        directory: files.directory.to_string_lossy().into_owned(),
        files: files.paths.join(","),
        variables: files.variables.join(","),
    })
}

/// Options for creating, replacing and removing one service's containers.
pub(super) struct ContainerStepOptions<'a> {
    pub(super) service: &'a LocalService,
    pub(super) image: Option<&'a LocalImage>,
    pub(super) renew_volumes: bool,
    pub(super) timeout: Option<i64>,
    /// The saved `inspect` output of old containers that had to be removed before their replacements are created.
    pub(super) previous: &'a RemovedContainerInspectData,
}

/// Executes the planned changes to a service's containers. Renames run first, and all other steps then run
/// concurrently.
///
/// # Errors
/// Returns the error of the first step that fails.
pub(super) async fn execute_steps(
    context: &ProjectContext<'_>,
    manner: &ContainerStepOptions<'_>,
    steps: &[PlannedContainerStep],
    seen: &[ProjectContainer],
) -> CommandResult {
    for step in steps {
        if let PlannedContainerStep::Rename { id, from, to } = step {
            rename_container(context.client, id, to).await?;
            report_status("Container", from, &format!("Renamed to {to}"));
        }
    }
    try_join_all(steps.iter().map(|step| execute_step(context, manner, step, seen))).await.map(drop)
}

async fn execute_step(
    context: &ProjectContext<'_>,
    manner: &ContainerStepOptions<'_>,
    step: &PlannedContainerStep,
    seen: &[ProjectContainer],
) -> CommandResult {
    match step {
        // Renames are already done. Containers to restart are already stopped and start with the rest.
        PlannedContainerStep::Rename { .. } | PlannedContainerStep::Restart { .. } => Ok(()),
        PlannedContainerStep::Remove { id, name, runs } => {
            if *runs {
                hooks::stop_with_hooks(context, &manner.service.key, id, name, manner.timeout).await?;
            }
            remove_container(context.client, id, name, false).await
        }
        PlannedContainerStep::Create { number, name, .. } => {
            report_status("Container", name, "Creating");
            let body = build_create_request(context, manner, *number, seen)?;
            create_container(context.client, name, body, manner.service).await?;
            report_status("Container", name, "Created");
            Ok(())
        }
        PlannedContainerStep::Replace { number, name, old, old_name, .. } => {
            replace_container(context, manner, (*number, name), (old, old_name), seen).await
        }
    }
}

/// Replaces a container. The new one is created first, so that the old one survives if creation fails.
async fn replace_container(
    context: &ProjectContext<'_>,
    manner: &ContainerStepOptions<'_>,
    (number, name): (u64, &str),
    (old, old_name): (&str, &str),
    seen: &[ProjectContainer],
) -> CommandResult {
    report_status("Container", old_name, "Recreate");
    let mut body = build_create_request(context, manner, number, seen)?;
    let previous = manner.previous.get(old);
    if !manner.renew_volumes {
        let of_image = manner.image.map(|image| image.volumes.as_slice()).unwrap_or_default();
        match previous {
            Some(previous) => create_request::inherit_anonymous_volumes(&mut body, previous, of_image),
            None => {
                let present = context.client.inspect_container(old).await?;
                create_request::inherit_anonymous_volumes(&mut body, &present, of_image);
            }
        }
    }
    if previous.is_some() {
        create_container(context.client, name, body, manner.service).await?;
        report_status("Container", name, "Recreated");
        return Ok(());
    }
    let short: String = old.chars().take(TEMPORARY_ID_LENGTH).collect();
    let id = create_container(context.client, &format!("{short}_{name}"), body, manner.service).await?;
    hooks::run_pre_stop_hooks(context, &manner.service.key, old, old_name).await?;
    context.client.post(&format!("/containers/{old}/stop{}", stop_timeout_query(manner.timeout)), Value::Null).await?;
    let volumes = build_query_string(&[("v", if manner.renew_volumes { "1" } else { "" })]);
    context.client.delete(&format!("/containers/{old}{volumes}")).await?;
    rename_container(context.client, &id, name).await?;
    report_status("Container", name, "Recreated");
    Ok(())
}

fn build_create_request(
    context: &ProjectContext<'_>,
    manner: &ContainerStepOptions<'_>,
    number: u64,
    seen: &[ProjectContainer],
) -> anyhow::Result<Box<ContainerCreateRequest>> {
    let image_id = manner.image.map(|image| image.id.as_str()).unwrap_or_default();
    create_request::build_create_body(
        manner.service,
        &project_labels(context)?,
        ComposeContainerKind::Number(number),
        image_id,
        seen,
    )
}

/// Creates a container and copies the service's files into it. The container is removed if the copy fails.
///
/// # Errors
/// The daemon returns an error.
pub(super) async fn create_container(
    client: &Client,
    name: &str,
    mut body: Box<ContainerCreateRequest>,
    service: &LocalService,
) -> CommandResult<String> {
    DockerConfig::read_or_default_with_warning().add_proxy_variables(client.host(), &mut body.config.env);
    let path = format!("/containers/create{}", build_query_string(&[("name", name), ("platform", &service.platform)]));
    let created: ContainerCreated =
        with_error_context(client.post_decoded(&path, body).await, || format!("failed to create container {name}"))?;
    for warning in &created.warnings {
        print_message(&format!("WARNING: {warning}"));
    }
    let id = require_non_empty_id(created.id, "container")?;
    if let Err(failure) = copy_files_to_container(client, &id, &service.files).await {
        client.delete(&format!("/containers/{id}?v=1&force=1")).await?;
        return Err(failure);
    }
    Ok(id)
}

async fn copy_files_to_container(client: &Client, id: &str, files: &[FileToCopy]) -> CommandResult {
    if files.is_empty() {
        return Ok(());
    }
    let mut archive = tar::Builder::new(Vec::new());
    for file in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(file.content.len() as u64);
        header.set_mode(file.mode);
        header.set_uid(file.user);
        header.set_gid(file.group);
        archive.append_data(&mut header, file.path.trim_start_matches('/'), file.content.as_slice())?;
    }
    let reader = Box::new(Cursor::new(archive.into_inner()?));
    let payload = RequestPayload::Stream { reader, content_type: "application/x-tar" };
    client.send(Method::PUT, &format!("/containers/{id}/archive?path=%2F"), &[], payload).await.map(drop)
}

async fn rename_container(client: &Client, id: &str, name: &str) -> CommandResult {
    client
        .post(&format!("/containers/{id}/rename{}", build_query_string(&[("name", name)])), Value::Null)
        .await
        .map(drop)
}
