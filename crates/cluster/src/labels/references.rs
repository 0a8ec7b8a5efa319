//! Resolves the names of secrets, configs and services in a service's settings.
//!
//! A name is resolved when it is written, and the result is kept in [`Service::references`]. Neither a later object nor
//! a change of the stack's label gives it another meaning.

use crate::labels::lookup::{STACK_LABEL, non_empty_label, stack_of};
use crate::labels::routes::parse_auth_endpoint;
use crate::store::Store;
use crate::store_command::{Object, ObjectKey, ObjectKind};
use skep_model::access::{Reference, includes_stack, is_stack_name};
use skep_model::route_labels::{OFF, SECRET, split_setting_key};
use skep_model::secret::{Config, Secret};
use skep_model::service::{Service, ServiceSpec};
use skep_settings::{PREFIX, ValueType};
use std::collections::BTreeMap;

type Labels = BTreeMap<String, String>;
pub(crate) type References = BTreeMap<String, Reference>;

/// A name as a setting has it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct WrittenName<'a> {
    pub(crate) kind: ObjectKind,
    pub(crate) name: &'a str,
}

impl WrittenName<'_> {
    /// Returns its key in [`Service::references`].
    pub(crate) fn key(self) -> String {
        format!("{}/{}", self.kind.name(), self.name)
    }
}

/// Finds the secret that a setting of `service` calls `name`.
pub fn find_referenced_secret<'a>(store: &'a Store, service: &Service, name: &str) -> Option<&'a Secret> {
    let found = find_referenced(store, service, WrittenName { kind: ObjectKind::Secret, name })?;
    store.secret(&found.key().id).map(|secret| &**secret)
}

pub(crate) fn find_referenced_config<'a>(store: &'a Store, service: &Service, name: &str) -> Option<&'a Config> {
    let found = find_referenced(store, service, WrittenName { kind: ObjectKind::Config, name })?;
    store.config(&found.key().id).map(|config| &**config)
}

pub(crate) fn find_referenced_service<'a>(store: &'a Store, service: &Service, name: &str) -> Option<&'a Service> {
    let found = find_referenced(store, service, WrittenName { kind: ObjectKind::Service, name })?;
    store.service(&found.key().id).map(|service| &**service)
}

/// Finds a secret by its full name, as the swarm's own settings give it.
pub fn find_swarm_secret<'a>(store: &'a Store, name: &str) -> Option<&'a Secret> {
    store.secret_by_name(name.trim_start_matches('/')).map(|secret| &**secret)
}

/// Finds the secret that `name` will stand for once `spec` is stored.
pub fn find_secret_for_spec<'a>(store: &'a Store, spec: &ServiceSpec, name: &str) -> Option<&'a Secret> {
    let present = store.service_by_name(&spec.name).map(|present| &**present);
    let references = resolve_references(store, spec, present);
    find_referenced_secret(store, &Service { spec: spec.clone(), references, ..Service::default() }, name)
}

pub(crate) fn find_referenced(store: &Store, service: &Service, written: WrittenName<'_>) -> Option<Object> {
    match service.references.get(&written.key()) {
        Some(reference) => follow(store, written.kind, reference),
        None => follow(store, written.kind, &resolve(store, &service.spec.labels, written)),
    }
}

/// Returns the references of a service that is created with `spec`, or updated to it from `present`. New names are
/// resolved with an administrator's rights, which [`crate::access`] narrows for an identity.
pub(crate) fn resolve_references(store: &Store, spec: &ServiceSpec, present: Option<&Service>) -> References {
    let mut references = present.map(|present| current_references(store, present)).unwrap_or_default();
    for written in written_names(&spec.labels) {
        let is_unchanged = present.is_some_and(|present| written_names(&present.spec.labels).any(|old| old == written));
        let is_restored = references.get(&written.key()).is_some_and(|old| follow(store, written.kind, old).is_some());
        if !is_unchanged && !is_restored {
            references.insert(written.key(), resolve(store, &spec.labels, written));
        }
    }
    references
}

/// Returns what the names in both specs of a stored service stand for at present.
pub(crate) fn current_references(store: &Store, service: &Service) -> References {
    let mut references = References::new();
    for spec in service.previous_spec.as_deref().into_iter().chain([&service.spec]) {
        for written in written_names(&spec.labels) {
            let reference = match service.references.get(&written.key()) {
                Some(recorded) => match follow(store, written.kind, recorded) {
                    Some(object) => reference_to(&object),
                    None => recorded.clone(),
                },
                None => resolve_unrecorded(store, service, &spec.labels, written),
            };
            references.insert(written.key(), reference);
        }
    }
    references
}

/// The author of what an older manager has stored is unknown, so a missing object must come from the service's owner.
fn resolve_unrecorded(store: &Store, service: &Service, labels: &Labels, written: WrittenName<'_>) -> Reference {
    let mut reference = resolve(store, labels, written);
    if reference.id.is_empty() && is_stack_name(&service.meta.owner) {
        reference.stacks.insert(service.meta.owner.clone());
    }
    reference
}

fn resolve(store: &Store, labels: &Labels, written: WrittenName<'_>) -> Reference {
    let mut names = Vec::new();
    for name in full_names(labels, written.name) {
        let Some(object) = find_by_name(store, written.kind, &name) else {
            names.push(name);
            continue;
        };
        // With the prefix of the stack `shop`, `2_key` is also the name of the secret `key` of `shop_2`.
        let owner = object.meta().owner.as_str();
        let is_foreign = is_stack_name(owner) && non_empty_label(labels, STACK_LABEL) != Some(owner);
        if !is_foreign || name == written.name.trim_start_matches('/') {
            return reference_to(&object);
        }
    }
    Reference { names, ..Reference::default() }
}

pub(crate) fn reference_to(object: &Object) -> Reference {
    let names = Vec::from_iter(name_and_labels(object).map(|(name, _)| name.to_owned()));
    Reference {
        id: object.key().id,
        names,
        stacks: [stack_of_object(object).to_owned()].into(),
        ..Reference::default()
    }
}

pub(crate) fn follow(store: &Store, kind: ObjectKind, reference: &Reference) -> Option<Object> {
    if let Some(object) = store.get(&ObjectKey::new(kind, &reference.id)).filter(|object| !is_removed(object)) {
        return Some(object);
    }
    let stacks = &reference.stacks;
    let mut successors = reference.names.iter().filter_map(|name| find_by_name(store, kind, name));
    successors.find(|object| {
        let stack = stack_of_object(object);
        stacks.is_empty() || stacks.contains(stack) || includes_stack(stacks, stack)
    })
}

/// Lists the names in all settings, including those that have no effect until another one is set.
pub(crate) fn written_names(labels: &Labels) -> impl Iterator<Item = WrittenName<'_>> {
    labels.keys().filter(|key| key.starts_with(PREFIX)).filter_map(|key| written_name(labels, key))
}

pub(crate) fn written_name<'a>(labels: &'a Labels, key: &str) -> Option<WrittenName<'a>> {
    let name = non_empty_label(labels, key).filter(|value| !turns_route_setting_off(key, value))?;
    // `Store::referring_services` must list a service with any type that names an object.
    match skep_settings::find(key)?.value_type {
        ValueType::Secret => Some(WrittenName { kind: ObjectKind::Secret, name }),
        ValueType::Config => Some(WrittenName { kind: ObjectKind::Config, name }),
        ValueType::ServiceUrl => {
            Some(WrittenName { kind: ObjectKind::Service, name: parse_auth_endpoint(name)?.service })
        }
        ValueType::Text
        | ValueType::Choice
        | ValueType::Switch
        | ValueType::Number
        | ValueType::Size
        | ValueType::Duration
        | ValueType::Schedule
        | ValueType::List
        | ValueType::Headers => None,
    }
}

pub(crate) fn turns_route_setting_off(key: &str, value: &str) -> bool {
    value == OFF && split_setting_key(key).is_some() && !key.contains(SECRET)
}

/// Lists what `name` in a label can stand for, in order. In a stack, it may be the name in the compose file, without
/// the stack's prefix. A leading slash rules that out.
pub(crate) fn full_names(labels: &Labels, name: &str) -> impl Iterator<Item = String> {
    let stack = non_empty_label(labels, STACK_LABEL).filter(|_| !name.starts_with('/'));
    stack.map(|stack| format!("{stack}_{name}")).into_iter().chain([name.trim_start_matches('/').to_owned()])
}

/// Finds a service, network, secret or config by its full name.
pub(crate) fn find_by_name(store: &Store, kind: ObjectKind, name: &str) -> Option<Object> {
    match kind {
        ObjectKind::Service => store.service_by_name(name).cloned().map(Object::Service),
        ObjectKind::Network => store.network_by_name(name).cloned().map(Object::Network),
        ObjectKind::Secret => store.secret_by_name(name).cloned().map(Object::Secret),
        ObjectKind::Config => store.config_by_name(name).cloned().map(Object::Config),
        _ => None,
    }
}

/// Returns `None` for the kinds of object that have no stack label.
pub(crate) fn name_and_labels(object: &Object) -> Option<(&str, &Labels)> {
    match object {
        Object::Service(service) => Some((&service.spec.name, &service.spec.labels)),
        Object::Network(network) => Some((&network.spec.name, &network.spec.labels)),
        Object::Secret(secret) => Some((&secret.spec.name, &secret.spec.labels)),
        Object::Config(config) => Some((&config.spec.name, &config.spec.labels)),
        _ => None,
    }
}

pub(crate) fn stack_of_object(object: &Object) -> &str {
    name_and_labels(object).map_or("", |(_, labels)| stack_of(object.meta(), labels))
}

/// Whether the object is only kept until its tasks have stopped, or for rollbacks.
pub(crate) fn is_removed(object: &Object) -> bool {
    match object {
        Object::Service(service) => service.pending_delete,
        Object::Network(network) => network.pending_delete,
        Object::Secret(secret) => secret.former_of.is_some(),
        Object::Config(config) => config.former_of.is_some(),
        _ => false,
    }
}
