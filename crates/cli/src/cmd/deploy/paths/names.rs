//! Recognises and mounts the volumes that are named after paths.

use skep_api_types::mount::{Mount, VolumeOptions};
use skep_compose::NAMESPACE_LABEL;
use skep_model::project_paths::VOLUME_PATH_LABEL;
pub(super) use skep_rollout::specs::path_names::name_after_path;

const SEPARATORS: [&str; 5] = ["/", "/.", "-", "_", "."];
const WORDS_TRIED_MAX: usize = 6;

/// Whether `name` has the form that [`name_after_path`] gives.
pub(super) fn is_named_after_path(stack: &str, name: &str) -> bool {
    let parts = name.strip_prefix(stack).and_then(|rest| rest.strip_prefix('_')?.rsplit_once('-'));
    parts.is_some_and(|(readable, hash)| !readable.contains('_') && hex::decode(hash).is_ok_and(|hash| hash.len() == 4))
}

/// Finds the path in the project's directory for which the data volume `name` stands. After `stack rm` no spec says so,
/// and the name has lost the separators, so this tries the usual ones against the hash.
pub(super) fn find_path_of_name(stack: &str, name: &str) -> Option<String> {
    let (readable, _) = name.strip_prefix(stack)?.strip_prefix('_')?.rsplit_once('-')?;
    let mut paths = vec![".".to_owned()];
    for word in readable.split('-').take(WORDS_TRIED_MAX) {
        paths = paths.iter().flat_map(|path| SEPARATORS.map(|separator| format!("{path}{separator}{word}"))).collect();
    }
    paths.into_iter().find(|path| name_after_path(stack, path) == name)
}

/// Returns a mount of the stack's `volume`, which stands for `path`.
pub(super) fn volume_mount(stack: &str, volume: &str, path: &str, target: &str) -> Mount {
    let labels = [(NAMESPACE_LABEL.into(), stack.into()), (VOLUME_PATH_LABEL.into(), path.into())].into();
    let options = VolumeOptions { labels, ..VolumeOptions::default() };
    Mount { volume_options: Some(options), ..Mount::new("volume", volume, target) }
}
