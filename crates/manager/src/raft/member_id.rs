//! The files in the Raft directory that record this manager's member id and whether it has joined.

use skep_os::AtomicFile;
use std::fs;
use std::io;
use std::path::Path;

/// Raft member id of the first manager. Later ones get random ids.
pub(crate) const FIRST_RAFT_ID: u64 = 1;

/// Name of the marker file that is created once this node has joined Raft. If the marker exists, a missing Raft vote or
/// log means that data was lost.
pub(crate) const JOINED_FILE: &str = "joined";

/// File in the Raft directory that holds the member id.
pub(super) const MEMBER_ID_FILE: &str = "member-id";

/// Returns the member id stored in `dir`, storing `new_id` if there is none.
pub(super) fn load_or_init_raft_id(dir: &Path, new_id: u64) -> io::Result<u64> {
    let path = dir.join(MEMBER_ID_FILE);
    match fs::read_to_string(&path) {
        Ok(text) => text.trim().parse().map_err(|_| corrupt_file_error(&path)),
        // A joined member must never take a new id, which could be another member's.
        Err(e) if e.kind() == io::ErrorKind::NotFound && dir.join(JOINED_FILE).exists() => {
            Err(corrupt_file_error(&path))
        }
        Err(e) if e.kind() == io::ErrorKind::NotFound => {
            AtomicFile::new(&path).write(new_id.to_string().as_bytes())?;
            Ok(new_id)
        }
        Err(e) => Err(e),
    }
}

/// Builds the error for a corrupt, irreplaceable file in the Raft directory.
pub(super) fn corrupt_file_error(path: &Path) -> io::Error {
    let way_out = "put it back from a backup, or make this node leave (\"skep swarm leave --force\") and join again";
    io::Error::new(io::ErrorKind::InvalidData, format!("{} is damaged: {way_out}", path.display()))
}
