//! Derives the routing table of a node's HTTPS proxy from the services that have HTTPS routes.

use crate::labels;
use crate::store::Store;
use skep_model::cluster::SecretBytes;
use skep_model::https::{
    ACCOUNT_SECRET, PEER_SECRET, ProxyTable, ROUTES_LABEL, Route, SECRET_LABEL, Site, SiteTask, THUMBPRINT_LABEL,
    certificate_secret,
};
use skep_model::level::Level;
use skep_model::node::Node;
use skep_model::service::Service;
use skep_model::task::Task;

/// Whether a service has HTTPS routes. Labels stored by an older manager were never validated and are ignored.
pub(crate) fn has_routes(service: &Service) -> bool {
    service.level >= Level::INVENTORIES
        && !service.pending_delete
        && labels::get(&service.spec.labels, ROUTES_LABEL).is_some()
}

pub fn routes(service: &Service) -> Vec<Route> {
    if has_routes(service) { Route::of_labels(&service.spec.labels).unwrap_or_default() } else { Vec::new() }
}

/// Builds the routing table of the HTTPS proxy on `node`. Its backends are the tasks for which `takes_requests` returns
/// true.
pub(crate) fn table(store: &Store, node: &Node, takes_requests: impl Fn(&Task) -> bool) -> ProxyTable {
    let mut table = ProxyTable::default();
    // The managers create this secret as soon as any service has routes.
    let Some(peer) = store.secret_by_name(PEER_SECRET) else { return table };
    for service in store.services().filter(|service| has_routes(service)) {
        let given = &service.spec.labels;
        let Ok((body_bytes_max, timeout)) = labels::https_limits(given) else { continue };
        let tasks = store.tasks_of_service(service.id.as_str()).filter(|task| takes_requests(task));
        let tasks: Vec<SiteTask> = tasks.filter_map(|task| proxy_backend(store, node, task)).collect();
        let own = labels::get(given, SECRET_LABEL).and_then(|name| labels::secret(store, given, name));
        for route in routes(service) {
            let by_acme = store.secret_by_name(&certificate_secret(&route.host)).map(|secret| &**secret);
            if let Some(secret) = own.or_else(|| by_acme.filter(|_| !table.certificates.contains_key(&route.host))) {
                table.certificates.insert(route.host.clone(), SecretBytes(secret.spec.data.clone()));
            }
            let by_source = service.spec.has_affinity();
            table.sites.push(Site {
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

fn proxy_backend(store: &Store, own: &Node, task: &Task) -> Option<SiteTask> {
    let mut entry = SiteTask { task: task.id.clone(), ..SiteTask::default() };
    if task.node_id == own.id {
        entry.container = Some(task.status.container.as_ref()?.container_id.clone());
    } else {
        entry.address = Some(store.node(task.node_id.as_str())?.data_path_address.parse().ok()?);
    }
    Some(entry)
}
