//! Allocates IP addresses for tasks, and for each node's load balancer on the networks that its tasks use.

use super::addresses::{next_free_address, record_last_allocated_address};
use super::networks::is_network_allocated;
use super::services::pending_allocation_reason;
use crate::node_assignments::networks_used_by_node;
use crate::overlay_network::{IpFamily, is_overlay, network_ip_families};
use crate::plan::draft_plan::DraftPlan;
use crate::plan::tasks::slots::is_waiting_for_room;
use crate::plan::tasks::waiting::WaitingTasks;
use crate::store::Store;
use ipnet::IpNet;
use skep_model::id::NetworkId;
use skep_model::node::{Node, NodeState};
use skep_model::service::{ClusterNetwork, Service};
use skep_model::stored::UnknownFields;
use skep_model::task::{Task, TaskNetworkAttachment, TaskState};
use std::collections::{BTreeMap, BTreeSet};

/// Allocates addresses for NEW tasks, and moves each to PENDING once it has all of them.
pub(crate) fn allocate_task_addresses(draft: &mut DraftPlan<'_>, waiters: &mut WaitingTasks) {
    for (id, tasks) in waiters.iter_mut().filter(|(_, tasks)| tasks.iter().any(|task| !task.is_pending)) {
        let Some(service) = draft.store.service(id).cloned() else { continue };
        // If the service is not allocated, its tasks wait for the same reason.
        let blocked = pending_allocation_reason(&draft.store, &service);
        for task in tasks.iter_mut().filter(|task| !task.is_pending) {
            let attachments = match &blocked {
                Some(reason) => Err(reason.clone()),
                None => draft
                    .store
                    .task(&task.id)
                    .map_or(Ok(Vec::new()), |task| allocate_network_attachments(&draft.store, task)),
            };
            match attachments {
                Ok(attachments) => {
                    mark_task_pending(draft, &task.id, attachments, &service);
                    task.is_pending = true;
                }
                Err(reason) => {
                    draft.record_wait_reason(|| format!("task {}: {reason}", task.id));
                    draft.set_task_error_message(&task.id, &reason);
                }
            }
        }
    }
}

fn allocate_network_attachments(store: &Store, task: &Task) -> Result<Vec<TaskNetworkAttachment>, String> {
    task.spec
        .networks
        .iter()
        .map(|config| {
            let network =
                store.network(&config.target).ok_or_else(|| format!("network {} not found", config.target))?;
            let addresses = match (is_overlay(network), is_network_allocated(network)) {
                (false, _) => Vec::new(),
                (true, false) => return Err(format!("network {} has no subnet yet", network.spec.name)),
                (true, true) => {
                    let free =
                        network_ip_families(network).iter().map(|family| next_free_address(store, network, *family));
                    free.collect::<Result<_, _>>()?
                }
            };
            Ok(TaskNetworkAttachment {
                network: network.id.clone(),
                addresses,
                aliases: config.aliases.clone(),
                network_name: network.spec.name.clone(),
                unknown: UnknownFields::NONE,
            })
        })
        .collect()
}

fn mark_task_pending(
    draft: &mut DraftPlan<'_>,
    task: &str,
    attachments: Vec<TaskNetworkAttachment>,
    service: &Service,
) {
    for attachment in &attachments {
        for address in &attachment.addresses {
            draft.edit_network(attachment.network.as_str(), |network| {
                record_last_allocated_address(network, address.addr())
            });
        }
    }
    let now = draft.now;
    draft.edit_task_in_place(task, |task| {
        task.attachments = attachments;
        // One that stands in for a task of an earlier spec has the ports of that.
        if task.spec_version == service.spec_version || !is_waiting_for_room(service) {
            task.endpoint = service.endpoint.clone();
        }
        task.status.state = TaskState::Pending;
        task.status.timestamp = now;
        task.status.message = "pending task scheduling".into();
        task.status.err.clear();
    });
}

/// Allocates each node's load balancer address on the ingress network and on every overlay that its containers use.
pub(crate) fn allocate_node_addresses(draft: &mut DraftPlan<'_>, ids: &BTreeSet<String>) {
    for id in ids {
        let Some(node) = draft.store.node(id).cloned() else { continue };
        // A node that is down may still use its addresses, so keep them.
        if node.status.state == NodeState::Down {
            continue;
        }
        let wanted = networks_needing_node_address(&draft.store, &node);
        let kept = |held: &BTreeMap<NetworkId, IpNet>| {
            let kept = held.iter().filter(|(network, _)| wanted.contains(*network));
            kept.map(|(network, net)| (network.clone(), *net)).collect::<BTreeMap<_, _>>()
        };
        let mut attachments = kept(&node.attachments);
        let mut attachments_ipv6 = kept(&node.attachments_ipv6);
        for network in wanted {
            let Some(object) = draft.store.network(network.as_str()).cloned() else { continue };
            for family in network_ip_families(&object) {
                let held = if *family == IpFamily::V4 { &mut attachments } else { &mut attachments_ipv6 };
                if !held.contains_key(&network) {
                    held.extend(
                        allocate_balancer_address(draft, id, &object, *family).map(|net| (network.clone(), net)),
                    );
                }
            }
        }
        if attachments != node.attachments || attachments_ipv6 != node.attachments_ipv6 {
            draft.edit_node(id, |node| {
                node.attachments = attachments;
                node.attachments_ipv6 = attachments_ipv6;
            });
        }
    }
}

fn allocate_balancer_address(
    draft: &mut DraftPlan<'_>,
    node: &str,
    network: &ClusterNetwork,
    family: IpFamily,
) -> Option<IpNet> {
    match next_free_address(&draft.store, network, family) {
        Ok(address) => {
            draft.edit_network(network.id.as_str(), |network| record_last_allocated_address(network, address.addr()));
            Some(address)
        }
        Err(reason) => {
            draft.record_wait_reason(|| format!("node {node}: {reason}"));
            None
        }
    }
}

fn networks_needing_node_address(store: &Store, node: &Node) -> BTreeSet<NetworkId> {
    let mut networks: BTreeSet<NetworkId> = networks_used_by_node(store, node).into_iter().cloned().collect();
    networks.extend(store.ingress_network().map(|network| network.id.clone()));
    let usable = |id: &NetworkId| store.network(id.as_str()).is_some_and(|n| is_overlay(n) && is_network_allocated(n));
    networks.retain(usable);
    networks
}
