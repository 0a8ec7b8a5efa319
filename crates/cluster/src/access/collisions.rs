//! Refuses a name that a deploy generates for one stack if another stack has it.
//!
//! The volume `2_data` of `shop` and the volume `data` of `shop_2` are both `shop_2_data`. External objects, names
//! without the stack's prefix, and what the stack uses already are shared on purpose.

use super::generated_names::{generated_repositories, generated_volumes, has_stack_prefix, mounts_volume};
use super::names::{stack_of_image, stack_of_volume};
use crate::labels::lookup::{STACK_LABEL, non_empty_label};
use crate::labels::references::{find_by_name, find_referenced, name_and_labels, stack_of_object, written_names};
use crate::store::Store;
use crate::store_command::{Object, ObjectKind};
use skep_model::service::{Service, ServiceSpec};
use skep_model::{Error, Result};
use std::collections::BTreeMap;

type Labels = BTreeMap<String, String>;

/// Checks all names of a deploy of `stack` before it changes anything. The networks, secrets and configs are those
/// that it would create or update, without the external ones.
///
/// # Errors
/// The first name that is another stack's.
pub fn require_no_name_collision(
    store: &Store,
    stack: &str,
    services: &[ServiceSpec],
    networks: &[String],
    secrets: &[String],
    configs: &[String],
) -> Result<()> {
    for spec in services {
        require_free_name(store, stack, ObjectKind::Service, &spec.name)?;
        require_free_generated_names(store, spec)?;
    }
    for (kind, names) in [(ObjectKind::Network, networks), (ObjectKind::Secret, secrets), (ObjectKind::Config, configs)]
    {
        for name in names {
            require_free_name(store, stack, kind, name)?;
        }
    }
    Ok(())
}

/// Checks the volumes and images of a service.
pub(crate) fn require_free_generated_names(store: &Store, spec: &ServiceSpec) -> Result<()> {
    let Some(stack) = non_empty_label(&spec.labels, STACK_LABEL) else { return Ok(()) };
    for name in generated_volumes(spec, stack) {
        if let Some(other) = stack_of_volume(store, name).filter(|other| *other != stack)
            && !services_of(store, stack).any(|service| mounts_volume(&service.spec, name))
        {
            return Err(collision_error(stack, "volume", name, other));
        }
    }
    generated_repositories(spec, stack).iter().try_for_each(|name| require_free_repository(store, stack, name))
}

pub(super) fn require_free_repository(store: &Store, stack: &str, repository: &str) -> Result<()> {
    let Some(other) = stack_of_image(store, repository).filter(|other| *other != stack) else { return Ok(()) };
    let is_used_by = |stack: &str| {
        let mut used = services_of(store, stack).flat_map(|service| generated_repositories(&service.spec, stack));
        used.any(|name| name == repository)
    };
    // A plain build does not say for which of an identity's stacks it is.
    let may_be_misfiled = !is_used_by(other) && store.grants().any(|it| it.has_stack(stack) && it.has_stack(other));
    if is_used_by(stack) || may_be_misfiled { Ok(()) } else { Err(collision_error(stack, "image", repository, other)) }
}

/// Checks an update that gives a secret or config `labels`. `stack deploy` updates whichever has the name.
pub(crate) fn require_no_takeover(store: &Store, kind: ObjectKind, name: &str, labels: &Labels) -> Result<()> {
    non_empty_label(labels, STACK_LABEL).map_or(Ok(()), |stack| require_free_name(store, stack, kind, name))
}

fn require_free_name(store: &Store, stack: &str, kind: ObjectKind, name: &str) -> Result<()> {
    let Some(object) = find_in_other_stack(store, stack, kind, name) else { return Ok(()) };
    let other = stack_of_object(&object);
    if matches!(kind, ObjectKind::Secret | ObjectKind::Config) {
        // One that several files name has the label of the last deploy.
        let is_others = has_stack_prefix(name, other) || !object.meta().owner.is_empty();
        let is_in_use = services_of(store, stack).any(|service| uses_object(store, service, &object));
        if !has_stack_prefix(name, stack) || !is_others || is_in_use {
            return Ok(());
        }
    }
    Err(collision_error(stack, kind.name(), name, other))
}

/// Returns the end of the message that `name` exists, which says whose it is if a stack is being deployed.
pub(crate) fn describe_other_stack(store: &Store, kind: ObjectKind, name: &str, labels: &Labels) -> String {
    match non_empty_label(labels, STACK_LABEL).and_then(|stack| find_in_other_stack(store, stack, kind, name)) {
        Some(object) => format!(", and belongs to stack {}: rename it in the compose file", stack_of_object(&object)),
        None => String::new(),
    }
}

fn find_in_other_stack(store: &Store, stack: &str, kind: ObjectKind, name: &str) -> Option<Object> {
    let object = find_by_name(store, kind, name)?;
    let label = non_empty_label(name_and_labels(&object)?.1, STACK_LABEL);
    (label != Some(stack) && !["", stack].contains(&stack_of_object(&object))).then_some(object)
}

fn services_of<'a>(store: &'a Store, stack: &'a str) -> impl Iterator<Item = &'a Service> {
    let all = store.services().map(|service| &**service);
    all.filter(move |service| non_empty_label(&service.spec.labels, STACK_LABEL) == Some(stack))
}

/// Whether the service mounts the object, is attached to it, or names it in a setting.
pub(super) fn uses_object(store: &Store, service: &Service, object: &Object) -> bool {
    let key = object.key();
    let task = &service.spec.task;
    let mut named = written_names(&service.spec.labels).filter_map(|name| find_referenced(store, service, name));
    task.container.secrets.iter().any(|secret| secret.secret_id.as_str() == key.id)
        || task.container.configs.iter().any(|config| config.config_id.as_str() == key.id)
        || task.networks.iter().any(|network| network.target == key.id)
        || named.any(|named| named.key() == key)
}

fn collision_error(stack: &str, kind: &str, name: &str, other: &str) -> Error {
    let give = format!("run skep access give {kind} {name} {stack}");
    let advice = match kind {
        "service" => "rename it in the compose file".to_owned(),
        "image" => format!("rename the service, or have an administrator {give}"),
        "volume" => {
            format!("rename it in the compose file. An administrator can share it with external: true, or {give}")
        }
        _ => "rename it in the compose file. An administrator can share it with external: true".to_owned(),
    };
    Error::conflict(format!("stack {stack} cannot have the {kind} {name}, which belongs to stack {other}: {advice}"))
}
