//! Derives the routing table of a node's HTTPS proxy from the services that have HTTPS routes.

use crate::service_label_parsing;
use crate::store::Store;
use skep_model::cluster::SecretBytes;
use skep_model::feature_level::FeatureLevel;
use skep_model::https_routing::{
    ACCOUNT_SECRET, HttpsRoute, PEER_SECRET, ProxyRoutingTable, ROUTES_LABEL, RouteBackend, RouteWithBackends,
    SECRET_LABEL, THUMBPRINT_LABEL, certificate_secret_name,
};
use skep_model::node::Node;
use skep_model::service::Service;
use skep_model::task::Task;

/// Whether a service has HTTPS routes. Labels stored by an older manager were never validated and are ignored.
pub(crate) fn has_https_routes(service: &Service) -> bool {
    service.level >= FeatureLevel::INVENTORIES
        && !service.pending_delete
        && service_label_parsing::non_empty_label(&service.spec.labels, ROUTES_LABEL).is_some()
}

pub fn service_https_routes(service: &Service) -> Vec<HttpsRoute> {
    if has_https_routes(service) {
        HttpsRoute::from_labels(&service.spec.labels).unwrap_or_default()
    } else {
        Vec::new()
    }
}

/// Builds the routing table of the HTTPS proxy on `node`. Its backends are the tasks for which `takes_requests` returns
/// true.
pub(crate) fn build_proxy_table(
    store: &Store,
    node: &Node,
    takes_requests: impl Fn(&Task) -> bool,
) -> ProxyRoutingTable {
    let mut table = ProxyRoutingTable::default();
    // The managers create this secret as soon as any service has routes.
    let Some(peer) = store.secret_by_name(PEER_SECRET) else { return table };
    for service in store.services().filter(|service| has_https_routes(service)) {
        let given = &service.spec.labels;
        let Ok((body_bytes_max, timeout)) = service_label_parsing::parse_https_limits(given) else { continue };
        let tasks = store.tasks_of_service(service.id.as_str()).filter(|task| takes_requests(task));
        let tasks: Vec<RouteBackend> = tasks.filter_map(|task| task_to_proxy_backend(store, node, task)).collect();
        let own = service_label_parsing::non_empty_label(given, SECRET_LABEL)
            .and_then(|name| service_label_parsing::find_referenced_secret(store, given, name));
        for route in service_https_routes(service) {
            let by_acme = store.secret_by_name(&certificate_secret_name(&route.host)).map(|secret| &**secret);
            if let Some(secret) = own.or_else(|| by_acme.filter(|_| !table.certificates.contains_key(&route.host))) {
                table.certificates.insert(route.host.clone(), SecretBytes(secret.spec.data.clone()));
            }
            let by_source = service.spec.has_session_affinity();
            table.sites.push(RouteWithBackends {
                service: service.spec.name.clone(),
                route,
                by_source,
                body_bytes_max,
                timeout,
                tasks: tasks.clone(),
            });
        }
    }
    if !table.sites.is_empty() {
        table.peer = SecretBytes(peer.spec.data.clone());
        let thumbprint =
            store.secret_by_name(ACCOUNT_SECRET).and_then(|account| account.spec.labels.get(THUMBPRINT_LABEL));
        table.thumbprint = thumbprint.cloned().unwrap_or_default();
    }
    table
}

fn task_to_proxy_backend(store: &Store, own: &Node, task: &Task) -> Option<RouteBackend> {
    let mut entry = RouteBackend { task: task.id.clone(), ..RouteBackend::default() };
    if task.node_id == own.id {
        entry.container = Some(task.status.container.as_ref()?.container_id.clone());
    } else {
        entry.address = Some(store.node(task.node_id.as_str())?.data_path_address.parse().ok()?);
    }
    Some(entry)
}
