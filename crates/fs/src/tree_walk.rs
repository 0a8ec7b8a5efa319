//! Walks directory trees that a container or a build has written, and that may therefore be of any depth.

use std::path::Path;
use walkdir::WalkDir;

/// By default, a walk holds one file descriptor for each level.
const OPEN_DIRECTORIES_MAX: usize = 16;
/// A path of this depth is longer than `PATH_MAX`. A caller that uses the paths gets an error before the limit hides
/// an entry.
const DEPTH_MAX: usize = 2048;

/// Returns a walk of `root` whose file descriptors and memory are limited.
pub fn walk_tree(root: impl AsRef<Path>) -> WalkDir {
    WalkDir::new(root).max_open(OPEN_DIRECTORIES_MAX).max_depth(DEPTH_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn a_deep_tree_is_walked_with_few_open_directories() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("d/".repeat(300))).unwrap();
        let mut walk = walk_tree(&root).into_iter();
        assert_eq!(walk.nth(300).unwrap().unwrap().depth(), 300);
        let targets = fs::read_dir("/proc/self/fd").unwrap().filter_map(|fd| fs::read_link(fd.ok()?.path()).ok());
        let open = targets.filter(|target| target.starts_with(&root)).count();
        assert!((1..=2 * OPEN_DIRECTORIES_MAX).contains(&open), "{open} directories are open");
    }
}
