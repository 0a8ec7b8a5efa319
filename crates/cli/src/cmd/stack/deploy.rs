//! `stack deploy`: creates missing objects, updates changed ones and leaves the rest alone.

use super::list_objects::DeployedService;
use super::resolve_ids_and_digests::{fetch_network_ids, resolve_spec};
use super::{
    compose_files, dependencies, diff, list_objects, remove, run_once, spec_comparison, validate_stack_name,
    volume_conflicts, wait_for_tasks,
};
use crate::client::{RequestPayload, build_query_string, encode_path_segment};
use crate::cmd::conflict_retry::OUT_OF_SEQUENCE;
use crate::cmd::service::progress::paused_or_rolled_back_message;
use crate::cmd::service::route_ports;
use crate::cmd::{print_warnings, pull_push};
use crate::flags::stack::DeployFlags;
use crate::{Client, CommandError, CommandResult, parse};
use anyhow::anyhow;
use http_body_util::BodyExt;
use hyper::Method;
use skep_api_types::Lossless;
use skep_api_types::network::Network;
use skep_api_types::secret::SecretOrConfig;
use skep_api_types::service::{Service as ApiService, ServiceResponse, ServiceSpec};
use skep_compose::{SecretOrConfigSpec, Stack, StackService};

type HttpResponse = hyper::Response<hyper::body::Incoming>;

/// Maximum number of attempts to update a service that is being changed concurrently.
const UPDATE_ATTEMPTS: usize = 10;
/// The predefined networks that exist on every node.
const NODE_LOCAL: [&str; 4] = ["bridge", "default", "host", "none"];

pub(super) async fn deploy(client: &Client, flags: &DeployFlags) -> CommandResult {
    let name = validate_stack_name(&flags.stack)?;
    if !matches!(flags.resolve_image.as_str(), "always" | "changed" | "never") {
        return Err(anyhow!("Invalid option {} for flag --resolve-image", flags.resolve_image).into());
    }
    let stored = super::stored_variables::fetch_variables(client, name).await?;
    let mut stack = compose_files::load_compose_files(&flags.files, true, &stored)?
        .to_stack(name, &compose_files::LocalFileReader)
        .map_err(anyhow::Error::from)?;
    let deployed = list_objects::fetch_services_by_name(client, name).await?;
    print_warnings(&run_once::apply_restart_no(&mut stack.services, &deployed));
    if flags.diff {
        check_external_networks(client, &stack).await?;
        return diff::print_diff(client, flags, name, &stack).await;
    }
    volume_conflicts::check_compose_volume_conflict(client, name, &stack).await?;
    if flags.prune {
        prune_services(client, name, &stack).await?;
    } else {
        volume_conflicts::reject_renamed_service_sharing_volume(client, name, &stack).await?;
    }
    check_external_networks(client, &stack).await?;
    create_networks(client, name, &stack).await?;
    deploy_secrets_or_configs(client, "secret", &stack.secrets).await?;
    deploy_secrets_or_configs(client, "config", &stack.configs).await?;
    deploy_services(client, flags, name, &stack).await?;
    if flags.detach {
        return Ok(());
    }
    dependencies::wait_for_completions(client, &stack.services, &stack.services, flags.quiet, flags.timeout).await?;
    wait_for_tasks::wait_for_stack(client, name, &stack.services, &[], flags.quiet, flags.timeout).await?;
    super::route_check::require_routes_served(client, &stack.services).await?;
    if !flags.quiet {
        println!("verify: Stack {name} converged");
    }
    Ok(())
}

async fn prune_services(client: &Client, name: &str, stack: &Stack) -> CommandResult {
    let mut old = list_objects::fetch_ids_by_name(client, "services", name).await?;
    old.retain(|name, _| !stack.services.iter().any(|service| service.name == *name));
    if remove::remove_objects_of_kind(client, "service", &old).await {
        return Err(anyhow!("failed to prune the stack's services").into());
    }
    Ok(())
}

pub(super) async fn check_external_networks(client: &Client, stack: &Stack) -> CommandResult {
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

pub(super) async fn create_networks(client: &Client, name: &str, stack: &Stack) -> CommandResult {
    let present = list_objects::fetch_ids_by_name(client, "networks", name).await?;
    for (network, body) in stack.networks.iter().filter(|(network, _)| !present.contains_key(network)) {
        println!("Creating network {network}");
        let mut body = body.clone();
        body.name.clone_from(network);
        let made = client.post("/networks/create", body).await;
        with_error_context(made, || format!("failed to create network {network}"))?;
    }
    Ok(())
}

/// Creates secrets or configs, and updates the labels and data of existing ones.
async fn deploy_secrets_or_configs(client: &Client, kind: &str, wanted: &[SecretOrConfigSpec]) -> CommandResult {
    for object in wanted {
        let path = format!("/{kind}s/{}", encode_path_segment(&object.name));
        match client.get_lossless::<SecretOrConfig>(&path).await {
            Ok(present) if present.spec.name == object.name => {
                let same = spec_comparison::without_empty_fields(present.spec_json())
                    == spec_comparison::without_empty_fields(&serde_json::to_value(&object.body)?);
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

async fn deploy_services(client: &Client, flags: &DeployFlags, name: &str, stack: &Stack) -> CommandResult {
    let present = list_objects::fetch_services_by_name(client, name).await?;
    let networks = fetch_network_ids(client).await?;
    for wanted in &stack.services {
        let old = present.get(&wanted.name);
        let mut spec = resolve_spec(client, flags, wanted, old, &[]).await?;
        let auth = if flags.with_registry_auth { registry_credentials(&wanted.image) } else { None };
        if let Some(old) = old {
            let same = spec_comparison::specs_are_equal(
                old.spec_json(),
                &spec_comparison::replace_network_names_with_ids(&spec, &networks),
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
        dependencies::wait_for_dependencies(client, wanted, &stack.services, flags.quiet, flags.timeout).await?;
        deploy_service(client, wanted, old, spec, auth).await?;
    }
    Ok(())
}

/// Returns the stored credentials for the registry of `image`, encoded for a header. Warns if there are none.
pub(super) fn registry_credentials(image: &str) -> Option<String> {
    let auth = pull_push::encoded_registry_credentials(image);
    if auth.is_none() {
        eprintln!("No credentials are stored for the registry of {image}: nodes pull it without");
    }
    auth
}

/// Whether the service `stored` must be updated even though its spec is unchanged. That is the case if its last update
/// was paused or rolled back, or if there are fresh registry credentials to send. New credentials alone do not count
/// for a job, because updating a job runs it again.
pub(super) fn needs_forced_update(stored: &ApiService, has_credentials: bool) -> bool {
    paused_or_rolled_back_message(stored).is_some() || (has_credentials && stored.job_status.is_none())
}

pub(super) async fn deploy_service(
    client: &Client,
    wanted: &StackService,
    old: Option<&DeployedService>,
    spec: Lossless<ServiceSpec>,
    auth: Option<String>,
) -> CommandResult {
    for text in spec.task_template.constraints() {
        if let Err(error) = parse::validate_placement_constraint(text) {
            eprintln!("WARNING: service {}: {error}", wanted.name);
        }
    }
    let headers: Vec<(&str, String)> = auth.into_iter().map(|auth| ("X-Registry-Auth", auth)).collect();
    let reply = match old {
        Some(old) => {
            println!("Updating service {} (id: {})", wanted.name, old.id);
            let sent = update_service_with_retry(client, old, spec, &headers).await;
            with_error_context(sent, || format!("failed to update service {}", wanted.name))?
        }
        None => {
            println!("Creating service {}", wanted.name);
            let sent =
                client.send(Method::POST, "/services/create", &headers, RequestPayload::Json(spec.to_json())).await;
            with_error_context(sent, || format!("failed to create service {}", wanted.name))?
        }
    };
    let bytes = reply.into_body().collect().await.map_err(anyhow::Error::from)?.to_bytes();
    // The service is stored by now, so an unreadable body only costs its warnings.
    let response: ServiceResponse = serde_json::from_slice(&bytes).unwrap_or_default();
    print_warnings(&response.warnings);
    Ok(())
}

/// Updates a service, retrying on version conflicts. Conflicts occur because a rolling update in progress keeps writing
/// its status to the service. Each retry sends the compose file's spec again, which overrides any concurrent change.
async fn update_service_with_retry(
    client: &Client,
    old: &ApiService,
    mut spec: Lossless<ServiceSpec>,
    headers: &[(&str, String)],
) -> CommandResult<HttpResponse> {
    let id = &old.id;
    let mut version = old.meta.version.index.to_string();
    for _ in 1..UPDATE_ATTEMPTS {
        let path = format!("/services/{id}/update{}", build_query_string(&[("version", &version)]));
        match client.send(Method::POST, &path, headers, RequestPayload::Json(spec.to_json())).await {
            Err(CommandError::Api(error)) if error.message.contains(OUT_OF_SEQUENCE) => {
                let present: ApiService = client.get_decoded(&format!("/services/{id}")).await?;
                version = present.meta.version.index.to_string();
                let task = &mut spec.task_template;
                task.force_update = task.force_update.max(present.spec.task_template.force_update);
            }
            other => return other,
        }
    }
    let path = format!("/services/{id}/update{}", build_query_string(&[("version", &version)]));
    client.send(Method::POST, &path, headers, RequestPayload::Json(spec.to_json())).await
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
