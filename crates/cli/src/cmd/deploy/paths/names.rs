//! Names volumes and secrets after paths. Deployed stacks find their data by these names, so they must never change.

use sha2::{Digest, Sha256};
use skep_api_types::mount::{Mount, VolumeOptions};
use skep_compose::NAMESPACE_LABEL;
use skep_model::project_paths::VOLUME_PATH_LABEL;

/// Leaves room in a secret's name for the hash, the number of the piece and the version.
const READABLE_LENGTH_MAX: usize = 44;

/// Returns a name such as `shop_db-data-1a2b3c4d`. The hash keeps `./db/data` and `./db-data` apart.
pub(super) fn name_after_path(stack: &str, path: &str) -> String {
    let words = path.split(|letter: char| !letter.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    let mut readable = words.collect::<Vec<_>>().join("-");
    if readable.is_empty() {
        readable.push_str("project");
    }
    readable.truncate(READABLE_LENGTH_MAX.saturating_sub(stack.len() + 1));
    format!("{stack}_{readable}-{}", hex::encode(&Sha256::digest(path)[..4]))
}

/// Returns a mount of the stack's `volume`, which stands for `path`.
pub(super) fn volume_mount(stack: &str, volume: &str, path: &str, target: &str) -> Mount {
    let labels = [(NAMESPACE_LABEL.into(), stack.into()), (VOLUME_PATH_LABEL.into(), path.into())].into();
    let options = VolumeOptions { labels, ..VolumeOptions::default() };
    Mount { volume_options: Some(options), ..Mount::new("volume", volume, target) }
}
