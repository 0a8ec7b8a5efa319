//! Decides which names an identity may take, and records who owns the names of volumes and images.
//!
//! A name's prefix never grants access. It only keeps a stack from taking a name that another one will need.

use super::generated_names::{
    has_stack_prefix, mounts_volume, repository_of, stack_that_generated_image, stack_that_generated_volume,
    volume_mounts,
};
use crate::labels::lookup::{STACK_LABEL, non_empty_label};
use crate::labels::references::name_and_labels;
use crate::store::Store;
use crate::store_command::{Object, Write};
use skep_model::Error;
use skep_model::access::{Claim, Grant, is_stack_name};
use skep_model::cluster::ObjectMeta;
use skep_model::container::Mount;
use skep_model::fork::ForkPhase;
use skep_model::release::RELEASE_PREFIX;
use skep_model::service::Service;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The claims that a command must add: the owner by the claim's id.
#[derive(Debug, Default)]
pub(super) struct NewClaims(BTreeMap<String, String>);

impl NewClaims {
    pub(super) fn add_volume(&mut self, name: &str, owner: &str) {
        self.0.insert(volume_claim_id(name), owner.to_owned());
    }

    pub(super) fn add_image(&mut self, repository: &str, owner: &str) {
        self.0.insert(image_claim_id(repository), owner.to_owned());
    }

    /// Adds the claims that neither the store nor `writes` has.
    pub(super) fn append_to(mut self, store: &Store, writes: &mut Vec<Write>) {
        for write in writes.iter() {
            if let Write::Put { object: Object::Claim(claim), .. } = write {
                self.0.remove(&claim.id);
            }
        }
        writes.extend(self.0.into_iter().filter(|(id, _)| store.claim(id).is_none()).map(|(id, owner)| {
            let claim = Claim { id, meta: ObjectMeta { owner, ..ObjectMeta::default() }, ..Claim::default() };
            Write::put(Object::Claim(Arc::new(claim)))
        }));
    }
}

pub(super) fn volume_claim_id(name: &str) -> String {
    format!("volume/{name}")
}

pub(super) fn image_claim_id(repository: &str) -> String {
    format!("image/{repository}")
}

/// Returns the stack that owns a volume name, or an empty text.
pub fn volume_owner<'a>(store: &'a Store, name: &str) -> &'a str {
    store.claim(&volume_claim_id(name)).map_or("", |claim| &claim.meta.owner)
}

/// Returns the stack that owns the repository of `image`, or an empty text.
pub fn image_owner<'a>(store: &'a Store, image: &str) -> &'a str {
    store.claim(&image_claim_id(&repository_of(image))).map_or("", |claim| &claim.meta.owner)
}

/// Returns the stack that owns a volume name, or else the one for which it was generated.
pub(super) fn stack_of_volume<'a>(store: &'a Store, name: &str) -> Option<&'a str> {
    match store.claim(&volume_claim_id(name)) {
        Some(claim) => Some(claim.meta.owner.as_str()).filter(|owner| is_stack_name(owner)),
        None => stack_that_generated_volume(store, name),
    }
}

/// Like [`stack_of_volume`], for the repository of an image.
pub(super) fn stack_of_image<'a>(store: &'a Store, repository: &str) -> Option<&'a str> {
    match store.claim(&image_claim_id(repository)) {
        Some(claim) => Some(claim.meta.owner.as_str()).filter(|owner| is_stack_name(owner)),
        None => stack_that_generated_image(store, repository),
    }
}

pub(super) fn is_granted(store: &Store, stack: &str) -> bool {
    store.grants().any(|grant| grant.has_stack(stack))
}

/// An identity must neither read a fork's data before it is scrubbed, nor change what scrubs it.
pub(super) fn require_prepared(store: &Store, stack: &str) -> Result<(), String> {
    match store.fork(stack).map(|fork| fork.phase) {
        None | Some(ForkPhase::Ready) => Ok(()),
        Some(ForkPhase::Preparing | ForkPhase::Removing) => Err(format!("fork {stack} is being prepared or removed")),
    }
}

pub(super) fn volume_exists(store: &Store, name: &str) -> bool {
    store.nodes().any(|node| node.volumes.contains(name))
        || store.volumes_by_name(name).next().is_some()
        || store.services().any(|service| mounts_volume(&service.spec, name))
}

/// Lists the services, networks, secrets and configs.
pub(super) fn labelled_objects(store: &Store) -> impl Iterator<Item = Object> {
    let services = store.services().cloned().map(Object::Service);
    let networks = store.networks().cloned().map(Object::Network);
    let secrets = store.secrets().cloned().map(Object::Secret);
    services.chain(networks).chain(secrets).chain(store.configs().cloned().map(Object::Config))
}

fn known_stacks(store: &Store) -> impl Iterator<Item = &str> {
    let granted = store.grants().flat_map(|grant| &grant.stacks).map(String::as_str);
    granted.chain(store.services().filter_map(|service| non_empty_label(&service.spec.labels, STACK_LABEL)))
}

/// Returns the stack of an identity for a new `name` in which one of the `separators` follows the stack's: the longest
/// one that exists, or else the shortest that a pattern covers.
pub(super) fn granted_stack_for_name(store: &Store, grant: &Grant, name: &str, separators: &[char]) -> Option<String> {
    let prefixes: Vec<&str> = name.match_indices(separators).map(|(at, _)| &name[..at]).collect();
    let known = known_stacks(store).filter(|stack| prefixes.iter().any(|prefix| prefix.eq_ignore_ascii_case(stack)));
    let longest = known.filter(|stack| grant.has_stack(stack)).max_by_key(|stack| stack.len());
    longest.or_else(|| prefixes.iter().copied().find(|prefix| grant.has_stack(prefix))).map(str::to_owned)
}

/// Keeps `shop` from taking a name of `shop_eu`, unless it has such names from before that stack.
pub(super) fn require_name_in_stack(store: &Store, owner: &str, kind: &str, name: &str) -> Result<(), String> {
    if !has_stack_prefix(name, owner) {
        return Err(format!("the name of a {kind} in stack {owner} must begin with {owner}_, and {name:?} does not"));
    }
    let longer = known_stacks(store).filter(|stack| stack.len() > owner.len() && has_stack_prefix(name, stack));
    let Some(other) = longer.max_by_key(|stack| stack.len()) else { return Ok(()) };
    let mut own = labelled_objects(store).filter(|object| object.meta().owner == owner);
    if own.any(|object| name_and_labels(&object).is_some_and(|(name, _)| has_stack_prefix(&format!("{name}_"), other)))
    {
        return Ok(());
    }
    Err(format!("the {kind} name {name} belongs to stack {other}: choose one that does not begin with {other}_"))
}

/// Returns the stack in which an identity creates an object: that of the label, or else the one that its name is for.
pub(super) fn choose_owner(
    store: &Store,
    grant: &Grant,
    kind: &str,
    name: &str,
    labels: &BTreeMap<String, String>,
) -> Result<String, String> {
    let by_name = granted_stack_for_name(store, grant, name, &['_']);
    let owner = labels.get(STACK_LABEL).or(by_name.as_ref()).or_else(|| grant.stacks.first());
    let Some(owner) = owner.filter(|owner| grant.has_stack(owner)) else {
        let stacks = Vec::from_iter(grant.stacks.iter().map(String::as_str)).join(", ");
        return Err(format!("it may use only these stacks: {stacks}"));
    };
    let release_number = name.strip_prefix(&format!("{RELEASE_PREFIX}{owner}.")).filter(|_| kind == "secret");
    if release_number.is_none_or(|number| number.parse::<u64>().is_err()) {
        require_name_in_stack(store, owner, kind, name)?;
    }
    Ok(owner.clone())
}

/// Checks that a service of stack `owner` may mount the volume `name`, and claims the name if it is new.
pub(super) fn require_usable_volume(
    store: &Store,
    grant: &Grant,
    owner: &str,
    name: &str,
    claims: &mut NewClaims,
) -> Result<(), String> {
    if name.contains("{{") {
        return Err(format!("the volume name {name} is a template"));
    }
    let known_owner = volume_owner(store, name);
    if grant.has_stack(known_owner) {
        return Ok(());
    }
    require_name_in_stack(store, owner, "volume", name)?;
    if let Some(other) = stack_of_volume(store, name).filter(|other| *other != owner) {
        return Err(format!("volume {name} belongs to stack {other}: choose another name"));
    }
    let mounts =
        store.services().filter(|other| other.meta.owner != owner).flat_map(|other| volume_mounts(&other.spec));
    let mut templates = mounts.filter_map(|mount| mount.source.split_once("{{"));
    let fits_template = templates.any(|(start, _)| has_stack_prefix(start, owner) && name.starts_with(start));
    // The managers have copied a fork's volumes, also for a migration that only the identity's release creates.
    let is_foreign = volume_exists(store, name) && store.fork(owner).is_none();
    if fits_template || is_foreign || !known_owner.is_empty() {
        return Err(format!("volume {name} is not the stack's (access give volume {name} {owner})"));
    }
    claims.add_volume(name, owner);
    Ok(())
}

/// Checks the volume `first`, and those named after it for further replicas. These count as the owner's of `first`, so
/// none may exist before that is claimed, or belong to another stack.
pub(super) fn require_usable_replica_volumes(
    store: &Store,
    grant: &Grant,
    owner: &str,
    first: &str,
    claims: &mut NewClaims,
) -> Result<(), String> {
    let prefix = format!("{first}.replica-");
    let is_claimed = grant.has_stack(volume_owner(store, first));
    for name in store.nodes().flat_map(|node| &node.volumes).filter(|name| name.starts_with(&prefix)) {
        let known_owner = volume_owner(store, name);
        let is_own = if known_owner.is_empty() { is_claimed } else { grant.has_stack(known_owner) };
        if !is_own {
            return Err(format!("volume {name} is not the stack's (access give volume {name} {owner})"));
        }
    }
    require_name_in_stack(store, owner, "volume", first)?;
    require_usable_volume(store, grant, owner, first, claims)
}

/// Checks that an identity may delete all copies of a volume.
///
/// # Errors
/// It does not own the volume, or a service mounts it, even one without tasks.
pub fn require_removable_volume(store: &Store, grant: &Grant, name: &str) -> Result<(), Error> {
    if !grant.has_stack(volume_owner(store, name)) {
        return Err(Error::not_found(format!("get {name}: no such volume")));
    }
    match store.service_names_where(|service| mounts_volume(&service.spec, name)).first() {
        Some(user) => Err(Error::conflict(format!("volume {name} is in use by service {user}: remove that first"))),
        None => Ok(()),
    }
}

/// Whether the engine may take `image` for an image's ID, or for the beginning of one.
pub fn is_image_id(image: &str) -> bool {
    image.starts_with("sha256:") || image.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Checks that an identity may run the image of this name, or build on it. Images without an owner are shared.
///
/// # Errors
/// The image is another stack's, or is given by its ID.
pub fn require_usable_image(store: &Store, grant: &Grant, image: &str) -> Result<(), String> {
    if is_image_id(image) {
        return Err(format!("the image {image:?} may be an ID; give it as NAME:TAG"));
    }
    match stack_of_image(store, &repository_of(image)) {
        Some(stack) if !grant.sees(stack) && !grant.forks.contains(stack) => {
            Err(format!("the image {image} is another stack's: it belongs to stack {stack}"))
        }
        _ => Ok(()),
    }
}

/// Whether `wanted` keeps a mount that an administrator has given `service`, of a volume that nobody else has.
pub(super) fn is_lent(store: &Store, service: &Service, wanted: &Mount) -> bool {
    let name = &wanted.source;
    let owner = &service.meta.owner;
    let covers = |given: &Mount| {
        given.source == *name && given.volume_subpath == wanted.volume_subpath && (wanted.readonly || !given.readonly)
    };
    volume_mounts(&service.spec).any(covers)
        && !name.contains("{{")
        && volume_owner(store, name).is_empty()
        && stack_of_volume(store, name).is_none_or(|stack| stack == owner)
        && !store.services().any(|other| other.meta.owner != *owner && mounts_volume(&other.spec, name))
}
