//! Keeps the references of other services right when a secret, config or service is created or removed.

use super::generated_names::stack_of_service;
use crate::labels::references::{
    WrittenName, current_references, full_names, is_removed, name_and_labels, reference_to, stack_of_object,
    written_names,
};
use crate::store::Store;
use crate::store_command::{Object, ObjectKind, Write};
use skep_model::service::Service;
use std::sync::Arc;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Author {
    Administrator,
    Identity,
}

/// Records what a name stands for before `writes` could change that. This concerns the services of older managers,
/// and the names of objects that were missing when they were written.
pub(super) fn update_affected_references(store: &Store, author: Author, writes: &mut Vec<Write>) {
    let changed: Vec<Object> = writes.iter().filter_map(|write| created_or_removed(store, write)).collect();
    if changed.is_empty() {
        return;
    }
    for service in store.referring_services().filter(|service| !service.pending_delete) {
        if changed.iter().all(|object| names_matching(service, object).is_empty()) {
            continue;
        }
        let mut references = current_references(store, service);
        // A deploy creates services in any order, so the stack's own may come after one that names it.
        for sibling in changed.iter().filter(|it| author == Author::Administrator && is_new_sibling(service, it)) {
            for written in names_matching(service, sibling) {
                references.insert(written.key(), reference_to(sibling));
            }
        }
        if references != service.references && !writes.iter().any(|write| write.key().id == service.id.as_str()) {
            writes.push(Write::put(Object::Service(Arc::new(Service { references, ..Service::clone(service) }))));
        }
    }
}

fn created_or_removed(store: &Store, write: &Write) -> Option<Object> {
    let object = match write {
        Write::Put { object, expected: 0 } => object.clone(),
        Write::Put { object, .. } if !is_removed(object) => return None,
        Write::Put { .. } | Write::Remove { .. } => store.get(&write.key())?,
    };
    name_and_labels(&object).is_some().then_some(object)
}

fn is_new_sibling(service: &Service, object: &Object) -> bool {
    let stack = stack_of_service(service);
    object.key().kind == ObjectKind::Service
        && object.version() == 0
        && !stack.is_empty()
        && stack_of_object(object) == stack
}

/// Lists the names in the service's settings that can be read as that of `object`.
fn names_matching<'a>(service: &'a Service, object: &Object) -> Vec<WrittenName<'a>> {
    let mut matching = Vec::new();
    let Some((name, _)) = name_and_labels(object) else { return matching };
    for spec in service.previous_spec.as_deref().into_iter().chain([&service.spec]) {
        for written in written_names(&spec.labels).filter(|written| written.kind == object.key().kind) {
            let recorded = service.references.get(&written.key()).map(|it| it.names.clone()).unwrap_or_default();
            if full_names(&spec.labels, written.name).chain(recorded).any(|full| full.eq_ignore_ascii_case(name)) {
                matching.push(written);
            }
        }
    }
    matching
}
