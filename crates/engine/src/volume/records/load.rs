//! Loads each volume's metadata file at startup. A volume whose file is damaged keeps its content and name.

use super::{DATA, RECORD, StoredVolume};
use crate::dir_cleanup::{has_removal_suffix, list_subdirectories, remove_dir_best_effort};
use skep_fs::state_file::{self, UnreadableFileError, take_field_or_default};
use skep_model::volume::VolumeInfo;
use skep_model::{Error, Result, Timestamp, name_validation};
use skep_os::Durability;
use std::collections::BTreeMap;
use std::path::Path;

/// The driver name shown for a volume whose metadata is too damaged to tell where its content is. No plugin can have
/// this name.
pub(crate) const UNKNOWN_DRIVER: &str = "(unknown)";

/// Reads the metadata files of all volumes below `root`.
pub(super) fn load_volume_records(root: &Path) -> BTreeMap<String, StoredVolume> {
    let (names, complete) = list_subdirectories(root);
    if let Err(error) = complete {
        tracing::error!(directory = %root.display(), %error, "volumes may be missing until the daemon starts again");
    }
    names.into_iter().filter_map(|name| Some((name.clone(), load_volume_record(&root.join(&name), &name)?))).collect()
}

fn load_volume_record(directory: &Path, name: &str) -> Option<StoredVolume> {
    if name.starts_with('.') && has_removal_suffix(name) {
        remove_dir_best_effort(directory);
        return None;
    }
    // Ignore entries that are not valid volume names.
    name_validation::validate_object_name("volume", name).ok()?;
    let path = directory.join(RECORD);
    let error = match state_file::read_json::<StoredVolume>(&path) {
        Ok(Some(record)) if record.info.name == name => {
            return Some(rebase_mount_point_on_data_root(directory, record));
        }
        Ok(Some(_)) if has_removal_suffix(name) => {
            remove_dir_best_effort(directory);
            return None;
        }
        Ok(Some(record)) => UnreadableFileError::new(
            &path,
            format!("it is the record of the volume {:?}", record.info.name),
            Vec::new(),
        ),
        Ok(None) => {
            remove_half_created_volume(directory);
            if !directory.exists() {
                return None;
            }
            UnreadableFileError::new(&path, "it is missing", Vec::new())
        }
        Err(error) => error,
    };
    Some(rebuild_damaged_record(directory, name, &error))
}

/// Corrects the mount point in a volume's metadata after the data root has moved. The correction is also saved to disk,
/// because older versions of skep use the stored path as it is.
fn rebase_mount_point_on_data_root(directory: &Path, mut record: StoredVolume) -> StoredVolume {
    let stored = Path::new(&record.info.mountpoint);
    let data = directory.join(DATA);
    if record.info.driver == "local" && stored.ends_with(DATA) && stored != data {
        record.info.mountpoint = data.to_string_lossy().into_owned();
        if let Err(error) = save_volume_record(&directory.join(RECORD), &record) {
            tracing::warn!(volume = record.info.name, %error, "cannot record the path of a volume in the moved data root");
        }
    }
    record
}

/// Removes what an interrupted `volume create` left behind: an empty data directory and a half-written metadata file.
/// If `directory` holds anything else, it is kept.
fn remove_half_created_volume(directory: &Path) {
    for name in state_file::temp_file_names(RECORD) {
        // ENOENT is expected: at most one of the names was in use.
        let _ = std::fs::remove_file(directory.join(name));
    }
    // ENOENT and ENOTEMPTY are expected.
    let _ = std::fs::remove_dir(directory.join(DATA));
    let _ = std::fs::remove_dir(directory);
}

/// Rebuilds a local volume's damaged metadata file. If the volume's content could be on a remote server or in a plugin,
/// the file is left untouched, and the returned record is used only to show the volume in listings.
fn rebuild_damaged_record(directory: &Path, name: &str, error: &UnreadableFileError) -> StoredVolume {
    let data = directory.join(DATA);
    let mut fields = state_file::recover_json_object_fields(&error.bytes);
    let says_so = fields.get("driver").is_some_and(|driver| driver == "local")
        && fields.get("options").and_then(|options| options.as_object()).is_some_and(serde_json::Map::is_empty);
    let is_here = says_so || std::fs::read_dir(&data).is_ok_and(|mut entries| entries.next().is_some());
    let created = std::fs::metadata(directory).and_then(|metadata| metadata.modified());
    let info = VolumeInfo {
        name: name.to_owned(),
        driver: if is_here { "local" } else { UNKNOWN_DRIVER }.into(),
        mountpoint: data.to_string_lossy().into_owned(),
        created: created.map(|at| Timestamp::from_chrono(at.into())).unwrap_or_default(),
        labels: take_field_or_default(&mut fields, "labels"),
        ..VolumeInfo::default()
    };
    let record = StoredVolume { info, sealed_options: String::new() };
    let file = error.path.display();
    let reason = &error.why;
    if !is_here {
        tracing::error!(
            volume = name, %file, reason,
            "the record of a volume cannot be read, so the location of its content is unknown: put the file back and \
             start the daemon again, or remove the volume with --force and create it again"
        );
    } else if let Err(error) = replace_damaged_record(&error.path, &record) {
        tracing::error!(volume = name, %file, reason, %error, "the record of a volume is damaged; its content is used as it is");
    } else {
        tracing::error!(volume = name, %file, reason, "the record of a volume was damaged: it has a new one, perhaps without labels");
    }
    record
}

fn replace_damaged_record(path: &Path, record: &StoredVolume) -> Result<()> {
    match state_file::quarantine_damaged_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error.into()),
        _ => {}
    }
    save_volume_record(path, record)
}

fn save_volume_record(path: &Path, record: &StoredVolume) -> Result<()> {
    let bytes = serde_json::to_vec(record).map_err(|error| Error::internal(error.to_string()))?;
    state_file::write_state_file(path, &bytes, Durability::Durable)
}
