//! One route of the routing table, and the choice of a backend for its requests.

use crate::backend::{Backend, BackendAddress};
use crate::request_counters::RequestCounters;
use crate::route_policy::RoutePolicy;
use crate::sticky_cookie;
use http::HeaderMap;
use siphasher::sip::SipHasher13;
use skep_model::https_routing::RouteWithBackends;
use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, Instant};

/// How long a node is avoided after it responded that it has no task for a route. It is then tried again, because its
/// routing table may just have been outdated.
const NO_TASK_COOLDOWN: Duration = Duration::from_secs(5);

pub(crate) struct RouteEntry {
    /// The route as the agent sent it, without its tasks.
    pub(crate) site: RouteWithBackends,
    pub(crate) policy: Arc<RoutePolicy>,
    pub(crate) counts: Arc<RequestCounters>,
    /// The backends to balance requests across, one per task of the service. A task on another node is represented by
    /// that node's proxy, which can therefore appear several times.
    tasks: Vec<RouteTask>,
    turn: AtomicUsize,
    /// The nodes whose proxy last responded that it has no task for this route, each with the time of that response.
    /// While the swarm has no leader, this is the only way to learn that their tasks have ended.
    nodes_without_task: RwLock<BTreeMap<SocketAddr, Instant>>,
}

pub(crate) struct RouteTask {
    pub(crate) backend: Arc<Backend>,
    pub(crate) sticky_key: u64,
}

impl RouteEntry {
    pub(crate) fn new(
        site: RouteWithBackends,
        policy: Arc<RoutePolicy>,
        counts: Arc<RequestCounters>,
        tasks: Vec<RouteTask>,
    ) -> Self {
        Self { site, policy, counts, tasks, turn: AtomicUsize::default(), nodes_without_task: RwLock::default() }
    }

    fn backends(&self) -> impl Iterator<Item = &Arc<Backend>> + Clone {
        self.tasks.iter().map(|task| &task.backend)
    }

    /// Returns the key in the request's sticky cookie, if it is that of a task of this route.
    pub(crate) fn find_sticky_task(&self, headers: &HeaderMap) -> Option<u64> {
        let name = Some(&self.policy.sticky_cookie).filter(|name| !name.is_empty())?;
        sticky_cookie::keys_in_request(headers, name).find(|key| self.tasks.iter().any(|task| task.sticky_key == *key))
    }

    /// Returns the backend of the task with the sticky `key`, unless it has failed. Only the first proxy passes a
    /// request on for its cookie, so that two nodes with different tables do not pass it back and forth.
    pub(crate) fn sticky_backend(&self, key: u64, hops: u8, tried: &[BackendAddress]) -> Option<Arc<Backend>> {
        let backend = &self.tasks.iter().find(|task| task.sticky_key == key)?.backend;
        let works = !tried.contains(&backend.place) && !backend.is_failing() && !backend.process.has_exited();
        (works && (hops == 0 || !backend.place.is_node())).then(|| backend.clone())
    }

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
        let only_own = hops > 1 || (hops == 1 && self.backends().filter(is_open).any(|backend| is_own(&backend)));
        let open = self.backends().filter(is_open).filter(|backend| !only_own || is_own(backend));
        let nodes_without_task = self.nodes_without_task.read().unwrap_or_else(PoisonError::into_inner);
        // Only a first hop tries such a node again, because the node can still pass that request on.
        let lacks_task = |backend: &Backend| match &backend.place {
            BackendAddress::Node(node, _) => {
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
        let count = best.clone().count();
        let turn = if self.site.is_watched && !self.site.by_source { shuffle_turn(turn, count) } else { turn };
        let chosen = turn.checked_rem(count).and_then(|at| best.nth(at));
        chosen.or_else(|| open.min_by_key(|backend| penalty(backend))).cloned()
    }

    pub(crate) fn has_running_task(&self) -> bool {
        self.backends().any(|backend| !backend.process.has_exited())
    }

    /// Whether a backend other than `current` and those in `tried` could take a request.
    pub(crate) fn has_alternative(&self, current: &BackendAddress, tried: &[BackendAddress]) -> bool {
        let mut untried =
            self.backends().filter(|backend| backend.place != *current && !tried.contains(&backend.place));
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

/// Starts each round of `count` turns at another backend. In a fixed order, a client that cycles through its URLs would
/// send each of them to the same task every time, and the tasks could not be compared.
fn shuffle_turn(turn: usize, count: usize) -> usize {
    let mut hasher = SipHasher13::new();
    turn.checked_div(count).hash(&mut hasher);
    turn.wrapping_add(hasher.finish() as usize)
}
