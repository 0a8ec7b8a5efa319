//! `skep deploy`: builds the compose file of the working directory on a manager, and deploys it as a release.

use super::compose::build::{BuildInputs, build_service_image, resolve_build_order};
use super::compose::project_loader::load_project_as_stack;
use super::stack::compose_files::LocalFileReader;
use super::stack::image_tags;
use super::stack::release::{self, BuiltProject};
use crate::flags::compose::ComposeBuildFlags;
use crate::flags::stack::ProjectDeployFlags;
use crate::{Client, CommandResult};
use anyhow::{Context, anyhow};
use skep_compose::{BuildSpec, Project};
use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

pub(crate) async fn deploy_project(client: &Client, flags: &ProjectDeployFlags) -> CommandResult {
    let (project, directory) = load_project_as_stack(&flags.project)?;
    let name = project.name().to_owned();
    let stack = project.to_stack(&name, &LocalFileReader).map_err(anyhow::Error::from)?;
    if stack.services.is_empty() {
        return Err(
            anyhow!("stack {name} has no service to deploy: add one, or enable its profile with --profile").into()
        );
    }
    // Find out before the builds whether this daemon can deploy at all.
    release::records::fetch_releases(client, &name).await?;
    let commit = describe_commit(&directory).unwrap_or_default();
    let image_ids = build_images(client, &project, flags).await?;
    Box::pin(release::deploy_release(client, BuiltProject { name, stack, image_ids, commit }, flags)).await
}

/// Returns the short Git commit of `directory`, with `-dirty` if files below it differ from the commit. Returns `None`
/// if it is in no repository, or Git is not installed.
fn describe_commit(directory: &Path) -> Option<String> {
    let git = |arguments: &[&str]| {
        let output = Command::new("git").arg("-C").arg(directory).args(arguments).output().ok()?;
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    let commit = git(&["rev-parse", "--short", "HEAD"])?;
    let is_clean = git(&["--no-optional-locks", "status", "--porcelain", "."])?.is_empty();
    Some(if is_clean { commit } else { format!("{commit}-dirty") })
}

/// Builds the services that have a `build` section, and returns their image IDs by service key.
async fn build_images(
    client: &Client,
    project: &Project,
    flags: &ProjectDeployFlags,
) -> CommandResult<BTreeMap<String, String>> {
    let services = project.services_to_build().map_err(anyhow::Error::from)?;
    let flags = ComposeBuildFlags {
        build_arg: flags.build_arg.clone(),
        no_cache: flags.no_cache,
        pull: flags.pull,
        ..ComposeBuildFlags::default()
    };
    let inputs = BuildInputs { client, services: &services, variables: project.environment(), flags: &flags };
    let mut ids = BTreeMap::new();
    let mut finished: Vec<(BuildSpec, String)> = Vec::new();
    for requested in &services {
        for service in resolve_build_order(&services, &requested.key, &mut Vec::new())? {
            let Some(spec) = service.build.as_ref().filter(|_| !ids.contains_key(&service.key)) else { continue };
            // An app and its migration usually have the same build, and must then get the same image.
            let untagged = BuildSpec { tags: Vec::new(), ..spec.clone() };
            if let Some((_, id)) = finished.iter().find(|(other, _)| *other == untagged) {
                for tag in &spec.tags {
                    image_tags::add_tag(client, id, tag).await?;
                }
                ids.insert(service.key.clone(), id.clone());
                continue;
            }
            // The tag would not do: another client's build may move it.
            let id_file = tempfile::NamedTempFile::new().context("a temporary file for the image ID")?;
            let cache = format!("--context-cache={}_{}", project.name(), service.key);
            build_service_image(&inputs, service, &[cache, format!("--iidfile={}", id_file.path().display())]).await?;
            let id = crate::response::require_non_empty_id(std::fs::read_to_string(id_file.path())?, "image")?;
            ids.insert(service.key.clone(), id.clone());
            finished.push((untagged, id));
        }
    }
    Ok(ids)
}
