//! User requests to rebalance and explain services, and to update secrets and configs.

use super::{ControlApi, task_lookup};
use skep_cluster::edit;
use skep_cluster::plan;
use skep_model::secret::{ConfigSpec, SecretSpec};
use skep_model::service::Service;
use skep_model::{Error, Result};
use std::sync::Arc;

pub use skep_cluster::plan::{ServiceDiagnosis, TaskDiagnosis, TaskMove};

/// The result of a rebalance: which tasks move to another node, and which services were skipped.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct RebalanceReport {
    pub moves: Vec<TaskMove>,
    /// Services that were skipped, each with the reason.
    pub skipped: Vec<String>,
}

impl ControlApi {
    /// Rebalances one service, or all services and nodes if `name` is `None`, with as few moves as possible. `dry_run`
    /// only reports the moves.
    pub async fn rebalance_services(&self, name: Option<&str>, dry_run: bool) -> Result<RebalanceReport> {
        // An identity that may deploy a service may move its tasks, which have no owner of their own.
        let writer = if name.is_some() { self.with_all_rights() } else { self.clone() };
        writer
            .commit_user_request(|store, now, ids| {
                let service = name.map(|name| self.seen_service(store, name)).transpose()?;
                let found = plan::plan_rebalance(store, service.map(|service| &service.id), now, ids);
                let writes = if dry_run { Vec::new() } else { found.writes };
                Ok((RebalanceReport { moves: found.moves, skipped: found.skipped }, writes))
            })
            .await
    }

    /// Explains why a service's tasks are not all in their desired state.
    pub fn diagnose_service(&self, name: &str) -> Result<ServiceDiagnosis> {
        let store = self.store_snapshot();
        let service = self.seen_service(&store, name)?;
        Ok(plan::diagnose_service(&store, service, skep_os::now()))
    }

    /// Explains why the task `name` is not in its desired state. The result is that of [`ControlApi::diagnose_service`]
    /// for its service, without the other tasks.
    pub fn diagnose_task(&self, name: &str) -> Result<ServiceDiagnosis> {
        let store = self.store_snapshot();
        let task = task_lookup::find_task(&store, name, task_lookup::sort_key_preferring_active_tasks)?;
        let owner: Option<&Arc<Service>> = store.service(task.service_id.as_str());
        let Some(service) = owner else {
            return Err(Error::not_found(format!("service {} not found", task.service_id)));
        };
        let mut explanation = plan::diagnose_service(&store, service, skep_os::now());
        explanation.tasks.retain(|reason| *reason.task == *task.id.as_str());
        Ok(explanation)
    }

    /// Updates a secret's labels and, unless `spec.data` is empty, its content in place. New content restarts the
    /// services that use it.
    pub async fn update_secret(&self, name: &str, version: u64, spec: SecretSpec) -> Result<()> {
        self.commit_user_request(|store, _, _| {
            let id = self.seen_secret(store, name)?.id.clone();
            Ok(((), edit::update_secret(store, &id, version, spec.clone())?))
        })
        .await
    }

    /// Updates a config's labels and, unless `spec.data` is empty, its content; see [`ControlApi::update_secret`].
    pub async fn update_config(&self, name: &str, version: u64, spec: ConfigSpec) -> Result<()> {
        self.commit_user_request(|store, _, _| {
            let id = self.seen_config(store, name)?.id.clone();
            Ok(((), edit::update_config(store, &id, version, spec.clone())?))
        })
        .await
    }
}
