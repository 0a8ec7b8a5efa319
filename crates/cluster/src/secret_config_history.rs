//! Previous versions of secrets and configs, kept for as long as a service may be rolled back to them. Each is stored
//! as a separate object under a reserved name, and the service's previous spec refers to it.

use crate::store::Store;
use crate::store_command::{Object, ObjectKey, ObjectKind, Write};
use skep_model::Timestamp;
use skep_model::id::{ConfigId, SecretId};
use skep_model::secret::{Config, Secret};
use skep_model::service::{Service, ServiceSpec, TaskContainerSpec, UpdateState};
use skep_model::task::Task;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Selects between secrets and configs, which services refer to in the same way.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SecretOrConfigKind {
    Secret,
    Config,
}

const FILES: [SecretOrConfigKind; 2] = [SecretOrConfigKind::Secret, SecretOrConfigKind::Config];

impl SecretOrConfigKind {
    /// Returns the ids of the secrets or configs that a container refers to.
    pub(crate) fn referenced_ids(self, container: &TaskContainerSpec) -> Vec<&str> {
        match self {
            Self::Secret => container.secrets.iter().map(|reference| reference.secret_id.as_str()).collect(),
            Self::Config => container.configs.iter().map(|reference| reference.config_id.as_str()).collect(),
        }
    }

    /// Whether a container refers to `id` or to a previous version of it.
    pub(crate) fn is_referenced_by_container(self, store: &Store, container: &TaskContainerSpec, id: &str) -> bool {
        self.referenced_ids(container)
            .into_iter()
            .any(|found| found == id || self.id_of_current_version(store, found).as_deref() == Some(id))
    }

    /// Replaces each secret or config id in a container spec for which the closure `id` returns a new id.
    fn rewrite_referenced_ids(self, container: &mut TaskContainerSpec, id: impl Fn(&str) -> Option<String>) {
        match self {
            Self::Secret => container.secrets.iter_mut().for_each(|reference| {
                reference.secret_id =
                    id(reference.secret_id.as_str()).map_or_else(|| reference.secret_id.clone(), SecretId);
            }),
            Self::Config => container.configs.iter_mut().for_each(|reference| {
                reference.config_id =
                    id(reference.config_id.as_str()).map_or_else(|| reference.config_id.clone(), ConfigId);
            }),
        }
    }

    /// If `id` identifies an old version of a secret or config, kept for rollbacks, returns the id of the current
    /// version.
    fn id_of_current_version(self, store: &Store, id: &str) -> Option<String> {
        match self {
            Self::Secret => store.secret(id)?.former_of.as_ref().map(ToString::to_string),
            Self::Config => store.config(id)?.former_of.as_ref().map(ToString::to_string),
        }
    }

    /// Returns when the old secret or config version `id` was replaced by newer content.
    fn version_replaced_at(self, store: &Store, id: &str) -> Timestamp {
        match self {
            Self::Secret => store.secret(id).map_or(Timestamp::NEVER, |secret| secret.meta.created_at),
            Self::Config => store.config(id).map_or(Timestamp::NEVER, |config| config.meta.created_at),
        }
    }
}

/// Returns the id under which an old `version` of the secret or config `id` is stored.
fn previous_version_id(id: &str, version: u64) -> String {
    format!("{id}-{version}")
}

/// Returns the name under which an old version of a secret or config is stored. It contains `@`, so it cannot collide
/// with a name that a user chose.
fn previous_version_name(name: &str, version: u64) -> String {
    format!("{name}@{version}")
}

/// Returns a copy of a secret, to be kept for rollbacks when the secret's content is updated.
pub(crate) fn archive_secret_version(present: &Secret) -> Secret {
    let version = present.meta.version;
    let mut previous_version =
        Secret { former_of: Some(present.id.clone()), spec: present.spec.clone(), ..Secret::default() };
    previous_version.id = SecretId(previous_version_id(present.id.as_str(), version));
    previous_version.meta.owner.clone_from(&present.meta.owner);
    previous_version.spec.name = previous_version_name(&present.spec.name, version);
    previous_version
}

/// Returns a copy of a config, to be kept for rollbacks when the config's content is updated.
pub(crate) fn archive_config_version(present: &Config) -> Config {
    let version = present.meta.version;
    let mut previous_version =
        Config { former_of: Some(present.id.clone()), spec: present.spec.clone(), ..Config::default() };
    previous_version.id = ConfigId(previous_version_id(present.id.as_str(), version));
    previous_version.meta.owner.clone_from(&present.meta.owner);
    previous_version.spec.name = previous_version_name(&present.spec.name, version);
    previous_version
}

/// Converts a secret that is being removed into a hidden old version, so that a rollback can still use its content.
pub(crate) fn archive_removed_secret(present: &Secret) -> Secret {
    let mut removed = Secret { former_of: Some(present.id.clone()), ..present.clone() };
    removed.spec.name = previous_version_name(&present.spec.name, present.meta.version);
    removed
}

/// Converts a config that is being removed into a hidden old version, so that a rollback can still use its content.
pub(crate) fn archive_removed_config(present: &Config) -> Config {
    let mut removed = Config { former_of: Some(present.id.clone()), ..present.clone() };
    removed.spec.name = previous_version_name(&present.spec.name, present.meta.version);
    removed
}

/// Forces a rolling update of the services that use the secret or config `id`. Their rollback specs are changed to
/// refer to `previous_version`, the id of the old content. Jobs are not rerun; their next run gets the new content.
pub(crate) fn force_update_referencing_services(
    store: &Store,
    file: SecretOrConfigKind,
    id: &str,
    previous_version: &str,
) -> Vec<Write> {
    let is_it = |found: &str| found == id || file.id_of_current_version(store, found).as_deref() == Some(id);
    let use_previous_version = |spec: &mut ServiceSpec| {
        file.rewrite_referenced_ids(&mut spec.task.container, |found| {
            (found == id).then(|| previous_version.to_owned())
        });
    };
    let uses_it = |spec: &ServiceSpec| file.referenced_ids(&spec.task.container).into_iter().any(is_it);
    let use_new_version = |spec: &mut ServiceSpec| {
        file.rewrite_referenced_ids(&mut spec.task.container, |found| is_it(found).then(|| id.to_owned()));
        spec.task.force_update += 1;
    };
    let renewed = |service: &Arc<Service>| {
        let mut changed = (**service).clone();
        if let Some(previous) = &mut changed.previous_spec {
            use_previous_version(previous);
        }
        if !service.spec.mode.is_job() && uses_it(&service.spec) {
            let mut before = service.spec.clone();
            use_previous_version(&mut before);
            changed.previous_spec = Some(Box::new(spec_for_rollback(store, &changed, before)));
            use_new_version(&mut changed.spec);
            changed.update_status = None;
            changed.restarts.clear();
            changed.keep_waiting_update(service);
        }
        if let Some(pending) = changed.pending_update.as_mut().filter(|pending| uses_it(&pending.spec)) {
            use_new_version(&mut pending.spec);
        }
        (changed != **service).then(|| Write::put(Object::Service(Arc::new(changed))))
    };
    store.services().filter(|service| !service.pending_delete).filter_map(renewed).collect()
}

/// Whether any service refers to the secret or config `id`, or may be rolled back to a spec that does.
pub(crate) fn is_needed_for_rollback(store: &Store, file: SecretOrConfigKind, id: &str) -> bool {
    let refers = |spec: &ServiceSpec| file.referenced_ids(&spec.task.container).contains(&id);
    let services = store.services().filter(|service| !service.pending_delete);
    services.into_iter().any(|service| service.specs().any(refers))
}

/// Returns the spec that a rollback of a service update should restore. Normally that is `before`, the spec being
/// replaced.
///
/// If the service is still rolling out changed secret or config content, returns the spec from before that change
/// instead. `stack deploy` first updates secrets and configs and then the service, and one rollback should undo both
/// steps.
pub(crate) fn spec_for_rollback(store: &Store, service: &Service, before: ServiceSpec) -> ServiceSpec {
    let is_through = service.update_status.as_ref().is_some_and(|status| status.state == UpdateState::Completed);
    match service.previous_spec.as_deref() {
        Some(previous) if !is_through && differs_only_in_secrets_or_configs(store, previous, &service.spec) => {
            previous.clone()
        }
        _ => before,
    }
}

fn differs_only_in_secrets_or_configs(store: &Store, previous: &ServiceSpec, present: &ServiceSpec) -> bool {
    let with_originals = |spec: &ServiceSpec| {
        let mut spec = spec.clone();
        spec.task.force_update = 0;
        for file in FILES {
            file.rewrite_referenced_ids(&mut spec.task.container, |id| file.id_of_current_version(store, id));
        }
        spec
    };
    let has_previous_version = |file: SecretOrConfigKind| {
        let ids = file.referenced_ids(&previous.task.container);
        ids.into_iter().any(|id| file.id_of_current_version(store, id).is_some())
    };
    FILES.into_iter().any(has_previous_version) && with_originals(previous) == with_originals(present)
}

/// Whether a task still has the old secret and config contents that a rollback to the container spec `wanted` would
/// restore, because it started before they were updated. The rollback need not replace such a task.
pub(crate) fn task_has_rollback_secrets_and_configs(store: &Store, wanted: &TaskContainerSpec, task: &Task) -> bool {
    let mut own = task.spec.container.clone();
    for file in FILES {
        file.rewrite_referenced_ids(&mut own, |id| {
            let mut wanted = file.referenced_ids(wanted).into_iter();
            let previous_version = wanted
                .find(|previous_version| file.id_of_current_version(store, previous_version).as_deref() == Some(id))?;
            let ran_before =
                task.running_at.is_set() && task.running_at <= file.version_replaced_at(store, previous_version);
            ran_before.then(|| previous_version.to_owned())
        });
    }
    own == *wanted
}

/// Lists the old versions of secrets and configs that no service can be rolled back to any more.
pub(crate) fn unused_previous_versions(store: &Store) -> Vec<ObjectKey> {
    let secrets = store.secrets().filter(|secret| secret.former_of.is_some());
    let secrets =
        secrets.map(|secret| (SecretOrConfigKind::Secret, ObjectKey::new(ObjectKind::Secret, secret.id.as_str())));
    let configs = store.configs().filter(|config| config.former_of.is_some());
    let configs =
        configs.map(|config| (SecretOrConfigKind::Config, ObjectKey::new(ObjectKind::Config, config.id.as_str())));
    let formers: Vec<(SecretOrConfigKind, ObjectKey)> = secrets.chain(configs).collect();
    if formers.is_empty() {
        return Vec::new();
    }
    let mut used = BTreeSet::new();
    for service in store.services().filter(|service| !service.pending_delete) {
        for spec in [Some(&service.spec), service.previous_spec.as_deref()].into_iter().flatten() {
            for file in FILES {
                used.extend(file.referenced_ids(&spec.task.container).into_iter().map(|id| (file, id)));
            }
        }
    }
    formers.iter().filter(|(file, key)| !used.contains(&(*file, key.id.as_str()))).map(|(_, key)| key.clone()).collect()
}

#[cfg(test)]
#[path = "secret_config_history_tests.rs"]
mod tests;
