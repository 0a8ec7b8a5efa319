//! Merges a release's files into a volume. A file is replaced or removed only while it has the content that a release
//! gave it, so nothing that a container has written is lost.

use super::archive::{Content, Entries, Entry};
use super::manifest::{Manifest, Written, load_manifest, save_manifest};
use super::owners::keep_present_attributes;
use super::sharers::Sharers;
use super::tree::{Tree, fingerprint};
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

/// Creates those of the `entries` at whose path there is nothing.
pub(super) fn create_missing(tree: &Tree, entries: &Entries) -> io::Result<()> {
    for (path, entry) in entries {
        if tree.is_missing(path) {
            tree.create(path, entry)?;
        }
    }
    Ok(())
}

/// Makes the subpath `mount` have the `entries`. Returns the paths that both a container and the project have changed.
pub(super) fn merge(tree: &Tree, mount: &Path, entries: &Entries, sharers: &Sharers) -> io::Result<Vec<PathBuf>> {
    let stored = load_manifest(tree)?;
    // A newer mount around this one has brought its files, unless another mount hides them there.
    if sharers.newer.contains(mount) || stored.files.get(mount).is_some_and(|root| sharers.newer.contains(&root.mount))
    {
        return Ok(Vec::new());
    }
    let is_own = |path: &Path| !sharers.newer.iter().any(|inner| inner.starts_with(mount) && path.starts_with(inner));
    let mut manifest = settle_interrupted_merge(tree, stored.clone())?;
    for (path, declined) in stored.declined.iter().filter(|(_, declined)| declined.mount == mount) {
        manifest.declined.remove(path);
        if tree.fingerprint_at(path)?.as_ref() == Some(&declined.fingerprint) {
            manifest.files.insert(path.clone(), declined.clone());
        }
    }
    for (path, entry) in entries.iter().filter(|(path, _)| is_own(path)) {
        let attributes = [entry.mode, entry.owner.uid, entry.owner.gid];
        let wanted = Written {
            fingerprint: fingerprint(&entry.content),
            attributes,
            mount: mount.into(),
            is_of_checkout: entry.is_of_checkout,
            has_chosen_owner: entry.has_chosen_owner,
        };
        if manifest.files.get(path) != Some(&wanted) || (path == mount && tree.is_missing(path)) {
            if !manifest.files.contains_key(path) && !entry.is_directory() && !tree.is_missing(path) {
                manifest.found.insert(path.clone());
            }
            manifest.pending.insert(path.clone(), wanted);
        }
    }
    // A mount that was narrowed or widened to this one leaves its files to it.
    let is_succeeded = |other: &Path| {
        let is_covered = entries.contains_key(if mount.starts_with(other) { mount } else { other });
        is_covered && !sharers.mounted.contains(other)
    };
    let is_dropped = |(path, old): &(&PathBuf, &Written)| {
        let is_inside = path.starts_with(mount) && *path != mount && is_own(path);
        let is_concerned = old.mount == mount || is_succeeded(&old.mount);
        is_inside && is_concerned && !old.is_of_checkout && !entries.contains_key(*path)
    };
    let dropped: Vec<PathBuf> = manifest.files.iter().filter(is_dropped).map(|(path, _)| path.clone()).collect();
    if manifest == stored && manifest.pending.is_empty() && dropped.is_empty() {
        return Ok(Vec::new());
    }
    save_manifest(tree, &manifest)?;
    let mut kept = Vec::new();
    for path in dropped.iter().rev() {
        let is_unchanged = tree.fingerprint_at(path)? == manifest.files.remove(path).map(|old| old.fingerprint);
        let is_taken_over = manifest.superseded.remove(path).is_some();
        if !manifest.found.remove(path) && is_unchanged && !is_taken_over {
            tree.remove(path)?;
        } else if !tree.is_missing(path) {
            kept.push(path.clone());
        }
    }
    for (path, wanted) in manifest.pending.clone() {
        let present = tree.fingerprint_at(&path)?;
        let was_there = present.as_ref() == Some(&wanted.fingerprint);
        let is_step_back =
            present.is_some() && !was_there && manifest.superseded.get(&path) == Some(&wanted.fingerprint);
        if !is_step_back && update_entry(tree, &manifest, &path, &entries[&path], &wanted)? {
            let old = manifest.files.insert(path.clone(), wanted).map(|old| old.fingerprint);
            if !was_there {
                manifest.superseded.remove(&path);
            } else if let Some(old) = old.filter(|old| Some(old) != present.as_ref()) {
                manifest.superseded.insert(path, old);
            }
        } else {
            manifest.declined.insert(path.clone(), wanted);
            kept.push(path);
        }
    }
    let changed = std::mem::take(&mut manifest.pending);
    for directory in changed.keys().chain(&dropped).filter_map(|path| path.parent()).collect::<BTreeSet<_>>() {
        tree.sync_directory(directory)?;
    }
    save_manifest(tree, &manifest)?;
    Ok(kept)
}

fn settle_interrupted_merge(tree: &Tree, mut manifest: Manifest) -> io::Result<Manifest> {
    let torn = manifest.torn.take();
    for (path, wanted) in std::mem::take(&mut manifest.pending) {
        let Some(present) = tree.fingerprint_at(&path)? else { continue };
        if present == wanted.fingerprint || torn.as_ref() == Some(&path) {
            manifest.files.insert(path, Written { fingerprint: present, attributes: [0; 3], ..wanted });
        }
    }
    Ok(manifest)
}

/// Returns false if the project's change is not applied, because a container has changed `path` too.
fn update_entry(tree: &Tree, manifest: &Manifest, path: &Path, entry: &Entry, wanted: &Written) -> io::Result<bool> {
    let old = manifest.files.get(path);
    let entry = &keep_present_attributes(tree, path, entry, old)?;
    let Some(present) = tree.fingerprint_at(path)? else {
        tree.create_directories(path.parent().unwrap_or(path), entry.owner)?;
        return tree.create(path, entry).map(|()| true);
    };
    if present == wanted.fingerprint {
        if old.is_some_and(|old| old.attributes != wanted.attributes) {
            tree.set_attributes(path, entry.owner, entry.mode)?;
        }
        return Ok(true);
    }
    // An empty file only holds the place for what a container writes.
    let is_empty = matches!(&entry.content, Content::File(bytes) if bytes.is_empty());
    if entry.is_of_checkout {
        return Ok(is_empty || old.is_some_and(|old| old.fingerprint == wanted.fingerprint));
    }
    if old.is_none_or(|old| old.fingerprint != present) {
        return Ok(old.map_or(is_empty, |old| old.fingerprint == wanted.fingerprint));
    }
    let is_directory = present == fingerprint(&Content::Directory);
    match &entry.content {
        // Other containers have mounted this inode, and what they write to a replaced one would be lost.
        Content::File(bytes) if path == wanted.mount && !is_directory => {
            save_manifest(tree, &Manifest { torn: Some(path.into()), ..manifest.clone() })?;
            tree.overwrite(path, bytes)?;
            tree.set_attributes(path, entry.owner, entry.mode)?;
        }
        Content::File(_) if !is_directory => tree.create(path, entry)?,
        _ if tree.remove(path)? => tree.create(path, entry)?,
        _ => return Ok(false),
    }
    Ok(true)
}
