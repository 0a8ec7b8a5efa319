//! Requests about standbys and failovers.

use super::ControlApi;
use skep_cluster::plan::{AutomaticFailover, decide_automatic_failover, run_obstacle};
use skep_cluster::standbys::{self, MirrorFate, StandbyPolicy};
use skep_cluster::volumes::VolumeListEntry;
use skep_cluster::{Store, edit, plan};
use skep_model::Result;
use skep_model::id::NodeId;
use skep_model::service::Service;
use skep_model::standby::{FailoverCause, LeaseState, Standby, StandbySnapshot};
use skep_model::task::Task;
use skep_model::volume::{Volume, VolumeMove};
use skep_model::volume_mirror::{MirrorStatus, NewerCopy, PromotionResponse};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// A standby, with the facts that users are shown.
#[derive(Debug, Clone)]
pub struct StandbyOverview {
    pub standby: Arc<Standby>,
    pub records: Vec<Arc<Volume>>,
    pub services: Vec<Arc<Service>>,
    pub policy: Option<StandbyPolicy>,
    pub is_primary_lost: bool,
    pub is_primary_connected: bool,
    /// The copy that a failover would use, with its node.
    pub copy: Option<(NodeId, StandbySnapshot)>,
    /// Whether a failover would wait until the lease has stopped the tasks.
    pub has_lease: bool,
    /// The span of the writes that a failover would lose now.
    pub lost_time: Option<Duration>,
    /// Why no failover is possible.
    pub obstacle: Option<String>,
    /// The problem with the standby's node, and the errors of its background jobs.
    pub problems: Vec<String>,
    /// See [`standbys::standby_risks`].
    pub risks: Vec<String>,
}

/// A standby, with the facts that the leader's background jobs act on.
#[derive(Debug, Clone)]
pub struct StandbyWork {
    pub standby: Arc<Standby>,
    pub policy: Option<StandbyPolicy>,
    pub should_replicate: bool,
    pub is_primary_ready: bool,
    pub is_primary_stopped: bool,
    /// Whether services use other copies of all its volumes now.
    pub is_replaced: bool,
    /// The node of the copy that a failover would use.
    pub failover_node: Option<NodeId>,
    /// Why no failover is possible.
    pub obstacle: Option<String>,
    /// Why the tasks would not start after a failover.
    pub run_obstacle: Option<String>,
    pub automatic_failover: AutomaticFailover,
    /// The tasks that a failover would start on the standby's node.
    pub tasks: Vec<Arc<Task>>,
}

impl ControlApi {
    pub fn standby(&self, id: &str) -> Option<Arc<Standby>> {
        self.store_snapshot().standby(id).cloned()
    }

    /// Lists the standbys that a service asks for, or asked for until the primary copy was lost.
    pub fn standby_overviews(&self) -> Vec<StandbyOverview> {
        let store = self.store_snapshot();
        let wanted = store.standbys().filter(|standby| !standby.unwanted_since.is_set());
        wanted.map(|standby| build_overview(&store, standby)).filter(|overview| !overview.records.is_empty()).collect()
    }

    pub fn all_standby_work(&self) -> Vec<StandbyWork> {
        let store = self.store_snapshot();
        store.standbys().map(|standby| build_work(&store, standby)).collect()
    }

    pub fn standby_work(&self, id: &str) -> Option<StandbyWork> {
        let store = self.store_snapshot();
        store.standby(id).map(|standby| build_work(&store, standby))
    }

    /// See [`standbys::find_standby_on_node`].
    pub fn find_standby_on_node(
        &self,
        primary: &NodeId,
        volumes: &BTreeSet<String>,
        node: &NodeId,
    ) -> Option<Arc<Standby>> {
        standbys::find_standby_on_node(&self.store_snapshot(), primary, volumes, node).cloned()
    }

    /// See [`standbys::unused_mirrors`].
    pub fn unused_mirrors(&self) -> Vec<(NodeId, String)> {
        standbys::unused_mirrors(&self.store_snapshot())
    }

    /// See [`standbys::decide_mirror_fate`].
    pub fn decide_mirror_fate(&self, node: &NodeId, id: &str, status: &MirrorStatus) -> MirrorFate {
        standbys::decide_mirror_fate(&self.store_snapshot(), node, id, status)
    }

    /// See [`standbys::find_copy_kept_by_move`].
    pub fn find_copy_kept_by_move(&self, from: &NodeId, moving: &VolumeMove, volume: &str) -> Option<NewerCopy> {
        standbys::find_copy_kept_by_move(&self.store_snapshot(), from, moving, volume)
    }

    /// See [`standbys::is_old_copy`].
    pub fn is_old_copy(&self, copy: &VolumeListEntry) -> bool {
        standbys::is_old_copy(&self.store_snapshot(), copy)
    }

    /// See [`edit::update_standby`].
    pub async fn update_standby(&self, seen: &Standby, change: &(dyn Fn(&mut Standby) + Sync)) -> Result<()> {
        if edit::update_standby(&self.store_snapshot(), seen, change)?.is_empty() {
            return Ok(());
        }
        self.commit_user_request(|store, _, _| Ok(((), edit::update_standby(store, seen, change)?))).await
    }

    /// See [`edit::begin_failover`].
    pub async fn begin_failover(&self, id: &str, cause: FailoverCause) -> Result<()> {
        self.commit_user_request(|store, now, _| Ok(((), edit::begin_failover(store, id, cause, now)?))).await
    }

    /// See [`edit::complete_failover`].
    pub async fn complete_failover(&self, seen: &Standby, promoted: &PromotionResponse) -> Result<()> {
        self.commit_user_request(|store, now, _| Ok(((), edit::complete_failover(store, seen, promoted, now)?))).await
    }
}

fn build_overview(store: &Store, standby: &Arc<Standby>) -> StandbyOverview {
    let errors = standby.errors.iter().map(|(job, error)| format!("{job} failed: {error}"));
    let copy = standbys::failover_copy(store, standby);
    let snapshot_at = copy.map(|(_, snapshot)| snapshot.taken_at);
    StandbyOverview {
        standby: Arc::clone(standby),
        records: standbys::standby_records(store, standby).into_iter().cloned().collect(),
        services: standbys::standby_services(store, standby).into_iter().cloned().collect(),
        policy: standbys::standby_policy(store, standby),
        is_primary_lost: standbys::is_primary_lost(store, standby),
        is_primary_connected: standbys::ready_node(store, &standby.primary).is_some(),
        copy: copy.map(|(node, snapshot)| (node.id.clone(), snapshot.clone())),
        has_lease: standby.lease == LeaseState::Enforced && !standbys::is_witness_away(store, standby),
        risks: standbys::standby_risks(store, standby),
        lost_time: snapshot_at.map(|at| standbys::lost_time(store, standby, at, skep_os::now())),
        obstacle: standbys::failover_obstacle(store, standby),
        problems: plan::standby_node_problem(store, standby).into_iter().chain(errors).collect(),
    }
}

fn build_work(store: &Store, standby: &Arc<Standby>) -> StandbyWork {
    StandbyWork {
        standby: Arc::clone(standby),
        policy: standbys::standby_policy(store, standby),
        should_replicate: standbys::should_replicate(store, standby),
        is_replaced: standbys::is_replaced(store, standby),
        failover_node: standbys::failover_copy(store, standby).map(|(node, _)| node.id.clone()),
        obstacle: standbys::failover_obstacle(store, standby),
        run_obstacle: run_obstacle(store, standby),
        is_primary_ready: standbys::is_primary_ready(store, standby),
        is_primary_stopped: standbys::is_primary_stopped(store, standby),
        automatic_failover: decide_automatic_failover(store, standby, skep_os::now()),
        tasks: standbys::standby_tasks(store, standby).into_iter().cloned().collect(),
    }
}
