//! In-place updates of secrets and configs. The new content and the rolling update of the services that use it are
//! written in one command.

use super::secret::{CONFIG_BYTES_LIMIT, SECRET_BYTES_LIMIT, validate_data_size};
use super::{invalid_argument_error, not_found_error, require_current_version};
use crate::access::require_no_takeover;
use crate::routes::references::{require_error_page, service_with_error_page, validate_new_secret_content};
use crate::secret_config_history::{
    SecretOrConfigKind, archive_config_version, archive_secret_version, force_update_referencing_services,
};
use crate::store::Store;
use crate::store_command::{Object, ObjectKind, Write};
use skep_model::Result;
use skep_model::id::{ConfigId, SecretId};
use skep_model::secret::{ConfigSpec, SecretSpec};
use skep_settings::variables;

/// Updates a secret's labels and, unless `spec.data` is empty, its content and template driver.
///
/// # Errors
/// `version` is stale, the name differs, or the content is too large.
pub fn update_secret(store: &Store, id: &SecretId, version: u64, spec: SecretSpec) -> Result<Vec<Write>> {
    let Some(present) = store.secret(id.as_str()) else { return Err(not_found_error("secret", id.as_str())) };
    require_current_version(present.meta.version, version)?;
    require_unchanged_name(&present.spec.name, &spec.name)?;
    require_no_takeover(store, ObjectKind::Secret, &spec.name, &spec.labels)?;
    let mut secret = (**present).clone();
    secret.spec.labels = spec.labels;
    let given = (&spec.data, &spec.template_driver);
    let renewed = !spec.data.is_empty() && given != (&present.spec.data, &present.spec.template_driver);
    if renewed {
        validate_data_size("secret", spec.data.len(), SECRET_BYTES_LIMIT)?;
        validate_new_secret_content(store, present, &spec.data).map_err(invalid_argument_error)?;
        secret.spec.data = spec.data;
        secret.spec.template_driver = spec.template_driver;
        require_references_to_variables(&secret.spec)?;
    }
    let mut writes = vec![Write::put(Object::Secret(secret.into()))];
    if renewed {
        let previous_version = archive_secret_version(present);
        let users = force_update_referencing_services(
            store,
            SecretOrConfigKind::Secret,
            id.as_str(),
            previous_version.id.as_str(),
        );
        if !users.is_empty() {
            writes.push(Write::put(Object::Secret(previous_version.into())));
        }
        writes.extend(users);
    }
    Ok(writes)
}

/// Without its reference, a later change of a variable would seem to reach the secret, but would not.
fn require_references_to_variables(spec: &SecretSpec) -> Result<()> {
    let names = variables::names_in_secret(&spec.labels);
    let pieces = variables::parse(&String::from_utf8_lossy(&spec.data), &names);
    for variable in names {
        if !pieces.contains(&variables::Piece::Reference(variable.clone())) {
            return Err(invalid_argument_error(format!(
                "secret {} is filled from a stored variable: change it with skep env set {variable}",
                spec.name
            )));
        }
    }
    Ok(())
}

/// Updates a config's labels and, unless `spec.data` is empty, its content and template driver.
///
/// # Errors
/// `version` is stale, the name differs, or the content is too large.
pub fn update_config(store: &Store, id: &ConfigId, version: u64, spec: ConfigSpec) -> Result<Vec<Write>> {
    let Some(present) = store.config(id.as_str()) else { return Err(not_found_error("config", id.as_str())) };
    require_current_version(present.meta.version, version)?;
    require_unchanged_name(&present.spec.name, &spec.name)?;
    require_no_takeover(store, ObjectKind::Config, &spec.name, &spec.labels)?;
    let mut config = (**present).clone();
    config.spec.labels = spec.labels;
    let given = (&spec.data, &spec.template_driver);
    let renewed = !spec.data.is_empty() && given != (&present.spec.data, &present.spec.template_driver);
    if renewed {
        validate_data_size("config", spec.data.len(), CONFIG_BYTES_LIMIT)?;
        if service_with_error_page(store, present).is_some() {
            require_error_page(&present.spec.name, &spec.data).map_err(invalid_argument_error)?;
        }
        config.spec.data = spec.data;
        config.spec.template_driver = spec.template_driver;
    }
    let mut writes = vec![Write::put(Object::Config(config.into()))];
    if renewed {
        let previous_version = archive_config_version(present);
        let users = force_update_referencing_services(
            store,
            SecretOrConfigKind::Config,
            id.as_str(),
            previous_version.id.as_str(),
        );
        if !users.is_empty() {
            writes.push(Write::put(Object::Config(previous_version.into())));
        }
        writes.extend(users);
    }
    Ok(writes)
}

fn require_unchanged_name(present: &str, given: &str) -> Result<()> {
    if present == given {
        return Ok(());
    }
    Err(invalid_argument_error("only updates to Labels are allowed"))
}
