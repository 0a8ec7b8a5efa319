//! The backends with which handlers serve a limited identity, or the leader's operations.

use crate::backend::{ApiBackend, SwarmInitRequest, SwarmJoinRequest, SwarmLifecycle, SwarmStatus};
use async_trait::async_trait;
use skep_backup::ServiceBackupOperations;
use skep_manager::ControlApi;
use skep_model::access::Grant;
use skep_model::id::NodeId;
use skep_model::{Error, Result};
use std::sync::Arc;

pub(super) fn limit_backend(backend: &ApiBackend, grant: &Arc<Grant>) -> ApiBackend {
    let swarm = Arc::new(LimitedSwarm { swarm: backend.swarm.clone(), limit: Limit::Identity(grant.clone()) });
    ApiBackend { swarm, limits: Some(grant.clone()), ..backend.clone() }
}

/// Returns a backend whose writes fail once this manager is not the leader, because its successor repeats them.
pub(crate) fn leader_backend(backend: &ApiBackend) -> ApiBackend {
    let swarm = Arc::new(LimitedSwarm { swarm: backend.swarm.clone(), limit: Limit::Leadership });
    ApiBackend { swarm, ..backend.clone() }
}

struct LimitedSwarm {
    swarm: Arc<dyn SwarmLifecycle>,
    limit: Limit,
}

enum Limit {
    Identity(Arc<Grant>),
    Leadership,
}

fn membership_refusal<T>() -> Result<T> {
    Err(Error::forbidden("only an administrator may change this node's membership"))
}

#[async_trait]
impl SwarmLifecycle for LimitedSwarm {
    async fn init(&self, _: SwarmInitRequest) -> Result<NodeId> {
        membership_refusal()
    }

    async fn join(&self, _: SwarmJoinRequest) -> Result<()> {
        membership_refusal()
    }

    async fn leave(&self, _: bool) -> Result<()> {
        membership_refusal()
    }

    fn manager_handle(&self) -> Result<ControlApi> {
        let control = self.swarm.manager_handle()?;
        Ok(match &self.limit {
            Limit::Identity(grant) => control.limited_to(grant.clone()),
            Limit::Leadership => control.writing_only_as_leader(),
        })
    }

    fn without_limits(&self) -> Option<Arc<dyn SwarmLifecycle>> {
        Some(self.swarm.clone())
    }

    fn status(&self) -> SwarmStatus {
        self.swarm.status()
    }

    fn backup_plans(&self) -> Result<Box<dyn ServiceBackupOperations>> {
        self.swarm.backup_plans()
    }
}
