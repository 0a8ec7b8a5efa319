//! Gives a fork its secrets and configs, and removes its objects.

use super::network::remove_network;
use super::not_found_error;
use super::secret::{create_config, create_secret};
use crate::id_source::IdSource;
use crate::store::Store;
use crate::store_command::{Object, Write};
use skep_model::Result;
use skep_model::fork::ForkPhase;
use skep_model::secret::{ConfigSpec, SecretSpec};
use skep_model::service::Service;
use std::collections::BTreeMap;

type Labels = BTreeMap<String, String>;

const REMOVALS_PER_COMMAND_MAX: usize = 100;

/// Creates the secret `name` with the content of the secret `source`, unless an earlier attempt has done that.
pub fn copy_secret_to_fork(
    store: &Store,
    source: &str,
    name: &str,
    labels: &Labels,
    ids: &mut dyn IdSource,
) -> Result<Vec<Write>> {
    let source = store.secret(source).ok_or_else(|| not_found_error("secret", source))?;
    let spec = SecretSpec { name: name.into(), labels: labels.clone(), ..source.spec.clone() };
    if store.secret_by_name(name).is_some_and(|present| present.spec == spec) {
        return Ok(Vec::new());
    }
    Ok(create_secret(store, spec, ids)?.1)
}

/// Like [`copy_secret_to_fork`].
pub fn copy_config_to_fork(
    store: &Store,
    source: &str,
    name: &str,
    labels: &Labels,
    ids: &mut dyn IdSource,
) -> Result<Vec<Write>> {
    let source = store.config(source).ok_or_else(|| not_found_error("config", source))?;
    let spec = ConfigSpec { name: name.into(), labels: labels.clone(), ..source.spec.clone() };
    if store.config_by_name(name).is_some_and(|present| present.spec == spec) {
        return Ok(Vec::new());
    }
    Ok(create_config(store, spec, ids)?.1)
}

/// Returns the next writes in the removal of the fork `name`: none while its tasks stop, and `None` once it has no
/// service, network, secret or config.
///
/// # Errors
/// A container is attached to one of its networks.
pub fn remove_next_fork_objects(store: &Store, name: &str) -> Result<Option<Vec<Write>>> {
    if store.fork(name).is_none_or(|fork| fork.phase != ForkPhase::Removing) {
        return Ok(None);
    }
    let is_own = |labels: &Labels| store.fork_of(labels).is_some_and(|(fork, _)| fork == name);
    let mut writes = Vec::new();
    let services: Vec<_> = store.services().filter(|service| is_own(&service.spec.labels)).collect();
    for service in services.iter().filter(|service| !service.pending_delete) {
        writes.push(Write::put(Object::Service(Service { pending_delete: true, ..Service::clone(service) }.into())));
    }
    if !services.is_empty() {
        return Ok(Some(writes));
    }
    let networks: Vec<_> = store.networks().filter(|network| is_own(&network.spec.labels)).collect();
    for network in networks.iter().filter(|network| !network.pending_delete) {
        writes.extend(remove_network(store, &network.id)?);
    }
    let secrets = store.secrets().filter(|secret| is_own(&secret.spec.labels)).cloned().map(Object::Secret);
    let configs = store.configs().filter(|config| is_own(&config.spec.labels)).cloned().map(Object::Config);
    writes.extend(secrets.chain(configs).take(REMOVALS_PER_COMMAND_MAX).map(|object| Write::remove(&object)));
    Ok((!writes.is_empty() || !networks.is_empty()).then_some(writes))
}
