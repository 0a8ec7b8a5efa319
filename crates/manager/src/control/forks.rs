//! The records of forks. The API checks a limited identity's right to a stack before it calls these methods.

use super::ControlApi;
use skep_cluster::autoscaling::Autoscaler;
use skep_cluster::forks::{self, NewFork, SourceVolume};
use skep_cluster::{edit, labels, releases};
use skep_model::Result;
use skep_model::fork::{Fork, ForkOutcome, ForkPhase, ForkPurpose};
use std::collections::BTreeMap;

type Labels = BTreeMap<String, String>;

impl ControlApi {
    /// Lists the forks that the caller may see, by name.
    pub fn forks(&self) -> BTreeMap<String, Fork> {
        let store = self.store_snapshot();
        let seen = store.forks().filter(|(name, _)| self.limits.as_ref().is_none_or(|grant| grant.sees(name)));
        seen.map(|(name, fork)| (name.to_owned(), fork.clone())).collect()
    }

    pub fn fork(&self, name: &str) -> Option<Fork> {
        self.store_snapshot().fork(name).cloned()
    }

    pub fn is_fork_asleep(&self, name: &str) -> bool {
        forks::is_asleep(&self.store_snapshot(), name)
    }

    pub fn services_skipped_in_forks(&self, source: &str) -> Vec<String> {
        forks::skipped_services(&self.store_snapshot(), source)
    }

    /// See [`forks::required_servers`].
    pub fn servers_required_in_fork(&self, fork: &Fork) -> Vec<String> {
        forks::required_servers(&self.store_snapshot(), fork)
    }

    /// See [`forks::completed_services`].
    pub fn completed_services_of_fork_source(&self, fork: &Fork) -> Vec<String> {
        forks::completed_services(&self.store_snapshot(), fork)
    }

    /// See [`forks::misses_scrub`].
    pub fn fork_misses_scrub(&self, fork: &Fork) -> bool {
        forks::misses_scrub(&self.store_snapshot(), fork)
    }

    pub fn fork_domain(&self) -> Option<String> {
        labels::proxy::fork_domain(&self.store_snapshot()).map(str::to_owned)
    }

    /// See [`forks::require_forkable`].
    pub fn require_forkable(&self, name: &str, source: &str) -> Result<()> {
        forks::require_forkable(&self.store_snapshot(), name, source)
    }

    /// See [`forks::own_variable_versions`].
    pub fn own_variable_versions(&self, name: &str, source: &str) -> BTreeMap<String, u64> {
        forks::own_variable_versions(&self.store_snapshot(), name, source)
    }

    /// See [`forks::find_source_volume`].
    pub fn find_source_volume(&self, source: (&str, &str), target: (&str, &str)) -> Result<Option<SourceVolume>> {
        forks::find_source_volume(&self.store_snapshot(), source, target)
    }

    /// Returns the number of the operation that prepares the fork.
    pub async fn begin_fork(&self, new: NewFork) -> Result<u64> {
        self.with_all_rights().commit_user_request(|store, now, _| forks::begin_fork(store, new.clone(), now)).await
    }

    pub async fn update_fork(&self, name: &str, edit: &(dyn Fn(&mut Fork) + Sync)) -> Result<()> {
        self.with_all_rights()
            .commit_user_request(|store, _, _| Ok(((), Vec::from_iter(forks::update_fork(store, name, edit)))))
            .await
    }

    pub async fn copy_secret_to_fork(&self, source: &str, name: &str, labels: &Labels) -> Result<()> {
        self.commit_user_request(|store, _, ids| Ok(((), edit::copy_secret_to_fork(store, source, name, labels, ids)?)))
            .await
    }

    pub async fn copy_config_to_fork(&self, source: &str, name: &str, labels: &Labels) -> Result<()> {
        self.commit_user_request(|store, _, ids| Ok(((), edit::copy_config_to_fork(store, source, name, labels, ids)?)))
            .await
    }

    /// Stops the idle forks, and starts the next services of those that are wanted.
    pub async fn sleep_and_wake_forks(&self, scaler: &Autoscaler) -> Result<()> {
        self.commit_user_request(|store, now, _| {
            Ok(((), forks::plan_sleep(store, &|service| scaler.has_requests(store, service, now), now)))
        })
        .await
    }

    /// See [`forks::awaits_deploy_of_variables`].
    pub fn fork_awaits_deploy_of_variables(&self, name: &str) -> bool {
        forks::awaits_deploy_of_variables(&self.store_snapshot(), name, skep_os::now())
    }

    pub async fn begin_fork_removal(&self, name: &str, keeps_variables: bool) -> Result<()> {
        self.with_all_rights()
            .commit_user_request(|store, _, _| Ok(((), forks::begin_removal(store, name, keeps_variables)?)))
            .await
    }

    /// Returns `true` once the fork has no objects left; see [`edit::remove_next_fork_objects`].
    pub async fn remove_next_fork_objects(&self, name: &str) -> Result<bool> {
        self.commit_user_request(|store, _, _| {
            // The releases go first, which ends a rollout.
            let is_removed = store.fork(name).is_some_and(|fork| fork.phase == ForkPhase::Removing);
            let all = releases::releases_of(store, name);
            if is_removed && !all.is_empty() {
                return Ok((false, all.iter().flat_map(|release| releases::remove_release(store, release)).collect()));
            }
            let writes = edit::remove_next_fork_objects(store, name)?;
            Ok((writes.is_none(), writes.unwrap_or_default()))
        })
        .await
    }

    pub async fn finish_fork_removal(&self, name: &str, id: &str) -> Result<()> {
        self.commit_user_request(|store, _, _| Ok(((), forks::finish_removal(store, name, id)))).await
    }

    /// See [`forks::find_due_drill`].
    pub fn find_due_drill(&self) -> Option<String> {
        forks::find_due_drill(&self.store_snapshot(), skep_os::now()).map(str::to_owned)
    }

    pub async fn record_fork_outcome(&self, source: &str, purpose: ForkPurpose, outcome: &ForkOutcome) -> Result<()> {
        self.with_all_rights()
            .commit_user_request(|store, _, _| {
                Ok(((), Vec::from_iter(forks::record_outcome(store, source, purpose, outcome.clone()))))
            })
            .await
    }
}
