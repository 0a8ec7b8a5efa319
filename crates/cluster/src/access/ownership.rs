//! Records the owners of new objects, and checks the writes of identities against them.

use super::allowed_labels::missing_backup_labels;
use super::allowed_specs::{check_service, require_allowed_network};
use super::generated_names::{
    has_stack_prefix, is_declared_by, mounts_volume, private_repositories, remember_stacks_of_volumes,
    stack_of_service, volume_mounts,
};
use super::names::{
    NewClaims, choose_owner, is_granted, labelled_objects, require_prepared, stack_of_volume, volume_exists,
};
use super::reference_updates::{Author, update_affected_references};
use crate::labels::lookup::{STACK_LABEL, non_empty_label};
use crate::labels::references::{current_references, name_and_labels};
use crate::store::Store;
use crate::store_command::{Object, Write};
use skep_model::access::{AccessRole, Grant, is_stack_name};
use skep_model::cluster::Cluster;
use skep_model::image::ImageReference;
use skep_model::service::{PullCredentials, Service};
use skep_model::{Error, Result};
use std::sync::Arc;

/// Checks the writes of a request by `grant`, or by an administrator if that is `None`, and records their owners.
///
/// # Errors
/// As for [`authorize_writes`].
pub fn authorize(store: &Store, grant: Option<&Grant>, writes: &mut Vec<Write>) -> Result<()> {
    match grant {
        Some(grant) => authorize_writes(store, grant, writes)?,
        None => record_owners(store, writes),
    }
    Ok(())
}

/// Checks the writes that a request of a limited identity results in, and records the owners of its new objects.
///
/// # Errors
/// A write is to an object that its stacks do not own, or has a setting that it may not use.
pub fn authorize_writes(store: &Store, grant: &Grant, writes: &mut Vec<Write>) -> Result<()> {
    let mut claims = NewClaims::default();
    for write in writes.iter_mut() {
        let old = store.get(&write.key());
        let is_own = |object: &Object| name_and_labels(object).is_some() && grant.has_stack(&object.meta().owner);
        let refusal = || {
            let reason = "it would change an object that is not in one of its stacks";
            Error::forbidden(format!("{} may not do this: {reason}; ask an administrator", grant.id))
        };
        if let Some(old) = old.as_ref().filter(|old| is_own(old)) {
            require_prepared(store, &old.meta().owner).map_err(Error::conflict)?;
        }
        match (write, &old) {
            _ if grant.role != AccessRole::Deploy => return Err(refusal()),
            (Write::Put { object: Object::Cluster(new), .. }, Some(Object::Cluster(old)))
                if **old == (Cluster { level_in_use: old.level_in_use, ..Cluster::clone(new) }) => {}
            (_, Some(old)) if !is_own(old) => return Err(refusal()),
            (Write::Remove { .. }, _) => {}
            (Write::Put { object, .. }, old) => {
                let owner = authorize_put(store, grant, object, old.as_ref(), &mut claims)?.ok_or_else(refusal)?;
                require_prepared(store, &owner).map_err(Error::conflict)?;
                object.meta_mut().owner = owner;
            }
        }
    }
    claims.append_to(store, writes);
    update_affected_references(store, Author::Identity, writes);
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
            record_identity_as_author(store, grant, Arc::make_mut(service), present);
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
    Ok(grant.has_stack(owner).then(|| owner.clone()))
}

/// Limits the new names of missing objects to the identity's stacks, and notes who has replaced the previous spec.
fn record_identity_as_author(store: &Store, grant: &Grant, service: &mut Service, present: Option<&Service>) {
    let known = present.map(|present| current_references(store, present)).unwrap_or_default();
    for (key, reference) in &mut service.references {
        let is_stored = present.is_some_and(|present| present.references.get(key) == Some(reference));
        if reference.id.is_empty() && !is_stored && known.get(key) != Some(reference) {
            reference.stacks.clone_from(&grant.stacks);
        }
    }
    if let Some((present, previous)) = present.zip(service.previous_spec.as_deref()) {
        let is_replaced_now = previous.labels == present.spec.labels && previous.endpoint == present.spec.endpoint;
        service.is_previous_replaced_by_identity = is_replaced_now || present.is_previous_replaced_by_identity;
    }
}

/// Keeps an identity from sending a stored registry login to a registry of its own.
fn forget_login_for_other_registry(service: &mut Arc<Service>, present: &Service) {
    let registry = |image: &str| ImageReference::parse(image).ok().map(|reference| reference.registry);
    let new = &service.spec.task.container;
    let stored = present.specs();
    let mut sources =
        stored.map(|spec| &spec.task.container).filter(|old| old.pull_auth.has_same_credentials(&new.pull_auth));
    let is_stored = sources.clone().next().is_some();
    if is_stored && !sources.any(|old| registry(&old.image) == registry(&new.image)) {
        Arc::make_mut(service).spec.task.container.pull_auth = PullCredentials::default();
    }
}

/// Gives the objects that an administrator writes into a granted stack to that stack, unless they have an owner.
pub fn record_owners(store: &Store, writes: &mut Vec<Write>) {
    let mut claims = NewClaims::default();
    for write in writes.iter_mut() {
        if let Write::Put { object, .. } = write {
            hand_over(store, object, |stack| is_granted(store, stack), &mut claims);
        }
    }
    claims.append_to(store, writes);
    remember_stacks_of_volumes(store, writes);
    update_affected_references(store, Author::Administrator, writes);
}

/// Returns the writes that give the stacks of `grant` the objects that administrators have deployed in them so far.
pub(super) fn hand_over_stacks(store: &Store, grant: &Grant) -> Vec<Write> {
    let mut claims = NewClaims::default();
    let mut writes = Vec::new();
    for mut object in labelled_objects(store).filter(|object| object.meta().owner.is_empty()) {
        hand_over(store, &mut object, |stack| grant.has_stack(stack), &mut claims);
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
        && is_stack_name(&service.meta.owner)
    {
        claim_volumes(store, service, claims);
        claim_images(store, service, claims);
    }
}

/// Claims the volumes that were made for the service's stack, and that only it uses. Any other one is only lent.
fn claim_volumes(store: &Store, service: &Service, claims: &mut NewClaims) {
    let owner = service.meta.owner.as_str();
    let is_handed_over = store.service(service.id.as_str()).is_some_and(|old| old.meta.owner.is_empty());
    for mount in volume_mounts(&service.spec) {
        let name = &mount.source;
        let is_declared = is_declared_by(mount, owner);
        let has_prefix = has_stack_prefix(name, owner);
        let is_first_writer = !mount.readonly && (is_handed_over || !volume_exists(store, name));
        let is_for_stack = if is_first_writer { is_declared || has_prefix } else { is_declared && has_prefix };
        let mut others = store.services().filter(|other| other.id != service.id && stack_of_service(other) != owner);
        if is_for_stack
            && stack_of_volume(store, name).is_none_or(|stack| stack == owner)
            && !others.any(|other| mounts_volume(&other.spec, name))
        {
            claims.add_volume(name, owner);
        }
    }
}

/// A name that the service has had under this owner may be an identity's choice, and gives the stack nothing.
fn claim_images(store: &Store, service: &Service, claims: &mut NewClaims) {
    let old = store.service(service.id.as_str()).filter(|old| old.meta.owner == service.meta.owner);
    let known = old.map(|old| private_repositories(store, old)).unwrap_or_default();
    for repository in private_repositories(store, service).difference(&known) {
        claims.add_image(repository, &service.meta.owner);
    }
}
