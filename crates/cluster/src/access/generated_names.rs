//! Finds the stack for which a deploy has generated the name of a volume or an image.
//!
//! The evidence is a service of that stack, so this also works for stacks without identities, which have no claims.

use crate::labels::lookup::{STACK_LABEL, non_empty_label, stack_of};
use crate::store::Store;
use crate::store_command::{Object, Write};
use skep_model::container::{Mount, MountKind};
use skep_model::image::ImageReference;
use skep_model::service::{Service, ServiceSpec};
use skep_model::volume::Volume;
use skep_settings::STACK_IMAGE_LABEL;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Maximum number of records of one volume name that get its stack. One is enough while it exists.
const MARKED_RECORDS_MAX: usize = 8;

pub(super) fn stack_of_service(service: &Service) -> &str {
    stack_of(&service.meta, &service.spec.labels)
}

/// Whether `name` begins with `STACK_`. Case is ignored, as it is for services and networks.
pub(super) fn has_stack_prefix(name: &str, stack: &str) -> bool {
    let Some((prefix, rest)) = name.split_at_checked(stack.len()) else { return false };
    !stack.is_empty() && prefix.eq_ignore_ascii_case(stack) && rest.starts_with('_')
}

pub(super) fn volume_mounts(spec: &ServiceSpec) -> impl Iterator<Item = &Mount> {
    spec.task.container.mounts.iter().filter(|mount| mount.kind == MountKind::Volume && !mount.source.is_empty())
}

pub(super) fn mounts_volume(spec: &ServiceSpec, name: &str) -> bool {
    volume_mounts(spec).any(|mount| mount.source == name)
}

/// Clients give the stack's label to each volume of a compose file that is not external.
pub(super) fn is_declared_by(mount: &Mount, stack: &str) -> bool {
    non_empty_label(&mount.volume_labels, STACK_LABEL) == Some(stack)
}

pub(super) fn generated_volumes<'a>(spec: &'a ServiceSpec, stack: &str) -> BTreeSet<&'a str> {
    let declared = volume_mounts(spec).filter(|mount| is_declared_by(mount, stack));
    declared.map(|mount| mount.source.as_str()).filter(|name| has_stack_prefix(name, stack)).collect()
}

pub(super) fn stack_that_generated_volume<'a>(store: &'a Store, name: &str) -> Option<&'a str> {
    for service in store.services() {
        let stack = stack_of_service(service);
        if generated_volumes(&service.spec, stack).contains(name) {
            return Some(stack);
        }
    }
    let record = store.volumes_by_name(name).find(|record| !record.stack.is_empty())?;
    store.nodes().any(|node| node.volumes.contains(name)).then_some(record.stack.as_str())
}

/// Records the stack of each volume that a service stops mounting, because the data outlives the service.
pub(super) fn remember_stacks_of_volumes(store: &Store, writes: &mut Vec<Write>) {
    let mut marked = Vec::new();
    for write in writes.iter() {
        let Write::Put { object: Object::Service(new), .. } = write else { continue };
        let Some(old) = store.service(new.id.as_str()) else { continue };
        let stack = stack_of_service(old);
        for name in generated_volumes(&old.spec, stack) {
            if !new.pending_delete && mounts_volume(&new.spec, name) {
                continue;
            }
            for record in store.volumes_by_name(name).filter(|record| record.stack != stack).take(MARKED_RECORDS_MAX) {
                marked.push(Object::Volume(Arc::new(Volume { stack: stack.to_owned(), ..Volume::clone(record) })));
            }
        }
    }
    for record in marked {
        if !writes.iter().any(|write| write.key() == record.key()) {
            writes.push(Write::put(record));
        }
    }
}

pub(super) fn repository_of(image: &str) -> String {
    ImageReference::parse(image).map(|reference| reference.familiar_name()).unwrap_or_default()
}

/// Lists the repositories that `skep deploy` has named after the service: `STACK_KEY`, under which it runs an image of
/// the swarm, and `STACK-KEY`, which a build gets if the compose file has no name for it.
pub(super) fn generated_repositories(spec: &ServiceSpec, stack: &str) -> Vec<String> {
    let running = spec.name.to_lowercase();
    if !has_stack_prefix(&spec.name, stack) || repository_of(&spec.task.container.image) != running {
        return Vec::new();
    }
    let built = format!("{stack}-{}", &spec.name[stack.len() + 1..]).to_lowercase();
    let written = non_empty_label(&spec.labels, STACK_IMAGE_LABEL).map(|image| image.trim_end_matches(":latest"));
    if written == Some(built.as_str()) { vec![running, built] } else { vec![running] }
}

/// Lists the repositories that are the stack's because of this service: the generated ones, and one with the stack's
/// prefix that it runs. A name that another stack's service has too stays shared, unless it is the service's own.
pub(super) fn private_repositories(store: &Store, service: &Service) -> BTreeSet<String> {
    let stack = stack_of_service(service);
    let mut all = BTreeSet::from_iter(generated_repositories(&service.spec, stack));
    all.extend(named_repositories(&service.spec).filter(|name| has_stack_prefix(name, stack) && !name.contains('/')));
    all.retain(|name| name.eq_ignore_ascii_case(&service.spec.name) || !is_image_used_outside(store, name, stack));
    all
}

fn named_repositories(spec: &ServiceSpec) -> impl Iterator<Item = String> {
    let written = non_empty_label(&spec.labels, STACK_IMAGE_LABEL);
    written.into_iter().chain([spec.task.container.image.as_str()]).map(repository_of)
}

pub(super) fn is_image_used_outside(store: &Store, repository: &str, stack: &str) -> bool {
    let mut others = store.services().filter(|other| stack_of_service(other) != stack);
    // A fork runs the images of its source, which does not make them shared.
    others.any(|other| {
        store.fork_of(&other.spec.labels).is_none() && named_repositories(&other.spec).any(|name| name == repository)
    })
}

/// Only services without an owner count: an identity can write any image's name into its own, and has claims.
pub(super) fn stack_that_generated_image<'a>(store: &'a Store, repository: &str) -> Option<&'a str> {
    for service in store.services().filter(|service| service.meta.owner.is_empty()) {
        let stack = stack_of_service(service);
        if repository.starts_with(&stack.to_lowercase()) && private_repositories(store, service).contains(repository) {
            return Some(stack);
        }
    }
    None
}
