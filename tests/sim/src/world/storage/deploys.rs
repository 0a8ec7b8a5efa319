//! Changes to the databases' settings. An administrator sets up backups and restores services, and both the
//! administrator and a limited identity deploy and roll back. A restore only marks and stops its service here.

use crate::dice::Dice;
use crate::sabotage::Sabotage;
use crate::step::Step;
use crate::world::World;
use skep_cluster::backups::swarm_plan::update_swarm_backup_status;
use skep_cluster::{Object, Store, Write, access, edit};
use skep_model::Result;
use skep_model::access::{AccessRole, Grant};
use skep_model::service::{Service, ServiceMode, ServiceSpec, UNFINISHED_RESTORE_LABEL};
use std::collections::BTreeSet;
use std::sync::Arc;

const REQUEST_PER_MILLE: u32 = 40;
const IDENTITY: &str = "ci";
const STACK: &str = "shop";
const STACK_LABEL: &str = "com.docker.stack.namespace";
const BACKUP_LABEL: &str = "skep.backup";

pub struct Deploys {
    dice: Dice,
    /// The backups whose restores the administrator has declared complete.
    finished_restores: BTreeSet<String>,
}

impl Deploys {
    pub fn new(seed: u64) -> Self {
        Self { dice: Dice::new(seed, "deploys"), finished_restores: BTreeSet::new() }
    }

    pub fn has_finished(&self, backup: &str) -> bool {
        self.finished_restores.contains(backup)
    }

    pub fn tick(&mut self, world: &mut World) {
        let Some(leader) = world.acting_leader().filter(|_| self.dice.chance(REQUEST_PER_MILLE)) else { return };
        let store = world.managers[leader].store.clone();
        if let Some(writes) = self.act(world, leader, &store) {
            world.propose_edit(leader, "deploy: refused", writes);
        }
    }

    fn act(&mut self, world: &mut World, leader: usize, store: &Store) -> Option<Result<Vec<Write>>> {
        let Some(grant) = store.grant(IDENTITY) else {
            let grant = Grant {
                id: IDENTITY.into(),
                role: AccessRole::Deploy,
                stacks: [STACK.into()].into(),
                ..Grant::default()
            };
            return Some(access::create_grant(store, grant, &mut world.ids).map(|(_, writes)| writes));
        };
        if store.cluster()?.backups.is_paused {
            world.steps.insert(Step::ResumedBackups);
            return Some(Ok(update_swarm_backup_status(store, |status| status.is_paused = false)));
        }
        let services: Vec<_> = store.services().filter(|service| !service.pending_delete).collect();
        let service = self.dice.pick(&services)?;
        let mut spec = service.spec.clone();
        let is_restoring = spec.labels.contains_key(UNFINISHED_RESTORE_LABEL);
        match self.dice.below(10) {
            choice if is_restoring && (world.healed || choice < 5) => {
                self.finished_restores.extend(spec.labels.insert(UNFINISHED_RESTORE_LABEL.into(), String::new()));
            }
            _ if spec.mode == (ServiceMode::Replicated { replicas: 0 }) && !is_restoring => {
                spec.mode = ServiceMode::Replicated { replicas: 1 };
            }
            _ if world.healed => return None,
            0..=4 if !spec.labels.contains_key(BACKUP_LABEL) => {
                spec.labels.insert(BACKUP_LABEL.into(), "@daily".into());
                spec.labels.insert("skep.backup-to".into(), "/backups".into());
            }
            0 => {
                spec.labels.insert(UNFINISHED_RESTORE_LABEL.into(), world.now_ms.to_string());
                spec.mode = ServiceMode::Replicated { replicas: 0 };
            }
            _ => return Some(self.release(world, leader, store, grant, service)),
        }
        Some(edit::update_service(store, &service.id, service.meta.version, spec, false, world.clock(leader)))
    }

    /// Deploys a service or rolls it back, as the administrator or as the identity.
    fn release(
        &mut self,
        world: &mut World,
        leader: usize,
        store: &Store,
        grant: &Grant,
        service: &Service,
    ) -> Result<Vec<Write>> {
        let is_limited = self.dice.chance(600);
        let is_rollback = self.dice.chance(500);
        let mut spec = service.spec.clone();
        spec.task.container.image = format!("good:{}", self.dice.below(2));
        // A compose file does not have the labels that were set by hand.
        let is_restoring = spec.labels.remove(UNFINISHED_RESTORE_LABEL).is_some();
        if is_limited && self.dice.chance(300) {
            spec.labels.retain(|key, _| !key.starts_with(BACKUP_LABEL));
        }
        let result = match (world.sabotage, &service.previous_spec) {
            (Some(Sabotage::DropRestoreMark), _) if is_restoring => Ok(overwrite_spec(service, &spec)),
            (Some(Sabotage::RollBackEverything), Some(previous)) if is_rollback && !is_restoring => {
                Ok(overwrite_spec(service, previous))
            }
            _ => edit::update_service(store, &service.id, service.meta.version, spec, is_rollback, world.clock(leader)),
        };
        if is_restoring && result.is_err() {
            world.steps.insert(Step::RefusalDuringServiceRestore);
        }
        let mut writes = result?;
        if is_limited {
            authorize(world, store, grant, service, &mut writes)?;
        }
        let had_no_backups = service.previous_spec.as_ref().is_some_and(|spec| !spec.labels.contains_key(BACKUP_LABEL));
        if is_rollback && had_no_backups && service.backup.is_some() {
            world.steps.insert(Step::RollbackOverBackups);
        }
        Ok(writes)
    }
}

pub(super) fn add_to_granted_stack(spec: &mut ServiceSpec) {
    spec.labels.insert(STACK_LABEL.into(), STACK.into());
}

fn overwrite_spec(service: &Service, spec: &ServiceSpec) -> Vec<Write> {
    vec![Write::put(Object::Service(Arc::new(Service { spec: spec.clone(), ..service.clone() })))]
}

/// Passes the identity's writes through the access rules, and fails the run if they let it change a foreign service.
fn authorize(
    world: &mut World,
    store: &Store,
    grant: &Grant,
    service: &Service,
    writes: &mut Vec<Write>,
) -> Result<()> {
    let result = match world.sabotage {
        Some(Sabotage::SkipAuthorization) => Ok(()),
        _ => access::authorize_writes(store, grant, writes),
    };
    world.steps.insert(if result.is_ok() { Step::WriteOfIdentity } else { Step::RefusalOfIdentity });
    if result.is_ok() && !service.spec.labels.contains_key(STACK_LABEL) {
        world.fail(format!("limited access: {IDENTITY} changes {}, which is not in its stack", service.spec.name));
    }
    result
}
