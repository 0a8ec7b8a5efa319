//! Turns the paths that a watcher reports into changed files. One event stands for all that is in a directory which was
//! created or replaced, so the files that it no longer has are found by comparing.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// Maximum directory depth that is scanned.
const DEPTH_MAX: usize = 64;

/// What was last seen below the watched paths. The value is true for a directory.
pub(super) struct KnownFiles(BTreeMap<PathBuf, bool>);

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Changes {
    /// The files that may have changed, and all that is gone. A file that has become a directory is gone.
    pub(super) paths: BTreeSet<PathBuf>,
    /// Those of `paths` that were directories.
    pub(super) removed_directories: BTreeSet<PathBuf>,
}

impl KnownFiles {
    pub(super) fn scan(roots: &BTreeSet<PathBuf>) -> Self {
        let mut known = Self(BTreeMap::new());
        known.update(roots);
        known
    }

    /// Looks again at the `reported` paths, and at what is below them.
    pub(super) fn update(&mut self, reported: &BTreeSet<PathBuf>) -> Changes {
        let mut changes = Changes::default();
        for path in reported {
            let mut found = BTreeMap::new();
            collect_entries(path, &mut found, DEPTH_MAX);
            let below = self.0.range(path.clone()..).take_while(|(old, _)| old.starts_with(path));
            let earlier: Vec<PathBuf> = below.map(|(old, _)| old.clone()).collect();
            for old in earlier {
                let was_directory = self.0.remove(&old) == Some(true);
                if (was_directory && found.contains_key(&old)) || is_below_link(&old, path) {
                    continue;
                }
                changes.removed_directories.extend(was_directory.then(|| old.clone()));
                changes.paths.insert(old);
            }
            changes
                .paths
                .extend(found.iter().filter(|(_, is_directory)| !**is_directory).map(|(file, _)| file.clone()));
            self.0.extend(found);
        }
        changes
    }
}

fn collect_entries(path: &Path, entries: &mut BTreeMap<PathBuf, bool>, depth: usize) {
    // What has since been removed has nothing to copy.
    let Ok(seen) = path.symlink_metadata() else { return };
    entries.insert(path.to_owned(), seen.is_dir());
    if seen.is_dir() && depth > 0 {
        for entry in std::fs::read_dir(path).into_iter().flatten().flatten() {
            collect_entries(&entry.path(), entries, depth - 1);
        }
    }
}

/// A link that has replaced a directory is copied as a whole, and what lies behind it is not that directory's.
fn is_below_link(file: &Path, root: &Path) -> bool {
    file.ancestors().skip(1).take_while(|above| above.starts_with(root)).any(Path::is_symlink)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn a_replaced_directory_reports_its_old_and_new_files() {
        let project = tempfile::tempdir().unwrap();
        let at = |name: &str| project.path().join(name);
        for name in ["dist/old", "dist/both", "dist/turned", "dist-other/x", "next/both", "next/turned/new"] {
            fs::create_dir_all(at(name).parent().unwrap()).unwrap();
            fs::write(at(name), "").unwrap();
        }
        let mut known = KnownFiles::scan(&[at("dist"), at("dist-other")].into());
        fs::rename(at("dist"), at("previous")).unwrap();
        fs::rename(at("next"), at("dist")).unwrap();
        let changed = [at("dist")].into();
        let paths = ["dist/both", "dist/old", "dist/turned", "dist/turned/new"].map(at).into();
        assert_eq!(known.update(&changed), Changes { paths, ..Changes::default() });
        assert_eq!(known.update(&changed).paths, ["dist/both", "dist/turned/new"].map(at).into());
        fs::remove_dir_all(at("dist")).unwrap();
        let paths = ["dist", "dist/both", "dist/turned", "dist/turned/new"].map(at).into();
        let removed_directories = ["dist", "dist/turned"].map(at).into();
        assert_eq!(known.update(&changed), Changes { paths, removed_directories });
        assert_eq!(known.update(&changed), Changes::default());
    }
}
