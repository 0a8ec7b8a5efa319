//! The leader's jobs for standbys. Each can be aborted at any point, and resumed by the next leader.

mod failover;
mod leases;
mod pause_budget;
mod readiness;
mod replication;
mod unused_mirrors;

use crate::mirror::Mirror;
use skep_identity::Identity;
use skep_jobs::TROUBLE_LENGTH_MAX;
use skep_manager::ControlApi;
use skep_manager::control::AutomaticFailover;
use skep_manager::control::StandbyWork;
use skep_manager::control::standbys::StandbyPolicy;
use skep_model::Result;
use skep_model::id::{NodeId, TaskId};
use skep_model::standby::{FailoverStep, LeaseState, Standby};
use skep_node_client::{MirrorClient, NodeClient};
use std::time::Duration;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum StandbyJob {
    /// A duty for the standby with this id. The job starts again in each epoch.
    Duty { id: String, epoch: u64, duty: Duty },
    /// Deals with what a node keeps of a standby or a move that no longer needs it there.
    Dispose(NodeId, String),
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Duty {
    /// Updates the standby with these settings.
    Replicate(StandbyPolicy),
    /// Takes the place of `Replicate` once a primary node that is shutting down has stopped its tasks.
    ReplicateLast(Duration),
    /// Asks the standby's nodes whether they could run these tasks, and brings it their images.
    KeepReady(Vec<TaskId>),
    /// Asks for the time of the last snapshot, by which a user decides on a failover.
    ReadSnapshot,
    RenewLease,
    SetUpLease,
    CheckLease,
    /// Notes until when the task of an unreachable primary node runs.
    ObserveLease,
    ReleaseLease,
    /// Begins an automatic failover when the primary node is silent.
    AwaitSilence,
    FailOver,
    CancelFailover,
}

pub fn desired_jobs(control: &ControlApi) -> Vec<StandbyJob> {
    let mut jobs: Vec<_> =
        control.unused_mirrors().into_iter().map(|(node, id)| StandbyJob::Dispose(node, id)).collect();
    for work in control.all_standby_work() {
        let job = |duty| StandbyJob::Duty { id: work.standby.id.0.clone(), epoch: work.standby.epoch, duty };
        jobs.extend(duties(&work).into_iter().map(job));
    }
    jobs
}

fn duties(work: &StandbyWork) -> Vec<Duty> {
    let standby = &work.standby;
    if work.is_replaced {
        return Vec::new();
    }
    match standby.failover_step(work.is_primary_ready) {
        Some(FailoverStep::Cancel) => return vec![Duty::CancelFailover],
        Some(FailoverStep::Execute) => return vec![Duty::FailOver],
        None => {}
    }
    let mut duties = Vec::new();
    if let Some(policy) = work.policy.filter(|_| work.should_replicate) {
        duties.push(if work.is_primary_stopped {
            Duty::ReplicateLast(policy.interval)
        } else {
            Duty::Replicate(policy)
        });
    }
    // This goes on while the primary node is lost, because the failover may be waiting for a repair.
    if work.policy.is_some() && !standby.node.is_empty() {
        duties.push(Duty::KeepReady(work.tasks.iter().map(|task| task.id.clone()).collect()));
    }
    duties.extend((!work.is_primary_ready && !standby.node.is_empty()).then_some(Duty::ReadSnapshot));
    duties.extend(standby.may_renew_lease().then_some(Duty::RenewLease));
    duties.extend(match standby.lease {
        LeaseState::Requested if work.should_replicate => Some(Duty::SetUpLease),
        LeaseState::Enforced if work.should_replicate => Some(Duty::CheckLease),
        LeaseState::Enforced if !work.is_primary_ready => Some(Duty::ObserveLease),
        LeaseState::Releasing if work.is_primary_ready => Some(Duty::ReleaseLease),
        _ => None,
    });
    duties.extend((work.automatic_failover == AutomaticFailover::Allowed).then_some(Duty::AwaitSilence));
    duties
}

pub async fn run_job(control: &ControlApi, identity: &Identity, job: StandbyJob) {
    let (standby, duty) = match job {
        StandbyJob::Dispose(node, id) => return unused_mirrors::dispose(control, &node, &id).await,
        StandbyJob::Duty { id, epoch, duty } => match control.standby(&id) {
            Some(standby) if standby.epoch == epoch => (standby, duty),
            _ => return,
        },
    };
    let context = StandbyContext { control, identity, standby: &standby };
    match duty {
        Duty::Replicate(policy) => replication::keep_updated(&context, policy).await,
        Duty::ReplicateLast(interval) => replication::update_before_shutdown(&context, interval).await,
        Duty::KeepReady(_) => readiness::keep_ready(&context).await,
        Duty::ReadSnapshot => readiness::read_snapshot_time(&context).await,
        Duty::RenewLease => leases::keep_renewed(&context).await,
        Duty::SetUpLease => leases::set_up(&context).await,
        Duty::CheckLease => leases::keep_checked(&context).await,
        Duty::ObserveLease => leases::keep_observed(&context).await,
        Duty::ReleaseLease => leases::release(&context).await,
        Duty::AwaitSilence => failover::begin_when_primary_is_silent(&context).await,
        Duty::FailOver => failover::execute(&context).await,
        Duty::CancelFailover => failover::cancel(&context).await,
    }
}

/// Cuts a node's message to the length that the store keeps.
fn shortened(message: &str) -> String {
    message.chars().take(TROUBLE_LENGTH_MAX).collect()
}

/// What every duty works with.
struct StandbyContext<'a> {
    control: &'a ControlApi,
    identity: &'a Identity,
    /// The standby as it was when the job started. Writes fail once its epoch has ended.
    standby: &'a Standby,
}

impl StandbyContext<'_> {
    fn on_node<'n>(&'n self, node: &'n NodeId) -> MirrorClient<'n> {
        NodeClient::new(self.control, node).mirror(self.id())
    }

    fn id(&self) -> &str {
        self.standby.id.as_str()
    }

    fn volume_names(&self) -> String {
        self.standby.volumes.keys().cloned().collect::<Vec<_>>().join(", ")
    }

    fn mirror(&self) -> Mirror<'_> {
        Mirror {
            control: self.control,
            id: self.id().to_owned(),
            source: self.standby.primary.clone(),
            target: self.standby.node.clone(),
            volumes: self.standby.volumes.clone(),
        }
    }

    async fn update(&self, change: impl Fn(&mut Standby) + Sync) -> Result<()> {
        self.control.update_standby(self.standby, &change).await
    }

    /// Logs a job's error and stores it where users see it. If the job succeeded, removes the stored error instead.
    async fn record_outcome<T>(&self, job: &str, outcome: &Result<T>) {
        let reason = outcome.as_ref().err().map(|error| shortened(&error.message));
        let is_new =
            |reason: &&String| self.control.standby(self.id()).is_some_and(|now| now.errors.get(job) != Some(*reason));
        if let Some(reason) = reason.as_ref().filter(is_new) {
            tracing::warn!(volumes = self.volume_names(), reason, "a standby's job failed: {job}");
        }
        let stored = self.update(|standby| match &reason {
            Some(reason) => _ = standby.errors.insert(job.to_owned(), reason.clone()),
            None => _ = standby.errors.remove(job),
        });
        // The job is about to be replaced, here or on the next leader.
        if let Err(error) = stored.await {
            tracing::debug!(%error, job, "cannot store the outcome of a standby's job");
        }
    }
}
