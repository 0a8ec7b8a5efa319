//! Warns when a deploy or a rollback takes what a service has written out of its sight.

use crate::cmd::stack::list_objects::DeployedService;
use skep_api_types::mount::Mount;
use skep_compose::Stack;
use skep_rollout::specs::data_protection::{driver_options_of, path_of_volume};
use std::collections::BTreeMap;
use std::path::Path;

pub(crate) fn hidden_data_warnings(stack: &Stack, deployed: &BTreeMap<String, DeployedService>) -> Vec<String> {
    let mut warnings = Vec::new();
    for service in &stack.services {
        let name = &service.name;
        let Some(before) = deployed.get(name).map(|old| old.spec.task_template.mounts()) else { continue };
        let mounts = service.spec.task_template.mounts();
        for Mount { source, target, .. } in before.iter().filter(|mount| path_of_volume(mount).is_some()) {
            if !mounts.iter().any(|new| new.source == *source || (new.kind == "volume" && new.target == *target)) {
                warnings.push(format!(
                    "Service {name} no longer mounts volume {source}, which keeps what was written to {target}"
                ));
            }
        }
        for new in mounts {
            if before.iter().any(|old| old.source == new.source && driver_options_of(old) != driver_options_of(new)) {
                warnings.push(format!(
                    "Volume {} keeps its earlier driver_opts on each node that has it. For the new ones, give it \
                     another name, and copy its data",
                    new.source
                ));
            }
            let around = before.iter().filter(|old| Path::new(&new.target).starts_with(&old.target));
            let Some(old) = around.max_by_key(|old| old.target.len()) else { continue };
            if old.kind == "volume" && !old.read_only && old.target != new.target && old.source != new.source {
                warnings.push(format!(
                    "A new mount of service {name} hides whatever was written to {}. Volume {} keeps it",
                    new.target, old.source
                ));
            }
        }
    }
    warnings
}
