//! Protects the volumes that stand for the paths of a compose project from clients that do not know of them.

use super::invalid_argument_error;
use skep_model::Result;
use skep_model::container::MountKind;
use skep_model::project_paths::{ANONYMOUS, VOLUME_PATH_LABEL};
use skep_model::service::ServiceSpec;
use skep_settings::COMPOSE_READING_LABEL;
use std::path::Path;

/// `stack deploy` and a client of 0.4 would put the service on a directory of the node, which is stale or empty.
pub(super) fn require_path_volumes_kept(before: &ServiceSpec, spec: &ServiceSpec) -> Result<()> {
    if spec.labels.contains_key(COMPOSE_READING_LABEL) {
        return Ok(());
    }
    for old in &before.task.container.mounts {
        let Some(path) = old.volume_labels.get(VOLUME_PATH_LABEL) else { continue };
        let is_lost =
            match spec.task.container.mounts.iter().find(|new| Path::new(&new.target) == Path::new(&old.target)) {
                Some(new) if new.kind == MountKind::Volume => {
                    new.source.is_empty() || new.volume_options.contains_key("device")
                }
                Some(new) => new.kind == MountKind::Bind,
                None => path == ANONYMOUS,
            };
        if is_lost {
            return Err(invalid_argument_error(format!(
                "service {} has its data at {} in volume {}, and would run without it: use skep deploy of version 0.5 or \
                 later",
                spec.name, old.target, old.source
            )));
        }
    }
    Ok(())
}
