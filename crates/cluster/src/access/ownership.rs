//! Records the owners of new objects, and checks the writes of identities against them.

use super::allowed_labels::missing_backup_labels;
use super::allowed_specs::{check_service, require_allowed_network};
use super::names::{NewClaims, choose_owner, named_volumes, repository_of, stack_of_repository};
use crate::labels::lookup::{STACK_LABEL, non_empty_label};
use crate::store::Store;
use crate::store_command::{Object, Write};
use skep_model::access::{AccessRole, Grant};
use skep_model::cluster::Cluster;
use skep_model::image::ImageReference;
use skep_model::service::{PullCredentials, Service};
use skep_model::{Error, Result};
use skep_settings::STACK_IMAGE_LABEL;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

type Labels = BTreeMap<String, String>;

/// Checks the writes that a request of a limited identity results in, and records the owners of its new objects.
///
/// # Errors
/// A write is to an object that its stacks do not own, or has a setting that it may not use.
pub fn authorize_writes(store: &Store, grant: &Grant, writes: &mut Vec<Write>) -> Result<()> {
    let mut claims = NewClaims::default();
    for write in writes.iter_mut() {
        let old = store.get(&write.key());
        let is_own = |object: &Object| name_and_labels(object).is_some() && grant.stacks.contains(&object.meta().owner);
        let refusal = || {
            let reason = "it would change an object that is not in one of its stacks";
            Error::forbidden(format!("{} may not do this: {reason}; ask an administrator", grant.id))
        };
        match (write, &old) {
            _ if grant.role != AccessRole::Deploy => return Err(refusal()),
            (Write::Put { object: Object::Cluster(new), .. }, Some(Object::Cluster(old)))
                if **old == (Cluster { level_in_use: old.level_in_use, ..Cluster::clone(new) }) => {}
            (_, Some(old)) if !is_own(old) => return Err(refusal()),
            (Write::Remove { .. }, _) => {}
            (Write::Put { object, .. }, old) => {
                let owner = authorize_put(store, grant, object, old.as_ref(), &mut claims)?.ok_or_else(refusal)?;
                object.meta_mut().owner = owner;
            }
        }
    }
    claims.append_to(store, writes);
    Ok(())
}

/// Returns the object's owner, or `None` if the identity cannot have such an object.
fn authorize_put(
    store: &Store,
    grant: &Grant,
    object: &mut Object,
    old: Option<&Object>,
    claims: &mut NewClaims,
) -> Result<Option<String>> {
    let kind = object.key().kind.name();
    let refusal = |name: &str, reason| Error::forbidden(format!("{} may not store {kind} {name}: {reason}", grant.id));
    let is_former = match object {
        Object::Service(service) if !service.pending_delete => {
            let present = store.service(service.id.as_str()).map(|present| &**present);
            present.into_iter().for_each(|present| forget_login_for_other_registry(service, present));
            if present.is_some_and(|present| missing_backup_labels(&service.spec, &present.spec).next().is_some()) {
                return Err(refusal(&service.spec.name, "only an administrator may remove its backup settings".into()));
            }
            return check_service(store, grant, &service.spec, present, claims).map(Some);
        }
        Object::Network(network) if old.is_none() => {
            return require_allowed_network(store, grant, &network.spec).map(Some);
        }
        Object::Secret(secret) => secret.former_of.is_some(),
        Object::Config(config) => config.former_of.is_some(),
        _ => false,
    };
    let Some((name, labels)) = name_and_labels(object) else { return Ok(None) };
    // A previous version that is kept for rollbacks has the owner of the present one.
    let Some(known) = old.or_else(|| is_former.then_some(&*object)) else {
        return choose_owner(store, grant, kind, name, labels).map(Some).map_err(|reason| refusal(name, reason));
    };
    let owner = &known.meta().owner;
    let label_before = name_and_labels(known).and_then(|(_, labels)| labels.get(STACK_LABEL));
    if labels.get(STACK_LABEL).is_some_and(|label| label != owner && Some(label) != label_before) {
        return Err(refusal(name, format!("its label {STACK_LABEL} must be {owner}")));
    }
    Ok(grant.stacks.contains(owner).then(|| owner.clone()))
}

/// Keeps an identity from sending a stored registry login to a registry of its own.
fn forget_login_for_other_registry(service: &mut Arc<Service>, present: &Service) {
    let registry = |image: &str| ImageReference::parse(image).ok().map(|reference| reference.registry);
    let new = &service.spec.task.container;
    let stored = [Some(&present.spec), present.previous_spec.as_deref()].into_iter().flatten();
    let mut sources =
        stored.map(|spec| &spec.task.container).filter(|old| old.pull_auth.has_same_credentials(&new.pull_auth));
    let is_stored = sources.clone().next().is_some();
    if is_stored && !sources.any(|old| registry(&old.image) == registry(&new.image)) {
        Arc::make_mut(service).spec.task.container.pull_auth = PullCredentials::default();
    }
}

/// Gives the objects that an administrator writes into a granted stack to that stack, unless they have an owner.
pub fn record_owners(store: &Store, writes: &mut Vec<Write>) {
    if store.grants().next().is_none() {
        return;
    }
    let is_granted = |stack: &str| store.grants().any(|grant| grant.stacks.contains(stack));
    let mut claims = NewClaims::default();
    for write in writes.iter_mut() {
        if let Write::Put { object, .. } = write {
            hand_over(store, object, is_granted, &mut claims);
        }
    }
    claims.append_to(store, writes);
}

/// Returns the writes that give `stacks` the objects that administrators have deployed in them so far.
pub(super) fn hand_over_stacks(store: &Store, stacks: &BTreeSet<String>) -> Vec<Write> {
    let mut claims = NewClaims::default();
    let mut writes = Vec::new();
    for mut object in store.objects().into_iter().filter(|object| object.meta().owner.is_empty()) {
        hand_over(store, &mut object, |stack| stacks.contains(stack), &mut claims);
        writes.extend((!object.meta().owner.is_empty()).then(|| Write::put(object)));
    }
    claims.append_to(store, &mut writes);
    writes
}

/// The stack label of an object without an owner can be believed, because only administrators write such objects.
fn hand_over(store: &Store, object: &mut Object, is_granted: impl Fn(&str) -> bool, claims: &mut NewClaims) {
    let stack = name_and_labels(object).and_then(|(_, labels)| non_empty_label(labels, STACK_LABEL));
    if let Some(stack) = stack.filter(|stack| object.meta().owner.is_empty() && is_granted(stack)).map(str::to_owned) {
        object.meta_mut().owner = stack;
    }
    if let Object::Service(service) = object
        && !service.meta.owner.is_empty()
    {
        claim_names_of_service(store, service, claims);
    }
}

/// Claims the volumes that only the service's stack uses, and the names under which `skep deploy` builds its image.
fn claim_names_of_service(store: &Store, service: &Service, claims: &mut NewClaims) {
    let owner = service.meta.owner.as_str();
    let is_foreign = |other: &&Arc<Service>| {
        non_empty_label(&other.spec.labels, STACK_LABEL) != Some(owner) && other.meta.owner != owner
    };
    for name in named_volumes(&service.spec.task) {
        if !store.services().filter(is_foreign).any(|other| named_volumes(&other.spec.task).any(|it| it == name)) {
            claims.add_volume(name, owner);
        }
    }
    let running = repository_of(&service.spec.task.container.image);
    // `skep deploy` runs a build under the service's name, and also tags it with the name in the compose file.
    let is_built = running == service.spec.name.to_lowercase();
    let written = non_empty_label(&service.spec.labels, STACK_IMAGE_LABEL).map(repository_of);
    for repository in written.into_iter().chain([running]) {
        let runs_it = |other: &Arc<Service>| repository_of(&other.spec.task.container.image) == repository;
        let is_for_stack = match stack_of_repository(store, &repository) {
            Some(stack) => stack == owner,
            None => is_built && !store.services().filter(is_foreign).any(runs_it),
        };
        if is_for_stack {
            claims.add_image(&repository, owner);
        }
    }
}

/// Returns `None` for the kinds of object that no stack can own.
fn name_and_labels(object: &Object) -> Option<(&str, &Labels)> {
    match object {
        Object::Service(service) => Some((&service.spec.name, &service.spec.labels)),
        Object::Network(network) => Some((&network.spec.name, &network.spec.labels)),
        Object::Secret(secret) => Some((&secret.spec.name, &secret.spec.labels)),
        Object::Config(config) => Some((&config.spec.name, &config.spec.labels)),
        _ => None,
    }
}
