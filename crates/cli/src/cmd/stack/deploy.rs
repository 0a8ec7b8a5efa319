//! `stack deploy`: creates missing objects, updates changed ones and leaves the rest alone.

use super::bind_mount_ties::keep_ties_to_bind_mounts;
use super::list_objects::DeployedService;
use super::resolve_ids_and_digests::{resolve_image, resolve_references, resolve_spec};
use super::{compose_files, dependencies, diff, list_objects, remove, run_once, validate_stack_name, volume_conflicts};
use crate::client::{build_query_string, encode_path_segment};
use crate::cmd::local_files::LocalFileReader;
use crate::cmd::service::route_ports;
use crate::cmd::{print_warnings, pull_push};
use crate::flags::stack::DeployFlags;
use crate::{Client, CommandError, CommandResult, parse};
use anyhow::anyhow;
use skep_api_types::network::Network;
use skep_api_types::secret::SecretOrConfig;
use skep_api_types::service::{Service as ApiService, ServiceSpec};
use skep_compose::{SecretOrConfigSpec, Stack};
use skep_rollout::downloads::{Wanted, download_images};
use skep_rollout::requests::{Update, create_networks, deploy_service, fetch_network_ids};
use skep_rollout::specs::comparison;
use skep_rollout::wait::convergence::wait_for_services;
use skep_rollout::wait::dependencies::wait_for_dependency;
use skep_rollout::wait::progress::paused_or_rolled_back_message;
use skep_rollout::wait::routes::require_routes_served;
use std::collections::BTreeMap;

/// The predefined networks that exist on every node.
const NODE_LOCAL: [&str; 4] = ["bridge", "default", "host", "none"];

pub(super) async fn deploy(client: &Client, flags: &DeployFlags) -> CommandResult {
    let client = &client.quiet(flags.quiet);
    let name = validate_stack_name(&flags.stack)?;
    if !matches!(flags.resolve_image.as_str(), "always" | "changed" | "never") {
        return Err(anyhow!("Invalid option {} for flag --resolve-image", flags.resolve_image).into());
    }
    let stored = super::stored_variables::fetch_variables(client, name).await?;
    let mut stack = compose_files::load_compose_files(&flags.files, true, &stored)?
        .to_stack(name, &LocalFileReader)
        .map_err(anyhow::Error::from)?;
    let deployed = list_objects::fetch_services_by_name(client, name).await?;
    print_warnings(&run_once::apply_restart_no(&mut stack.services, &deployed));
    keep_ties_to_bind_mounts(&mut stack.services, &deployed);
    if flags.diff {
        check_external_networks(client, &stack).await?;
        return diff::print_diff(client, flags, name, &stack).await;
    }
    volume_conflicts::check_compose_volume_conflict(client, name, &stack).await?;
    let has_images = changes_services_before_updates(flags, &stack, &deployed);
    if has_images {
        resolve_and_download_images(client, flags, name, &mut stack, &deployed).await?;
    }
    if flags.prune {
        check_renames(client, name, &stack, &deployed).await?;
        prune_services(client, name, &stack).await?;
    } else {
        volume_conflicts::reject_renamed_service_sharing_volume(client, name, &stack).await?;
    }
    check_external_networks(client, &stack).await?;
    create_networks(client, name, &stack.networks).await?;
    deploy_secrets_or_configs(client, "secret", &stack.secrets).await?;
    deploy_secrets_or_configs(client, "config", &stack.configs).await?;
    deploy_services(client, flags, name, &stack, has_images).await?;
    if flags.detach {
        return Ok(());
    }
    let limit = flags.timeout.progress_timeout;
    for completion in dependencies::completions(&stack.services) {
        wait_for_dependency(client, &completion, limit).await?;
    }
    let names: Vec<String> = stack.services.iter().map(|service| service.name.clone()).collect();
    wait_for_services(client, Some(name), &names, &[], limit).await?;
    require_routes_served(client, &dependencies::names_of_routed(&stack.services)).await?;
    if !flags.quiet {
        println!("verify: Stack {name} converged");
    }
    Ok(())
}

/// Whether a service may be removed, or restarted with a changed secret or config. The managers hold back only an update
/// until its image has come.
fn changes_services_before_updates(
    flags: &DeployFlags,
    stack: &Stack,
    deployed: &BTreeMap<String, DeployedService>,
) -> bool {
    let is_left_out = |name: &String| stack.services.iter().all(|service| service.name != *name);
    let has_files = !stack.secrets.is_empty() || !stack.configs.is_empty();
    let prunes = flags.prune && deployed.keys().any(is_left_out);
    flags.resolve_image != "never" && !deployed.is_empty() && (has_files || prunes)
}

async fn resolve_and_download_images(
    client: &Client,
    flags: &DeployFlags,
    name: &str,
    stack: &mut Stack,
    deployed: &BTreeMap<String, DeployedService>,
) -> CommandResult {
    let mut logins = Vec::new();
    for service in &mut stack.services {
        let mut spec = service.spec.clone();
        resolve_image(client, flags, service, deployed, &mut spec).await?;
        service.spec = spec;
        logins.push(pull_push::encoded_registry_credentials(&service.image).filter(|_| flags.with_registry_auth));
    }
    let wanted = stack.services.iter().zip(&logins).map(|(service, login)| Wanted {
        spec: &service.spec,
        old: deployed.get(&service.name).map(|old| &**old),
        registry_auth: login.as_deref(),
    });
    download_images(client, name, &Vec::from_iter(wanted))
        .await
        .map_err(|error| anyhow!("{error}\nStack {name} is unchanged. Correct the cause, or try again later").into())
}

/// Pruning comes first, so a renamed service that finds no node would stay down.
async fn check_renames(
    client: &Client,
    name: &str,
    stack: &Stack,
    deployed: &BTreeMap<String, DeployedService>,
) -> CommandResult {
    let specs = stack.services.iter().map(|service| &*service.spec);
    let (present, new): (Vec<_>, Vec<_>) = specs.partition(|spec| deployed.contains_key(&spec.name));
    let removed = Vec::from_iter(deployed.values().filter(|old| present.iter().all(|spec| spec.name != old.spec.name)));
    for old in &removed {
        print_warnings(new.iter().find_map(|new| volume_conflicts::renamed_backups_warning(&old.spec, new)).as_slice());
    }
    let checked = skep_rollout::release::require_room_for_renames(client, name, &new, &removed, &present).await;
    checked.map_err(|error| anyhow!("{error}\nStack {name} is unchanged").into())
}

async fn prune_services(client: &Client, name: &str, stack: &Stack) -> CommandResult {
    let mut old = list_objects::fetch_ids_by_name(client, "services", name).await?;
    old.retain(|name, _| !stack.services.iter().any(|service| service.name == *name));
    if remove::remove_objects_of_kind(client, "service", &old).await {
        return Err(anyhow!("failed to prune the stack's services").into());
    }
    Ok(())
}

pub(crate) async fn check_external_networks(client: &Client, stack: &Stack) -> CommandResult {
    for network in stack.external_networks.iter().filter(|name| !NODE_LOCAL.contains(&name.as_str())) {
        let scope = match client.get_decoded::<Network>(&format!("/networks/{}", encode_path_segment(network))).await {
            Ok(found) => found.scope,
            Err(CommandError::Api(error)) if error.status == 404 => {
                let text = "You need to create a swarm-scoped network before the stack can be deployed";
                return Err(
                    anyhow!("network \"{network}\" is declared as external, but could not be found. {text}").into()
                );
            }
            Err(failure) => return Err(failure),
        };
        if scope != "swarm" {
            let text = format!("network \"{network}\" is declared as external, but it is not in the right scope");
            return Err(anyhow!("{text}: \"{scope}\" instead of \"swarm\"").into());
        }
    }
    Ok(())
}

/// Creates secrets or configs, and updates the labels and data of existing ones.
async fn deploy_secrets_or_configs(client: &Client, kind: &str, wanted: &[SecretOrConfigSpec]) -> CommandResult {
    for object in wanted {
        let path = format!("/{kind}s/{}", encode_path_segment(&object.name));
        match client.get_lossless::<SecretOrConfig>(&path).await {
            Ok(present) if present.spec.name == object.name => {
                let same = comparison::without_empty_fields(present.spec_json())
                    == comparison::without_empty_fields(&serde_json::to_value(&object.body)?);
                // Always send secrets, because only the daemon can compare their data. If it differs, the services that
                // use the secret are restarted.
                if kind == "secret" || !same {
                    if !same && kind == "config" {
                        println!("Updating config {}", object.name);
                    }
                    let version = present.meta.version.index.to_string();
                    let id = &present.id;
                    let path = format!("/{kind}s/{id}/update{}", build_query_string(&[("version", &version)]));
                    let updated = client.post(&path, &object.body).await;
                    with_error_context(updated, || format!("failed to update {kind} {}", object.name))?;
                }
                continue;
            }
            // The name only matched a prefix of another object's ID.
            Ok(_) => {}
            Err(CommandError::Api(error)) if error.status == 404 => {}
            Err(failure) => return Err(failure),
        }
        println!("Creating {kind} {}", object.name);
        let made = client.post(&format!("/{kind}s/create"), &object.body).await;
        with_error_context(made, || format!("failed to create {kind} {}", object.name))?;
    }
    Ok(())
}

/// `has_images` says that the specs have their digests already.
async fn deploy_services(
    client: &Client,
    flags: &DeployFlags,
    name: &str,
    stack: &Stack,
    has_images: bool,
) -> CommandResult {
    let present = list_objects::fetch_services_by_name(client, name).await?;
    let networks = fetch_network_ids(client).await?;
    for wanted in &stack.services {
        let old = present.get(&wanted.name);
        let mut spec = match has_images {
            true => resolve_references(client, wanted, old, &[]).await?,
            false => resolve_spec(client, flags, wanted, &present, &[]).await?,
        };
        let auth = if flags.with_registry_auth { registry_credentials(&wanted.image) } else { None };
        if let Some(old) = old {
            let same = comparison::specs_are_equal(
                old.spec_json(),
                &comparison::replace_network_names_with_ids(&spec, &networks),
            );
            if run_once::has_last_run_failed(client, old).await? {
                run_once::force_new_run(&mut spec, old);
            } else if same
                && !needs_forced_update(old, auth.is_some())
                && super::resolve_ids_and_digests::find_newer_build_of_service_image(client, flags, old, &spec)
                    .await?
                    .is_none()
            {
                println!("Service {} (id: {}) is up to date", wanted.name, old.id);
                continue;
            }
            route_ports::force_update_for_changed_port(&old.spec, &mut spec);
        }
        for dependency in dependencies::dependencies_of(wanted, &stack.services) {
            wait_for_dependency(client, &dependency, flags.timeout.progress_timeout).await?;
        }
        warn_of_invalid_constraints(&spec);
        let update = Update { spec, registry_auth: auth.as_deref(), parameter: None };
        deploy_service(client, old.map(|old| old.id.as_str()), update).await?;
    }
    Ok(())
}

pub(super) fn warn_of_invalid_constraints(spec: &ServiceSpec) {
    for text in spec.task_template.constraints() {
        if let Err(error) = parse::validate_placement_constraint(text) {
            eprintln!("WARNING: service {}: {error}", spec.name);
        }
    }
}

/// Returns the stored credentials for the registry of `image`, encoded for a header. Warns if there are none.
pub(super) fn registry_credentials(image: &str) -> Option<String> {
    let auth = pull_push::encoded_registry_credentials(image);
    if auth.is_none() {
        eprintln!(
            "No credentials are stored for the registry of {image}: nodes use the login that the service has, if any"
        );
    }
    auth
}

/// Whether the service `stored` must be updated even though its spec is unchanged. That is the case if its last update
/// was paused or rolled back, or if there are fresh registry credentials to send. New credentials alone do not count
/// for a job, because updating a job runs it again.
pub(super) fn needs_forced_update(stored: &ApiService, has_credentials: bool) -> bool {
    paused_or_rolled_back_message(stored).is_some() || (has_credentials && stored.job_status.is_none())
}

/// Prefixes a daemon error with the text that `doing` returns, which describes the failed operation.
pub(super) fn with_error_context<T>(result: CommandResult<T>, doing: impl FnOnce() -> String) -> CommandResult<T> {
    result.map_err(|failure| match failure {
        CommandError::Api(error) => CommandError::Other(anyhow::Error::from(error).context(doing())),
        other => other,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::ApiError;
    use crate::response::decode_test_json;
    use serde_json::json;

    #[test]
    fn a_refusal_says_what_was_being_done() {
        let refused: CommandResult = Err(ApiError { status: 400, message: "no".into() }.into());
        let said = with_error_context(refused, || "failed to create service a".into()).unwrap_err().to_string();
        assert_eq!(said, "failed to create service a: Error response from daemon: no");
    }

    #[test]
    fn an_unchanged_service_is_sent_for_a_stopped_update_or_credentials() {
        let update = |state: &str| decode_test_json::<ApiService>(json!({"UpdateStatus": {"State": state}}));
        assert!(
            needs_forced_update(&update("paused"), false) && needs_forced_update(&update("rollback_completed"), false)
        );
        assert!(!needs_forced_update(&update("completed"), false) && needs_forced_update(&update("completed"), true));
        assert!(!needs_forced_update(&decode_test_json(json!({"JobStatus": {}})), true));
    }
}
