//! The metrics that managers export. Only the leader exports cluster state, so that sums do not count it twice.

use crate::prometheus_page::MetricsPage;
use serde_json::json;
use skep_certificates::hosts::{certificate_secret, list_hosts};
use skep_identity::leaf_certificate_validity;
use skep_manager::control::{StandbyOverview, most_recent_failures_of_a_replica};
use skep_manager::{ControlApi, timing_metrics};
use skep_model::Timestamp;
use skep_model::job_schedule::ScheduledRunResult;
use skep_model::node::{Node, NodeState};
use skep_model::service::{PublishMode, Service, UpdateState};
use skep_model::standby::LeaseState;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

const DAY_S: f64 = 86_400.0;

pub(crate) fn add_swarm_metrics(page: &mut MetricsPage, control: &ControlApi) {
    let raft = control.raft_state();
    page.add_bool_sample("skep_raft_has_leader", &[], control.leader_id().is_some());
    page.add_bool_sample("skep_raft_is_leader", &[], control.is_leader());
    page.add_integer_sample("skep_raft_term", &[], raft.term);
    page.add_integer_sample("skep_raft_voters", &[], raft.voters as u64);
    page.add_integer_sample("skep_raft_applied_index", &[], raft.applied_index);
    for (count_name, time_name, (count, time)) in [
        ("skep_raft_syncs_total", "skep_raft_sync_seconds_total", timing_metrics::LOG_SYNCS.count_and_total()),
        ("skep_plans_total", "skep_plan_seconds_total", timing_metrics::PLANS.count_and_total()),
    ] {
        page.add_integer_sample(count_name, &[], count);
        page.add_sample(time_name, &[], time.as_secs_f64());
    }
    if control.is_leader() {
        add_node_metrics(page, control);
        control.standby_overviews().iter().for_each(|standby| add_standby_metrics(page, standby));
        control.services().iter().for_each(|one| add_service_metrics(page, control, one));
        add_ca_and_https_expiry_metrics(page, control);
    }
}

/// Lists the nodes for Prometheus HTTP service discovery.
pub(crate) fn service_discovery_targets(control: &ControlApi, port: u16) -> String {
    let target = |(name, node): (String, Arc<Node>)| {
        let address = SocketAddr::new(node.status.address.parse().ok()?, port);
        Some(json!({"targets": [address.to_string()], "labels": {"instance": name}}))
    };
    serde_json::Value::Array(assign_unique_node_names(control).into_iter().filter_map(target).collect()).to_string()
}

/// Pairs each node with its hostname, plus its ID if another node has the same hostname. The names must be unique
/// because Prometheus drops duplicate series.
fn assign_unique_node_names(control: &ControlApi) -> Vec<(String, Arc<Node>)> {
    let nodes = control.nodes();
    let mut uses = BTreeMap::<String, usize>::new();
    nodes.iter().for_each(|node| *uses.entry(node.description.hostname.clone()).or_default() += 1);
    let name = |node: &Node| match &node.description.hostname {
        host if uses[host] == 1 && !host.is_empty() => host.clone(),
        host => format!("{host}/{}", node.id),
    };
    nodes.into_iter().map(|node| (name(&node), node)).collect()
}

fn add_certificate_expiry_metric(page: &mut MetricsPage, kind: &str, name: &str, end: Timestamp) {
    let left_s = end.as_secs() - skep_os::now().as_secs();
    page.add_sample("skep_certificate_days_left", &[("kind", kind), ("name", name)], left_s as f64 / DAY_S);
}

fn add_node_metrics(page: &mut MetricsPage, control: &ControlApi) {
    let lags = control.replication_lag_by_member();
    for (name, node) in assign_unique_node_names(control) {
        let member = ("member", name.as_str());
        let labels = [
            member,
            ("role", node.spec.role.as_str()),
            ("availability", &lowercase_variant_name(json!(node.spec.availability))),
        ];
        page.add_bool_sample("skep_node_ready", &labels, node.status.state == NodeState::Ready);
        if node.certificate.not_after.is_set() {
            add_certificate_expiry_metric(page, "node", &name, node.certificate.not_after);
        }
        let Some(manager) = &node.manager_status else { continue };
        if !manager.learner {
            page.add_bool_sample("skep_raft_reachable", &[member], manager.reachable);
        }
        page.add_integer_sample("skep_raft_lag_entries", &[member], lags.get(&manager.raft_id).copied().unwrap_or(0));
    }
}

/// Returns the lowercase API name of a serialized enum variant.
fn lowercase_variant_name(variant: serde_json::Value) -> String {
    serde_json::from_value::<String>(variant).unwrap_or_default().to_lowercase()
}

fn add_service_metrics(page: &mut MetricsPage, control: &ControlApi, service: &Service) {
    let own = ("service", service.spec.name.as_str());
    let (running, desired) = skep_api::count_running_and_desired(control, service);
    page.add_integer_sample("skep_service_tasks_running", &[own], running);
    let mode = if service.spec.mode.is_job() { "job" } else { "service" };
    page.add_integer_sample("skep_service_tasks_desired", &[own, ("mode", mode)], desired);
    let update = service.as_requested().update_status.as_ref().map(|status| status.state);
    page.add_bool_sample(
        "skep_service_update_paused",
        &[own],
        matches!(update, Some(UpdateState::Paused | UpdateState::RollbackPaused)),
    );
    let tasks = control.tasks_of_service(&service.id);
    let failures = most_recent_failures_of_a_replica(service, &tasks, skep_os::now());
    page.add_integer_sample("skep_service_recent_failures", &[own], failures as u64);
    let not_listening = tasks.iter().filter(|task| task.is_active() && task.status.is_not_listening());
    page.add_integer_sample("skep_service_tasks_not_listening", &[own], not_listening.count() as u64);
    page.add_integer_sample("skep_service_troubles", &[own], service.troubles.len() as u64);
    for port in service.endpoint.ports.iter().filter(|port| port.publish_mode == PublishMode::Ingress) {
        let labels = [
            own,
            ("port", &port.published_port.to_string()),
            ("protocol", &lowercase_variant_name(json!(port.protocol))),
        ];
        page.add_bool_sample("skep_service_port", &labels, true);
    }
    let runs = service.schedule.iter().flat_map(|schedule| &schedule.runs);
    if let Some(last) =
        runs.rev().find(|run| matches!(run.result, ScheduledRunResult::Complete | ScheduledRunResult::Failed))
    {
        page.add_bool_sample("skep_job_last_run_failed", &[own], last.result == ScheduledRunResult::Failed);
    }
    if let Some(backup) = service.backup.as_ref().filter(|backup| backup.succeeded_at.is_set()) {
        page.add_integer_sample(
            "skep_backup_age_seconds",
            &[own],
            skep_os::now().duration_since(backup.succeeded_at).as_secs(),
        );
    }
}

fn add_standby_metrics(page: &mut MetricsPage, overview: &StandbyOverview) {
    let standby = &overview.standby;
    let Some(record) = overview.records.first() else { return };
    let service = overview.services.first().map_or("", |service| service.spec.name.as_str());
    let labels = [("service", service), ("volume", record.name.as_str()), ("member", record.hostname.as_str())];
    let now = skep_os::now();
    page.add_bool_sample("skep_standby_complete", &labels, standby.snapshot.is_some());
    page.add_integer_sample("skep_standby_problems", &labels, overview.problems.len() as u64);
    if let Some(snapshot) = &standby.snapshot {
        page.add_sample("skep_standby_age_seconds", &labels, now.duration_since(snapshot.taken_at).as_secs_f64());
        page.add_sample("skep_standby_interval_seconds", &labels, snapshot.interval_ms as f64 / 1000.0);
        page.add_sample("skep_standby_pause_seconds", &labels, snapshot.pause_ms as f64 / 1000.0);
        page.add_integer_sample("skep_standby_round_bytes", &labels, snapshot.sent_bytes);
    }
    if overview.policy.is_some_and(|policy| policy.automatic_max_age.is_some()) {
        page.add_bool_sample("skep_standby_has_lease", &labels, standby.lease == LeaseState::Enforced);
    }
    if let Some(failover) = &record.last_failover {
        page.add_integer_sample("skep_failover_age_seconds", &labels, now.duration_since(failover.at).as_secs());
    }
}

fn add_ca_and_https_expiry_metrics(page: &mut MetricsPage, control: &ControlApi) {
    let end = |pem: &[u8]| Some(leaf_certificate_validity(&String::from_utf8_lossy(pem)).ok()?.not_after);
    if let Some(end) = control.redacted_cluster().ok().and_then(|cluster| end(cluster.root_ca.cert_pem.as_bytes())) {
        add_certificate_expiry_metric(page, "root", "", end);
    }
    let hosts = list_hosts(&control.services());
    for host in hosts.keys() {
        if let Some(end) = certificate_secret(control, &hosts, host).and_then(|secret| end(&secret.spec.data)) {
            add_certificate_expiry_metric(page, "https", host, end);
        }
    }
}
