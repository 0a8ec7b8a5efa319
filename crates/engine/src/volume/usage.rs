//! Measures the space that volumes take.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

/// Adds up the blocks of everything below `root`. The volume is in use meanwhile, so files that vanish are left out.
pub(crate) fn disk_usage(root: &Path) -> u64 {
    let mut pending = vec![root.to_owned()];
    let mut total: u64 = 0;
    while let Some(directory) = pending.pop() {
        for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
            let Ok(metadata) = entry.metadata() else { continue };
            // Each name of a file counts for its share.
            let names = if metadata.is_dir() { 1 } else { metadata.nlink().max(1) };
            total = total.saturating_add(metadata.blocks().saturating_mul(BLOCK_BYTES) / names);
            if metadata.is_dir() {
                pending.push(entry.path());
            }
        }
    }
    total
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holes_and_further_names_of_a_file_take_no_space() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        std::fs::create_dir(root.join("below")).unwrap();
        let content: Vec<u8> = std::iter::repeat_with(rand::random).take(1 << 20).collect();
        std::fs::write(root.join("below/full"), content).unwrap();
        std::fs::hard_link(root.join("below/full"), root.join("link")).unwrap();
        std::fs::File::create(root.join("sparse")).unwrap().set_len(1 << 30).unwrap();
        std::os::unix::fs::symlink("/usr", root.join("outside")).unwrap();
        let used = disk_usage(root);
        assert!(((1 << 20)..(3 << 19)).contains(&used), "{used}");
    }
}
