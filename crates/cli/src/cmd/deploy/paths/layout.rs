//! Decides what each path is, and in which volume it lies. Does no I/O.
//!
//! A volume's name says which path it stands for and how it was understood. The volumes that exist therefore decide
//! before the content of a checkout does.

use super::names::name_after_path;
use super::project_path::{ProjectPath, join_inside, strictly_inside};
use super::survey::Shape;
use skep_model::project_paths::{CONTENT, PathKind};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

pub(super) const LONE_DATABASE_ADVICE: &str = "mount the directory of the database instead, because a new task lacks the journal that SQLite writes beside the file";

pub(super) struct Placed {
    pub(super) path: ProjectPath,
    pub(super) kind: PathKind,
    /// `None` for [`PathKind::Files`].
    pub(super) volume: Option<PathVolume>,
    /// False if the volume exists.
    pub(super) is_new: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PathVolume {
    pub(super) name: String,
    /// The key and the local path of what the volume stands for.
    pub(super) key: String,
    pub(super) local: PathBuf,
    pub(super) form: Form,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    /// The volume's root is the directory.
    Data,
    /// The directory is the subpath [`CONTENT`], which hides the record of merged files from containers.
    Directory,
    /// The file is that subpath.
    File,
}

impl PathVolume {
    fn new(stack: &str, key: &str, local: &Path, form: Form) -> Self {
        let suffix = match form {
            Form::Data => "",
            Form::Directory => "-files",
            Form::File => "-file",
        };
        Self { name: format!("{}{suffix}", name_after_path(stack, key)), key: key.into(), local: local.into(), form }
    }

    /// Returns the subpath for a local path in the volume.
    pub(super) fn subpath(&self, local: &Path) -> String {
        let base = Path::new(if self.form == Form::Data { "" } else { CONTENT });
        let inside = local.strip_prefix(&self.local).unwrap_or_else(|_| Path::new(""));
        join_inside(base, inside).to_string_lossy().into_owned()
    }
}

impl Placed {
    /// Returns the volume if it stands for this very path, and not for a directory above it.
    pub(super) fn own_volume(&self) -> Option<&PathVolume> {
        self.volume.as_ref().filter(|volume| volume.local == self.path.local)
    }

    /// Whether a database is written without its directory, and the user has not chosen that.
    pub(super) fn is_lone_database(&self, all: &[Self]) -> bool {
        let path = &self.path;
        let is_around =
            |outer: &Self| outer.path.is_written && strictly_inside(&path.local, &outer.path.local).is_some();
        path.found.shape == Shape::File
            && path.found.is_data
            && path.is_written
            && path.chosen.is_none()
            && !all.iter().any(is_around)
    }

    /// Whether data outside the project's directory is about to get a new volume, or an empty directory.
    pub(super) fn may_be_another_projects(&self) -> bool {
        let path = &self.path;
        self.is_new && path.found.is_data && path.chosen.is_none() && !Path::new(&path.key).starts_with(".")
    }

    pub(super) fn describe(&self) -> String {
        let is_missing = self.path.found.shape == Shape::Missing;
        let meaning = match (self.volume.as_ref().map(|volume| &volume.name), self.kind) {
            (None, _) if is_missing => "not found here, so an empty read-only directory".to_owned(),
            (None, _) => "files of the release, read-only".to_owned(),
            (Some(name), PathKind::Merged) if !self.path.is_written => {
                format!("files of the release, merged into volume {name}")
            }
            (Some(name), PathKind::Merged) => {
                format!("files of the release, merged into volume {name} (add :ro if nothing writes there)")
            }
            (Some(name), _) => format!("data, in volume {name}"),
        };
        format!("Path {}: {meaning}", self.path.key)
    }
}

/// `paths` has each directory before those inside it. `existing` has the names of the swarm's volumes.
pub(super) fn place_paths(stack: &str, paths: Vec<ProjectPath>, existing: &BTreeSet<String>) -> Vec<Placed> {
    let mut placed: Vec<Placed> = Vec::new();
    for path in paths {
        let outer = placed.iter().rfind(|outer| path.local.starts_with(&outer.path.local));
        let volume = choose_volume(stack, &path, outer.and_then(|outer| outer.volume.as_ref()), existing);
        let kind = volume.as_ref().map_or(PathKind::Files, |volume| choose_kind(&path, volume, existing));
        let is_new = volume.as_ref().is_none_or(|volume| !existing.contains(&volume.name));
        placed.push(Placed { path, kind, volume, is_new });
    }
    placed
}

/// `outer` is the volume of the nearest mounted directory above `path`.
fn choose_volume(
    stack: &str,
    path: &ProjectPath,
    outer: Option<&PathVolume>,
    existing: &BTreeSet<String>,
) -> Option<PathVolume> {
    let is_data = path.chosen.map_or(path.found.is_data, |kind| kind == PathKind::Data);
    let earlier = find_existing_volume(stack, path, existing);
    let is_only_read = !path.is_written && outer.is_none() && path.chosen.is_none();
    let holds_data =
        earlier.as_ref().is_some_and(|volume| is_data || (volume.form == Form::Data && volume.local == path.local));
    if path.chosen == Some(PathKind::Files) || (is_only_read && !holds_data) {
        return None;
    }
    // A database in a mounted source tree gets its own volume, in which no release replaces anything.
    let joined = outer.filter(|outer| outer.form == Form::Data || existing.contains(&outer.name) || !is_data);
    let form = match path.found.shape {
        Shape::File => Form::File,
        _ if is_data => Form::Data,
        _ => Form::Directory,
    };
    Some(earlier.or_else(|| joined.cloned()).unwrap_or_else(|| PathVolume::new(stack, &path.key, &path.local, form)))
}

/// Finds the volume of `path`, or else that of the nearest directory above it.
fn find_existing_volume(stack: &str, path: &ProjectPath, existing: &BTreeSet<String>) -> Option<PathVolume> {
    let mut forms: &[Form] = match path.found.shape {
        Shape::File => &[Form::File],
        _ if path.found.has_content => &[Form::Data, Form::Directory],
        _ => &[Form::File, Form::Data, Form::Directory],
    };
    for (key, local) in Path::new(&path.key).ancestors().zip(path.local.ancestors()) {
        for form in forms {
            let volume = PathVolume::new(stack, &key.to_string_lossy(), local, *form);
            if existing.contains(&volume.name) {
                return Some(volume);
            }
        }
        // Nothing is above `.` or `..` in a key.
        key.file_name()?;
        forms = &[Form::Data, Form::Directory];
    }
    None
}

fn choose_kind(path: &ProjectPath, volume: &PathVolume, existing: &BTreeSet<String>) -> PathKind {
    let found = &path.found;
    let is_own = volume.local == path.local;
    let is_merged = match (found.shape, path.chosen, volume.form) {
        // A checkout that lacks the path leaves the volume as it is.
        (Shape::Missing, ..) => false,
        (_, Some(chosen), _) => chosen == PathKind::Merged,
        (Shape::Directory, _, Form::File) => false,
        (Shape::Directory, _, Form::Directory) if is_own && existing.contains(&volume.name) => found.has_content,
        (Shape::Directory, _, Form::Data) => !found.is_data && (found.is_source || !(is_own || path.is_written)),
        _ => !found.is_data,
    };
    if is_merged { PathKind::Merged } else { PathKind::Data }
}
