//! Notices that a deploy would remove files which Git does not have, and another checkout has brought.

use super::Deployed;
use super::checkout::Checkout;
use super::layout::Placed;
use super::survey::{Origins, is_database};
use crate::cmd::deploy::git::git;
use serde::{Deserialize, Serialize};
use skep_compose::Stack;
use skep_model::project_paths::{PathKind, path_label};
use std::collections::BTreeSet;
use std::path::Path;

/// Followed by the key of a path. It is a label of the service, so that committing a file restarts nothing.
const LABEL_PREFIX: &str = "skep-untracked.";
const NAMES_MAX: usize = 200;
/// The ends of the names of what editors and interpreters leave behind.
const LITTER: [&str; 5] = [".DS_Store", "__pycache__/", ".pyc", ".swp", "~"];

#[derive(Serialize, Deserialize)]
struct Untracked {
    checkout: String,
    names: Vec<String>,
    /// Includes those for which `names` has no room.
    #[serde(default)]
    count: usize,
}

/// Labels the services with the untracked files that they get, and returns those of other checkouts that they would lose.
pub(super) fn record_and_find_lost(
    stack: &mut Stack,
    placed: &[Placed],
    deployed: &Deployed,
) -> serde_json::Result<Vec<String>> {
    let mut lost = BTreeSet::new();
    for one in placed.iter().filter(|one| one.kind != PathKind::Data && one.path.local.is_dir()) {
        let path = &one.path;
        let label = format!("{LABEL_PREFIX}{}", path.key);
        let checkout = Checkout::around(&path.local).id;
        let earlier =
            deployed.values().filter_map(|old| serde_json::from_str::<Untracked>(old.spec.labels.get(&label)?).ok());
        let names = list_removable(one, placed);
        for earlier in earlier.filter(|earlier| earlier.checkout != checkout) {
            let missing = earlier.names.iter().filter(|name| path.local.join(name).symlink_metadata().is_err());
            lost.extend(missing.map(|name| format!("{}/{name}", path.key)));
            if earlier.count > earlier.names.len().max(names.len()) {
                lost.insert(format!("perhaps more in {}", path.key));
            }
        }
        let untracked = Untracked { checkout, count: names.len(), names: names.into_iter().take(NAMES_MAX).collect() };
        for service in stack.services.iter_mut().filter(|_| !untracked.names.is_empty()) {
            let labels = &service.spec.container_mut().labels;
            if path.targets.iter().any(|target| labels.contains_key(&path_label(&target.to_string_lossy()))) {
                service.spec.labels.insert(label.clone(), serde_json::to_string(&untracked)?);
            }
        }
    }
    Ok(lost.into_iter().collect())
}

/// Lists the untracked files and directories of `one` that a release without them removes.
fn list_removable(one: &Placed, all: &[Placed]) -> Vec<String> {
    let root = &one.path.local;
    let list = |options: &[&str]| git(root, &[&["ls-files", "-z", "--others", "--exclude-standard"], options].concat());
    // An ignored directory counts as a whole, because each build gives its files other names. Only
    // `--directory` lists empty directories.
    let listed: String =
        [list(&["--ignored", "--directory"]), list(&["--directory"]), list(&[])].into_iter().flatten().collect();
    let is_merged = one.kind == PathKind::Merged;
    let origins = (is_merged && one.path.chosen.is_none() && !listed.is_empty()).then(|| Origins::survey(root));
    let is_removable = |name: &&str| {
        let local = root.join(name);
        let is_of_other_mount = |other: &Placed| {
            !root.starts_with(&other.path.local)
                && (local.starts_with(&other.path.local) || other.path.local.starts_with(&local))
        };
        // A directory's name decides on the files in it.
        let file = Path::new(name).join(if local.is_dir() { "file" } else { "" });
        let stays = origins.as_ref().is_some_and(|origins| origins.may_be_written_by_app(&file))
            || (is_merged && is_database(&local))
            || all.iter().any(is_of_other_mount);
        !stays && local != *root && !LITTER.iter().any(|end| name.ends_with(end))
    };
    let mut seen = BTreeSet::new();
    listed.split_terminator('\0').filter(|name| seen.insert(*name)).filter(is_removable).map(str::to_owned).collect()
}
