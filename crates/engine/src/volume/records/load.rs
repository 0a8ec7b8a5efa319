//! Loads volume records at startup. A volume with a damaged record keeps its content and name.

use super::{DATA, RECORD, Record};
use crate::directories::{is_being_removed, remove_leftovers, subdirectories};
use crate::state_file::{self, Unreadable, take};
use skep_model::volume::VolumeInfo;
use skep_model::{Error, Result, Timestamp, validate};
use skep_os::Durability;
use std::collections::BTreeMap;
use std::path::Path;

/// The driver name shown for a volume whose metadata is too damaged to tell where its content is. No plugin can have
/// this name.
pub(crate) const UNKNOWN_DRIVER: &str = "(unknown)";

/// Reads all records below `root`.
pub(super) fn load(root: &Path) -> BTreeMap<String, Record> {
    let (names, complete) = subdirectories(root);
    if let Err(error) = complete {
        tracing::error!(directory = %root.display(), %error, "volumes may be missing until the daemon starts again");
    }
    names.into_iter().filter_map(|name| Some((name.clone(), load_one(&root.join(&name), &name)?))).collect()
}

fn load_one(directory: &Path, name: &str) -> Option<Record> {
    if name.starts_with('.') && is_being_removed(name) {
        remove_leftovers(directory);
        return None;
    }
    // Ignore entries that are not valid volume names.
    validate::object_name("volume", name).ok()?;
    let path = directory.join(RECORD);
    let error = match state_file::read::<Record>(&path) {
        Ok(Some(record)) if record.info.name == name => return Some(relocate(directory, record)),
        Ok(Some(_)) if is_being_removed(name) => {
            remove_leftovers(directory);
            return None;
        }
        Ok(Some(record)) => {
            Unreadable::new(&path, format!("it is the record of the volume {:?}", record.info.name), Vec::new())
        }
        Ok(None) => {
            remove_interrupted_create(directory);
            if !directory.exists() {
                return None;
            }
            Unreadable::new(&path, "it is missing", Vec::new())
        }
        Err(error) => error,
    };
    Some(rebuild(directory, name, &error))
}

/// Corrects the mount point in a volume's metadata after the data root has moved. The correction is also saved to disk,
/// because older versions of skep use the stored path as it is.
fn relocate(directory: &Path, mut record: Record) -> Record {
    let stored = Path::new(&record.info.mountpoint);
    let data = directory.join(DATA);
    if record.info.driver == "local" && stored.ends_with(DATA) && stored != data {
        record.info.mountpoint = data.to_string_lossy().into_owned();
        if let Err(error) = save(&directory.join(RECORD), &record) {
            tracing::warn!(volume = record.info.name, %error, "cannot record the path of a volume in the moved data root");
        }
    }
    record
}

/// Removes what an interrupted `volume create` left behind: an empty data directory and a half-written metadata file.
/// If `directory` holds anything else, it is kept.
fn remove_interrupted_create(directory: &Path) {
    for name in state_file::temporary_names(RECORD) {
        // ENOENT is expected: at most one of the names was in use.
        let _ = std::fs::remove_file(directory.join(name));
    }
    // ENOENT and ENOTEMPTY are expected.
    let _ = std::fs::remove_dir(directory.join(DATA));
    let _ = std::fs::remove_dir(directory);
}

/// Rebuilds a local volume's damaged metadata file. If the volume's content may be on a remote server or in a plugin,
/// the file is left untouched, and the result serves only to list the volume.
fn rebuild(directory: &Path, name: &str, error: &Unreadable) -> Record {
    let data = directory.join(DATA);
    let mut fields = state_file::recover_fields(&error.bytes);
    let says_so = fields.get("driver").is_some_and(|driver| driver == "local")
        && fields.get("options").and_then(|options| options.as_object()).is_some_and(serde_json::Map::is_empty);
    let is_here = says_so || std::fs::read_dir(&data).is_ok_and(|mut entries| entries.next().is_some());
    let created = std::fs::metadata(directory).and_then(|metadata| metadata.modified());
    let info = VolumeInfo {
        name: name.to_owned(),
        driver: if is_here { "local" } else { UNKNOWN_DRIVER }.into(),
        mountpoint: data.to_string_lossy().into_owned(),
        created: created.map(|at| Timestamp::from_chrono(at.into())).unwrap_or_default(),
        labels: take(&mut fields, "labels"),
        ..VolumeInfo::default()
    };
    let record = Record { info, sealed_options: String::new() };
    let file = error.path.display();
    let reason = &error.why;
    if !is_here {
        tracing::error!(
            volume = name, %file, reason,
            "the record of a volume cannot be read, so the location of its content is unknown: put the file back and \
             start the daemon again, or remove the volume with --force and create it again"
        );
    } else if let Err(error) = replace_damaged(&error.path, &record) {
        tracing::error!(volume = name, %file, reason, %error, "the record of a volume is damaged; its content is used as it is");
    } else {
        tracing::error!(volume = name, %file, reason, "the record of a volume was damaged: it has a new one, perhaps without labels");
    }
    record
}

fn replace_damaged(path: &Path, record: &Record) -> Result<()> {
    match state_file::quarantine(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error.into()),
        _ => {}
    }
    save(path, record)
}

fn save(path: &Path, record: &Record) -> Result<()> {
    let bytes = serde_json::to_vec(record).map_err(|error| Error::internal(error.to_string()))?;
    state_file::write(path, &bytes, Durability::Durable)
}
