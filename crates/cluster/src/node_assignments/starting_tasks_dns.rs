//! Adds tasks that do not listen yet to the DNS name `tasks.NAME`.

use super::is_started_but_not_listening;
use crate::store::Store;
use skep_model::network_state::{DesiredService, ServiceBackend};
use std::collections::BTreeSet;

/// Prefix of the DNS name that lists a service's tasks.
const TASKS_PREFIX: &str = "tasks.";

/// Returns a DNS entry `tasks.NAME` for each service with tasks that have started but do not listen on their ports yet.
/// Without this entry, the name would resolve only to the tasks that the load balancer already uses. Each entry is
/// encoded as a service without a VIP, because all skep versions treat such a service as a plain DNS name.
pub(super) fn dns_entries_with_starting_tasks(store: &Store, services: &[DesiredService]) -> Vec<DesiredService> {
    let is_early = |backend: &ServiceBackend| {
        backend.weight == 0 && store.task(backend.task.as_str()).is_some_and(|task| is_started_but_not_listening(task))
    };
    let names = |service: &DesiredService| -> Vec<String> {
        std::iter::once(&service.name).chain(&service.aliases).map(|name| name.to_ascii_lowercase()).collect()
    };
    let starting = services.iter().filter(|service| service.backends.iter().any(is_early));
    let affected: BTreeSet<String> = starting.flat_map(names).collect();
    if affected.is_empty() {
        return Vec::new();
    }
    // Services may share an alias, and the list must have the tasks of all of them.
    let list = |service: &DesiredService| {
        let own = names(service).into_iter().filter(|name| affected.contains(name));
        let mut own = own.map(|name| format!("{TASKS_PREFIX}{name}"));
        let listed = service.backends.iter().filter(|backend| backend.weight > 0 || is_early(backend));
        let unnamed = |backend: &ServiceBackend| ServiceBackend {
            name: String::new(),
            aliases: Vec::new(),
            weight: 1,
            ..backend.clone()
        };
        Some(DesiredService {
            name: own.next()?,
            aliases: own.collect(),
            id: format!("{TASKS_PREFIX}{}", service.id).into(),
            network: service.network.clone(),
            vip: None,
            vip_ipv6: None,
            by_source: false,
            resolves_to_own_task: false,
            backends: listed.map(unnamed).collect(),
        })
    };
    services.iter().filter_map(list).collect()
}
