//! Adds up all claims, and carries out what [`fair_share`] decides.

use super::Budget;
use super::fair_share::{self, Usage};
use super::limits::{Amounts, DESCRIPTOR_BYTES, Resource};
use super::request_claim::RequestClaim;
use super::socket_claim::SocketClaim;
use skep_os::lock_ignoring_poison as lock;
use std::collections::HashMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use tokio::time::Instant;

/// With fewer connections, the proxy is not what has used up the local ports.
const PORTS_MIN: usize = 16_384;

enum Claim {
    Request(Arc<RequestClaim>),
    Socket(Arc<SocketClaim>),
}

pub(super) fn run(budget: &Budget) {
    let now = Instant::now();
    let (claims, mut usages) = measure_claims(budget, now);
    let mut refused = HashMap::new();
    let mut room = usize::MAX;
    let mut is_tight = false;
    for resource in Resource::ALL {
        let used: usize = usages.iter().map(|usage| usage.amounts.of(resource)).sum();
        let mut limit = budget.limits.of(resource);
        if resource == Resource::Descriptors && budget.lacks_ports.swap(false, Relaxed) {
            limit = limit.min(fair_share::refusal_threshold(used).max(PORTS_MIN * DESCRIPTOR_BYTES));
        }
        if used > limit {
            let ended = fair_share::choose_ended(&usages, resource, used - limit);
            report_ended(budget, &usages, &ended, resource, limit);
            for index in ended {
                usages[index].amounts = Amounts::default();
                match &claims[index] {
                    Claim::Request(request) => request.end(now),
                    Claim::Socket(socket) => socket.end(),
                }
            }
        }
        let free = fair_share::refusal_threshold(limit).saturating_sub(used);
        if free == 0 {
            for (client, held) in fair_share::choose_refused(&usages, resource, limit) {
                refused.insert(client, format!("{client} held {}", resource.describe_share(held, limit)));
            }
        }
        room = room.min((free / 4).max(limit / 32));
        is_tight |= used > limit / 3;
    }
    *lock(&budget.refused) = refused;
    budget.is_tight.store(is_tight, Relaxed);
    budget.room_bytes.store(room as isize, Relaxed);
}

/// Returns the claims that can be ended, and at the same index what each holds. A socket in use is part of its requests.
fn measure_claims(budget: &Budget, now: Instant) -> (Vec<Claim>, Vec<Usage>) {
    let mut sockets = Vec::new();
    let mut requests = Vec::new();
    for registry in &budget.registries {
        let registry = lock(registry);
        sockets.extend(registry.sockets.iter().filter_map(Weak::upgrade));
        requests.extend(registry.requests.iter().filter_map(Weak::upgrade));
    }
    for socket in &sockets {
        socket.begin_audit();
    }
    for request in &requests {
        request.enforce_deadlines(now);
        request.count_as_user();
    }
    let of_requests = requests.into_iter().filter_map(|it| it.measure(now).map(|held| (Claim::Request(it), held)));
    let of_sockets = sockets.into_iter().filter_map(|it| it.finish_audit(now).map(|held| (Claim::Socket(it), held)));
    of_requests.chain(of_sockets).unzip()
}

fn report_ended(budget: &Budget, usages: &[Usage], ended: &[usize], resource: Resource, limit: usize) {
    // Closing an unused connection between proxies or to a task costs no client anything.
    let Some(client) = ended.iter().find_map(|index| usages[*index].client) else { return };
    let own = usages.iter().filter(|usage| usage.client == Some(client));
    let held = own.map(|usage| usage.amounts.of(resource)).sum();
    let mut cause = format!("{client} held {}", resource.describe_share(held, limit));
    if held < limit / 16 {
        cause.push_str(", and many other clients the rest: add memory or nodes");
    }
    budget.notices.record(None, "ended requests or connections to make room", cause, ended.len() as u64);
}
