//! `stack deploy`: creates missing objects, updates changed ones and leaves the rest alone.

use super::objects::StoredService;
use super::resolve::{network_ids, resolve_spec};
use super::{compare, converge, dependencies, diff, files, objects, remove, validate_stack_name, volume_conflicts};
use crate::cell::text;
use crate::client::{Payload, encode_segment, query};
use crate::cmd::conflict_retry::OUT_OF_SEQUENCE;
use crate::cmd::service::progress::stopped_update_message;
use crate::cmd::{print_warnings, registry};
use crate::flags::stack::Deploy;
use crate::{Client, Failure, Outcome, parse};
use anyhow::anyhow;
use http_body_util::BodyExt;
use hyper::Method;
use serde_json::Value;
use skep_api_types::network::Network;
use skep_api_types::secret::SecretOrConfig;
use skep_api_types::service::{Service as ApiService, ServiceResponse};
use skep_compose::{FileObject, Service, Stack};

type HttpResponse = hyper::Response<hyper::body::Incoming>;

/// Maximum number of attempts to update a service that is being changed concurrently.
const UPDATE_ATTEMPTS: usize = 10;
/// The predefined networks that exist on every node.
const NODE_LOCAL: [&str; 4] = ["bridge", "default", "host", "none"];

pub(super) async fn deploy(client: &Client, flags: &Deploy) -> Outcome {
    let name = validate_stack_name(&flags.stack)?;
    if !matches!(flags.resolve_image.as_str(), "always" | "changed" | "never") {
        return Err(anyhow!("Invalid option {} for flag --resolve-image", flags.resolve_image).into());
    }
    let stack = files::load(&flags.files, true)?.to_stack(name, &files::LocalFiles).map_err(anyhow::Error::from)?;
    if flags.diff {
        check_external(client, &stack).await?;
        return diff::print_diff(client, flags, name, &stack).await;
    }
    volume_conflicts::check_compose_project(client, name, &stack).await?;
    if flags.prune {
        prune(client, name, &stack).await?;
    } else {
        volume_conflicts::check_renamed_services(client, name, &stack).await?;
    }
    check_external(client, &stack).await?;
    create_networks(client, name, &stack).await?;
    deploy_file_objects(client, "secret", &stack.secrets).await?;
    deploy_file_objects(client, "config", &stack.configs).await?;
    deploy_services(client, flags, name, &stack).await?;
    if flags.detach { Ok(()) } else { converge::stack(client, name, &stack.services, flags.quiet).await }
}

async fn prune(client: &Client, name: &str, stack: &Stack) -> Outcome {
    let mut old = objects::ids_by_name(client, "services", name).await?;
    old.retain(|name, _| !stack.services.iter().any(|service| service.name == *name));
    if remove::remove_all(client, "service", &old).await {
        return Err(anyhow!("failed to prune the stack's services").into());
    }
    Ok(())
}

async fn check_external(client: &Client, stack: &Stack) -> Outcome {
    for network in stack.external_networks.iter().filter(|name| !NODE_LOCAL.contains(&name.as_str())) {
        let scope = match client.get_as::<Network>(&format!("/networks/{}", encode_segment(network))).await {
            Ok(found) => found.scope,
            Err(Failure::Api(error)) if error.status == 404 => {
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

async fn create_networks(client: &Client, name: &str, stack: &Stack) -> Outcome {
    let present = objects::ids_by_name(client, "networks", name).await?;
    for (network, body) in stack.networks.iter().filter(|(network, _)| !present.contains_key(network)) {
        println!("Creating network {network}");
        let mut body = body.clone();
        body["Name"] = network.clone().into();
        let made = client.post("/networks/create", body).await;
        with_error_context(made, || format!("failed to create network {network}"))?;
    }
    Ok(())
}

/// Creates secrets or configs, and updates the labels and data of existing ones.
async fn deploy_file_objects(client: &Client, kind: &str, wanted: &[FileObject]) -> Outcome {
    for object in wanted {
        let path = format!("/{kind}s/{}", encode_segment(&object.name));
        match client.get_with_json::<SecretOrConfig>(&path).await {
            Ok(present) if present.spec.name == object.name => {
                let same =
                    compare::without_empty_fields(present.spec_json()) == compare::without_empty_fields(&object.body);
                // Always send secrets, because only the daemon can compare their data. If it differs, the services that
                // use the secret are restarted.
                if kind == "secret" || !same {
                    if !same && kind == "config" {
                        println!("Updating config {}", object.name);
                    }
                    let version = present.meta.version.index.to_string();
                    let id = &present.id;
                    let path = format!("/{kind}s/{id}/update{}", query(&[("version", &version)]));
                    let updated = client.post(&path, object.body.clone()).await;
                    with_error_context(updated, || format!("failed to update {kind} {}", object.name))?;
                }
                continue;
            }
            // The name only matched a prefix of another object's ID.
            Ok(_) => {}
            Err(Failure::Api(error)) if error.status == 404 => {}
            Err(failure) => return Err(failure),
        }
        println!("Creating {kind} {}", object.name);
        let made = client.post(&format!("/{kind}s/create"), object.body.clone()).await;
        with_error_context(made, || format!("failed to create {kind} {}", object.name))?;
    }
    Ok(())
}

async fn deploy_services(client: &Client, flags: &Deploy, name: &str, stack: &Stack) -> Outcome {
    let present = objects::services_by_name(client, name).await?;
    let networks = network_ids(client).await?;
    for wanted in &stack.services {
        let old = present.get(&wanted.name);
        let spec = resolve_spec(client, flags, wanted, old, &[]).await?;
        let auth = if flags.with_registry_auth { registry::credentials(&wanted.image) } else { None };
        if flags.with_registry_auth && auth.is_none() {
            eprintln!("No credentials are stored for the registry of {}: nodes pull it without", wanted.image);
        }
        if let Some(old) = old {
            let same = compare::specs_are_equal(old.spec_json(), &compare::with_network_ids(&spec, &networks));
            if same
                && !needs_forced_update(old, auth.is_some())
                && super::resolve::find_rebuilt_image(client, flags, old, &spec).await?.is_none()
            {
                println!("Service {} (id: {}) is up to date", wanted.name, old.id);
                continue;
            }
        }
        dependencies::wait(client, wanted, &stack.services, flags.quiet).await?;
        deploy_service(client, wanted, old, spec, auth).await?;
    }
    Ok(())
}

/// Whether a service must be updated even though its spec is unchanged. This is needed to resume a paused or
/// rolled-back update, or to send fresh registry credentials. Credentials alone never cause a job to be updated,
/// because that would run it again.
fn needs_forced_update(stored: &ApiService, has_credentials: bool) -> bool {
    stopped_update_message(stored).is_some() || (has_credentials && stored.job_status.is_none())
}

async fn deploy_service(
    client: &Client,
    wanted: &Service,
    old: Option<&StoredService>,
    spec: Value,
    auth: Option<String>,
) -> Outcome {
    for text in spec["TaskTemplate"]["Placement"]["Constraints"].as_array().into_iter().flatten().map(text) {
        if let Err(error) = parse::check_constraint(&text) {
            eprintln!("WARNING: service {}: {error}", wanted.name);
        }
    }
    let headers: Vec<(&str, String)> = auth.into_iter().map(|auth| ("X-Registry-Auth", auth)).collect();
    let reply = match old {
        Some(old) => {
            println!("Updating service {} (id: {})", wanted.name, old.id);
            let sent = update(client, old, spec, &headers).await;
            with_error_context(sent, || format!("failed to update service {}", wanted.name))?
        }
        None => {
            println!("Creating service {}", wanted.name);
            let sent = client.send(Method::POST, "/services/create", &headers, Payload::Json(spec)).await;
            with_error_context(sent, || format!("failed to create service {}", wanted.name))?
        }
    };
    let bytes = reply.into_body().collect().await.map_err(anyhow::Error::from)?.to_bytes();
    // The service is stored by now, so an unreadable body only costs its warnings.
    let response: ServiceResponse = serde_json::from_slice(&bytes).unwrap_or_default();
    print_warnings(&response.warnings);
    Ok(())
}

/// Updates a service, retrying on version conflicts. These occur because a rolling update writes its progress to the
/// service. Each retry sends the compose file's spec again, which overrides any concurrent change.
async fn update(
    client: &Client,
    old: &ApiService,
    mut spec: Value,
    headers: &[(&str, String)],
) -> Outcome<HttpResponse> {
    let id = &old.id;
    let mut version = old.meta.version.index.to_string();
    for _ in 1..UPDATE_ATTEMPTS {
        let path = format!("/services/{id}/update{}", query(&[("version", &version)]));
        match client.send(Method::POST, &path, headers, Payload::Json(spec.clone())).await {
            Err(Failure::Api(error)) if error.message.contains(OUT_OF_SEQUENCE) => {
                let present: ApiService = client.get_as(&format!("/services/{id}")).await?;
                version = present.meta.version.index.to_string();
                spec["TaskTemplate"]["ForceUpdate"] = present.spec.task_template.force_update.into();
            }
            other => return other,
        }
    }
    let path = format!("/services/{id}/update{}", query(&[("version", &version)]));
    client.send(Method::POST, &path, headers, Payload::Json(spec)).await
}

/// Prefixes a daemon error with the text that `doing` returns, which describes the failed operation.
fn with_error_context<T>(result: Outcome<T>, doing: impl FnOnce() -> String) -> Outcome<T> {
    result.map_err(|failure| match failure {
        Failure::Api(error) => Failure::Other(anyhow::Error::from(error).context(doing())),
        other => other,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::ApiError;
    use crate::response::typed;
    use serde_json::json;

    #[test]
    fn a_refusal_says_what_was_being_done() {
        let refused: Outcome = Err(ApiError { status: 400, message: "no".into() }.into());
        let said = with_error_context(refused, || "failed to create service a".into()).unwrap_err().to_string();
        assert_eq!(said, "failed to create service a: Error response from daemon: no");
    }

    #[test]
    fn an_unchanged_service_is_sent_for_a_stopped_update_or_credentials() {
        let update = |state: &str| typed::<ApiService>(json!({"UpdateStatus": {"State": state}}));
        assert!(
            needs_forced_update(&update("paused"), false) && needs_forced_update(&update("rollback_completed"), false)
        );
        assert!(!needs_forced_update(&update("completed"), false) && needs_forced_update(&update("completed"), true));
        assert!(!needs_forced_update(&typed(json!({"JobStatus": {}})), true));
    }
}
