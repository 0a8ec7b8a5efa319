//! Tracks which fields of a service spec the client omitted, so that the spec is returned as it was sent. This matters
//! because deployment tools compare the returned spec with their own to detect changes.

use skep_api_types::service::{ServiceSpec, TaskSpec};
use std::collections::BTreeSet;
use std::mem::take;

/// An optional field of a service spec: its name, a function that tests whether a spec omits it, and a function that
/// removes it from a spec.
type OptionalSpecField = (&'static str, fn(&ServiceSpec) -> bool, fn(&mut ServiceSpec));

const PARTS: [OptionalSpecField; 8] = [
    ("EndpointSpec", |spec| spec.endpoint_spec.is_none(), |spec| spec.endpoint_spec = None),
    ("Resources", |spec| spec.task_template.resources.is_none(), |spec| spec.task_template.resources = None),
    ("Placement", |spec| spec.task_template.placement.is_none(), |spec| spec.task_template.placement = None),
    (
        "RestartPolicy",
        |spec| spec.task_template.restart_policy.is_none(),
        |spec| spec.task_template.restart_policy = None,
    ),
    (
        "RestartPolicy.Delay",
        |spec| spec.task_template.restart_policy.as_ref().is_some_and(|policy| policy.delay.is_none()),
        |spec| spec.task_template.restart_policy.iter_mut().for_each(|policy| policy.delay = None),
    ),
    (
        "RestartPolicy.Window",
        |spec| spec.task_template.restart_policy.as_ref().is_some_and(|policy| policy.window.is_none()),
        |spec| spec.task_template.restart_policy.iter_mut().for_each(|policy| policy.window = None),
    ),
    (
        "DNSConfig",
        |spec| spec.task_template.container_spec.as_ref().is_some_and(|container| container.dns_config.is_none()),
        |spec| spec.task_template.container_spec.iter_mut().for_each(|container| container.dns_config = None),
    ),
    (
        // Clients may specify the networks outside the task template.
        "TaskTemplate.Networks",
        |spec| spec.task_template.networks.is_empty() && !spec.networks.is_empty(),
        |spec| spec.networks = take(&mut spec.task_template.networks),
    ),
];

/// Returns the names of the optional fields that the client omitted from a service spec.
pub(super) fn omitted_field_names(spec: &ServiceSpec) -> BTreeSet<String> {
    PARTS.iter().filter(|(_, is_missing, _)| is_missing(spec)).map(|(name, ..)| (*name).to_owned()).collect()
}

/// Unsets the optional fields of a service spec whose names are in `parts`.
pub(super) fn remove_spec_fields(spec: &mut ServiceSpec, parts: &BTreeSet<String>) {
    PARTS.iter().filter(|(name, ..)| parts.contains(*name)).for_each(|(.., remove)| remove(spec));
}

/// Unsets the fields of the task template `task` whose names are in `left_out`. `left_out` lists the optional fields
/// that the client omitted from the service spec.
pub(super) fn without_omitted_fields(task: TaskSpec, left_out: &BTreeSet<String>) -> TaskSpec {
    let mut service = ServiceSpec { task_template: task, ..ServiceSpec::default() };
    remove_spec_fields(&mut service, left_out);
    service.task_template
}
