//! `compose down`: removes a project, dependents first.

use super::progress::{print_message, report_status};
use super::stack_conflict::DeployedStackWithProjectName;
use super::{ProjectContext, labels, shutdown};
use crate::client::{build_query_string, encode_path_segment};
use crate::flags::compose::DownFlags;
use crate::{CommandError, CommandResult};
use anyhow::anyhow;
use serde_json::{Value, json};
use skep_api_types::network::Network;
use skep_api_types::volume::VolumeList;

pub(super) async fn tear_down_project(context: &ProjectContext<'_>, flags: &DownFlags) -> CommandResult {
    if let Some(which) = flags.rmi.as_deref().filter(|which| !matches!(*which, "all" | "local")) {
        return Err(anyhow!("invalid value for --rmi: \"{which}\": all or local").into());
    }
    let all = context.list_containers().await?;
    let known = context.service_keys_including_disabled();
    for name in &flags.services {
        if !known.contains(name) && !all.iter().any(|one| one.service == *name) {
            return Err(anyhow!("no such service: {name}").into());
        }
    }
    let orphans = flags.remove_orphans || context.loaded.settings.is_enabled("COMPOSE_REMOVE_ORPHANS");
    let ours = |service: &String| match flags.services.as_slice() {
        [] if context.loaded.files.is_none() => true,
        // Services with disabled profiles keep running.
        [] => context.service(service).is_some() || orphans && !known.contains(service),
        named => named.contains(service),
    };
    let (gone, mut left): (Vec<_>, Vec<_>) = all.into_iter().partition(|one| ours(&one.service));
    left.retain(|one| !known.contains(&one.service));
    shutdown::stop_and_remove(context, &gone, flags.timeout, flags.volumes).await?;
    if !flags.services.is_empty() {
        return Ok(());
    }
    if !left.is_empty() && !context.loaded.settings.is_enabled("COMPOSE_IGNORE_ORPHANS") {
        let names: Vec<&str> = left.iter().map(|one| one.name.as_str()).collect();
        print_message(&format!(
            "WARNING: Found orphan containers ([{}]) for this project; --remove-orphans removes them too",
            names.join(" ")
        ));
    }
    let networks = remove_networks_or_volumes(context, "networks").await?;
    let volumes = if flags.volumes { remove_networks_or_volumes(context, "volumes").await? } else { 0 };
    let images = remove_images(context, flags).await?;
    if gone.is_empty() && networks + volumes + images == 0 {
        print_message(&format!("Warning: No resource found to remove for project \"{}\".", context.project_name()));
    }
    Ok(())
}

/// Removes the networks or volumes that have the project's label. Returns how many were found.
async fn remove_networks_or_volumes(context: &ProjectContext<'_>, section: &str) -> CommandResult<usize> {
    let filters = json!({"label": [format!("{}={}", labels::PROJECT, context.project_name())]}).to_string();
    let path = format!("/{section}{}", build_query_string(&[("filters", &filters)]));
    let ids_and_names: Vec<(String, String)> = if section == "volumes" {
        let list: VolumeList = context.client.get_decoded(&path).await?;
        list.volumes.into_iter().map(|volume| (volume.name.clone(), volume.name)).collect()
    } else {
        let networks: Vec<Network> = context.client.get_decoded(&path).await?;
        networks.into_iter().map(|network| (network.id, network.name)).collect()
    };
    let stack = if section == "volumes" {
        DeployedStackWithProjectName::find(context.client, context.project_name()).await?
    } else {
        None
    };
    let mut count = 0;
    for (id, name) in ids_and_names {
        let kind = if section == "volumes" { "Volume" } else { "Network" };
        count += 1;
        if stack.as_ref().is_some_and(|stack| stack.may_use_volume(&name)) {
            print_message(&format!(
                "WARNING: volume {name} is kept, because the stack {} may have its data there. To delete it, remove \
                 the stack first",
                context.project_name()
            ));
            continue;
        }
        report_status(kind, &name, "Removing");
        match context.client.delete(&format!("/{section}/{}", encode_path_segment(&id))).await {
            Ok(_) => report_status(kind, &name, "Removed"),
            Err(CommandError::Api(error)) if error.status == 404 => report_status(kind, &name, "Removed"),
            // Keep the object if something else still uses it.
            Err(CommandError::Api(error)) if matches!(error.status, 403 | 409) => {
                report_status(kind, &name, "Resource is still in use");
            }
            Err(failure) => return Err(failure),
        }
    }
    Ok(count)
}

async fn remove_images(context: &ProjectContext<'_>, flags: &DownFlags) -> CommandResult<usize> {
    let Some(which) = &flags.rmi else { return Ok(0) };
    let mut count = 0;
    let mut done: Vec<&str> = Vec::new();
    for service in context.services() {
        let own = context.has_default_image_name(service);
        if (which == "local" && !own) || done.contains(&service.image.as_str()) {
            continue;
        }
        done.push(&service.image);
        match context.client.delete(&format!("/images/{}", encode_path_segment(&service.image))).await {
            Ok(Value::Array(_)) => {
                report_status("Image", &service.image, "Removed");
                count += 1;
            }
            Ok(_) => {}
            Err(CommandError::Api(error)) if error.status == 404 => {}
            Err(CommandError::Api(error)) if error.status == 409 => {
                report_status("Image", &service.image, "Resource is still in use")
            }
            Err(failure) => return Err(failure),
        }
    }
    Ok(count)
}
