//! Chooses the owners in the volume of a project's path.
//!
//! Under Compose on Linux they are those of the checkout. That user may mean nothing here, as on a Mac or in CI, so a
//! container that writes as another one gets the files. No later start takes them from it.

use super::Owner;
use super::archive::{Entries, Entry};
use super::manifest::{Manifest, ServiceUser, load_manifest, save_manifest};
use super::tree::{NEW_DIRECTORIES_MAX, Tree, fingerprint};
use skep_model::project_paths::Permissions;
use std::io;
use std::path::Path;

/// The owner and the mode of a directory that nothing has changed since its creation.
const UNTOUCHED: (Owner, u32) = (Owner::ROOT, 0o755);
const GROUP_ACCESS: u32 = 0o070;

/// Gives the files of `mount` to `starting` if they are due to it, and sets the owners of the `entries` accordingly.
pub(super) fn assign_merged_files(
    tree: &Tree,
    mount: &Path,
    entries: &mut Entries,
    starting: &ServiceUser,
    is_writable: bool,
) -> io::Result<()> {
    let mut manifest = load_manifest(tree)?;
    let present = manifest.users.get(mount);
    let owns_checkout = entries.get(mount).is_some_and(|root| root.owner.uid == starting.user.uid);
    let is_due = match present {
        None => is_writable || owns_checkout,
        Some(present) if present.service == starting.service => present.user != starting.user,
        Some(present) => owns_checkout && present.user.uid != starting.user.uid,
    };
    if is_due && starting.user.uid != 0 {
        manifest.users.insert(mount.into(), starting.clone());
        hand_over(tree, &mut manifest)?;
        save_manifest(tree, &manifest)?;
    }
    for (path, entry) in entries.iter_mut().filter(|(_, entry)| !entry.has_chosen_owner) {
        entry.owner = user_of(&manifest, path).unwrap_or(entry.owner);
    }
    // An inner mount that started first has created the directories above it.
    for (path, entry) in entries.iter().filter(|(path, _)| !manifest.files.contains_key(*path)) {
        if entry.is_directory() && tree.attributes_at(path)? == Some(UNTOUCHED) {
            tree.set_attributes(path, entry.owner, entry.mode)?;
        }
    }
    Ok(())
}

fn user_of(manifest: &Manifest, path: &Path) -> Option<Owner> {
    path.ancestors().find_map(|mount| manifest.users.get(mount)).map(|found| found.user)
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

/// Lets `writer` use the data directory `mount` and those in it, as far as they have no files yet.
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
            waiting.extend(inner);
        }
    }
    Ok(())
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
    } else if writer.uid == 0 || writer.uid == owner.uid {
        (owner, mode)
    } else if owner == local_owner || owner.uid == 0 {
        // Another service may write as the checkout's user, and keeps its access through the group.
        (Owner { uid: writer.uid, ..owner }, mode | GROUP_ACCESS)
    } else if writer.uid == local.uid {
        (Owner { gid: writer.gid, ..owner }, mode | GROUP_ACCESS)
    } else {
        (owner, mode)
    }
}
