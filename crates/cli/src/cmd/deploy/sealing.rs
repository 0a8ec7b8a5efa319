//! Seals the stack of a compose file for a fork.

use crate::cmd::stack::list_objects::{fetch_ids_by_name, fetch_services_by_name};
use crate::cmd::stack::run_once::{awaited_service_keys, convert_to_job};
use crate::{Client, CommandResult};
use anyhow::anyhow;
use skep_api_types::fork::Fork;
use skep_api_types::service::ServiceSpec;
use skep_api_types::volume::VolumeCopy;
use skep_compose::{SecretOrConfigSpec, Stack, StackService};
use skep_model::fork::{FORK_VOLUME_LABEL, MountReplacement};
use skep_model::https_routing::HttpsRoute;
use skep_rollout::fork::{Seal, is_left_out, own_name, replacements_of, wake_orders};
use skep_settings::stack_names::name_in_stack;
use std::collections::BTreeSet;

/// Seals all but the mounts that may still become volumes or files of the release. [`seal_mounts`] must follow.
pub(super) async fn seal_stack<'a>(
    client: &Client,
    fork: &'a Fork,
    stack: &mut Stack,
    is_rehearsal: bool,
) -> CommandResult<Seal<'a>> {
    let orders = wake_orders(stack.services.iter().map(|service| (service.key.as_str(), needed_keys(service))));
    leave_out_services(fork, stack, is_rehearsal);
    let main = find_main_service(client, fork, stack).await?;
    let candidates = stack.services.iter().filter(|service| main.as_ref().is_none_or(|key| service.key == *key));
    let seal = Seal::new(fork, candidates.map(|service| &*service.spec));
    let secrets = rename_files(client, fork, &seal, "secrets", &mut stack.secrets).await?;
    let configs = rename_files(client, fork, &seal, "configs", &mut stack.configs).await?;
    // An external one that the source does not use has no copy, and keeps its name.
    let use_own =
        |name: &mut String, own: &BTreeSet<String>| *name = own.get(&seal.file_name(name)).unwrap_or(name).clone();
    for service in &mut stack.services {
        seal.seal_service(&mut service.spec, &service.key, orders[&service.key])?;
        seal.rename_volumes(&mut service.spec);
        let container = service.spec.container_mut();
        container.secrets.iter_mut().for_each(|secret| use_own(&mut secret.secret_name, &secrets));
        container.configs.iter_mut().for_each(|config| use_own(&mut config.config_name, &configs));
    }
    stack.networks = seal.networks(stack.services.iter().map(|service| &*service.spec), &stack.networks);
    stack.external_networks.clear();
    check_empty_volumes(client, fork, stack, is_rehearsal).await?;
    Ok(seal)
}

fn leave_out_services(fork: &Fork, stack: &mut Stack, is_rehearsal: bool) {
    let migrations = awaited_service_keys(&stack.services);
    let is_skipped = |key: &str| fork.skipped.contains(&name_in_stack(&fork.source, key));
    for service in stack.services.extract_if(.., |service| is_left_out(&service.spec) || is_skipped(&service.key)) {
        if is_rehearsal {
            eprintln!("WARNING: service {} does not run in a fork, so it is not rehearsed", service.key);
        } else {
            println!("Service {} does not run in a fork", service.key);
        }
    }
    // A migration runs once even if the services that await it are left out.
    let unawaited = &migrations - &awaited_service_keys(&stack.services);
    for service in stack.services.iter_mut().filter(|service| unawaited.contains(&service.key)) {
        service.has_restart_no |= service.spec.task_template.restart_policy.is_none();
        convert_to_job(&mut service.spec);
    }
}

/// Returns the key of the service that has the fork's plain host name. A new service must not take that from it.
async fn find_main_service(client: &Client, fork: &Fork, stack: &Stack) -> CommandResult<Option<String>> {
    let deployed = fetch_services_by_name(client, &fork.name).await?;
    // The managers and the compose file's reader refuse malformed routes.
    let routes = |spec: &ServiceSpec| HttpsRoute::from_labels(&spec.labels).unwrap_or_default();
    let is_plain = |route: &HttpsRoute| route.host.split('.').next() == Some(&fork.name);
    let mut with_routes = stack.services.iter().filter(|service| !routes(&service.spec).is_empty());
    let main = with_routes.find(|service| {
        deployed.get(&name_in_stack(&fork.name, &service.key)).is_some_and(|it| routes(&it.spec).iter().any(is_plain))
    });
    Ok(main.map(|service| service.key.clone()))
}

/// In production, a volume that the stack has not used so far may have data. A rehearsal without that data
/// would prove nothing.
async fn check_empty_volumes(client: &Client, fork: &Fork, stack: &Stack, is_rehearsal: bool) -> CommandResult {
    let copies: Vec<VolumeCopy> = client.get_decoded("/skep/volumes?all=1").await?;
    let deployed = fetch_services_by_name(client, &fork.name).await?;
    let known = deployed.values().flat_map(|service| service.spec.task_template.mounts()).map(|mount| &mount.source);
    let mut known: BTreeSet<&String> = known.chain(copies.iter().map(|copy| &copy.name)).collect();
    let specs = stack.services.iter().map(|service| &service.spec);
    for (spec, mount) in specs.flat_map(|spec| spec.task_template.mounts().iter().map(move |mount| (spec, mount))) {
        let is_own = mount.volume_options.as_ref().is_some_and(|it| it.labels.contains_key(FORK_VOLUME_LABEL));
        if is_own && known.insert(&mount.source) {
            let original = copies.iter().map(|copy| &copy.name).find(|name| own_name(fork, name) == mount.source);
            if let Some(original) = original.filter(|_| is_rehearsal)
                && replacements_of(spec)?.of_mount(&mount.target) != Some(MountReplacement::EmptyVolume)
            {
                return Err(anyhow!(
                    "the release adds the existing volume {original}, which a rehearsal does not copy: mount it in \
                     stack {} first, or rehearse without its data, with fork-replace: {}=empty",
                    fork.source,
                    mount.target
                )
                .into());
            }
            eprintln!("WARNING: volume {} is no copy from stack {}, and starts empty", mount.source, fork.source);
        } else if is_rehearsal && replacements_of(spec)?.of_mount(&mount.target) == Some(MountReplacement::EmptyVolume)
        {
            eprintln!(
                "WARNING: service {} is rehearsed without the data in {}, as fork-replace says",
                spec.name, mount.target
            );
        }
    }
    Ok(())
}

fn needed_keys(service: &StackService) -> Vec<&str> {
    service.depends_on.iter().map(|dependency| dependency.service.as_str()).collect()
}

/// Gives `files` names in the fork, and returns those with the names of the `kinds` that the fork has already.
async fn rename_files(
    client: &Client,
    fork: &Fork,
    seal: &Seal<'_>,
    kinds: &str,
    files: &mut [SecretOrConfigSpec],
) -> CommandResult<BTreeSet<String>> {
    let mut names: BTreeSet<String> = fetch_ids_by_name(client, kinds, &fork.name).await?.into_keys().collect();
    for file in files {
        file.name = seal.file_name(&file.name);
        file.body.name.clone_from(&file.name);
        names.insert(file.name.clone());
    }
    Ok(names)
}

/// Does nothing without a `seal`.
pub(super) fn seal_mounts(seal: Option<&Seal<'_>>, stack: &mut Stack) -> CommandResult {
    let Some(seal) = seal else { return Ok(()) };
    Ok(stack.services.iter_mut().try_for_each(|service| seal.seal_mounts(&mut service.spec, &service.key))?)
}
