//! Derives the routing table of a node's HTTPS proxy from the services that have HTTPS routes.

use crate::autoscaling::active_policy;
use crate::labels;
use crate::labels::forks::wake_order;
use crate::labels::proxy::{default_certificate, is_ingress_node, trusted_fronts};
use crate::labels::references::{find_referenced_config, find_referenced_secret, find_referenced_service};
use crate::labels::routes::{AuthEndpoint, parse_route, parse_routes};
use crate::node_link::link_address;
use crate::store::Store;
use skep_model::cluster::SecretBytes;
use skep_model::feature_level::FeatureLevel;
use skep_model::https_routing::{
    ACCOUNT_SECRET, HttpsRoute, PEER_SECRET, ProxyRoutingTable, ROUTES_LABEL, RouteBackend, RouteWithBackends,
    THUMBPRINT_LABEL, certificate_secret_name, challenge_secret_name,
};
use skep_model::node::{Node, NodeState};
use skep_model::route_labels::CertificateSource;
use skep_model::route_settings::{ForwardAuth, HeaderRule, RouteSettings};
use skep_model::secret::Secret;
use skep_model::service::Service;
use skep_model::task::{Task, TaskState};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Whether a service has HTTPS routes. Route labels do not count if they were stored by a manager of an older skep
/// version, which did not validate them.
pub(crate) fn has_https_routes(service: &Service) -> bool {
    service.level >= FeatureLevel::INVENTORIES
        && !service.pending_delete
        && labels::service::non_empty_label(&service.spec.labels, ROUTES_LABEL).is_some()
}

/// Whether a task of `service` on `node` would miss the requests of its routes, because the node's proxy cannot start.
pub(crate) fn is_unreachable_on_node(service: &Service, node: &Node) -> bool {
    node.description.is_proxy_blocked && has_https_routes(service)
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
    let builder = SiteBuilder { store, node, takes_requests };
    let mut table = ProxyRoutingTable { is_relay: !is_ingress_node(store, node), ..ProxyRoutingTable::default() };
    let mut auth_sites = BTreeMap::new();
    for service in store.services().filter(|service| has_https_routes(service)) {
        let labels = &service.spec.labels;
        let scaling = active_policy(service);
        let sleeps_with_fork = wake_order(&service.spec).is_some();
        for (route, mut parsed) in parse_routes(labels, service_https_routes(service)) {
            if let Some(endpoint) = parsed.auth_endpoint {
                let site = builder.auth_site(service, endpoint, parsed.timeout);
                let headers = std::mem::take(&mut parsed.auth_headers);
                let host = site.route.host.clone();
                let target = endpoint.target.to_owned();
                parsed.settings.forward_auth = Some(ForwardAuth { host: host.clone(), target, headers });
                auth_sites.entry(host).or_insert(site);
            }
            if !table.is_relay {
                add_certificates(store, service, &route, &mut table);
                parsed.settings.basic_auth =
                    parsed.basic_auth_secret.map(|name| secret_content(find_referenced_secret(store, service, name)));
            }
            parsed.settings.is_in_fork = store.fork_of(labels).is_some();
            if let Some(page) = parsed.error_page_config.and_then(|name| find_referenced_config(store, service, name)) {
                parsed.settings.error_page = String::from_utf8_lossy(&page.spec.data).into_owned();
            }
            table.sites.push(RouteWithBackends {
                service: service.spec.name.clone(),
                service_id: service.id.clone(),
                tasks: builder.backends(service, &route),
                route,
                by_source: service.spec.has_session_affinity(),
                body_bytes_max: parsed.body_bytes_max,
                timeout: parsed.timeout,
                settings: parsed.settings,
                is_watched: service.active_request_watch().is_some(),
                is_autoscaled: sleeps_with_fork || scaling.is_some(),
                starts_on_demand: sleeps_with_fork || scaling.is_some_and(|policy| policy.min == 0),
            });
        }
    }
    table.sites.extend(auth_sites.into_values());
    if table.is_relay {
        // A task counts from its assignment, so that the proxy is listening before the first request comes.
        let own = store.tasks_of_node(node.id.as_str()).filter(|task| is_assigned_and_not_ended(task));
        let services: BTreeSet<_> = own.map(|task| &task.service_id).collect();
        if !table.sites.iter().any(|site| services.contains(&site.service_id)) {
            return ProxyRoutingTable::default();
        }
        // The other routes stay, so that a path is matched as on the ingress node. Their headers may hold tokens.
        let others = table.sites.iter_mut().filter(|site| !services.contains(&site.service_id));
        others.for_each(|site| site.settings.request_headers.clear());
    }
    if table.sites.is_empty() {
        return ProxyRoutingTable::default();
    }
    // The managers create this secret within moments. Until then, the agents keep their previous table. A table
    // without routes would make them close the ports.
    table.peer = secret_content(store.secret_by_name(PEER_SECRET).map(|peer| &**peer));
    if !table.is_relay {
        let thumbprint =
            store.secret_by_name(ACCOUNT_SECRET).and_then(|account| account.spec.labels.get(THUMBPRINT_LABEL));
        table.thumbprint = thumbprint.cloned().unwrap_or_default();
        table.default_certificate = secret_content(default_certificate(store));
        table.fronts = trusted_fronts(store);
    }
    table
}

fn secret_content(secret: Option<&Secret>) -> SecretBytes {
    SecretBytes(secret.map(|secret| secret.spec.data.clone()).unwrap_or_default())
}

/// Adds the certificate of the route's host. A user's own one wins over one from ACME, whichever route names it.
fn add_certificates(store: &Store, service: &Service, route: &HttpsRoute, table: &mut ProxyRoutingTable) {
    let host = &route.host;
    let internal = |name: String| store.secret_by_name(&name).map(|secret| SecretBytes(secret.spec.data.clone()));
    match CertificateSource::of_route(&service.spec.labels, route) {
        CertificateSource::Secret(name) => {
            if let Some(own) = find_referenced_secret(store, service, name) {
                table.certificates.insert(host.clone(), secret_content(Some(own)));
            }
        }
        CertificateSource::Acme(_) => {
            if let Some(issued) = internal(certificate_secret_name(host)) {
                table.certificates.entry(host.clone()).or_insert(issued);
            }
            table.challenge_certificates.extend(internal(challenge_secret_name(host)).map(|pem| (host.clone(), pem)));
        }
        CertificateSource::None => {}
    }
}

/// Finds the backends of routes, as one node sees them.
struct SiteBuilder<'a, F> {
    store: &'a Store,
    node: &'a Node,
    takes_requests: F,
}

impl<F: Fn(&Task) -> bool> SiteBuilder<'_, F> {
    fn backends(&self, service: &Service, route: &HttpsRoute) -> Vec<RouteBackend> {
        let Self { store, node, takes_requests } = self;
        let mut tasks: Vec<_> =
            store.tasks_of_service(service.id.as_str()).filter(|task| takes_requests(task)).collect();
        if tasks.is_empty() {
            // Tasks on nodes that are down are the last resort, since the proxy probes a node only while it uses it.
            let may_serve = |task: &&Arc<Task>| {
                task.status.state == TaskState::Running && task.should_run() && !task.status.draining
            };
            tasks = store.tasks_of_service(service.id.as_str()).filter(may_serve).collect();
        }
        tasks.iter().filter_map(|task| task_to_proxy_backend(store, node, service, route, task)).collect()
    }

    /// Builds the internal route to the authentication service that `user` names. It has no backends if that service is
    /// missing, so that no request passes.
    fn auth_site(&self, user: &Service, endpoint: AuthEndpoint<'_>, timeout: Duration) -> RouteWithBackends {
        let AuthEndpoint { service: name, port, .. } = endpoint;
        // No user's route has an underscore in its host.
        let host = format!("_auth.{port}.{name}.{}", user.id).to_ascii_lowercase();
        let route = HttpsRoute { host, path: String::new(), port };
        let service = find_referenced_service(self.store, user, name);
        let scaling = service.and_then(active_policy);
        let request_headers = vec![HeaderRule { name: "Host".into(), value: format!("{name}:{port}") }];
        RouteWithBackends {
            service: service.map_or(name, |service| &service.spec.name).to_owned(),
            service_id: service.map(|service| service.id.clone()).unwrap_or_default(),
            tasks: service.map(|service| self.backends(service, &route)).unwrap_or_default(),
            route,
            timeout,
            settings: RouteSettings { is_internal: true, request_headers, ..RouteSettings::default() },
            is_autoscaled: scaling.is_some(),
            starts_on_demand: scaling.is_some_and(|policy| policy.min == 0),
            ..RouteWithBackends::default()
        }
    }
}

/// What keeps the routes of a service from being served, apart from its own tasks.
#[derive(Debug, Default)]
pub struct RouteProblems {
    pub failures: BTreeSet<String>,
    /// The routes that the user has closed on purpose.
    pub in_maintenance: BTreeSet<String>,
}

pub fn route_problems(store: &Store, service: &Service) -> RouteProblems {
    let labels = &service.spec.labels;
    let mut problems = RouteProblems::default();
    for route in service_https_routes(service) {
        let place = format!("{}{}", route.host, route.path);
        let parsed = match parse_route(labels, &route) {
            Ok(parsed) => parsed,
            Err(reason) => {
                problems.failures.insert(format!("{place} is not served: {reason}"));
                continue;
            }
        };
        if parsed.settings.maintenance {
            problems.in_maintenance.insert(format!("{place} responds with 503, because https-maintenance is set"));
        }
        if let Some(AuthEndpoint { service: name, .. }) = parsed.auth_endpoint
            && find_referenced_service(store, service, name).is_none()
        {
            let scope = match store.service_by_name(name) {
                Some(_) => {
                    " of the stack that it was set for; an administrator can remove the setting and set it again"
                }
                None => "",
            };
            problems.failures.insert(format!(
                "{place} responds with 503: https-forward-auth names {name}, which is no service{scope}"
            ));
        }
        // A new leader has heard from no node yet, while their proxies go on serving.
        if !store.nodes().any(|node| node.status.state != NodeState::Down && is_ingress_node(store, node)) {
            problems
                .failures
                .insert("no route is served: no ready node satisfies the swarm's https-ingress".to_owned());
        }
    }
    problems
}

/// Whether the task has been assigned to a node and is not known to have ended.
fn is_assigned_and_not_ended(task: &Task) -> bool {
    task.status.state >= TaskState::Assigned && !task.status.state.is_terminal()
}

fn task_to_proxy_backend(
    store: &Store,
    own: &Node,
    service: &Service,
    route: &HttpsRoute,
    task: &Task,
) -> Option<RouteBackend> {
    let mut entry = RouteBackend { task: task.id.clone(), ..RouteBackend::default() };
    if task.node_id == own.id {
        entry.container = Some(task.status.container.as_ref()?.container_id.clone());
        entry.port = port_of_outdated_task(service, route, task).filter(|port| *port != route.port);
    } else {
        let node = store.node(task.node_id.as_str())?;
        let direct = node.data_path_address.parse().ok()?;
        let linked = link_address(store, own).and_then(|_| link_address(store, node));
        // Behind NAT, a router or another node may respond at the node's address.
        let is_certain = node.description.addresses.contains(&direct) && !own.description.addresses.contains(&direct);
        (entry.address, entry.fallback_address) =
            if is_certain || linked.is_none() { (Some(direct), linked) } else { (linked, Some(direct)) };
    }
    Some(entry)
}

/// Returns the port that `route` had for a task that an update or a rollback has yet to replace. The route's present
/// port is that of the new tasks.
fn port_of_outdated_task(service: &Service, route: &HttpsRoute, task: &Task) -> Option<u16> {
    let wanted = &service.spec.task;
    if task.spec.container == wanted.container && task.spec.force_update == wanted.force_update {
        return None;
    }
    // A task has the labels from its creation, and the port may have been corrected since then.
    let previous = service.previous_spec.as_deref().filter(|previous| previous.task == *task.spec);
    let labels = previous.map_or(&*task.service_labels, |previous| &previous.labels);
    // Version 0.1 did not validate the label.
    let routes = HttpsRoute::from_labels(labels).ok()?;
    routes.into_iter().find(|old| old.host == route.host && old.path == route.path).map(|old| old.port)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{TestCluster, replicated_spec};

    #[test]
    fn a_changed_port_applies_only_to_the_tasks_that_stay_or_are_new() {
        let mut world = TestCluster::with_current_version_nodes(1);
        let mut spec = replicated_spec("web", 1);
        spec.labels.insert(ROUTES_LABEL.into(), "a.test:3000".into());
        let id = world.create_service(spec);
        world.run_until_idle();
        let first = world.running_tasks(&id).remove(0);
        let port_after = |world: &mut TestCluster, routes: &str, replaces_tasks: bool| {
            world.update_service(&id, |spec| {
                spec.labels.insert(ROUTES_LABEL.into(), routes.into());
                spec.task.force_update += u64::from(replaces_tasks);
            });
            let service = world.store.service(id.as_str()).unwrap();
            let route = service_https_routes(service).pop().unwrap();
            port_of_outdated_task(service, &route, &first).unwrap_or(route.port)
        };
        assert_eq!(port_after(&mut world, "a.test:8000", false), 8000);
        assert_eq!(port_after(&mut world, "a.test:9000", true), 8000);
        assert_eq!(port_after(&mut world, "a.test:9000,a.test/api:7000", false), 7000);
    }
}
