//! Carries the label that ties a service to its bind mounts from one deploy to the next.

use crate::cmd::stack::list_objects::DeployedService;
use skep_api_types::service::ServiceSpec;
use skep_compose::StackService;
use skep_model::bind_mounts::{BIND_MOUNTS_LABEL, STAY};
use skep_rollout::specs::data_protection::{data_directories, has_volumes_anywhere};
use std::collections::BTreeMap;

/// Copies the label from the deployed services. The managers would keep it too, so without it an unchanged file would
/// look like a change, whose update replaces the version to roll back to.
pub(super) fn keep_ties_to_bind_mounts(services: &mut [StackService], deployed: &BTreeMap<String, DeployedService>) {
    for service in services.iter_mut().filter(|service| is_undecided(&service.spec)) {
        let has_directories = data_directories(&service.spec).all().next().is_some();
        if has_directories && deployed.get(&service.name).is_some_and(|old| is_tied(&old.spec)) {
            service.spec.labels.insert(BIND_MOUNTS_LABEL.into(), STAY.into());
        }
    }
}

pub(super) fn is_tied(spec: &ServiceSpec) -> bool {
    spec.labels.get(BIND_MOUNTS_LABEL).is_some_and(|value| value == STAY)
}

/// Whether nothing in the spec says yet if the service's tasks may change nodes.
pub(super) fn is_undecided(spec: &ServiceSpec) -> bool {
    let is_global = spec.mode.global.is_some() || spec.mode.global_job.is_some();
    !is_global && !has_volumes_anywhere(spec) && !spec.labels.contains_key(BIND_MOUNTS_LABEL)
}
