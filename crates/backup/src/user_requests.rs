//! Handles API requests to back up a service now or to test its backup destination. This runs on any manager, not only
//! on the leader.

use crate::context::BackupContext;
use crate::known_destinations::{ensure_not_paused, knows_destinations};
use crate::older_nodes;
use crate::remedies::apply_remedies;
use crate::replica_volumes::{ReplicaVolumes, Requester, last_backed_up_at, list_replica_volumes};
use crate::repository::{BackupListing, RepositoryReference, RestoreReport, RestoreRequest};
use crate::repository_access::repository_location;
use crate::source::swarm;
use crate::{BackupRemedies, BackupReport, ServiceBackupOperations, VolumeBackupSeries};
use crate::{CHECK_TOPIC, FAILURE_TOPIC, NOTE_TOPIC, destination_check, repository_requests};
use async_trait::async_trait;
use skep_engine::Engine;
use skep_manager::{ControlApi, VolumeBackupPlan, backup_plan};
use skep_model::backup_status::SwarmBackupStatus;
use skep_model::feature_level::FeatureLevel;
use skep_model::id::ServiceId;
use skep_model::job_schedule::BackupStatus;
use skep_model::service::Service;
use skep_model::{Error, Result, Timestamp};
use skep_node_client::node_hostname;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// While a user's request waits for a backup to finish, it checks that the swarm still has a leader whenever the
/// cluster state has not changed for this long.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Implements the API's operations on the backup plans of a swarm's services.
pub struct BackupRequestHandler(BackupContext);

#[async_trait]
impl ServiceBackupOperations for BackupRequestHandler {
    async fn check_destination(&self, service: &Service) -> Result<()> {
        destination_check::check_destination(&self.0, service, &backup_plan_and_status(service)?.0).await
    }

    async fn run_backup_now(&self, name: &str, remedies: BackupRemedies) -> Result<BackupReport> {
        let before = self.0.control.service(name)?;
        self.check_backup_can_run(&before, Requester::Plan)?;
        let remedies =
            Box::pin(apply_remedies(&self.0, &before, &backup_plan_and_status(&before)?.0, remedies)).await?;
        let planned = list_replica_volumes(&self.0, &before);
        let service = self.request_backup_and_wait(&before.id, Requester::Plan).await?;
        let (plan, status) = backup_plan_and_status(&service)?;
        if status.failures > 0 {
            let reason = service.troubles.get(FAILURE_TOPIC).map_or("see the leader's log", String::as_str);
            return Err(Error::internal(format!("the backup of service {} failed: {reason}", service.spec.name)));
        }
        let written = self.list_written(&service, &plan, &planned, (status.succeeded_at, Requester::Plan));
        // The backup reuses what the repository has, so it may depend on the damage that the last check has found.
        if before.troubles.contains_key(CHECK_TOPIC) && plan.repository.is_some() {
            let repository = RepositoryReference { source: service.id.to_string(), ..RepositoryReference::default() };
            let checked = self.list_backups(&repository, true).await;
            checked
                .map_err(|error| error.context("the backup is written, but may be unusable: the check still fails"))?;
        }
        let warnings = service.troubles.get(NOTE_TOPIC).cloned().into_iter().collect();
        Ok(BackupReport { remedies, written, warnings })
    }

    async fn run_backup_for_identity(&self, name: &str) -> Result<BackupReport> {
        let before = self.0.control.service(name)?;
        self.check_backup_can_run(&before, Requester::Identity)?;
        let planned = list_replica_volumes(&self.0, &before);
        let service = self.request_backup_and_wait(&before.id, Requester::Identity).await?;
        let (plan, status) = backup_plan_and_status(&service)?;
        let result = &status.of_identities;
        if !result.error.is_empty() {
            return Err(Error::internal(format!(
                "the backup of service {} failed: {}",
                service.spec.name, result.error
            )));
        }
        if let Some(reason) = service.troubles.get(CHECK_TOPIC) {
            let reason = format!("the backup is written, but may be unusable: the last check has failed: {reason}");
            return Err(Error::internal(reason));
        }
        let written = self.list_written(&service, &plan, &planned, (result.began_at, Requester::Identity));
        let warnings = Some(result.warning.clone()).filter(|warning| !warning.is_empty()).into_iter().collect();
        Ok(BackupReport { remedies: Vec::new(), written, warnings })
    }

    async fn back_up_swarm_now(&self, remedies: BackupRemedies) -> Result<BackupReport> {
        swarm::back_up_now(&self.0, remedies).await
    }

    async fn resume_backups(&self) -> Result<bool> {
        let was_paused = self.0.control.swarm_backup_status().is_paused;
        let now = skep_os::now();
        let resume = |status: &mut SwarmBackupStatus| {
            if std::mem::take(&mut status.is_paused) {
                status.resumed_at = now;
            }
        };
        self.0.control.update_swarm_backup_status(&resume).await?;
        Ok(was_paused)
    }

    async fn prepare_restore(&self, service: &RepositoryReference, backup: &str) -> Result<Vec<String>> {
        repository_requests::prepare_restore(&self.0.control, service, backup).await
    }

    async fn list_backups(&self, repository: &RepositoryReference, verifies: bool) -> Result<BackupListing> {
        repository_requests::list_backups(&self.0, repository, verifies).await
    }

    async fn download_backup(&self, repository: &RepositoryReference, request: RestoreRequest) -> Result<()> {
        repository_requests::download_backup(&self.0.control, repository, request).await
    }

    async fn restore_backup(&self, repository: &RepositoryReference, request: RestoreRequest) -> Result<RestoreReport> {
        repository_requests::restore_backup(&self.0.control, repository, request).await
    }
}

impl BackupRequestHandler {
    #[must_use]
    pub fn new(engine: Engine, control: ControlApi) -> Self {
        Self(BackupContext { engine, control })
    }

    /// Checks that backups are configured for the service, and that this manager and the leader run a skep version that
    /// can back it up on demand.
    fn check_backup_can_run(&self, service: &Service, requester: Requester) -> Result<()> {
        backup_plan_and_status(service)?;
        ensure_not_paused(&self.0.control)?;
        if let Some(reason) = self.0.restore_against_backup(&service.id) {
            return Err(Error::conflict(format!("service {} is not backed up: {reason}", service.spec.name)));
        }
        if service.level > FeatureLevel::OWN {
            let name = &service.spec.name;
            return Err(Error::conflict(format!("service {name} needs a newer version of skep: upgrade the managers")));
        }
        for node in self.0.control.nodes() {
            let leads = node.manager_status.as_ref().is_some_and(|status| status.leader);
            let can_serve = match requester {
                Requester::Plan => older_nodes::supports_multi_volume_backups(&self.0.control, &node.id),
                Requester::Identity => knows_destinations(&self.0.control, &node.id),
            };
            if leads && !can_serve {
                let name = &node.description.hostname;
                return Err(Error::conflict(format!("the leader {name} is too old to back up on request: upgrade it")));
            }
        }
        Ok(())
    }

    /// Asks the leader to run a backup, and returns the service as it is after that.
    async fn request_backup_and_wait(&self, id: &ServiceId, requester: Requester) -> Result<Arc<Service>> {
        let number = AtomicU64::new(u64::MAX);
        let count = |service: &mut Service| {
            if let Some(status) = &mut service.backup {
                let requested = match requester {
                    Requester::Plan => &mut status.requested,
                    Requester::Identity => &mut status.of_identities.requested,
                };
                *requested += 1;
                number.store(*requested, Ordering::Relaxed);
            }
        };
        self.0.control.update_service_status(id, &count).await?;
        self.wait_for_requested_backup(id, requester, number.load(Ordering::Relaxed)).await
    }

    async fn wait_for_requested_backup(
        &self,
        id: &ServiceId,
        requester: Requester,
        number: u64,
    ) -> Result<Arc<Service>> {
        let control = &self.0.control;
        let mut changes = control.watch_store_version();
        loop {
            let service = control.service(id.as_str())?;
            let status = backup_plan_and_status(&service)?.1;
            let (requested, served) = match requester {
                Requester::Plan => (status.requested, status.served),
                Requester::Identity => (status.of_identities.requested, status.of_identities.served),
            };
            if served >= number {
                return Ok(service);
            }
            if requested < number {
                return Err(Error::conflict("the backup plan was removed meanwhile: run the command again"));
            }
            self.check_backup_can_run(&service, requester)?;
            let waited = match tokio::time::timeout(LEADER_CHECK_INTERVAL, changes.changed()).await {
                Ok(changed) => changed.map_err(|_| Error::unavailable("the manager has stopped")),
                Err(_) => control.verify_leader_can_commit().await,
            };
            waited.map_err(|error| error.context("the backup is requested, but its result is unknown"))?;
        }
    }

    /// Lists where a run has written the `planned` replicas. One that has changed meanwhile may not have been in it.
    fn list_written(
        &self,
        service: &Service,
        plan: &VolumeBackupPlan,
        planned: &[ReplicaVolumes],
        run: (Timestamp, Requester),
    ) -> Vec<String> {
        let done = list_replica_volumes(&self.0, service).into_iter().filter(|unit| planned.contains(unit));
        done.flat_map(|unit| self.backup_locations(service, plan, &unit, run)).collect()
    }

    fn backup_locations(
        &self,
        service: &Service,
        plan: &VolumeBackupPlan,
        unit: &ReplicaVolumes,
        (at, requester): (Timestamp, Requester),
    ) -> Vec<String> {
        let control = &self.0.control;
        let place = plan.to.trim_end_matches('/');
        let node = node_hostname(control, &unit.node);
        if plan.repository.is_some() {
            let on_node = if plan.has_directory_destination() { format!("{node}:") } else { String::new() };
            let time = last_backed_up_at(&self.0, service, unit).max(at).to_chrono().format("%Y-%m-%dT%H:%M:%SZ");
            return vec![format!("{on_node}{} {} {time}", repository_location(service, plan), unit.slot_name)];
        }
        let location = |series: VolumeBackupSeries| match (
            plan.has_directory_destination(),
            older_nodes::supports_multi_volume_backups(control, &unit.node),
        ) {
            (false, _) => format!("{place}/{}", series.file_name(at)),
            (true, true) => format!("{node}:{place}/{}", series.file_name(at)),
            // A version 0.3 node chooses the timestamp itself.
            (true, false) => format!("{node}:{place}/{}*", series.file_name_prefix()),
        };
        unit.backup_series(requester).into_iter().map(location).collect()
    }
}

fn backup_plan_and_status(service: &Service) -> Result<(VolumeBackupPlan, &BackupStatus)> {
    let name = &service.spec.name;
    let plan = backup_plan(&service.spec.labels).map_err(Error::invalid)?;
    plan.zip(service.backup.as_ref()).ok_or_else(|| {
        Error::invalid(format!(
            "service {name} has no backup plan: set one with skep service update --backup @daily --backup-to DIRECTORY {name}"
        ))
    })
}
