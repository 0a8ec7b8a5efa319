//! Limits logs and prunes images by default, unless the data root was created by a version that did neither.

use crate::config::Config;
use anyhow::{Context, Result};
use skep_os::AtomicFile;
use skep_swarm_images::ImagePruning;
use std::io;
use std::path::Path;

const MARKER_FILE: &str = "disk-defaults";
const MARKER_TEXT: &str = "While this file exists, logs are limited and images are pruned by default.\n";

/// Call this before the engine first opens the data root.
pub(crate) fn apply(config: &mut Config) -> Result<()> {
    if has_disk_defaults(&config.data_root).with_context(|| config.data_root.display().to_string())? {
        config.defaults.limits_logs = true;
        config.image_pruning.get_or_insert(ImagePruning::Cautious);
    }
    Ok(())
}

fn has_disk_defaults(data_root: &Path) -> io::Result<bool> {
    let marker = data_root.join(MARKER_FILE);
    // Every version creates this directory at its first start.
    if !data_root.join("containers").try_exists()? {
        AtomicFile::new(&marker).write(MARKER_TEXT.as_bytes())?;
    }
    marker.try_exists()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_data_root_gets_the_defaults_and_it_keeps_them() {
        let [new, old] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        assert!(has_disk_defaults(new.path()).unwrap());
        for (root, expected) in [(new, true), (old, false)] {
            std::fs::create_dir(root.path().join("containers")).unwrap();
            assert_eq!(has_disk_defaults(root.path()).unwrap(), expected);
        }
    }
}
