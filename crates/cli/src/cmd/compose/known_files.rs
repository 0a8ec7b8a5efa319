//! Turns the paths that a watcher reports into changed files. One event stands for all that is in a directory which was
//! created or replaced, so the files that it no longer has are found by comparing.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// Maximum directory depth that is scanned.
const DEPTH_MAX: usize = 64;

/// What was last seen below the watched paths, without the directories.
pub(super) struct KnownFiles(BTreeSet<PathBuf>);

impl KnownFiles {
    pub(super) fn scan(roots: &BTreeSet<PathBuf>) -> Self {
        let mut known = Self(BTreeSet::new());
        known.update(roots);
        known
    }

    /// Returns the files at or below the `changed` paths, and the paths that are gone or are no longer files.
    pub(super) fn update(&mut self, changed: &BTreeSet<PathBuf>) -> BTreeSet<PathBuf> {
        let mut files = BTreeSet::new();
        for path in changed {
            let below = self.0.range(path.clone()..).take_while(|file| file.starts_with(path));
            let earlier: Vec<PathBuf> = below.cloned().collect();
            for file in &earlier {
                self.0.remove(file);
            }
            let mut found = Vec::new();
            collect_files(path, &mut found, DEPTH_MAX);
            self.0.extend(found.iter().cloned());
            files.extend(found);
            if path.symlink_metadata().is_ok_and(|seen| seen.is_dir()) {
                files.extend(earlier.into_iter().filter(|file| !is_below_link(file, path)));
            } else {
                files.insert(path.clone());
            }
        }
        files
    }
}

fn collect_files(path: &Path, files: &mut Vec<PathBuf>, depth: usize) {
    // What has since been removed has nothing to copy.
    let Ok(seen) = path.symlink_metadata() else { return };
    if !seen.is_dir() {
        files.push(path.to_owned());
        return;
    }
    for entry in std::fs::read_dir(path).into_iter().flatten().flatten().filter(|_| depth > 0) {
        collect_files(&entry.path(), files, depth - 1);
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
        assert_eq!(known.update(&changed), ["dist/both", "dist/old", "dist/turned", "dist/turned/new"].map(at).into());
        assert_eq!(known.update(&changed), ["dist/both", "dist/turned/new"].map(at).into());
        fs::remove_dir_all(at("dist")).unwrap();
        assert_eq!(known.update(&changed), changed);
    }
}
