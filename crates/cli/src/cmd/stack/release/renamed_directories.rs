//! Gives deployed services the new path of a server's directory that the user has moved. That happens before the
//! release, because one that fails would otherwise return to the earlier path, and start empty there.

use super::early_edits::{edit_service, is_rerun_by_update, require_no_release_in_progress};
use crate::cmd::stack::list_objects::{DeployedService, fetch_services_by_name, predecessors_of};
use crate::cmd::stack::server_directories::has_data_moved;
use crate::flags::stack::RolloutFlags;
use crate::{Client, CommandResult};
use anyhow::anyhow;
use skep_api_types::mount::Mount;
use skep_api_types::service::ServiceSpec;
use skep_compose::{Reading, Stack};
use skep_rollout::specs::data_protection::{has_same_data, host_path_of, put_mount};
use skep_rollout::wait::convergence::wait_for_services;
use std::collections::BTreeMap;
use std::path::Path;

/// `prunes` says whether the release removes the services that `stack` lacks, and `is_confirmed` whether the user has
/// given `--yes`. Returns whether it has changed a service.
pub(crate) async fn follow_renamed_directories(
    client: &Client,
    name: &str,
    stack: &Stack,
    flags: &RolloutFlags,
    prunes: bool,
    is_confirmed: bool,
) -> CommandResult<bool> {
    let mut mounts = stack.services.iter().flat_map(|service| service.spec.task_template.mounts());
    if flags.diff || !mounts.any(|mount| host_path_of(mount).is_some()) {
        return Ok(false);
    }
    let deployed = fetch_services_by_name(client, name).await?;
    let mut moved = BTreeMap::<&str, Vec<Mount>>::new();
    for service in &stack.services {
        let is_replaced = |name: &str| prunes || name == service.name;
        for before in predecessors_of(&service.name, stack, &deployed) {
            if !is_replaced(&before.spec.name) || is_rerun_by_update(before) {
                continue;
            }
            for old in before.spec.task_template.mounts() {
                let mut mounts = service.spec.task_template.mounts().iter();
                if let Some(new) = mounts.find(|new| Path::new(&new.target) == Path::new(&old.target))
                    && !has_same_data(old, new)
                    && has_data_moved(client, before, old, new).await?
                {
                    require_no_other_user(stack, old, new, is_confirmed)?;
                    if let Some(problem) = find_nested_directory(client, before, old, new).await? {
                        refuse_or_warn(&problem, "Move them up", &service.spec, is_confirmed)?;
                    }
                    let mount = Mount { target: old.target.clone(), read_only: old.read_only, ..new.clone() };
                    moved.entry(&before.spec.name).or_default().push(mount);
                }
            }
        }
    }
    if moved.is_empty() {
        return Ok(false);
    }
    require_no_release_in_progress(client, name).await?;
    for (service, mounts) in &moved {
        let paths = Vec::from_iter(mounts.iter().filter_map(host_path_of)).join(", ");
        println!("Service {service} follows its data to {paths}, and stays there even if the release fails");
        edit_service(client, &deployed[*service], |spec| {
            mounts.iter().for_each(|mount| put_mount(spec, mount.clone()));
            Ok(())
        })
        .await?;
    }
    let names = Vec::from_iter(moved.keys().map(|&name| name.to_owned()));
    // The release may be meant to repair these services.
    if let Err(error) = wait_for_services(client, Some(name), &names, &[], flags.timeout.progress_timeout).await {
        eprintln!("WARNING: {error}");
    }
    Ok(true)
}

/// Describes a directory that lies one level too deep, where `mv` puts it if the target exists already.
async fn find_nested_directory(
    client: &Client,
    service: &DeployedService,
    old: &Mount,
    new: &Mount,
) -> CommandResult<Option<String>> {
    let Some((from, to)) = host_path_of(old).zip(host_path_of(new)) else { return Ok(None) };
    let Some(name) = Path::new(from).file_name() else { return Ok(None) };
    let source = Path::new(to).join(name).display().to_string();
    let inner = Mount { kind: "bind".into(), source, ..Mount::default() };
    let is_nested = has_data_moved(client, service, old, &inner).await?;
    Ok(is_nested.then(|| {
        format!("service {} would mount {to}, but its files seem to be in {}", service.spec.name, inner.source)
    }))
}

fn refuse_or_warn(problem: &str, remedy: &str, spec: &ServiceSpec, is_confirmed: bool) -> CommandResult {
    // Scripts that were written for 0.4 deploy with the older reading, and give no --yes.
    if !is_confirmed && Reading::of(spec) == Reading::Compose {
        return Err(anyhow!("{problem}. {remedy}, or add --yes to go on as it is").into());
    }
    eprintln!("WARNING: {problem}");
    Ok(())
}

/// Fails if the files still give a service the directory of `old`, whose data is in that of `new`.
fn require_no_other_user(stack: &Stack, old: &Mount, new: &Mount, is_confirmed: bool) -> CommandResult {
    let Some((from, to)) = host_path_of(old).zip(host_path_of(new)) else { return Ok(()) };
    let is_emptied = |path: &str| Path::new(path).starts_with(from) && !Path::new(path).starts_with(to);
    for service in &stack.services {
        if service.spec.task_template.mounts().iter().filter_map(host_path_of).any(is_emptied) {
            let problem = format!("service {} still mounts {from}, whose data has been moved to {to}", service.name);
            refuse_or_warn(&problem, "Change its path too", &service.spec, is_confirmed)?;
        }
    }
    Ok(())
}
