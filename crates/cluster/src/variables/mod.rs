//! The variables of stacks: which versions a service may pin, and which values its tasks get.

mod changes;
#[cfg(test)]
mod tests;

pub use changes::{PinnedVersions, VariableChange, change_variables};

use crate::labels::lookup::{STACK_LABEL, non_empty_label};
use crate::labels::references::find_referenced_secret;
use crate::labels::service::referenced_secret_names;
use crate::store::Store;
use skep_model::access::is_stack_name;
use skep_model::secret::{Secret, SecretSpec};
use skep_model::service::Service;
use skep_model::stack::variable_secret_id;
use skep_model::task::Task;
use skep_settings::variables::{PIN_PREFIX, names_in_secret, pinned_versions};
use std::collections::BTreeMap;

/// Checks that the tasks of `service` can get every value that they need.
pub(crate) fn validate_pins(store: &Store, service: &Service) -> Result<(), String> {
    let spec = &service.spec;
    let stack = stack_of(service, &spec.labels);
    let pins = pinned_versions(&spec.task.container.labels);
    if stack.is_empty() && !pins.is_empty() {
        return Err(format!("service {} uses variables of a stack, so it needs the label {STACK_LABEL}", spec.name));
    }
    for (name, number) in &pins {
        if store.stack(stack).and_then(|stack| stack.value(name, *number)).is_none() {
            return Err(format!(
                "service {} uses version {number} of variable {name}, which stack {stack} does not have: see skep env \
                 ls {stack}, and deploy again",
                spec.name
            ));
        }
    }
    for secret in spec.task.container.secrets.iter().filter_map(|used| store.secret(used.secret_id.as_str())) {
        let is_of_stack = non_empty_label(&secret.spec.labels, STACK_LABEL) == Some(stack);
        if let Some(name) =
            names_in_secret(&secret.spec.labels).iter().find(|name| !is_of_stack || !pins.contains_key(*name))
        {
            return Err(format!(
                "service {} cannot use secret {}, which is filled from the variable {name} of its stack: that needs a \
                 service of the same stack with the container label {PIN_PREFIX}{name}=VERSION",
                spec.name, secret.spec.name
            ));
        }
    }
    for name in referenced_secret_names(&spec.labels) {
        let secret = find_referenced_secret(store, service, name);
        if secret.is_some_and(|secret| !names_in_secret(&secret.spec.labels).is_empty()) {
            return Err(format!(
                "service {} cannot name secret {name} in a setting, because its variables are filled in only for \
                 tasks: make one with skep secret create",
                spec.name
            ));
        }
    }
    Ok(())
}

/// Returns the values that `task` pins, as the secrets in which its node receives them.
pub(crate) fn values_for_task(store: &Store, task: &Task) -> Vec<Secret> {
    let mut secrets = Vec::new();
    for (name, number) in pinned_versions(&task.spec.container.labels) {
        let service = store.service(task.service_id.as_str());
        let stack = service.and_then(|service| store.stack(stack_of(service, &task.service_labels)));
        if let Some(value) = stack.and_then(|stack| stack.value(&name, number)) {
            let id = variable_secret_id(&task.service_id, &name, number);
            let spec = SecretSpec { name, data: value.0.clone(), ..SecretSpec::default() };
            secrets.push(Secret { id, spec, ..Secret::default() });
        }
    }
    secrets
}

/// Returns the stack whose variables `service` gets while it has these `labels`. The label counts only for a service
/// without an owner, which only administrators can write.
fn stack_of<'a>(service: &'a Service, labels: &'a BTreeMap<String, String>) -> &'a str {
    match service.meta.owner.as_str() {
        owner if is_stack_name(owner) => owner,
        _ => non_empty_label(labels, STACK_LABEL).unwrap_or_default(),
    }
}
