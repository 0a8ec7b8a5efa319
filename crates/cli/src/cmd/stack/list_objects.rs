//! Lists the objects that have a stack's label.

use crate::client::{build_query_string, encode_filters};
use crate::{Client, CommandResult};
use serde::de::DeserializeOwned;
use skep_api_types::Lossless;
use skep_api_types::network::Network;
use skep_api_types::secret::SecretOrConfig;
use skep_api_types::service::Service;
use skep_compose::NAMESPACE_LABEL;
use skep_compose::Stack;
use std::collections::BTreeMap;

/// Lists a stack's objects of one kind (`services`, `tasks`, `networks`, `secrets` or `configs`). Services include
/// their task counts.
///
/// # Errors
/// A filter is malformed, or the daemon returns an error.
pub(super) async fn list_stack_objects<T: DeserializeOwned>(
    client: &Client,
    kind: &str,
    stack: &str,
    filters: &[String],
) -> CommandResult<Vec<T>> {
    let mut filters = filters.to_vec();
    filters.push(format!("label={NAMESPACE_LABEL}={stack}"));
    let status = if kind == "services" { "true" } else { "" };
    client
        .get_decoded(&format!(
            "/{kind}{}",
            build_query_string(&[("status", status), ("filters", &encode_filters(&filters)?)])
        ))
        .await
}

/// A stack's service as the daemon has stored it.
pub(crate) type DeployedService = Lossless<Service>;

/// Lists the deployed service `name`. If that is new, it may be one that is no longer in the files, under another name.
pub(crate) fn predecessors_of<'a>(
    name: &'a str,
    stack: &'a Stack,
    deployed: &'a BTreeMap<String, DeployedService>,
) -> impl Iterator<Item = &'a DeployedService> {
    let is_new = !deployed.contains_key(name);
    let is_left_out = |name: &str| stack.services.iter().all(|service| service.name != name);
    deployed.values().filter(move |old| old.spec.name == name || (is_new && is_left_out(&old.spec.name)))
}

/// Fetches a stack's services, keyed by name. The jobs of `stack run` are left out.
pub(crate) async fn fetch_services_by_name(
    client: &Client,
    stack: &str,
) -> CommandResult<BTreeMap<String, DeployedService>> {
    let mut services = BTreeMap::new();
    for service in list_stack_objects::<DeployedService>(client, "services", stack, &[]).await? {
        let container = service.spec.task_template.container_spec.as_ref();
        if !container.is_some_and(|container| container.labels.contains_key(skep_model::task::ONE_OFF_LABEL)) {
            services.insert(service.spec.name.clone(), service);
        }
    }
    Ok(services)
}

/// Fetches the IDs of a stack's `services`, `networks`, `secrets` or `configs`, keyed by name.
pub(crate) async fn fetch_ids_by_name(
    client: &Client,
    kind: &str,
    stack: &str,
) -> CommandResult<BTreeMap<String, String>> {
    Ok(match kind {
        "services" => {
            let services: Vec<Service> = list_stack_objects(client, kind, stack, &[]).await?;
            services.into_iter().map(|service| (service.spec.name, service.id)).collect()
        }
        "networks" => {
            let networks: Vec<Network> = list_stack_objects(client, kind, stack, &[]).await?;
            networks.into_iter().map(|network| (network.name, network.id)).collect()
        }
        _ => {
            let objects: Vec<SecretOrConfig> = list_stack_objects(client, kind, stack, &[]).await?;
            objects.into_iter().map(|object| (object.spec.name, object.id)).collect()
        }
    })
}
