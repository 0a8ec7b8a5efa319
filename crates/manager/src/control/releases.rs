//! Releases, and the operations that the leader carries out.
//!
//! The API checks a limited identity's right to a stack before it calls the methods that take the stack's name.

use super::ControlApi;
use skep_cluster::operations::{self, NewOperation};
use skep_cluster::releases::{self, NewRelease, older_managers};
use skep_model::Result;
use skep_model::operation::{Journal, Operation, Subject, journal_id};
use skep_model::release::{ConfidentialJson, Release, ReleaseStatus};
use skep_model::secret::Secret;
use std::sync::Arc;

impl ControlApi {
    /// Lists the releases of `stack`, oldest first.
    pub fn releases_of(&self, stack: &str) -> Vec<Arc<Release>> {
        releases::releases_of(&self.store_snapshot(), stack)
    }

    /// See [`releases::create_release`]. A dry run only checks it.
    pub async fn create_release(&self, new: NewRelease, is_dry_run: bool) -> Result<u64> {
        self.with_all_rights()
            .commit_user_request(|store, now, ids| {
                let (number, writes) = releases::create_release(store, new.clone(), now, ids)?;
                Ok((number, if is_dry_run { Vec::new() } else { writes }))
            })
            .await
    }

    pub async fn finish_release(&self, stack: &str, number: u64, status: ReleaseStatus, cause: &str) -> Result<()> {
        self.with_all_rights()
            .commit_user_request(|store, _, _| Ok(((), releases::finish_release(store, stack, number, status, cause)?)))
            .await
    }

    pub async fn resolve_release_failure(&self, stack: &str, number: u64) -> Result<()> {
        self.with_all_rights()
            .commit_user_request(|store, _, _| Ok(((), releases::resolve_failure(store, stack, number))))
            .await
    }

    pub async fn cancel_rollout(&self, stack: &str, who: &str, force: bool) -> Result<u64> {
        self.with_all_rights()
            .commit_user_request(|store, _, _| releases::cancel_rollout(store, stack, who, force))
            .await
    }

    /// Lists the releases that are no secrets, as if they were; see [`older_managers`].
    pub fn releases_shown_as_secrets(&self) -> Vec<Arc<Secret>> {
        let store = self.store_snapshot();
        let seen = store.releases().filter(|release| self.sees_release(release));
        seen.map(|release| Arc::new(older_managers::shown_as_secret(release))).collect()
    }

    /// Removes the release that clients see as the secret `name`. Returns `false` if that is no release.
    pub async fn remove_release_shown_as_secret(&self, name: &str) -> Result<bool> {
        self.with_all_rights()
            .commit_user_request(|store, _, _| {
                let id = self.seen_secret(store, name).map_or(name, |secret| &secret.spec.name);
                match releases::release_headers(store).find(|release| release.id == id && self.sees_release(release)) {
                    Some(release) => Ok((true, releases::remove_release(store, &release))),
                    None => Ok((false, Vec::new())),
                }
            })
            .await
    }

    fn sees_release(&self, release: &Release) -> bool {
        self.limits.as_ref().is_none_or(|grant| grant.sees(&release.stack))
    }

    /// See [`older_managers::migrate`].
    pub async fn migrate_releases(&self) -> Result<()> {
        self.with_all_rights().commit_user_request(|store, _, _| Ok(((), older_managers::migrate(store)))).await
    }

    /// Returns the restore's number.
    pub async fn begin_restore(&self, service: &str, new: NewOperation) -> Result<u64> {
        self.commit_user_request(|store, now, _| {
            operations::begin_restore(store, self.seen_service(store, service)?, new.clone(), now)
        })
        .await
    }

    pub fn operations(&self) -> Vec<Arc<Operation>> {
        self.store_snapshot().operations().cloned().collect()
    }

    pub fn operation(&self, subject: Subject<'_>) -> Option<Arc<Operation>> {
        self.store_snapshot().operation(&subject.id()).cloned()
    }

    pub fn journal(&self, subject: Subject<'_>, number: u64) -> Option<Arc<Journal>> {
        self.store_snapshot().journal(&journal_id(&subject.id(), number)).cloned()
    }

    /// See [`operations::failed_restore`]. A restore that has left the service stopped is shown by its label instead.
    pub fn failed_restore(&self, service: &skep_model::service::Service) -> Option<(u64, String)> {
        operations::failed_restore(&self.store_snapshot(), service, skep_os::now())
            .filter(|_| self.unfinished_restore(&service.id).is_none())
    }

    /// See [`releases::error_of_outdated`].
    pub fn error_of_outdated_operation(&self, operation: &Operation) -> Option<String> {
        releases::error_of_outdated(&self.store_snapshot(), operation, skep_os::now())
    }

    /// See [`operations::record_progress`].
    pub async fn record_operation_progress(
        &self,
        operation: &Operation,
        state: Option<&ConfidentialJson>,
        lines: &[ConfidentialJson],
    ) -> Result<()> {
        self.commit_user_request(|store, _, _| Ok(((), operations::record_progress(store, operation, state, lines)?)))
            .await
    }

    pub async fn end_operation(&self, operation: &Operation, error: &str) -> Result<()> {
        self.commit_user_request(|store, _, _| Ok(((), releases::end_operation(store, operation, error)?))).await
    }
}
