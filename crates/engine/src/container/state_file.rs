//! Saves and loads a container's record, the JSON file with its configuration and state.

use skep_fs::state_file::{self, UnreadableFileError};
use skep_model::container::{ContainerInfo, ContainerStatus};
use skep_model::{Error, Result};
use skep_os::Durability;
use std::fs::{self, File};
use std::path::Path;

pub(crate) const RECORD: &str = "container.json";
/// The name of the backup copy of a container's state file, which holds the last version that was synced to disk.
pub(crate) const ACKNOWLEDGED: &str = "container.json.acknowledged";

/// Writes a container's state file atomically, and syncs it to disk if `durable` is set.
///
/// Set `durable` when a container is created or its settings change. It is not needed when the container starts or
/// exits, because its shim process records those events too. If a power cut leaves an unsynced file empty, the last
/// synced version is loaded instead.
pub(crate) fn save_container_record(dir: &Path, info: &ContainerInfo, durable: bool) -> Result<()> {
    let bytes = serde_json::to_vec(info).map_err(|e| Error::internal(e.to_string()))?;
    let path = dir.join(RECORD);
    if !durable {
        return state_file::write_state_file(&path, &bytes, Durability::Volatile);
    }
    state_file::write_state_file(&path, &bytes, Durability::Whole)?;
    let kept = hard_link_state_file_backup(dir).and_then(|()| File::open(dir)?.sync_all());
    kept.map_err(|error| Error::from(error).context(path.display()))
}

/// Hard-links a container's state file to a backup name, so that this version survives later saves that are not synced
/// to disk.
fn hard_link_state_file_backup(dir: &Path) -> std::io::Result<()> {
    let temporary = dir.join(format!("{ACKNOWLEDGED}.tmp"));
    // The file is normally missing. After any other error, the link below fails.
    let _ = fs::remove_file(&temporary);
    fs::hard_link(dir.join(RECORD), &temporary)?;
    fs::rename(temporary, dir.join(ACKNOWLEDGED))
}

/// Reads a container's state file from `dir`. If a power cut lost its content, reads the backup copy instead. Returns
/// `None` if there is no state file.
pub(crate) fn load_container_record(dir: &Path) -> Result<Option<ContainerInfo>, UnreadableFileError> {
    let found = state_file::read_json(&dir.join(RECORD));
    let is_lost = match &found {
        Ok(found) => found.is_none(),
        // Blocks that were never written read as zeros.
        Err(error) => error.bytes.iter().all(|byte| *byte == 0),
    };
    match state_file::read_json::<ContainerInfo>(&dir.join(ACKNOWLEDGED)) {
        Ok(Some(mut before)) if is_lost => {
            tracing::warn!(container = %before.id, "the container's record was lost in a power cut: using the previous record");
            // The container must have been started since, or there would be no later record.
            before.state.status = ContainerStatus::Running;
            Ok(Some(before))
        }
        _ => found,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_that_a_power_cut_emptied_is_the_one_of_before() {
        let directory = tempfile::tempdir().unwrap();
        let dir = directory.path();
        assert!(load_container_record(dir).unwrap().is_none());
        let mut info = ContainerInfo { id: "ab".into(), name: "made".into(), ..ContainerInfo::default() };
        save_container_record(dir, &info, true).unwrap();
        info.name = "started".into();
        save_container_record(dir, &info, false).unwrap();
        assert_eq!(load_container_record(dir).unwrap().unwrap().name, "started");
        for lost_exit_record in [&b""[..], &[0; 4096]] {
            fs::write(dir.join(RECORD), lost_exit_record).unwrap();
            let found = load_container_record(dir).unwrap().unwrap();
            assert_eq!((found.name.as_str(), found.state.status), ("made", ContainerStatus::Running));
        }
        // Other kinds of damage do not trigger the fallback.
        fs::write(dir.join(RECORD), "{\"id\":").unwrap();
        assert!(load_container_record(dir).is_err());
    }
}
