//! Measures a volume's disk usage.

use skep_image::{ImageError, ImageResult, dir_walk};
use std::collections::HashSet;
use std::os::fd::AsFd;
use std::path::Path;

/// The unit of `st_blocks`.
const STAT_BLOCK_BYTES: u64 = 512;

/// Returns the disk usage of everything below `directory`, in bytes. Holes do not count, and hard links count once.
pub(crate) fn size_on_disk(directory: &Path) -> ImageResult<u64> {
    let root = dir_walk::open_root_dir(directory)?;
    let mut linked = HashSet::new();
    let mut bytes = 0;
    dir_walk::walk_tree(
        root.as_fd(),
        |_, _| Ok::<_, ImageError>(true),
        |node| {
            if node.stat.st_nlink == 1 || linked.insert(node.stat.st_ino) {
                bytes += u64::try_from(node.stat.st_blocks).unwrap_or(0) * STAT_BLOCK_BYTES;
            }
            Ok(())
        },
    )?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn holes_and_second_links_take_no_space() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        fs::write(path("data"), vec![1; 1 << 20]).unwrap();
        fs::hard_link(path("data"), path("link")).unwrap();
        fs::File::create(path("sparse")).unwrap().set_len(1 << 30).unwrap();
        assert_eq!(size_on_disk(directory.path()).unwrap() >> 20, 1);
    }
}
