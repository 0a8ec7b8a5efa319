//! Warns when a deploy or a rollback takes what a service has written out of its sight.

use crate::cmd::stack::list_objects::DeployedService;
use skep_api_types::mount::Mount;
use skep_compose::Stack;
use skep_model::service::STOPPED_REPLICAS_LABEL;
use skep_rollout::specs::data_protection::{
    driver_options_of, find_data_left_behind, has_same_data, host_path_of, is_written_volume, path_of_volume,
};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

pub(crate) fn hidden_data_warnings(stack: &Stack, deployed: &BTreeMap<String, DeployedService>) -> Vec<String> {
    let mut warnings = Vec::new();
    for service in &stack.services {
        let name = &service.name;
        let Some(before) = deployed.get(name).map(|old| old.spec.task_template.mounts()) else { continue };
        let mounts = service.spec.task_template.mounts();
        for old in before.iter().filter(|mount| is_written_volume(mount) || path_of_volume(mount).is_some()) {
            let Mount { source, target, .. } = old;
            let is_mounted = mounts.iter().any(|new| new.source == *source || has_same_data(old, new));
            if !is_mounted && !mounts.iter().any(|new| new.kind == "volume" && new.target == *target) {
                warnings.push(format!(
                    "WARNING: service {name} no longer mounts volume {source}, which keeps what was written to {target}"
                ));
            }
        }
        for Mount { source, target, .. } in before.iter().filter(|mount| is_written_volume(mount)) {
            let is_inside = |new: &&Mount| Path::new(&new.target).parent().is_some_and(|it| it.starts_with(target));
            let kept = Vec::from_iter(mounts.iter().filter(|new| new.source == *source));
            let had_only_one = before.iter().filter(|old| old.source == *source).count() == 1;
            if had_only_one && !kept.is_empty() && kept.iter().all(is_inside) {
                warnings.push(format!(
                    "WARNING: service {name} no longer sees all that was written to {target}. Volume {source} keeps it"
                ));
            }
        }
        for new in mounts {
            if before.iter().any(|old| old.source == new.source && driver_options_of(old) != driver_options_of(new)) {
                warnings.push(format!(
                    "WARNING: volume {} keeps its earlier driver_opts on each node that has it. For the new ones, \
                     give it another name, and copy its data",
                    new.source
                ));
            }
            let around = before.iter().filter(|old| Path::new(&new.target).starts_with(&old.target));
            let Some(old) = around.max_by_key(|old| old.target.len()) else { continue };
            if old.kind == "volume" && !old.read_only && old.target != new.target && old.source != new.source {
                warnings.push(format!(
                    "WARNING: a new mount of service {name} hides whatever was written to {}. Volume {} keeps it",
                    new.target, old.source
                ));
            }
        }
    }
    warnings
}

/// Fails if a volume with `o=bind` gets another directory while a service runs with it. The node would go on mounting the
/// earlier one, and no task could start if that has been renamed.
pub(crate) fn require_same_volume_directories(
    stack: &Stack,
    deployed: &BTreeMap<String, DeployedService>,
) -> anyhow::Result<()> {
    for service in &stack.services {
        let Some(old) = deployed.get(&service.name).map(|old| &old.spec) else { continue };
        // The volume may not exist on another node, and may have been removed from a stopped service's.
        let is_moved = old.task_template.constraints() != service.spec.task_template.constraints();
        if is_moved || old.labels.contains_key(STOPPED_REPLICAS_LABEL) {
            continue;
        }
        for new in service.spec.task_template.mounts().iter().filter(|mount| mount.kind == "volume") {
            let before = old.task_template.mounts().iter().find(|mount| mount.source == new.source);
            let Some((earlier, wanted)) = before.and_then(host_path_of).zip(host_path_of(new)) else { continue };
            anyhow::ensure!(
                Path::new(earlier) == Path::new(wanted),
                "volume {} would go on mounting {earlier}, because a volume keeps its driver_opts: to mount {wanted}, \
                 give the volume a new name too",
                new.source
            );
        }
    }
    Ok(())
}

/// Describes the first service that a rollback to `stack` would take from the data that it writes now to other data.
/// The `skipped` services are not changed. One that comes back may have been renamed to one of the `removed` ones.
pub(super) fn find_return_to_other_data(
    stack: &Stack,
    deployed: &BTreeMap<String, DeployedService>,
    skipped: &BTreeSet<String>,
    removed: &BTreeSet<String>,
) -> Option<String> {
    stack.services.iter().filter(|service| !skipped.contains(&service.name)).find_map(|service| {
        let is_back = !deployed.contains_key(&service.name);
        let mut writers =
            deployed.iter().filter(|(name, _)| **name == service.name || (is_back && removed.contains(*name)));
        let Mount { source, target, .. } =
            writers.find_map(|(_, writer)| find_data_left_behind(&writer.spec, &service.spec))?;
        Some(format!(
            "Service {} would go back to earlier data, and no longer find what it has written to {target}. That \
             stays in {source}.",
            service.name
        ))
    })
}
