//! Decides on one service's replica count. Its *demand* is the number of replicas at which its load would meet the
//! target exactly.

use super::AutoscalePolicy;
use super::samples::ServiceLoad;
use skep_model::Timestamp;
use skep_model::autoscaling::ScalingDecision;
use skep_model::service::Service;
use std::collections::VecDeque;

/// How far the demand must exceed the replica count before replicas are added. Together with the delay before they are
/// removed, this keeps a load near a boundary from changing the count back and forth.
const TOLERANCE: f64 = 1.1;
/// Tasks that use this share of their CPU limit may have any amount of work waiting.
const SATURATED: f64 = 0.9;
const SATURATED_GROWTH: f64 = 3.0;

#[derive(Debug, Default)]
pub(super) struct DemandHistory {
    spec_version: u64,
    /// Since when the load has been known without a gap, for this version of the service.
    known_since: Timestamp,
    requested_at: Timestamp,
    /// The candidates for the greatest demand within the delay: oldest and greatest first.
    peaks: VecDeque<(Timestamp, u64)>,
    demand: Demand,
}

#[derive(Debug, Default)]
struct Demand {
    replicas: f64,
    reason: String,
}

impl DemandHistory {
    pub(super) fn record(&mut self, service: &Service, policy: &AutoscalePolicy, load: &ServiceLoad, now: Timestamp) {
        // A service whose tasks are all starting or failing is not idle: stopping it would hide a failed deploy.
        let is_unknown = !load.is_complete || load.measured_tasks == 0;
        if is_unknown || !self.known_since.is_set() || self.spec_version != service.spec_version {
            self.spec_version = service.spec_version;
            self.known_since = now;
        }
        if load.has_requests {
            self.requested_at = now;
        }
        let demands = cpu_demand(service, policy, load).into_iter().chain(request_demand(policy, load));
        self.demand = demands.max_by(|a, b| a.replicas.total_cmp(&b.replicas)).unwrap_or_default();
        let needed = (self.demand.replicas.ceil() as u64).min(policy.max);
        self.peaks.retain(|(at, peak)| *peak > needed && now.duration_since(*at) <= policy.delay);
        self.peaks.push_back((now, needed));
    }

    pub(super) fn decide(
        &self,
        policy: &AutoscalePolicy,
        replicas: u64,
        load: &ServiceLoad,
        now: Timestamp,
    ) -> Option<ScalingDecision> {
        let (to, reason) = self.wanted_count(policy, replicas, load, now)?;
        let limited = to.clamp(policy.min, policy.max);
        let reason = if to > limited { format!("{reason}; {to} would be more than its autoscale-max") } else { reason };
        (limited != replicas).then(|| ScalingDecision {
            at: now,
            from: replicas,
            to: limited,
            reason,
            ..ScalingDecision::default()
        })
    }

    fn wanted_count(
        &self,
        policy: &AutoscalePolicy,
        replicas: u64,
        load: &ServiceLoad,
        now: Timestamp,
    ) -> Option<(u64, String)> {
        if replicas == 0 {
            return load.has_requests.then(|| (1, "a request arrived".into()));
        }
        if self.demand.replicas > replicas as f64 * TOLERANCE {
            // Requests also pile up while tasks are starting or failing, and further tasks would not help then.
            let have_started = load.running_tasks * 2 > replicas;
            return have_started.then(|| (self.demand.replicas.ceil() as u64, self.demand.reason.clone()));
        }
        if now.duration_since(self.known_since) < policy.delay {
            return None;
        }
        let seconds = policy.delay.as_secs();
        let peak = self.peaks.front()?.1.max(1);
        if policy.min == 0 && peak == 1 && now.duration_since(self.requested_at) >= policy.delay {
            return Some((0, format!("it had no request for {seconds} s")));
        }
        (peak < replicas).then(|| (peak, format!("its highest load in {seconds} s needed {peak}")))
    }
}

fn cpu_demand(service: &Service, policy: &AutoscalePolicy, load: &ServiceLoad) -> Option<Demand> {
    let target = policy.cpu_percent.filter(|_| load.measured_tasks > 0)?;
    let resources = &service.spec.task.resources;
    let nano_cpus = [resources.limit_nano_cpus, resources.reserve_nano_cpus].into_iter().find(|cpus| *cpus > 0);
    let share = nano_cpus.map_or(1.0, |cpus| cpus as f64 / 1e9);
    let tasks = load.measured_tasks as f64;
    let usage = load.cpus / share / tasks;
    let growth = usage * 100.0 / target as f64;
    let is_saturated = resources.limit_nano_cpus > 0 && usage >= SATURATED && growth > TOLERANCE;
    Some(Demand {
        replicas: tasks * if is_saturated { growth.max(SATURATED_GROWTH) } else { growth },
        reason: format!("its tasks used {:.0}% CPU, and the target is {target}%", usage * 100.0),
    })
}

fn request_demand(policy: &AutoscalePolicy, load: &ServiceLoad) -> Option<Demand> {
    let target = policy.requests?;
    let requests = load.concurrent_requests;
    Some(Demand {
        replicas: requests / target as f64,
        reason: format!("it had {requests:.0} concurrent requests, and the target is {target} per replica"),
    })
}
