//! A service keeps its backups and its standby, since no simulated administrator removes them. It stays stopped during
//! an unfinished restore of its volumes, and a restored swarm begins with its backups paused.

use super::{Check, Verdict};
use crate::world::World;
use crate::world::storage::deploys::Deploys;
use skep_cluster::store::Store;
use skep_model::service::{Service, ServiceMode, UNFINISHED_RESTORE_LABEL};

#[derive(Default)]
pub(super) struct Protection {
    before: Store,
}

impl Check for Protection {
    fn name(&self) -> &'static str {
        "data stays protected"
    }

    fn tick(&mut self, world: &World) -> Verdict {
        let Some(deploys) = &world.deploys else { return Ok(()) };
        for service in world.raft.truth.services() {
            let Some(before) = self.before.service(service.id.as_str()) else { continue };
            check_change(before, service, deploys)?;
        }
        self.before = world.raft.truth.clone();
        Ok(())
    }

    fn restored(&mut self, store: &Store) -> Verdict {
        self.before = store.clone();
        let has_backups = store.services().any(|service| service.spec.labels.contains_key("skep.backup"));
        if has_backups && store.cluster().is_some_and(|cluster| !cluster.backups.is_paused) {
            return Err("the restored swarm goes on with its backups".into());
        }
        Ok(())
    }
}

fn check_change(before: &Service, after: &Service, deploys: &Deploys) -> Verdict {
    let name = &after.spec.name;
    let labels = &after.spec.labels;
    for key in ["skep.backup", "skep.backup-to", "skep.standby"] {
        if before.spec.labels.contains_key(key) && !labels.contains_key(key) {
            return Err(format!("service {name} has lost the label {key}"));
        }
    }
    if labels.contains_key("skep.backup") != after.backup.is_some() {
        return Err(format!("the backup status of service {name} does not match its settings"));
    }
    let is_restoring = before.spec.labels.get(UNFINISHED_RESTORE_LABEL).is_some_and(|id| !deploys.has_finished(id));
    let is_held =
        labels.contains_key(UNFINISHED_RESTORE_LABEL) && after.spec.mode == ServiceMode::Replicated { replicas: 0 };
    if is_restoring && !is_held {
        return Err(format!("service {name} can start during an unfinished restore"));
    }
    Ok(())
}
