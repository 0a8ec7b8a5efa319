//! Recovery of a manager whose Raft state is unusable, because its log and vote are lost or its store has diverged.
//!
//! A member without its log and vote could vote twice in one term, which allows two leaders, or become the leader
//! without all committed entries. The old member is therefore never started again, and the node rejoins Raft under a
//! new member id. The old files are kept aside until it has rejoined.

use super::log_store::LogStore;
use super::member_id::{JOINED_FILE, MEMBER_ID_FILE, load_or_init_raft_id};
use super::record_encryption::RecordCipher;
use super::type_config::Membership;
use skep_model::Error;
use skep_os::AtomicFile;
use skep_records::OpenError;
use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

/// Name of the marker file that declares the Raft state in its directory unusable, so that no manager starts from it
/// again. Once that state has been moved aside, the file holds the old Raft member id.
const GIVEN_UP_FILE: &str = "given-up";
/// Name of the directory to which a Raft member's files are moved when its state is unusable and the node must rejoin.
const ASIDE_DIR: &str = "former";
/// Name of the file whose modification time records when this node last discarded its Raft state and rejoined
/// automatically.
const REJOINED_FILE: &str = "began-anew";
/// Name prefix of the file with the node's data encryption key. While the file is being replaced, a temporary file
/// exists whose name is a dot followed by this prefix.
///
/// Both files stay in place when unusable Raft state is moved aside, because the key is also needed to decrypt the
/// node's private key.
const DATA_KEY_PREFIX: &str = "data.";
/// Minimum interval between automatic rejoins. A store that diverges repeatedly has a fault that rejoining does not
/// fix.
const REJOIN_INTERVAL: Duration = Duration::from_secs(3600);

/// Whether the Raft state in `dir` is marked as unusable, so that the node must rejoin Raft as a new member.
pub(crate) fn is_raft_state_unusable(dir: &Path) -> bool {
    dir.join(GIVEN_UP_FILE).exists()
}

/// Marks the Raft state in `dir` as unusable, so that a manager never starts from it again.
pub(super) fn mark_raft_state_unusable(dir: &Path) -> io::Result<()> {
    AtomicFile::new(&dir.join(GIVEN_UP_FILE)).write(b"")
}

/// Removes the marker that forbids starting the Raft member in `dir`, so that the member can continue with its state.
pub(super) fn clear_unusable_marker(dir: &Path) -> io::Result<()> {
    fs::remove_file(dir.join(GIVEN_UP_FILE))
}

pub(super) fn record_rejoin_time(dir: &Path) -> io::Result<()> {
    AtomicFile::new(&dir.join(REJOINED_FILE)).write(b"")
}

/// Whether this node rejoined Raft automatically less than [`REJOIN_INTERVAL`] ago, and so must not do that again yet.
pub(super) fn rejoined_recently(dir: &Path) -> bool {
    let began = fs::metadata(dir.join(REJOINED_FILE)).and_then(|metadata| metadata.modified());
    let age = |at: SystemTime| SystemTime::now().duration_since(at).unwrap_or_default();
    began.is_ok_and(|at| age(at) < REJOIN_INTERVAL)
}

/// If the Raft state in `dir` is marked as unusable, moves its files aside and returns its member id. Otherwise returns
/// `None`. Idempotent, even after a crash at any point.
pub(crate) fn archive_unusable_raft_files(dir: &Path) -> io::Result<Option<u64>> {
    let mark = dir.join(GIVEN_UP_FILE);
    let text = match fs::read_to_string(&mark) {
        Ok(text) => text,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(e) => return Err(e),
    };
    if let Ok(id) = text.trim().parse() {
        return Ok(Some(id));
    }
    let aside = dir.join(ASIDE_DIR);
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&aside)?;
    // An interrupted try may have moved it already.
    let holder = if aside.join(MEMBER_ID_FILE).exists() { &aside } else { dir };
    let id = load_or_init_raft_id(holder, 0)?;
    // Move this first, so that its presence means nothing else has been moved.
    if dir.join(JOINED_FILE).exists() {
        fs::rename(dir.join(JOINED_FILE), aside.join(JOINED_FILE))?;
    }
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name();
        let stays = [GIVEN_UP_FILE, ASIDE_DIR, REJOINED_FILE].iter().any(|kept| name == **kept);
        if !stays && !name.to_string_lossy().trim_start_matches('.').starts_with(DATA_KEY_PREFIX) {
            fs::rename(dir.join(&name), aside.join(&name))?;
        }
    }
    AtomicFile::new(&mark).write(id.to_string().as_bytes())?;
    Ok(Some(id))
}

/// Deletes the unusable Raft files that were moved aside. Called once the node has rejoined Raft.
pub(crate) fn delete_archived_raft_files(dir: &Path) -> io::Result<()> {
    for removed in [fs::remove_file(dir.join(GIVEN_UP_FILE)), fs::remove_dir_all(dir.join(ASIDE_DIR))] {
        if let Err(e) = removed
            && e.kind() != io::ErrorKind::NotFound
        {
            return Err(e);
        }
    }
    Ok(())
}

/// Opens the Raft log in `dir`. A corrupt log is moved aside and replaced by an empty one.
pub(super) fn open_or_replace_corrupt_log(dir: &Path, seal: RecordCipher) -> io::Result<LogStore> {
    let path = dir.join("log");
    match LogStore::open(&path, seal.clone()) {
        Err(OpenError::Damaged { reason, .. }) => {
            let aside = skep_records::move_damaged_database_aside(&path)?;
            tracing::error!(log = %path.display(), reason, put_aside = %aside.display(), "the Raft log is damaged");
            LogStore::open(&path, seal).map_err(io::Error::other)
        }
        opened => opened.map_err(io::Error::other),
    }
}

/// Builds the error for an unreadable Raft snapshot. If the snapshot is corrupt, also marks the Raft state in `dir` as
/// unusable, so that the node rejoins as a new member.
pub(super) fn unreadable_snapshot_error(dir: &Path, error: &io::Error) -> Error {
    let text = format!("cannot read this manager's snapshot: {error}");
    if error.kind() != io::ErrorKind::InvalidData || !dir.join(JOINED_FILE).exists() {
        return Error::internal(text);
    }
    match mark_raft_state_unusable(dir) {
        Ok(()) => Error::unavailable(format!("{text}. It joins the other managers as a new one")),
        Err(failed) => Error::internal(format!("{text}, and cannot write in {}: {failed}", dir.display())),
    }
}

/// Checks that a Raft member still has its vote and all acknowledged log entries.
///
/// # Errors
/// The log or vote is lost. The Raft state is then marked as unusable so that the node rejoins as a new member, unless
/// the swarm has no other manager.
pub(super) async fn verify_log_intact(
    dir: &Path,
    log: &LogStore,
    raft_id: u64,
    membership: &Membership,
) -> Result<(), Error> {
    let failed = |e: io::Error| Error::internal(format!("cannot open the Raft log in {}: {e}", dir.display()));
    if !dir.join(JOINED_FILE).exists() {
        return Ok(());
    }
    if log.is_intact().await.map_err(failed)? {
        return Ok(());
    }
    let lost = format!("the log of this manager, {}, is lost or damaged", dir.join("log").display());
    let members: Vec<u64> = membership.membership().nodes().map(|(id, _)| *id).collect();
    if members == [raft_id] {
        return Err(Error::unavailable(format!(
            "{lost}, and the swarm has no other manager. \"skep swarm init --force-new-cluster\" continues from \
             the remaining state; \"skep swarm leave --force\" gives the swarm up"
        )));
    }
    mark_raft_state_unusable(dir).map_err(failed)?;
    Err(Error::unavailable(format!("{lost}: it neither votes nor leads, and joins the other managers as a new one")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_given_up_makes_room_once_and_keeps_the_data_key() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let names = || {
            let names = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
            names.collect::<std::collections::BTreeSet<_>>()
        };
        assert_eq!(archive_unusable_raft_files(dir).unwrap(), None);
        for (name, text) in [(MEMBER_ID_FILE, "77"), (JOINED_FILE, ""), ("data.key", "key"), ("snapshot", "s")] {
            fs::write(dir.join(name), text).unwrap();
        }
        mark_raft_state_unusable(dir).unwrap();
        assert!(is_raft_state_unusable(dir));
        // As if the first try had been interrupted after one file.
        fs::create_dir(dir.join(ASIDE_DIR)).unwrap();
        fs::rename(dir.join(MEMBER_ID_FILE), dir.join(ASIDE_DIR).join(MEMBER_ID_FILE)).unwrap();
        assert_eq!(archive_unusable_raft_files(dir).unwrap(), Some(77));
        assert_eq!(names(), ["data.key", ASIDE_DIR, GIVEN_UP_FILE].map(String::from).into());
        // What the new member writes is not touched.
        fs::write(dir.join(MEMBER_ID_FILE), "88").unwrap();
        assert_eq!(archive_unusable_raft_files(dir).unwrap(), Some(77));
        assert!(dir.join(MEMBER_ID_FILE).exists());
        delete_archived_raft_files(dir).unwrap();
        delete_archived_raft_files(dir).unwrap();
        assert_eq!(names(), ["data.key", MEMBER_ID_FILE].map(String::from).into());
    }

    #[test]
    fn a_manager_that_rejoined_does_not_rejoin_again_at_once() {
        let dir = tempfile::tempdir().unwrap();
        assert!(!rejoined_recently(dir.path()));
        record_rejoin_time(dir.path()).unwrap();
        assert!(rejoined_recently(dir.path()));
    }
}
