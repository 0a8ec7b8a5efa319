//! Finds the files of a project that a service's tasks merge into volumes.

use skep_api_types::service::ServiceSpec;
use skep_model::project_paths::target_of_piece;
use std::collections::{BTreeMap, BTreeSet};

/// Finds a volume into which the two services merge different files.
pub fn find_contested_volume<'a>(one: &'a ServiceSpec, other: &ServiceSpec) -> Option<&'a str> {
    let others = merged_files(other);
    let mut own = merged_files(one).into_iter();
    own.find(|(volume, files)| others.get(volume).is_some_and(|theirs| theirs != files)).map(|(volume, _)| volume)
}

/// Returns the names of the secrets that hold the files, by volume.
fn merged_files(spec: &ServiceSpec) -> BTreeMap<&str, BTreeSet<&str>> {
    let mut files = BTreeMap::<&str, BTreeSet<&str>>::new();
    let Some(container) = &spec.task_template.container_spec else { return files };
    for secret in &container.secrets {
        let target = secret.file.as_ref().and_then(|file| target_of_piece(&file.name));
        if let Some(mount) = container.mounts.iter().find(|mount| Some(mount.target.as_str()) == target) {
            files.entry(&mount.source).or_default().insert(&secret.secret_name);
        }
    }
    files
}
