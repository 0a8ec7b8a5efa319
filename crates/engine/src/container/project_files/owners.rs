//! Chooses the owners in the volume of a project's path.
//!
//! Under Compose on Linux they are those of the checkout. That user may mean nothing here, as on a Mac or in CI, so the
//! first container that writes as another one gets the files. Later ones get access through ACLs, and none loses it.

use super::Owner;
use super::archive::{Entries, Entry};
use super::manifest::{Manifest, ServiceUser, Writers, Written, load_manifest, save_manifest};
use super::tree::{NEW_DIRECTORIES_MAX, Tree, fingerprint};
use skep_model::project_paths::Permissions;
use std::io;
use std::path::Path;

/// The owner and the mode of a directory that nothing has changed since its creation.
const UNTOUCHED: (Owner, u32) = (Owner::ROOT, 0o755);

/// Gives the files of `mount` to `starting` if they are due to it, and sets the owners of the `entries` accordingly.
pub(super) fn assign_merged_files(
    tree: &Tree,
    mount: &Path,
    entries: &mut Entries,
    starting: &ServiceUser,
    is_writable: bool,
) -> io::Result<()> {
    let mut manifest = load_manifest(tree)?;
    let Some(root) = entries.get(mount) else { return Ok(()) };
    let before = manifest.writers.get(mount).cloned();
    let first = Writers { checkout: root.owner, owner: None, uids: [].into() };
    let writers = add_user(before.clone().unwrap_or(first), starting, is_writable);
    let first_owner = Some(writers.checkout).filter(|owner| owner.uid != 0 && !root.has_chosen_owner);
    if before.as_ref() != Some(&writers) {
        manifest.writers.insert(mount.into(), writers);
        hand_over(tree, &mut manifest)?;
        save_manifest(tree, &manifest)?;
    }
    for (path, entry) in entries.iter_mut().filter(|(_, entry)| !entry.has_chosen_owner) {
        entry.owner = user_of(&manifest, path).or(first_owner).unwrap_or(entry.owner);
    }
    // An inner mount that started first has created the directories above it.
    for (path, entry) in entries.iter().filter(|(path, _)| !manifest.files.contains_key(*path)) {
        if entry.is_directory() && tree.attributes_at(path)? == Some(UNTOUCHED) {
            tree.set_attributes(path, entry.owner, entry.mode)?;
        }
    }
    Ok(())
}

fn add_user(mut writers: Writers, starting: &ServiceUser, is_writable: bool) -> Writers {
    let uid = starting.user.uid;
    let is_due = match &writers.owner {
        None => is_writable && writers.uids.is_empty(),
        // Under Compose, the checkout's user can also use the private files.
        Some(owner) => owner.user.uid != uid && (owner.service == starting.service || uid == writers.checkout.uid),
    };
    if is_due && uid != 0 {
        writers.owner = Some(starting.clone());
    }
    // Many images start as root, and then work as the checkout's user.
    let working_uid = if uid == 0 { writers.checkout.uid } else { uid };
    if working_uid != 0 && (is_writable || uid == writers.checkout.uid) {
        writers.uids.insert(working_uid);
    }
    writers
}

/// Lets all writers of a shared mount write to its files, of which a merge may just have replaced some.
pub(super) fn admit_other_writers(tree: &Tree) -> io::Result<()> {
    let manifest = load_manifest(tree)?;
    for (path, written) in manifest.files.iter().filter(|(_, written)| !written.has_chosen_owner) {
        let uids = path.ancestors().filter_map(|mount| manifest.writers.get(mount)).flat_map(|writers| &writers.uids);
        for uid in uids.filter(|uid| **uid != written.owner().uid) {
            tree.admit_writer(path, *uid)?;
        }
    }
    Ok(())
}

/// Returns `entry` with the owner and the mode that are at `path`, except for what the project has changed since `old`.
pub(super) fn keep_present_attributes(
    tree: &Tree,
    path: &Path,
    entry: &Entry,
    old: Option<&Written>,
) -> io::Result<Entry> {
    let mut entry = entry.clone();
    // An interrupted merge leaves no attributes in the record.
    let old = old.filter(|old| old.attributes != [0; 3]);
    let Some((old, (owner, mode))) = old.zip(tree.attributes_at(path)?) else { return Ok(entry) };
    if old.owner() == entry.owner || (!entry.has_chosen_owner && owner.uid != 0) {
        entry.owner = owner;
    }
    let [old_mode, ..] = old.attributes;
    if old_mode == entry.mode {
        entry.mode = mode;
    } else if entry.is_directory() && old.fingerprint == fingerprint(&entry.content) {
        // A release from before a `chmod a+w` would lock the app out of what it has written since.
        entry.mode |= mode & 0o022;
    }
    Ok(entry)
}

fn user_of(manifest: &Manifest, path: &Path) -> Option<Owner> {
    path.ancestors().find_map(|mount| manifest.writers.get(mount)?.owner.as_ref()).map(|found| found.user)
}

/// Changes the owners of the files that are already there, except where a container has set one.
fn hand_over(tree: &Tree, manifest: &mut Manifest) -> io::Result<()> {
    for (path, mut written) in manifest.files.clone() {
        let Some(user) = user_of(manifest, &path).filter(|_| !written.has_chosen_owner) else { continue };
        let [given_mode, given_uid, _] = written.attributes;
        if let Some((_, mode)) = tree.attributes_at(&path)?.filter(|(owner, _)| owner.uid == given_uid) {
            tree.set_attributes(&path, user, mode)?;
        }
        written.attributes = [given_mode, user.uid, user.gid];
        manifest.files.insert(path, written);
    }
    Ok(())
}

/// Creates the empty `file` that holds the place of data. `writer` gets it, also if another service has created it.
pub(super) fn create_data_file(tree: &Tree, path: &Path, file: &Entry, writer: Owner) -> io::Result<()> {
    if tree.is_missing(path) {
        tree.create(path, file)?;
    }
    let is_free = writer.uid != 0 && writer != file.owner && tree.attributes_at(path)? == Some((file.owner, file.mode));
    if is_free && tree.fingerprint_at(path)? == Some(fingerprint(&file.content)) {
        tree.set_attributes(path, writer, file.mode)?;
    }
    Ok(())
}

/// Lets `writer` use the data directory `mount`. Only directories that have no files yet change their owner.
pub(super) fn assign_new_directories(
    tree: &Tree,
    mount: &Path,
    of_checkout: Option<Permissions>,
    writer: Owner,
) -> io::Result<()> {
    let Some(present) = tree.attributes_at(mount)? else { return Ok(()) };
    let (owner, mode) = choose_attributes(present, of_checkout, writer);
    let mut waiting = vec![mount.to_owned()];
    for _ in 0..NEW_DIRECTORIES_MAX {
        let Some(path) = waiting.pop().filter(|_| (owner, mode) != present) else { break };
        if tree.attributes_at(&path)? == Some(present)
            && let Some(inner) = tree.list_if_without_files(&path)?
        {
            tree.set_attributes(&path, owner, mode)?;
            for uid in of_checkout.map(|local| local.uid).into_iter().chain([present.0.uid]) {
                tree.admit_writer(&path, uid)?;
            }
            waiting.extend(inner);
        }
    }
    match of_checkout {
        Some(local) if local.is_chosen => Ok(()),
        _ => tree.admit_writer(mount, writer.uid),
    }
}

fn choose_attributes((owner, mode): (Owner, u32), of_checkout: Option<Permissions>, writer: Owner) -> (Owner, u32) {
    let writer_or = |other: Owner| if writer.uid == 0 { other } else { writer };
    let Some(local) = of_checkout else { return (if owner.uid == 0 { writer_or(owner) } else { owner }, mode) };
    let local_owner = Owner { uid: local.uid, gid: local.gid };
    if local.is_chosen {
        let is_open_to_all = local.mode & 0o002 != 0;
        (if is_open_to_all { writer_or(local_owner) } else { local_owner }, local.mode)
    } else if (owner, mode) == UNTOUCHED {
        (writer_or(local_owner), local.mode)
    } else if writer.uid == local.uid || owner.uid == 0 {
        // A database server must own its directory, as it does under Compose.
        (writer_or(owner), mode)
    } else {
        (owner, mode)
    }
}
