//! Lets an administrator list and change owners, and share networks.

use super::collisions::uses_object;
use super::generated_names::{generated_volumes, mounts_volume, private_repositories, repository_of, stack_of_service};
use super::grants::is_stack_pattern;
use super::names::{
    NewClaims, image_claim_id, is_granted, is_image_id, labelled_objects, stack_of_volume, volume_claim_id,
    volume_exists,
};
use crate::labels::lookup::{STACK_LABEL, non_empty_label};
use crate::labels::references::{find_by_name, is_removed, name_and_labels, stack_of_object};
use crate::store::Store;
use crate::store_command::{Object, ObjectKey, ObjectKind, Write};
use crate::version_compatibility::begin_to_use_feature;
use skep_model::access::{ADMINISTRATORS, Claim, includes_stack, is_stack_name};
use skep_model::feature_level::FeatureLevel;
use skep_model::service::Service;
use skep_model::{Error, Result};
use skep_settings::PREFIX;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct OwnedObject {
    /// A stack, or [`ADMINISTRATORS`].
    pub owner: String,
    pub kind: String,
    pub name: String,
    pub shared_with: BTreeSet<String>,
}

/// Lists what is in a stack, has been taken back or is shared, by owner.
pub fn list_owned(store: &Store) -> BTreeSet<OwnedObject> {
    let entry = |owner: &str, kind: &str, name: &str| OwnedObject {
        owner: if owner.is_empty() { ADMINISTRATORS } else { owner }.to_owned(),
        kind: kind.to_owned(),
        name: name.to_owned(),
        shared_with: BTreeSet::new(),
    };
    let mut all = BTreeSet::new();
    for object in labelled_objects(store).filter(|object| !is_removed(object)) {
        let Some((name, _)) = name_and_labels(&object).filter(|(name, _)| !name.starts_with(PREFIX)) else { continue };
        let stack = stack_of_object(&object);
        let shared_with =
            if let Object::Network(network) = &object { network.shared_with.clone() } else { BTreeSet::new() };
        if !stack.is_empty() || !object.meta().owner.is_empty() || !shared_with.is_empty() {
            all.insert(OwnedObject { shared_with, ..entry(stack, object.key().kind.name(), name) });
        }
    }
    for claim in store.claims().filter(|claim| !claim.meta.owner.is_empty()) {
        all.extend(claim.id.split_once('/').map(|(kind, name)| entry(&claim.meta.owner, kind, name)));
    }
    let mut volumes: BTreeSet<&str> =
        store.volumes().filter(|it| !it.stack.is_empty()).map(|it| it.name.as_str()).collect();
    for service in store.services().filter(|service| service.meta.owner.is_empty()) {
        let stack = stack_of_service(service);
        volumes.extend(generated_volumes(&service.spec, stack));
        for name in private_repositories(store, service) {
            all.extend(store.claim(&image_claim_id(&name)).is_none().then(|| entry(stack, "image", &name)));
        }
    }
    for name in volumes {
        all.extend(stack_of_volume(store, name).map(|stack| entry(stack, "volume", name)));
    }
    all
}

/// Gives an object to `stack`, or takes it back. An image that is taken back is shared. Returns warnings.
///
/// # Errors
/// There is no such object, or no stack may have it.
pub fn set_owner(store: &Store, kind: &str, name: &str, stack: Option<&str>) -> Result<(Vec<String>, Vec<Write>)> {
    if let Some(stack) = stack.filter(|stack| !is_stack_name(stack)) {
        return Err(Error::invalid(format!("{stack:?} is not the name of a stack")));
    }
    let mut object = find_ownable(store, kind, name)?;
    let is_new_volume = kind == "volume" && object.version() == 0 && !volume_exists(store, name);
    if stack.is_none() && is_new_volume {
        return Err(Error::not_found(format!("volume {name} not found: see skep access owners")));
    }
    if stack.is_none() && kind == "image" && super::names::stack_of_image(store, &repository_of(name)).is_none() {
        return Err(Error::not_found(format!("no stack owns the image {name}: see skep access owners")));
    }
    let owner = stack.unwrap_or(if kind == "image" { "" } else { ADMINISTRATORS });
    let mut warnings = Vec::new();
    if is_new_volume {
        warnings.push(format!("the swarm knows no volume {name} yet: the stack gets whichever has that name"));
    }
    if owner.is_empty() {
        warnings.push(format!("image {name} is now shared: every identity can run it, and none can replace it"));
    }
    if stack.is_some() && !is_granted(store, owner) {
        warnings.push(format!("no identity has the stack {owner}"));
    }
    let uses_it = |service: &Service| match kind {
        "volume" => mounts_volume(&service.spec, name),
        "image" => stack.is_some() && repository_of(&service.spec.task.container.image) == repository_of(name),
        _ => uses_object(store, service, &object),
    };
    for user in
        store.service_names_where(|service| stack_of_service(service) != stack.unwrap_or_default() && uses_it(service))
    {
        warnings.push(still_used_warning(&user, kind, name));
    }
    let level =
        begin_to_use_feature(store, "a change of owner", FeatureLevel::LIMITED_ACCESS).map_err(Error::invalid)?;
    let mut writes = Vec::from_iter(level);
    for mut former in former_versions(store, &object.key().id) {
        owner.clone_into(&mut former.meta_mut().owner);
        writes.push(Write::put(former));
    }
    owner.clone_into(&mut object.meta_mut().owner);
    writes.push(Write::put(object));
    Ok((warnings, writes))
}

fn find_ownable(store: &Store, kind: &str, name: &str) -> Result<Object> {
    let claim = |id: String| {
        Object::Claim(store.claim(&id).cloned().unwrap_or_else(|| Arc::new(Claim { id, ..Claim::default() })))
    };
    let stored_kind = match kind {
        // Volumes and stacks have the same letters in their names.
        "volume" if is_stack_name(name) => return Ok(claim(volume_claim_id(name))),
        "image" if !is_image_id(name) && !repository_of(name).is_empty() => {
            return Ok(claim(image_claim_id(&repository_of(name))));
        }
        "volume" | "image" => return Err(Error::invalid(format!("{name:?} is no {kind} name"))),
        "service" => ObjectKind::Service,
        "network" => ObjectKind::Network,
        "secret" => ObjectKind::Secret,
        "config" => ObjectKind::Config,
        _ => return Err(Error::invalid(format!("{kind:?} is not service, network, secret, config, volume or image"))),
    };
    let found = store.get(&ObjectKey::new(stored_kind, name)).or_else(|| find_by_name(store, stored_kind, name));
    match found.filter(|object| !is_removed(object)) {
        None => Err(Error::not_found(format!("{kind} {name} not found"))),
        Some(Object::Network(network)) if network.node_local || network.spec.ingress => {
            Err(Error::invalid(format!("network {name} reaches the host or all stacks: use an overlay network")))
        }
        Some(Object::Secret(secret))
            if secret.spec.name.starts_with(PREFIX)
                || crate::backups::swarm_plan::swarm_backup_uses_secret(store, &secret) =>
        {
            Err(Error::invalid(format!("secret {name} is for the managers' own use: create another one")))
        }
        Some(object) => Ok(object),
    }
}

/// Lists the earlier contents of a secret or config, which are kept for rollbacks.
fn former_versions(store: &Store, id: &str) -> Vec<Object> {
    let secrets = store.secrets().filter(|secret| secret.former_of.as_ref().is_some_and(|of| of.as_str() == id));
    let configs = store.configs().filter(|config| config.former_of.as_ref().is_some_and(|of| of.as_str() == id));
    secrets.cloned().map(Object::Secret).chain(configs.cloned().map(Object::Config)).collect()
}

fn still_used_warning(service: &str, kind: &str, name: &str) -> String {
    format!("service {service} keeps using the {kind} {name}, which is not its stack's, until you update or remove it")
}

/// Lets the identities of `stack`, which may be a pattern, attach services to a network, or ends that. Returns warnings.
///
/// # Errors
/// There is no such overlay network, or there is no such sharing to end.
pub fn set_network_sharing(
    store: &Store,
    name: &str,
    stack: &str,
    is_shared: bool,
) -> Result<(Vec<String>, Vec<Write>)> {
    if !is_stack_pattern(stack) {
        return Err(Error::invalid(format!("{stack:?} is not the name of a stack, or a pattern such as pr-*")));
    }
    let object = find_ownable(store, "network", name)?;
    let Object::Network(old) = &object else { return Err(Error::not_found(format!("network {name} not found"))) };
    let mut network = (**old).clone();
    if is_shared {
        network.shared_with.insert(stack.to_owned());
    } else if !network.shared_with.remove(stack) {
        return Err(Error::not_found(format!("network {name} is not shared with {stack}: see skep access owners")));
    }
    let loses_it =
        |owner: &str| includes_stack(&old.shared_with, owner) && !includes_stack(&network.shared_with, owner);
    let users =
        store.service_names_where(|service| loses_it(&service.meta.owner) && uses_object(store, service, &object));
    let warnings = users.iter().map(|user| still_used_warning(user, "network", name)).collect();
    let level = begin_to_use_feature(store, "a shared network", FeatureLevel::STACK_SHARING).map_err(Error::invalid)?;
    Ok((warnings, level.into_iter().chain([Write::put(Object::Network(Arc::new(network)))]).collect()))
}

/// Returns the claim for a volume that an administrator has created with the label of a stack that has identities.
pub fn give_labelled_volume(store: &Store, name: &str, labels: &BTreeMap<String, String>) -> Vec<Write> {
    let mut writes = Vec::new();
    if let Some(stack) = non_empty_label(labels, STACK_LABEL).filter(|stack| is_granted(store, stack))
        && stack_of_volume(store, name).is_none_or(|other| other == stack)
        && !store.services().any(|other| stack_of_service(other) != stack && mounts_volume(&other.spec, name))
    {
        let mut claims = NewClaims::default();
        claims.add_volume(name, stack);
        claims.append_to(store, &mut writes);
    }
    writes
}
