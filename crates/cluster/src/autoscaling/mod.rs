//! Adjusts the replica count of services to their load.
//!
//! The count is the one in the service's spec, so every client shows it. [`Autoscaler`] keeps the samples in the
//! leader's memory, and only its decisions are stored.

mod demand;
mod samples;
#[cfg(test)]
mod simulation_tests;
#[cfg(test)]
mod tests;
mod validation;

pub use crate::labels::autoscaling::AutoscalePolicy;
use crate::labels::autoscaling::parse_policy;
use crate::store::Store;
use crate::store_command::{Object, Write};
use demand::DemandHistory;
use samples::NodeSamples;
use skep_model::Timestamp;
use skep_model::autoscaling::{NodeLoad, ScalingDecision};
use skep_model::feature_level::FeatureLevel;
use skep_model::id::{NodeId, ServiceId};
use skep_model::service::{STOPPED_REPLICAS_LABEL, Service, ServiceMode, ServiceSpec, UpdateState};
use skep_model::task::TaskState;
use std::collections::BTreeMap;
use std::sync::Arc;
pub(crate) use validation::validate_autoscaling;

/// The leader's samples, from which it decides on replica counts.
#[derive(Debug, Default)]
pub struct Autoscaler {
    samples: NodeSamples,
    histories: BTreeMap<ServiceId, DemandHistory>,
}

impl Autoscaler {
    /// Adds the figures that `node` has reported. `now` is the leader's time.
    pub fn record_load(&mut self, node: NodeId, load: NodeLoad, now: Timestamp) {
        self.samples.record(node, load, now);
    }

    /// Whether a proxy has just had a request for `service`, or holds one.
    pub fn has_requests(&self, store: &Store, service: &Service, now: Timestamp) -> bool {
        self.samples.load_of_service(store, service, now).has_requests
    }

    /// Returns the services whose replica count should change now.
    pub fn decide(&mut self, store: &Store, now: Timestamp) -> Vec<(ServiceId, ScalingDecision)> {
        self.samples.forget_removed_nodes(store);
        self.histories.retain(|id, _| store.service(id.as_str()).is_some_and(|it| active_policy(it).is_some()));
        let mut decisions = Vec::new();
        for service in store.services() {
            let Some(policy) = active_policy(service) else { continue };
            let load = self.samples.load_of_service(store, service, now);
            let history = self.histories.entry(service.id.clone()).or_default();
            history.record(service, &policy, &load, now);
            let replicas = replica_count(&service.spec);
            let Some(decision) = history.decide(&policy, replicas, &load, now) else { continue };
            if replicas == 0 || may_scale_during_update(store, service, decision.to > replicas) {
                decisions.push((service.id.clone(), decision));
            }
        }
        decisions
    }
}

/// Returns the policy by which a service is scaled, or `None` if it has none, is stopped or is being removed. Labels
/// that an older version has stored do not count, because it did not validate them.
pub fn active_policy(service: &Service) -> Option<AutoscalePolicy> {
    let is_supported = (FeatureLevel::AUTOSCALING..=FeatureLevel::OWN).contains(&service.level);
    policy_of_spec(&service.spec).filter(|_| is_supported && !service.pending_delete)
}

fn policy_of_spec(spec: &ServiceSpec) -> Option<AutoscalePolicy> {
    parse_policy(&spec.labels).ok()?.filter(|_| !is_stopped(spec))
}

/// Whether `skep service stop` has stopped the service.
pub(crate) fn is_stopped(spec: &ServiceSpec) -> bool {
    spec.labels.contains_key(STOPPED_REPLICAS_LABEL) && replica_count(spec) == 0
}

fn replica_count(spec: &ServiceSpec) -> u64 {
    if let ServiceMode::Replicated { replicas } = spec.mode { replicas } else { 0 }
}

/// More replicas of a failing version would spread the failure, and fewer would remove tasks that still work.
fn may_scale_during_update(store: &Store, service: &Service, is_up: bool) -> bool {
    match service.update_status.as_ref().map(|status| status.state) {
        None | Some(UpdateState::Completed | UpdateState::RollbackCompleted) => true,
        Some(UpdateState::Paused | UpdateState::RollbackStarted | UpdateState::RollbackPaused) => false,
        Some(UpdateState::Updating) => {
            let tasks = store.tasks_of_service(service.id.as_str());
            let mut new_tasks = tasks.filter(|task| task.spec_version == service.spec_version);
            is_up && !new_tasks.any(|task| matches!(task.status.state, TaskState::Failed | TaskState::Rejected))
        }
    }
}

/// Returns the write for a decision, or none if the service has changed so that the decision no longer applies.
pub fn apply_decision(store: &Store, id: &ServiceId, decision: &ScalingDecision) -> Vec<Write> {
    let applies = |service: &&Arc<Service>| {
        replica_count(&service.spec) == decision.from
            && active_policy(service).is_some_and(|policy| (policy.min..=policy.max).contains(&decision.to))
    };
    let Some(present) = store.service(id.as_str()).filter(applies) else { return Vec::new() };
    let mut service = Service { last_scaling: Some(decision.clone()), ..Service::clone(present) };
    // The other specs follow, so that a rollback keeps the count.
    for spec in service.specs_mut() {
        if let Some(policy) = policy_of_spec(spec) {
            spec.mode = ServiceMode::Replicated { replicas: decision.to.clamp(policy.min, policy.max) };
        }
    }
    vec![Write::put(Object::Service(Arc::new(service)))]
}

/// Returns the mode with which `spec` is stored. An autoscaled service keeps the replica count that it has.
pub(crate) fn mode_to_store(spec: &ServiceSpec, present: Option<&Service>) -> ServiceMode {
    let Some(policy) = policy_of_spec(spec) else { return spec.mode };
    let scaled = present.filter(|present| active_policy(present).is_some()).map(|present| &present.spec);
    // A new version runs even if the service is idle, so that its deploy notices a failure.
    let is_new_version = scaled.is_none_or(|before| before.task != spec.task);
    let least = policy.min.max(u64::from(is_new_version));
    ServiceMode::Replicated { replicas: replica_count(scaled.unwrap_or(spec)).clamp(least, policy.max) }
}

/// Warns if an update to `spec` asks for a replica count that the autoscaler overrides.
pub fn ignored_count_warning(spec: &ServiceSpec, present: &Service) -> Option<String> {
    let policy = policy_of_spec(spec).filter(|_| active_policy(present).is_some())?;
    let asked = replica_count(spec);
    // A compose file without a count asks for one replica.
    (![1, replica_count(&present.spec)].contains(&asked)).then(|| {
        format!(
            "service {} is autoscaled, so the count of {asked} has no effect: change its autoscale-min ({}) or \
             autoscale-max ({})",
            spec.name, policy.min, policy.max
        )
    })
}

/// Returns the lines about autoscaling for `service why`.
pub(crate) fn explain_scaling(store: &Store, service: &Service, now: Timestamp) -> Vec<String> {
    let Some(policy) = active_policy(service) else { return Vec::new() };
    let mut lines = vec![policy.describe()];
    if let Some(ScalingDecision { at, from, to, reason, .. }) = &service.last_scaling {
        let age = now.duration_since(*at).as_secs();
        let time = at.to_chrono().format("%Y-%m-%dT%H:%M:%SZ");
        lines.push(format!("scaled from {from} to {to} at {time} ({age} s ago): {reason}"));
    }
    let replicas = replica_count(&service.spec);
    if replicas == 0 {
        lines.push("it is idle: the next request starts a task".into());
    } else if !may_scale_during_update(store, service, true) {
        lines.push("it is not scaled while its update is failing: deploy a fix, or roll back".into());
    } else if replicas == policy.max && policy.max > 1 {
        lines.push("it is at its autoscale-max".into());
    }
    lines
}
