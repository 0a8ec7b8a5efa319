//! Decides which names an identity may take, and records who owns the names of volumes and images.
//!
//! A name's prefix never grants access. It only keeps a stack from taking a name that another one will need.

use crate::labels::lookup::{STACK_LABEL, non_empty_label};
use crate::store::Store;
use crate::store_command::{Object, Write};
use skep_model::access::{Claim, Grant};
use skep_model::cluster::ObjectMeta;
use skep_model::container::MountKind;
use skep_model::image::ImageReference;
use skep_model::release::RELEASE_PREFIX;
use skep_model::service::TaskSpec;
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

fn volume_claim_id(name: &str) -> String {
    format!("volume/{name}")
}

fn image_claim_id(repository: &str) -> String {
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

pub(super) fn repository_of(image: &str) -> String {
    ImageReference::parse(image).map(|reference| reference.familiar_name()).unwrap_or_default()
}

pub(super) fn named_volumes(task: &TaskSpec) -> impl Iterator<Item = &str> {
    let volumes = task.container.mounts.iter().filter(|mount| mount.kind == MountKind::Volume);
    volumes.map(|mount| mount.source.as_str()).filter(|name| !name.is_empty())
}

/// Returns the longest known stack for which `is_prefix` holds, so that `shop` gets no name of `shop_eu`.
fn longest_stack(store: &Store, is_prefix: impl Fn(&str) -> bool) -> Option<&str> {
    let granted = store.grants().flat_map(|grant| &grant.stacks).map(String::as_str);
    let deployed = store.services().filter_map(|service| non_empty_label(&service.spec.labels, STACK_LABEL));
    granted.chain(deployed).filter(|stack| is_prefix(stack)).max_by_key(|stack| stack.len())
}

/// Returns the stack whose objects have names like `name`. Case is ignored, as it is for services and networks.
pub(super) fn stack_of_name<'a>(store: &'a Store, name: &str) -> Option<&'a str> {
    let name = name.to_lowercase();
    longest_stack(store, |stack| name.starts_with(&format!("{}_", stack.to_lowercase())))
}

/// Like [`stack_of_name`], but for images, which compose names with a dash.
pub(super) fn stack_of_repository<'a>(store: &'a Store, repository: &str) -> Option<&'a str> {
    let is_prefix =
        |stack: &str| repository.strip_prefix(&stack.to_lowercase()).is_some_and(|it| it.starts_with(['_', '-']));
    longest_stack(store, is_prefix).filter(|_| !repository.contains('/'))
}

pub(super) fn require_name_in_stack(store: &Store, owner: &str, kind: &str, name: &str) -> Result<(), String> {
    match stack_of_name(store, name) {
        Some(stack) if stack == owner => Ok(()),
        _ if name.starts_with(&format!("{owner}_")) => Err(format!("the {kind} name {name} is another stack's")),
        _ => Err(format!("the name of a {kind} in stack {owner} must begin with {owner}_, and {name:?} does not")),
    }
}

/// Returns the stack in which an identity creates an object: that of the label, or else the one that its name is for.
pub(super) fn choose_owner(
    store: &Store,
    grant: &Grant,
    kind: &str,
    name: &str,
    labels: &BTreeMap<String, String>,
) -> Result<String, String> {
    let by_name = || grant.stacks.iter().rfind(|stack| name.starts_with(&format!("{stack}_")));
    let owner = labels.get(STACK_LABEL).or_else(by_name).or_else(|| grant.stacks.first());
    let Some(owner) = owner.filter(|owner| grant.stacks.contains(*owner)) else {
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
    if grant.stacks.contains(known_owner) {
        return Ok(());
    }
    require_name_in_stack(store, owner, "volume", name)?;
    let exists = store.nodes().any(|node| node.volumes.contains(name))
        || store.volumes_by_name(name).next().is_some()
        || store.services().any(|service| named_volumes(&service.spec.task).any(|other| other == name));
    if exists || !known_owner.is_empty() {
        return Err(format!("volume {name} is not the stack's"));
    }
    claims.add_volume(name, owner);
    Ok(())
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
    let recorded = Some(image_owner(store, image)).filter(|owner| !owner.is_empty());
    match recorded.or_else(|| stack_of_repository(store, &repository_of(image))) {
        Some(stack) if !grant.sees(stack) => Err(format!("the image {image} is another stack's")),
        _ => Ok(()),
    }
}
