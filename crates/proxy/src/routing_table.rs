//! The proxy's routing table: routes, certificates and backends, indexed for lookup by requests.

use crate::access_log::writer::AccessLogs;
use crate::backend::{Backend, BackendAddress, BackendTls};
use crate::certificates::{Certificates, SharedConfigs};
use crate::path_routing::{self, RouteError};
use crate::request_counters::RequestCounters;
use crate::route_entry::{RouteEntry, RouteTask};
use crate::route_policy::RoutePolicy;
use crate::sticky_cookie;
use crate::task_exit_watcher::TaskProcessExitWatcher;
use crate::task_use::{TaskUse, TasksInUse};
use ipnet::IpNet;
use rustls::ServerConfig;
use skep_model::Result;
use skep_model::https_routing::{
    HTTPS_PORT, PEER_NAME, ProxyRoutingTable, RouteBackend, RouteWithBackends, covering_wildcard,
    normalise_percent_encoding,
};
use skep_model::route_settings::{PlainHttp, TaskProtocol};
use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::{Arc, Weak};

pub(crate) struct RoutingTable {
    /// The routes of each host, longest path first.
    routes: HashMap<String, Vec<RouteEntry>>,
    certificates: Certificates,
    backends: Backends,
    pub(crate) thumbprint: String,
    pub(crate) fronts: Vec<IpNet>,
    /// Whether this proxy serves only other proxies.
    pub(crate) is_relay: bool,
    /// Request counters by service name.
    pub(crate) counts: BTreeMap<String, Arc<RequestCounters>>,
}

/// The backends of all routes. Routes with the same backend share its connections.
#[derive(Default)]
struct Backends {
    /// By address, and by the server name if the backend speaks TLS.
    all: BTreeMap<(BackendAddress, Option<String>), Arc<Backend>>,
    /// Marks the tasks of `all` as in use.
    task_uses: Vec<Arc<TaskUse>>,
}

impl RoutingTable {
    /// Builds a table, reusing the connections, TLS sessions and accepted passwords of the previous table `before`.
    pub(crate) fn new(
        given: ProxyRoutingTable,
        before: Option<&Self>,
        in_use: &TasksInUse,
        logs: &AccessLogs,
    ) -> Result<Self> {
        let certificates = Certificates::new(&given, before.map(|before| &before.certificates))?;
        let tls = &certificates.shared;
        let reusable = before.filter(|before| Arc::ptr_eq(&before.certificates.shared, tls)).map(|it| &it.backends);
        let mut routes = HashMap::<String, Vec<RouteEntry>>::new();
        let mut backends = Backends::default();
        let mut counts = BTreeMap::<String, Arc<RequestCounters>>::new();
        for mut site in given.sites {
            // A version 0.3 manager sends the path without normalizing it.
            site.route.path = normalise_percent_encoding(&site.route.path).into_owned();
            let tasks = std::mem::take(&mut site.tasks);
            let mut previous = before.and_then(|before| before.routes.get(&site.route.host)).into_iter().flatten();
            let policy = match previous.find(|previous| previous.site == site) {
                Some(unchanged) => unchanged.policy.clone(),
                None => Arc::new(build_policy(&site, logs)),
            };
            let counted = || {
                let known = before.and_then(|before| before.counts.get(&site.service).cloned());
                let known = known.filter(|known| known.service_id == site.service_id.as_str());
                known.unwrap_or_else(|| {
                    Arc::new(RequestCounters::new(site.service.clone(), site.service_id.to_string()))
                })
            };
            let counts = counts.entry(site.service.clone()).or_insert_with(counted).clone();
            let tasks = tasks.iter().filter_map(|task| {
                let backend = backends.add(&site, task, reusable, tls, in_use)?;
                Some(RouteTask { backend, sticky_key: sticky_cookie::task_key(&task.task) })
            });
            let tasks = tasks.collect();
            routes.entry(site.route.host.clone()).or_default().push(RouteEntry::new(site, policy, counts, tasks));
        }
        routes.values_mut().for_each(|routes| routes.sort_by_key(|routed| usize::MAX - routed.site.route.path.len()));
        let ProxyRoutingTable { thumbprint, fronts, is_relay, .. } = given;
        Ok(Self { routes, certificates, backends, thumbprint, fronts, is_relay, counts })
    }

    /// Returns the TLS configuration for an SNI server name, which is empty if the client sent none. Returns `None` if
    /// this proxy serves no clients.
    pub(crate) fn tls_config_for_host(&self, name: &str, is_challenge: bool) -> Option<Arc<ServerConfig>> {
        let is_routed = name.is_empty() || self.routes_for_host(name).next().is_some();
        (!self.is_relay || name == PEER_NAME).then(|| self.certificates.choose(name, is_challenge, is_routed))
    }

    pub(crate) fn close_stale_connections(&self) {
        for backend in self.backends.all.values() {
            backend.close_stale_connections();
        }
    }

    /// Whether a route has exactly this host name.
    pub(crate) fn has_host(&self, host: &str) -> bool {
        self.routes.contains_key(host)
    }

    /// Whether a plain request for `host` is redirected even if no route has its path.
    pub(crate) fn redirects_to_https(&self, host: &str) -> bool {
        self.routes_for_host(host).flatten().any(|route| route.policy.plain == PlainHttp::Redirect)
    }

    /// Returns the routes of the name itself, and then those of the wildcard that covers it.
    fn routes_for_host<'a>(&'a self, host: &str) -> impl Iterator<Item = &'a Vec<RouteEntry>> {
        let wildcard = std::iter::once_with(|| self.routes.get(&covering_wildcard(host)?));
        self.routes.get(host).into_iter().chain(wildcard.flatten())
    }

    /// Returns the route of a request and the path to send to its task.
    pub(crate) fn find_route<'p>(&self, host: &str, path: &'p str) -> Result<(&RouteEntry, Cow<'p, str>), RouteError> {
        for routes in self.routes_for_host(host) {
            let found = match path_routing::resolve_route(&routes.iter().map(|routed| &routed.site.route), path) {
                Ok((chosen, sent)) => Some((&routes[chosen], sent)),
                Err(RouteError::NoRoute) => None,
                Err(error) => return Err(error),
            };
            let chosen_length = found.as_ref().map_or(0, |(route, _)| route.site.route.path.len());
            let mut longer = routes.iter().take_while(|route| route.site.route.path.len() > chosen_length);
            if longer.any(|route| route.policy.is_protected() && path_routing::may_mean(path, &route.site.route)) {
                return Err(RouteError::Ambiguous);
            }
            if let Some(found) = found {
                return Ok(found);
            }
        }
        Err(RouteError::NoRoute)
    }
}

fn build_policy(site: &RouteWithBackends, logs: &AccessLogs) -> RoutePolicy {
    RoutePolicy::new(site, || logs.open(site.service_id.as_str())).unwrap_or_else(|error| {
        tracing::error!(service = site.service, %error, "a route is closed, because a setting is malformed");
        RoutePolicy::closed(site)
    })
}

impl Backends {
    /// Returns the backend through which `task` is reached, or `None` if it has no address.
    fn add(
        &mut self,
        site: &RouteWithBackends,
        task: &RouteBackend,
        reusable: Option<&Self>,
        tls: &SharedConfigs,
        in_use: &TasksInUse,
    ) -> Option<Arc<Backend>> {
        let (place, server_name, configs) = if task.container.is_some() {
            let address = SocketAddr::new(task.address?, task.port.unwrap_or(site.route.port));
            let is_https = site.settings.task_protocol == TaskProtocol::Https;
            let name = is_https.then(|| site.route.host.trim_start_matches("*.").to_owned());
            (BackendAddress::Task(task.task.clone(), address), name, &tls.task_clients)
        } else {
            let address = SocketAddr::new(task.address?, HTTPS_PORT);
            let fallback = task.fallback_address.map(|address| SocketAddr::new(address, HTTPS_PORT));
            (BackendAddress::Node(address, fallback), Some(PEER_NAME.to_owned()), &tls.peer_clients)
        };
        let key = (place.clone(), server_name.clone());
        let known = self.all.get(&key).or_else(|| reusable?.all.get(&key)).cloned();
        let backend = known.unwrap_or_else(|| {
            let task_use = (!place.is_node()).then(|| TaskUse::new(task.task.clone(), in_use.clone()));
            let weak = task_use.as_ref().map_or_else(Weak::new, Arc::downgrade);
            self.task_uses.extend(task_use);
            let process = TaskProcessExitWatcher::for_pid(if place.is_node() { 0 } else { task.pid });
            let tls = server_name.map(|server_name| BackendTls { configs: configs.clone(), server_name });
            Arc::new(Backend::new(place, process, tls, weak))
        });
        self.task_uses.extend(backend.task_use.upgrade());
        self.all.insert(key, backend.clone());
        Some(backend)
    }
}
