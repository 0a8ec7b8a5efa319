//! Packs the files of a path. The archive has no times, so that equal files make an equal release.

use super::layout::Placed;
use super::mount_points::{MountPoints, follow_links_inside};
use super::project_path::join_inside;
use super::set_permissions::SetPermissions;
use super::survey::{Origins, Shape, has_chosen_owner, is_database, is_tracked_file, permissions_of_directory};
use anyhow::{Context, Result, bail};
use flate2::Compression;
use flate2::write::GzEncoder;
use skep_model::project_paths::{CHOSEN_OWNER, CONTENT, FILES_BYTES_MAX, FILES_COUNT_MAX, OF_CHECKOUT, PathKind};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use tar::{EntryType, Header};

/// By the path inside the mount. A file without a local path is empty.
type Listing = BTreeMap<PathBuf, (Header, Option<PathBuf>)>;

/// Returns the archive for `placed`, which is empty if it needs none. `covered` has the paths inside it that other
/// mounts hide. The size of the files is taken from `bytes_left`.
///
/// # Errors
/// A file cannot be read, or there are too many. The message says what to do.
pub(super) fn pack(
    placed: &Placed,
    covered: &BTreeSet<PathBuf>,
    mount_points: &MountPoints,
    permissions: &mut SetPermissions,
    bytes_left: &mut u64,
) -> Result<Vec<u8>> {
    let mut listing = match placed.kind {
        _ if placed.path.found.shape == Shape::Missing => Listing::new(),
        PathKind::Files | PathKind::Merged => list_files(placed, covered, bytes_left)?,
        PathKind::Data | PathKind::Host => list_empty_places(placed)?,
    };
    if placed.kind == PathKind::Files {
        add_mount_points(&mut listing, &placed.path.local, covered, mount_points);
    }
    if listing.is_empty() {
        return Ok(Vec::new());
    }
    let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
    for (inside, (mut header, local)) in listing {
        let name = join_inside(Path::new(CONTENT), &inside);
        if local.is_some() && !header.entry_type().is_symlink() {
            permissions.note_or_restore(&inside, &mut header)?;
        }
        let mut bytes = Vec::new();
        match (header.entry_type(), local) {
            (EntryType::Symlink, Some(local)) => {
                archive.append_link(&mut header, name, fs::read_link(&local).with_context(|| unreadable(&local))?)?;
                continue;
            }
            (EntryType::Regular, Some(local)) => bytes = fs::read(&local).with_context(|| unreadable(&local))?,
            _ => {}
        }
        header.set_size(bytes.len() as u64);
        archive.append_data(&mut header, name, bytes.as_slice())?;
    }
    Ok(archive.into_inner()?.finish()?)
}

fn list_files(placed: &Placed, covered: &BTreeSet<PathBuf>, bytes_left: &mut u64) -> Result<Listing> {
    let root = placed.path.local.canonicalize().with_context(|| unreadable(&placed.path.local))?;
    let is_merged = placed.kind == PathKind::Merged;
    let mut listing = Listing::new();
    let mut queue = vec![PathBuf::new()];
    let mut bytes = 0;
    let origins = (is_merged && placed.path.chosen.is_none()).then(|| Origins::survey(&root));
    while let Some(inside) = queue.pop() {
        let local = join_inside(&root, &inside);
        let is_left_out = inside.ends_with(".git") || (is_merged && local != root && is_database(&local));
        if is_left_out || covered.contains(&inside) {
            continue;
        }
        if inside.to_str().is_none() {
            bail!("the name of {} is not UTF-8: rename it", local.display());
        }
        let metadata = fs::symlink_metadata(&local).with_context(|| unreadable(&local))?;
        let kind = if metadata.is_dir() {
            for entry in fs::read_dir(&local).with_context(|| unreadable(&local))? {
                queue.push(inside.join(entry?.file_name()));
            }
            EntryType::Directory
        } else if metadata.is_file() {
            bytes += metadata.len();
            EntryType::Regular
        } else if metadata.is_symlink() {
            EntryType::Symlink
        } else {
            continue;
        };
        if bytes > *bytes_left || listing.len() >= FILES_COUNT_MAX {
            bail!(
                "the files of a release are limited to {} MB, and to {FILES_COUNT_MAX} in one mount: copy them into an \
                 image with build: and remove the mount. If they are data, write x-skep: {{paths: {{{}: data}}}}. \
                 The limit is reached at {}",
                FILES_BYTES_MAX / 1_000_000,
                placed.path.key,
                local.display()
            );
        }
        let mut header = new_header(kind, if kind == EntryType::Symlink { 0o777 } else { metadata.mode() & 0o3777 });
        // Owners differ between checkouts, so they are sent only where they can matter. A label has that of merged files.
        let is_chosen = is_merged && has_chosen_owner(&metadata, placed.path.checkout_owner);
        let is_private = metadata.mode() & 0o005 != (metadata.mode() >> 6) & 0o005;
        if is_chosen || (is_private && !is_merged) {
            header.set_uid(metadata.uid().into());
            header.set_gid(metadata.gid().into());
        }
        if is_chosen {
            header.set_groupname(CHOSEN_OWNER)?;
        }
        let is_placeholder =
            is_merged && local == root && metadata.is_file() && metadata.len() == 0 && !is_tracked_file(&root);
        if is_placeholder || origins.as_ref().is_some_and(|origins| origins.may_be_written_by_app(&inside)) {
            header.set_username(OF_CHECKOUT)?;
        }
        listing.insert(inside, (header, Some(local)));
    }
    *bytes_left -= bytes;
    Ok(listing)
}

/// Lists what a program expects to find in place of its data at first.
fn list_empty_places(placed: &Placed) -> Result<Listing> {
    let found = &placed.path.found;
    let mut listing = Listing::new();
    if found.shape == Shape::File
        && let Ok(metadata) = fs::metadata(&placed.path.local)
    {
        let mut header = new_header(EntryType::Regular, metadata.mode() & 0o777);
        header.set_uid(metadata.uid().into());
        header.set_gid(metadata.gid().into());
        listing.insert(PathBuf::new(), (header, None));
    }
    for inside in &found.kept_directories {
        add_empty_place(&mut listing, inside, false);
    }
    for (inside, (header, _)) in listing.iter_mut().skip(1) {
        let local = permissions_of_directory(&placed.path.local.join(inside), placed.path.checkout_owner);
        if let Some(chosen) = local.filter(|local| local.is_chosen) {
            header.set_uid(chosen.uid.into());
            header.set_gid(chosen.gid.into());
            header.set_mode(chosen.mode);
            header.set_groupname(CHOSEN_OWNER)?;
        }
    }
    Ok(listing)
}

/// Adds what the runtime cannot create in a read-only directory.
fn add_mount_points(listing: &mut Listing, root: &Path, covered: &BTreeSet<PathBuf>, mount_points: &MountPoints) {
    for (inside, shape) in mount_points {
        // The project's own files and links stay as they are.
        let is_blocked = |above: &Path| listing.get(above).is_some_and(|(header, _)| !header.entry_type().is_dir());
        if !listing.contains_key(inside) && !inside.ancestors().any(is_blocked) {
            add_empty_place(listing, inside, *shape == Shape::File || root.join(inside).is_file());
        }
    }
    for inside in covered.iter().filter(|inside| !mount_points.contains_key(&follow_links_inside(root, inside))) {
        add_empty_place(listing, inside, root.join(inside).is_file());
    }
}

fn add_empty_place(listing: &mut Listing, inside: &Path, is_file: bool) {
    if is_file {
        listing.insert(inside.into(), (new_header(EntryType::Regular, 0o644), None));
    }
    for directory in inside.ancestors() {
        listing.entry(directory.into()).or_insert_with(|| (new_header(EntryType::Directory, 0o755), None));
    }
}

fn new_header(kind: EntryType, mode: u32) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(mode);
    header.set_uid(0);
    header.set_gid(0);
    header.set_size(0);
    header
}

fn unreadable(path: &Path) -> String {
    format!("{} must be readable for you", path.display())
}
