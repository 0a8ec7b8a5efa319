//! Handlers for `/networks`, covering both local and swarm networks.

use crate::backend::ApiBackend;
use crate::error::{HandlerResult, json_reply, no_content_response, ok_json};
use crate::extractors::{JsonBody, NameParam, QueryParams};
use crate::json::network::{
    ConnectBody, CreateBody, DisconnectBody, FILTERS, NetworkResponse, PREDEFINED, PRUNE_FILTERS,
};
use crate::json::network_status::network_status;
use crate::route::containers::parse_until_filter;
use crate::version::ApiVersion;
use axum::Extension;
use axum::extract::State;
use axum::response::IntoResponse;
use http::StatusCode;
use serde_json::json;
use skep_manager::ControlApi;
use skep_model::id::NetworkId;
use skep_model::network::{NetworkInfo, NetworkScope};
use skep_model::service::ClusterNetwork;
use skep_model::task::TaskState;
use skep_model::{Error, Result};
use std::net::IpAddr;
use std::sync::Arc;

pub(crate) async fn list(
    State(backend): State<ApiBackend>,
    query: QueryParams,
    Extension(version): Extension<ApiVersion>,
) -> HandlerResult {
    let filters = query.parse_filters(&FILTERS)?;
    let in_use = networks_in_use(&backend);
    let mut chosen = Vec::new();
    for network in all_networks(&backend) {
        if network.matches_filters(&filters, in_use.contains(&network.id))? {
            chosen.push(if version.is_at_least(28) { network.without_containers() } else { network });
        }
    }
    ok_json(&chosen)
}

fn networks_in_use(backend: &ApiBackend) -> Vec<String> {
    let containers = backend.engine.list_containers();
    containers.iter().flat_map(|info| info.endpoints.values().map(|endpoint| endpoint.network_id.to_string())).collect()
}

/// Lists swarm networks, then local ones. A swarm network that also exists on this node is listed once.
fn all_networks(backend: &ApiBackend) -> Vec<NetworkResponse> {
    let is_adopted = |info: &NetworkInfo| info.scope == NetworkScope::Swarm;
    let (adopted, own): (Vec<_>, Vec<_>) = backend.engine.network_list().into_iter().partition(is_adopted);
    let mut networks: Vec<NetworkResponse> = match backend.swarm.manager_handle() {
        Ok(control) => {
            // Node-local networks are listed with the local ones.
            let stored = control.networks().into_iter().filter(|network| !network.node_local);
            stored
                .map(|network| swarm_network_json(&network, adopted.iter().find(|info| info.id == network.id)))
                .collect()
        }
        Err(_) => adopted.iter().map(NetworkResponse::from_local_network).collect(),
    };
    networks.extend(own.iter().map(NetworkResponse::from_local_network));
    networks
}

fn swarm_network_json(stored: &ClusterNetwork, adopted: Option<&NetworkInfo>) -> NetworkResponse {
    adopted.map_or_else(
        || NetworkResponse::from_swarm_network(stored),
        |info| NetworkResponse::from_swarm_and_local_state(stored, info),
    )
}

/// Looks up a swarm network by name or ID. Returns `None` if it does not exist or this node is not a manager.
fn find_swarm_network(backend: &ApiBackend, name: &str) -> Option<Arc<ClusterNetwork>> {
    backend.swarm.manager_handle().ok()?.network(name).ok()
}

/// Inspects a network. A local network takes precedence over a swarm network of the same name, unless `scope` is
/// `swarm`.
pub(crate) async fn inspect(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    query: QueryParams,
    Extension(version): Extension<ApiVersion>,
) -> HandlerResult {
    let has_status = version.is_at_least(52);
    let scope = query.get("scope");
    let known = backend.engine.network_inspect(&name);
    if let Some(info) =
        known.as_ref().ok().filter(|info| info.scope == NetworkScope::Local && matches!(scope, "" | "local"))
    {
        let assigned = info.containers.values().flat_map(|endpoint| [endpoint.ipv4, endpoint.ipv6]).flatten();
        let assigned: Vec<IpAddr> = assigned.map(|address| address.addr()).collect();
        let status = has_status.then(|| network_status(&info.spec.ipam, &assigned));
        return ok_json(&NetworkResponse::from_local_network(info).with_status(status));
    }
    let stored = find_swarm_network(&backend, &name).filter(|_| matches!(scope, "" | "swarm"));
    let network = match (stored, known) {
        (Some(stored), _) => {
            let adopted = backend.engine.network_inspect(stored.id.as_str()).ok();
            let control = backend.swarm.manager_handle()?;
            let status = has_status.then(|| network_status(&stored.spec.ipam, &swarm_addresses(&control, &stored.id)));
            let mut network = swarm_network_json(&stored, adopted.as_ref()).with_status(status);
            if query.get_bool("verbose") {
                network.add_verbose_service_info(&control.services(), &control.tasks(), &control.nodes());
            }
            network
        }
        // Workers know only the swarm networks that their containers use.
        (None, Ok(info))
            if info.scope == NetworkScope::Swarm && scope != "local" && backend.swarm.manager_handle().is_err() =>
        {
            NetworkResponse::from_local_network(&info)
        }
        (None, Ok(_)) => return Err(Error::not_found(format!("network {name} not found")).into()),
        (None, Err(error)) => return Err(error.into()),
    };
    ok_json(&network)
}

/// Lists the addresses of the services, tasks and nodes on a swarm network.
fn swarm_addresses(control: &ControlApi, network: &NetworkId) -> Vec<IpAddr> {
    let mut addresses: Vec<ipnet::IpNet> = Vec::new();
    for service in control.services() {
        addresses
            .extend(service.endpoint.virtual_ips.iter().filter(|vip| vip.network == *network).map(|vip| vip.address));
    }
    for task in control.tasks().iter().filter(|task| task.status.state <= TaskState::Running) {
        let attachments = task.attachments.iter().filter(|attachment| attachment.network == *network);
        addresses.extend(attachments.flat_map(|attachment| &attachment.addresses));
    }
    addresses.extend(control.nodes().iter().filter_map(|node| node.attachments.get(network)));
    addresses.iter().map(ipnet::IpNet::addr).collect()
}

pub(crate) async fn create(State(backend): State<ApiBackend>, JsonBody(body): JsonBody<CreateBody>) -> HandlerResult {
    let says_ipv6 = body.enable_ipv6.is_some();
    let (mut spec, scope) = body.into_model()?;
    if !says_ipv6 && scope == NetworkScope::Local && spec.config_from.is_empty() {
        spec.enable_ipv6 = backend.engine.has_network_ipv6_by_default(&spec);
    }
    // Swarm and local networks have separate namespaces. On a node that can create both, reject a name that would
    // become ambiguous.
    let taken = match scope {
        NetworkScope::Swarm => {
            let is_it = |info: &NetworkInfo| info.scope == NetworkScope::Local && info.spec.name == spec.name;
            backend.engine.network_list().iter().any(is_it)
        }
        NetworkScope::Local => {
            let control = backend.swarm.manager_handle();
            control.is_ok_and(|control| control.networks().iter().any(|network| network.spec.name == spec.name))
        }
    };
    if taken {
        return Err(Error::conflict(format!("network with name {} already exists", spec.name)).into());
    }
    let id = match scope {
        NetworkScope::Swarm => backend.swarm.manager_handle()?.create_network(spec).await?,
        NetworkScope::Local => backend.engine.network_create(spec).await?,
    };
    Ok(json_reply(StatusCode::CREATED, &json!({ "Id": id, "Warning": "" })))
}

pub(crate) async fn remove(State(backend): State<ApiBackend>, NameParam(name): NameParam) -> HandlerResult {
    let predefined = || Error::forbidden(format!("{name} is a pre-defined network and cannot be removed"));
    if PREDEFINED.contains(&name.as_str()) {
        return Err(predefined().into());
    }
    let known = backend.engine.network_inspect(&name);
    if known.as_ref().is_ok_and(|info| info.scope == NetworkScope::Local) {
        backend.engine.network_remove(&name).await?;
        return no_content_response();
    }
    match (backend.swarm.manager_handle(), known) {
        (Ok(control), _) if control.network(&name)?.node_local => return Err(predefined().into()),
        (Ok(control), _) => control.remove_network(&name).await?,
        (Err(_), Err(unknown)) => return Err(unknown.into()),
        // A swarm network, but this node is not a manager.
        (Err(error), Ok(_)) => return Err(error.into()),
    }
    no_content_response()
}

pub(crate) async fn connect(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    JsonBody(body): JsonBody<ConnectBody>,
) -> HandlerResult {
    require_container_name(&body.container)?;
    let config = body.endpoint_config.into_model()?;
    crate::swarm_network_attachment::connect_to_network(&backend, &name, &body.container, config).await?;
    Ok(StatusCode::OK.into_response())
}

pub(crate) async fn disconnect(
    State(backend): State<ApiBackend>,
    NameParam(name): NameParam,
    JsonBody(body): JsonBody<DisconnectBody>,
) -> HandlerResult {
    require_container_name(&body.container)?;
    backend.engine.network_disconnect(&name, &body.container, body.force).await?;
    Ok(StatusCode::OK.into_response())
}

fn require_container_name(name: &str) -> Result<()> {
    if name.is_empty() { Err(Error::invalid("a container is needed")) } else { Ok(()) }
}

pub(crate) async fn prune(State(backend): State<ApiBackend>, query: QueryParams) -> HandlerResult {
    let filters = query.parse_filters(&PRUNE_FILTERS)?;
    let until = parse_until_filter(&filters)?;
    let in_use = networks_in_use(&backend);
    let mut deleted = Vec::new();
    for network in all_networks(&backend) {
        if in_use.contains(&network.id) || !network.is_prune_candidate(&filters, until) {
            continue;
        }
        let removed = match backend.swarm.manager_handle() {
            // The manager rejects the removal if the network is in use on any node.
            Ok(control) if network.is_swarm_scoped() => control.remove_network(&network.id).await,
            Err(_) if network.is_swarm_scoped() => continue,
            _ => backend.engine.network_remove(&network.id).await,
        };
        if removed.is_ok() {
            deleted.push(network.name.clone());
        }
    }
    backend.engine.emit_prune_event("network", 0);
    ok_json(&json!({ "NetworksDeleted": crate::json::none_if_empty_list(deleted) }))
}
