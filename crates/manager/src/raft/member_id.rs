//! The files of the Raft folder that say which member this manager is, and whether it has joined.

use skep_os::AtomicFile;
use std::fs;
use std::io;
use std::path::Path;

/// Raft member id of the first manager. Later ones get random ids.
pub(crate) const FIRST_RAFT_ID: u64 = 1;

/// In the Raft folder once this node is a member. From then on there are a vote and a log.
pub(crate) const JOINED_FILE: &str = "joined";

/// In the Raft folder.
pub(super) const MEMBER_ID_FILE: &str = "member-id";

/// This manager's member id: that of its folder, or `new_id` for a new one.
pub(super) fn own_raft_id(dir: &Path, new_id: u64) -> io::Result<u64> {
    let path = dir.join(MEMBER_ID_FILE);
    match fs::read_to_string(&path) {
        Ok(text) => text.trim().parse().map_err(|_| damaged(&path)),
        // A member that takes another id would speak for whoever has it.
        Err(e) if e.kind() == io::ErrorKind::NotFound && dir.join(JOINED_FILE).exists() => Err(damaged(&path)),
        Err(e) if e.kind() == io::ErrorKind::NotFound => {
            AtomicFile::new(&path).write(new_id.to_string().as_bytes())?;
            Ok(new_id)
        }
        Err(e) => Err(e),
    }
}

/// A file of the Raft folder that nothing else replaces.
pub(super) fn damaged(path: &Path) -> io::Error {
    let way_out = "put it back from a backup, or make this node leave (\"skep swarm leave --force\") and join again";
    io::Error::new(io::ErrorKind::InvalidData, format!("{} is damaged: {way_out}", path.display()))
}
