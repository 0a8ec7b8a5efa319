//! Reports changes at and below a set of paths, also after a path has been removed and created again.

use super::progress::print_message;
use anyhow::Context as _;
use notify::event::ModifyKind;
use notify::{Event, EventKind, RecommendedWatcher, RecursiveMode, Watcher};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::mpsc;

/// Debounce interval: changes this close together are handled as one batch.
const DEBOUNCE: Duration = Duration::from_millis(300);

pub(super) struct FileWatcher {
    roots: BTreeSet<PathBuf>,
    watcher: RecommendedWatcher,
    changes: mpsc::UnboundedReceiver<PathBuf>,
}

impl FileWatcher {
    /// Starts watching the files and directories `roots`, which need not exist yet.
    pub(super) fn start(roots: BTreeSet<PathBuf>) -> anyhow::Result<Self> {
        let (sender, changes) = mpsc::unbounded_channel();
        let wanted = roots.clone();
        let watcher = notify::recommended_watcher(move |event| {
            for path in changed_paths(event, &wanted) {
                // The receiver is only dropped when the command ends.
                let _ = sender.send(path);
            }
        });
        let mut started = Self { roots, watcher: watcher.context("cannot watch files")?, changes };
        started.register()?;
        Ok(started)
    }

    /// Waits for the next batch of changed paths. `None` if the watcher's thread has ended.
    pub(super) async fn next_batch(&mut self) -> Option<BTreeSet<PathBuf>> {
        let mut changed = BTreeSet::from([self.changes.recv().await?]);
        while let Ok(Some(path)) = tokio::time::timeout(DEBOUNCE, self.changes.recv()).await {
            changed.insert(path);
        }
        // A watch stays with its directory, and a build may have replaced that.
        if !changed.is_disjoint(&self.roots)
            && let Err(error) = self.register()
        {
            print_message(&format!("WARNING: watch: {error:#}"));
        }
        Some(changed)
    }

    fn register(&mut self) -> anyhow::Result<()> {
        for (place, mode) in places_to_watch(&self.roots) {
            self.watcher.watch(place, mode).with_context(|| format!("cannot watch {}", place.display()))?;
        }
        Ok(())
    }
}

/// Returns each directory once, because a second watch of a path replaces the first.
fn places_to_watch(roots: &BTreeSet<PathBuf>) -> BTreeMap<&Path, RecursiveMode> {
    let mut places = BTreeMap::new();
    for root in roots {
        // Only the parent sees that a file or directory is replaced, which is how editors save.
        if let Some(parent) = root.ancestors().skip(1).find(|parent| parent.read_dir().is_ok()) {
            places.entry(parent).or_insert(RecursiveMode::NonRecursive);
        }
        if root.is_dir() {
            places.insert(root.as_path(), RecursiveMode::Recursive);
        }
    }
    places
}

fn changed_paths(event: notify::Result<Event>, roots: &BTreeSet<PathBuf>) -> Vec<PathBuf> {
    let event = match event {
        // The kernel's event queue overflowed, so anything may have changed.
        Ok(event) if event.need_rescan() => return roots.iter().cloned().collect(),
        Ok(event) if !matches!(event.kind, EventKind::Access(_)) => event,
        Ok(_) => return Vec::new(),
        Err(error) => {
            print_message(&format!("WARNING: watch: {error}"));
            return Vec::new();
        }
    };
    let comes_or_goes =
        matches!(event.kind, EventKind::Create(_) | EventKind::Remove(_) | EventKind::Modify(ModifyKind::Name(_)));
    let inside = event.paths.iter().filter(|path| roots.iter().any(|root| path.starts_with(root)));
    let carried = roots.iter().filter(|root| comes_or_goes && event.paths.iter().any(|path| root.starts_with(path)));
    inside.chain(carried).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    async fn await_change(watcher: &mut FileWatcher, path: &Path) {
        let reported = async { while !watcher.next_batch().await.unwrap().contains(path) {} };
        let waited = tokio::time::timeout(Duration::from_secs(30), reported).await;
        assert!(waited.is_ok(), "{} was not reported", path.display());
    }

    #[tokio::test]
    async fn a_rule_for_a_file_leaves_the_directories_beside_it_watched() {
        let project = tempfile::tempdir().unwrap();
        let source = project.path().join("app");
        fs::create_dir_all(source.join("deep")).unwrap();
        let mut watcher = FileWatcher::start([source.clone(), source.join("package.json")].into()).unwrap();
        fs::write(source.join("deep/file"), "1").unwrap();
        await_change(&mut watcher, &source.join("deep/file")).await;
    }

    #[tokio::test]
    async fn a_directory_is_still_watched_after_a_build_has_replaced_it() {
        let project = tempfile::tempdir().unwrap();
        let output = project.path().join("build/dist");
        let mut watcher = FileWatcher::start([output.clone()].into()).unwrap();
        for removed in [&output, &project.path().join("build"), &output] {
            fs::create_dir_all(&output).unwrap();
            await_change(&mut watcher, &output).await;
            fs::write(output.join("file"), "1").unwrap();
            await_change(&mut watcher, &output.join("file")).await;
            fs::remove_dir_all(removed).unwrap();
            await_change(&mut watcher, &output).await;
        }
    }
}
