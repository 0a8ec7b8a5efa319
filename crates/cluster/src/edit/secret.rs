//! Creation and removal of secrets and configs.

use super::{already_exists_error, invalid_argument_error, not_found_error};
use crate::access::describe_other_stack;
use crate::id_source::IdSource;
use crate::secret_config_history::{
    SecretOrConfigKind, archive_removed_config, archive_removed_secret, is_needed_for_rollback,
};
use crate::store::Store;
use crate::store_command::{Object, ObjectKey, ObjectKind, Write};
use skep_model::Result;
use skep_model::id::{ConfigId, SecretId};
use skep_model::secret::{Config, ConfigSpec, Secret, SecretSpec};
use skep_model::service::{Service, TaskSpec};

const NAME_LENGTH_MAX: usize = 64;
/// Exclusive upper limit on a secret's size.
pub(super) const SECRET_BYTES_LIMIT: usize = 512_000;
/// Exclusive upper limit on a config's size.
pub(super) const CONFIG_BYTES_LIMIT: usize = 1_024_000;

/// Creates a secret.
///
/// # Errors
/// The name is taken or invalid, or the data is empty or too large.
pub fn create_secret(store: &Store, spec: SecretSpec, ids: &mut dyn IdSource) -> Result<(SecretId, Vec<Write>)> {
    validate_name(&spec.name)?;
    validate_data_size("secret", spec.data.len(), SECRET_BYTES_LIMIT)?;
    if store.secret_by_name(&spec.name).is_some() {
        let whose = describe_other_stack(store, ObjectKind::Secret, &spec.name, &spec.labels);
        return Err(already_exists_error(format!("secret {} already exists{whose}", spec.name)));
    }
    let id = SecretId(ids.next_object_id());
    let secret = Secret { id: id.clone(), spec, ..Secret::default() };
    Ok((id, vec![Write::put(Object::Secret(secret.into()))]))
}

/// Removes a secret, keeping its content if a service could be rolled back to it.
///
/// # Errors
/// A service uses the secret.
pub fn remove_secret(store: &Store, id: &SecretId) -> Result<Vec<Write>> {
    let Some(secret) = store.secret(id.as_str()) else { return Err(not_found_error("secret", id.as_str())) };
    let uses =
        |spec: &TaskSpec| SecretOrConfigKind::Secret.is_referenced_by_container(store, &spec.container, id.as_str());
    require_unused_by_services(store, "secret", &secret.spec.name, uses)?;
    let names_it = |service: &&std::sync::Arc<skep_model::service::Service>| {
        let given = &service.spec.labels;
        let mut named = crate::labels::service::referenced_secret_names(given)
            .filter_map(|name| crate::labels::references::find_referenced_secret(store, service, name));
        !service.pending_delete && named.any(|named| named.id == *id)
    };
    if let Some(service) = store.services().find(names_it) {
        let name = &secret.spec.name;
        let user = &service.spec.name;
        return Err(super::invalid_argument_error(format!(
            "secret '{name}' is in use by the following service: {user}"
        )));
    }
    if crate::labels::proxy::default_certificate(store).is_some_and(|default| default.id == *id) {
        return Err(invalid_argument_error(format!(
            "secret '{}' is the swarm's default certificate: first run swarm update --https-default-secret ''",
            secret.spec.name
        )));
    }
    if crate::backups::swarm_plan::swarm_backup_uses_secret(store, secret) {
        return Err(invalid_argument_error(format!(
            "secret '{}' is in use by the backup of the swarm: first run swarm update --backup ''",
            secret.spec.name
        )));
    }
    if is_needed_for_rollback(store, SecretOrConfigKind::Secret, id.as_str()) {
        return Ok(vec![Write::put(Object::Secret(archive_removed_secret(secret).into()))]);
    }
    let key = ObjectKey::new(ObjectKind::Secret, id.as_str());
    Ok(vec![Write::Remove { key, expected: secret.meta.version }])
}

/// Creates a config.
///
/// # Errors
/// The name is taken or invalid, or the data is empty or too large.
pub fn create_config(store: &Store, spec: ConfigSpec, ids: &mut dyn IdSource) -> Result<(ConfigId, Vec<Write>)> {
    validate_name(&spec.name)?;
    validate_data_size("config", spec.data.len(), CONFIG_BYTES_LIMIT)?;
    if store.config_by_name(&spec.name).is_some() {
        let whose = describe_other_stack(store, ObjectKind::Config, &spec.name, &spec.labels);
        return Err(already_exists_error(format!("config {} already exists{whose}", spec.name)));
    }
    let id = ConfigId(ids.next_object_id());
    let config = Config { id: id.clone(), spec, ..Config::default() };
    Ok((id, vec![Write::put(Object::Config(config.into()))]))
}

/// Removes a config, keeping its content if a service could be rolled back to it.
///
/// # Errors
/// A service uses the config.
pub fn remove_config(store: &Store, id: &ConfigId) -> Result<Vec<Write>> {
    let Some(config) = store.config(id.as_str()) else { return Err(not_found_error("config", id.as_str())) };
    let uses =
        |spec: &TaskSpec| SecretOrConfigKind::Config.is_referenced_by_container(store, &spec.container, id.as_str());
    require_unused_by_services(store, "config", &config.spec.name, uses)?;
    if let Some(service) = crate::routes::references::service_with_error_page(store, config) {
        return Err(invalid_argument_error(format!(
            "config '{}' is in use by the following service: {}",
            config.spec.name, service.spec.name
        )));
    }
    if is_needed_for_rollback(store, SecretOrConfigKind::Config, id.as_str()) {
        return Ok(vec![Write::put(Object::Config(archive_removed_config(config).into()))]);
    }
    let key = ObjectKey::new(ObjectKind::Config, id.as_str());
    Ok(vec![Write::Remove { key, expected: config.meta.version }])
}

fn validate_name(name: &str) -> Result<()> {
    let alphanumeric = |c: char| c.is_ascii_alphanumeric();
    let shaped = name.starts_with(alphanumeric) && name.ends_with(alphanumeric);
    let legal = name.chars().all(|c| alphanumeric(c) || "-_.".contains(c));
    if shaped && legal && name.len() <= NAME_LENGTH_MAX {
        return Ok(());
    }
    Err(invalid_argument_error(
        "invalid name, only 64 [a-zA-Z0-9-_.] characters allowed, and the start and end character must be [a-zA-Z0-9]",
    ))
}

pub(super) fn validate_data_size(kind: &str, length: usize, limit: usize) -> Result<()> {
    if length > 0 && length < limit {
        return Ok(());
    }
    Err(invalid_argument_error(format!("{kind} data must be larger than 0 and less than {limit} bytes")))
}

/// Fails if a service uses the secret or config. As in Docker Swarm, only current specs count, not previous ones.
fn require_unused_by_services(store: &Store, kind: &str, name: &str, uses: impl Fn(&TaskSpec) -> bool) -> Result<()> {
    // What only the replaced spec of a waiting update uses is kept like that of a previous spec.
    let users = store.service_names_where(|service: &Service| uses(&service.as_requested().spec.task));
    if users.is_empty() {
        return Ok(());
    }
    let services = if users.len() == 1 { "service" } else { "services" };
    Err(invalid_argument_error(format!("{kind} '{name}' is in use by the following {services}: {}", users.join(", "))))
}
