//! The proxy's routing table: routes and certificates, indexed for lookup by requests.

use crate::backend::{Backend, BackendAddress};
use crate::path_routing::{self, RouteError};
use crate::request_counters::RequestCounters;
use crate::task_exit_watcher::TaskProcessExitWatcher;
use crate::task_use::{TaskUse, TasksInUse};
use rustls::{ClientConfig, ServerConfig};
use siphasher::sip::SipHasher13;
use skep_model::Result;
use skep_model::cluster::SecretBytes;
use skep_model::https_routing::{
    HTTPS_PORT, PEER_NAME, PEER_SECRET, ProxyRoutingTable, RouteWithBackends, normalise_percent_encoding,
};
use skep_tls::{ServerTrustPolicy, TlsIdentity};
use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};
use std::hash::{Hash, Hasher};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError, RwLock, Weak};
use std::time::{Duration, Instant};

pub(crate) const ALPN_H2: &[u8] = b"h2";
const ALPN_HTTP1: &[u8] = b"http/1.1";
/// How long a node is avoided after it responded that it has no task for a route. It is then tried again, because its
/// routing table may just have been outdated.
const NO_TASK_COOLDOWN: Duration = Duration::from_secs(5);

pub(crate) struct RoutingTable {
    /// The routes of each host, longest path first.
    routes: HashMap<String, Vec<RouteEntry>>,
    /// The TLS configuration of each host name, with the PEM that it was built from. A configuration is reused while
    /// its PEM is unchanged, because it holds the cache for TLS session resumption.
    servers: HashMap<String, (SecretBytes, Arc<ServerConfig>)>,
    backends: BTreeMap<BackendAddress, Arc<Backend>>,
    /// Marks the tasks of `backends` as in use.
    _task_uses: Vec<Arc<TaskUse>>,
    peers: Arc<PeerTlsConfigs>,
    pub(crate) thumbprint: String,
    /// Request counters by service name.
    pub(crate) counts: BTreeMap<String, Arc<RequestCounters>>,
}

/// TLS configurations for connections with the proxies of other nodes.
struct PeerTlsConfigs {
    pem: SecretBytes,
    server: Arc<ServerConfig>,
    /// Client configurations for HTTP/1.1 and HTTP/2.
    clients: [Arc<ClientConfig>; 2],
    /// The self-signed configuration that is used until a host's certificate is issued.
    fallback: Arc<ServerConfig>,
}

pub(crate) struct RouteEntry {
    pub(crate) site: RouteWithBackends,
    pub(crate) counts: Arc<RequestCounters>,
    /// The backends to balance requests across, one per task of the service. A task on another node is represented by
    /// that node's proxy, which can therefore appear several times.
    backends: Vec<Arc<Backend>>,
    turn: AtomicUsize,
    /// The nodes whose proxy last responded that it has no task for this route, each with the time of that response.
    /// While the swarm has no leader, this is the only way to learn that their tasks have ended.
    nodes_without_task: RwLock<BTreeMap<SocketAddr, Instant>>,
}

fn build_tls_server_config(pem: &SecretBytes, source: &str, only_peers: bool) -> Result<Arc<ServerConfig>> {
    let clients = only_peers.then(|| skep_tls::parse_certificates(&pem.0, source)).transpose()?;
    let mut config = skep_tls::build_server_config(TlsIdentity::from_pem(&pem.0, &pem.0, source)?, clients)?;
    config.alpn_protocols = vec![ALPN_H2.to_vec(), ALPN_HTTP1.to_vec()];
    Ok(Arc::new(config))
}

impl PeerTlsConfigs {
    fn new(pem: SecretBytes) -> Result<Self> {
        let client = |protocol: &[u8]| -> Result<_> {
            let trust = ServerTrustPolicy::These(skep_tls::parse_certificates(&pem.0, PEER_SECRET)?);
            let mut config =
                skep_tls::build_client_config(trust, Some(TlsIdentity::from_pem(&pem.0, &pem.0, PEER_SECRET)?))?;
            config.alpn_protocols = vec![protocol.to_vec()];
            Ok(Arc::new(config))
        };
        let clients = [client(ALPN_HTTP1)?, client(ALPN_H2)?];
        Ok(Self {
            server: build_tls_server_config(&pem, PEER_SECRET, true)?,
            fallback: build_tls_server_config(&pem, PEER_SECRET, false)?,
            clients,
            pem,
        })
    }
}

impl RoutingTable {
    /// Builds a table, reusing the connections and TLS sessions of the previous table `before`.
    pub(crate) fn new(given: ProxyRoutingTable, before: Option<&Self>, in_use: &TasksInUse) -> Result<Self> {
        let same_peers = before.filter(|before| before.peers.pem == given.peer);
        let peers = match same_peers {
            Some(before) => before.peers.clone(),
            None => Arc::new(PeerTlsConfigs::new(given.peer)?),
        };
        let mut routes = HashMap::<String, Vec<RouteEntry>>::new();
        let mut backends = BTreeMap::new();
        let mut task_uses = Vec::new();
        let mut counts = BTreeMap::<String, Arc<RequestCounters>>::new();
        for mut site in given.sites {
            // A version 0.3 manager sends the path without normalizing it.
            site.route.path = normalise_percent_encoding(&site.route.path).into_owned();
            let counted = || {
                let known = before.and_then(|before| before.counts.get(&site.service).cloned());
                known.unwrap_or_else(|| Arc::new(RequestCounters::new(site.service.clone())))
            };
            let counts = counts.entry(site.service.clone()).or_insert_with(counted).clone();
            let places = std::mem::take(&mut site.tasks).into_iter().filter_map(|task| match task.container {
                Some(_) => {
                    let address = SocketAddr::new(task.address?, task.port.unwrap_or(site.route.port));
                    Some((BackendAddress::Task(task.task, address), task.pid))
                }
                None => Some((BackendAddress::Node(SocketAddr::new(task.address?, HTTPS_PORT)), 0)),
            });
            let backend = |(place, pid): (BackendAddress, u32)| {
                let known = same_peers.and_then(|before| before.backends.get(&place)).cloned();
                let mut new = || {
                    let task_use = match &place {
                        BackendAddress::Task(task, _) => Some(TaskUse::new(task.clone(), in_use.clone())),
                        BackendAddress::Node(_) => None,
                    };
                    let weak = task_use.as_ref().map_or_else(Weak::new, Arc::downgrade);
                    task_uses.extend(task_use);
                    Arc::new(Backend::new(
                        place.clone(),
                        TaskProcessExitWatcher::for_pid(pid),
                        peers.clients.clone(),
                        weak,
                    ))
                };
                let backend =
                    Arc::clone(backends.entry(place.clone()).or_insert_with(|| known.unwrap_or_else(&mut new)));
                task_uses.extend(backend.task_use.upgrade());
                backend
            };
            let routed = RouteEntry {
                backends: places.map(backend).collect(),
                site,
                counts,
                turn: AtomicUsize::default(),
                nodes_without_task: RwLock::default(),
            };
            routes.entry(routed.site.route.host.clone()).or_default().push(routed);
        }
        routes.values_mut().for_each(|routes| routes.sort_by_key(|routed| usize::MAX - routed.site.route.path.len()));
        let mut servers = HashMap::new();
        for (host, pem) in given.certificates {
            let known = before.and_then(|before| before.servers.get(&host));
            let config = match known.filter(|(known, _)| *known == pem) {
                Some((_, config)) => config.clone(),
                None => build_tls_server_config(&pem, &host, false).unwrap_or_else(|error| {
                    tracing::warn!(host, %error, "a host keeps its previous certificate");
                    known.map_or_else(|| peers.fallback.clone(), |(_, config)| config.clone())
                }),
            };
            servers.insert(host, (pem, config));
        }
        // A certificate that was removed, so that it is issued again, is better than the self-signed one until then.
        for (host, server) in before.iter().flat_map(|before| &before.servers) {
            if routes.contains_key(host) && !servers.contains_key(host) {
                servers.insert(host.clone(), server.clone());
            }
        }
        Ok(Self { routes, servers, backends, _task_uses: task_uses, peers, counts, thumbprint: given.thumbprint })
    }

    /// Returns the TLS configuration for an SNI server name, or `None` if no service uses that name.
    pub(crate) fn tls_config_for_host(&self, name: &str) -> Option<Arc<ServerConfig>> {
        match self.servers.get(name) {
            _ if name == PEER_NAME => Some(self.peers.server.clone()),
            Some((_, config)) => Some(config.clone()),
            None => self.has_host(name).then(|| self.peers.fallback.clone()),
        }
    }

    pub(crate) fn has_host(&self, host: &str) -> bool {
        self.routes.contains_key(host)
    }

    /// Returns the route of a request and the path to send to its task.
    pub(crate) fn find_route<'p>(&self, host: &str, path: &'p str) -> Result<(&RouteEntry, Cow<'p, str>), RouteError> {
        let routes = self.routes.get(host).ok_or(RouteError::NoRoute)?;
        let (chosen, path) = path_routing::resolve_route(&routes.iter().map(|routed| &routed.site.route), path)?;
        Ok((&routes[chosen], path))
    }
}

impl RouteEntry {
    /// Chooses a backend for a request, skipping those in `tried`. `hops` is the number of other nodes' proxies that
    /// the request has already passed through.
    ///
    /// With 0 hops, any task of the service may be chosen. With 1 hop, a task on another node is chosen only if no
    /// local task is left. With more hops, only local tasks are chosen.
    pub(crate) fn choose_backend(&self, client: IpAddr, hops: u8, tried: &[BackendAddress]) -> Option<Arc<Backend>> {
        let is_open = |backend: &&Arc<Backend>| !tried.contains(&backend.place) && !backend.process.has_exited();
        let is_own = |backend: &&Arc<Backend>| matches!(backend.place, BackendAddress::Task(..));
        // The first proxy has chosen one of this node's tasks for the client, and this one must choose the same.
        if self.site.by_source
            && hops > 0
            && let Some(backend) = self.choose_backend(client, 0, tried).filter(|backend| !backend.place.is_node())
        {
            return Some(backend);
        }
        let only_own = hops > 1 || (hops == 1 && self.backends.iter().filter(is_open).any(|backend| is_own(&backend)));
        let open = self.backends.iter().filter(is_open).filter(|backend| !only_own || is_own(backend));
        let nodes_without_task = self.nodes_without_task.read().unwrap_or_else(PoisonError::into_inner);
        // Only a first hop tries such a node again, because the node can still pass that request on.
        let lacks_task = |backend: &Backend| match &backend.place {
            BackendAddress::Node(node) => {
                nodes_without_task.get(node).is_some_and(|at| hops > 0 || at.elapsed() < NO_TASK_COOLDOWN)
            }
            BackendAddress::Task(..) => false,
        };
        let penalty = |backend: &Arc<Backend>| (backend.is_failing(), lacks_task(backend));
        let lowest_penalty = open.clone().map(penalty).min()?;
        let mut best = open.clone().filter(|backend| penalty(backend) <= lowest_penalty);
        let turn = if self.site.by_source {
            // All nodes must agree, whichever compiler built them, so the algorithm is named.
            let mut hasher = SipHasher13::new();
            client.hash(&mut hasher);
            // The second proxy must hash differently from the first, or it would split clients by the same bits.
            only_own.hash(&mut hasher);
            hasher.finish() as usize
        } else {
            self.turn.fetch_add(1, Ordering::Relaxed)
        };
        // Another thread may change the penalties between the passes.
        let chosen = turn.checked_rem(best.clone().count()).and_then(|at| best.nth(at));
        chosen.or_else(|| open.min_by_key(|backend| penalty(backend))).cloned()
    }

    pub(crate) fn has_working_backend(&self, tried: &[BackendAddress]) -> bool {
        let mut untried = self.backends.iter().filter(|backend| !tried.contains(&backend.place));
        untried.any(|backend| !backend.is_failing() && !backend.process.has_exited())
    }

    /// Records whether the last response from the proxy at `node` said that it has no local task for this route.
    pub(crate) fn record_whether_node_lacks_task(&self, node: SocketAddr, lacks_task: bool) {
        let lacked_task = self.nodes_without_task.read().unwrap_or_else(PoisonError::into_inner).contains_key(&node);
        let nodes = || self.nodes_without_task.write().unwrap_or_else(PoisonError::into_inner);
        if lacks_task {
            nodes().insert(node, Instant::now());
        } else if lacked_task {
            nodes().remove(&node);
        }
    }
}
