//! A member that must not go on as it is: its log and vote are lost, or its store is not what the
//! others have. Whoever has forgotten what it promised could vote twice in one term, so that two
//! lead, or lead without what was committed. The node therefore takes part in Raft as a new member,
//! and what the former one left is kept aside until then.

use super::log::LogStore;
use super::member_id::{JOINED_FILE, MEMBER_ID_FILE, own_raft_id};
use super::seal::Seal;
use super::types::Membership;
use skep_model::Error;
use skep_os::AtomicFile;
use skep_records::OpenError;
use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

/// Says that the member is given up. It holds that one's Raft id as soon as its files are aside.
const GIVEN_UP_FILE: &str = "given-up";
/// Where they are then.
const ASIDE_DIR: &str = "former";
/// Its age says when this node last began anew by itself.
const BEGAN_FILE: &str = "began-anew";
/// The data key is the node's, not the member's, and opens its certificate too. Its temporary file has the
/// same prefix after a dot.
const DATA_KEY_PREFIX: &str = "data.";
/// A node whose store differs again and again has a fault that beginning anew does not mend.
const BEGIN_INTERVAL: Duration = Duration::from_secs(3600);

/// Whether the node is to take part as a new member.
pub(crate) fn is_given_up(dir: &Path) -> bool {
    dir.join(GIVEN_UP_FILE).exists()
}

/// From here on the member of the folder `dir` is not started again.
pub(super) fn give_up(dir: &Path) -> io::Result<()> {
    AtomicFile::new(&dir.join(GIVEN_UP_FILE)).write(b"")
}

/// It goes on after all.
pub(super) fn take_back(dir: &Path) -> io::Result<()> {
    fs::remove_file(dir.join(GIVEN_UP_FILE))
}

pub(super) fn note_beginning(dir: &Path) -> io::Result<()> {
    AtomicFile::new(&dir.join(BEGAN_FILE)).write(b"")
}

/// Whether this node began anew so short ago that it should not do so again.
pub(super) fn began_anew_lately(dir: &Path) -> bool {
    let began = fs::metadata(dir.join(BEGAN_FILE)).and_then(|metadata| metadata.modified());
    let age = |at: SystemTime| SystemTime::now().duration_since(at).unwrap_or_default();
    began.is_ok_and(|at| age(at) < BEGIN_INTERVAL)
}

/// Makes room for a new member where one was given up, and answers that one's Raft id. May be
/// repeated, also after a crash at any point.
pub(crate) fn set_aside(dir: &Path) -> io::Result<Option<u64>> {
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
    let id = own_raft_id(holder, 0)?;
    // First: while this is in place, nothing else has been moved.
    if dir.join(JOINED_FILE).exists() {
        fs::rename(dir.join(JOINED_FILE), aside.join(JOINED_FILE))?;
    }
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name();
        let stays = [GIVEN_UP_FILE, ASIDE_DIR, BEGAN_FILE].iter().any(|kept| name == **kept);
        if !stays && !name.to_string_lossy().trim_start_matches('.').starts_with(DATA_KEY_PREFIX) {
            fs::rename(dir.join(&name), aside.join(&name))?;
        }
    }
    AtomicFile::new(&mark).write(id.to_string().as_bytes())?;
    Ok(Some(id))
}

/// The node is a member again: nobody needs what the former one left.
pub(crate) fn forget(dir: &Path) -> io::Result<()> {
    for removed in [fs::remove_file(dir.join(GIVEN_UP_FILE)), fs::remove_dir_all(dir.join(ASIDE_DIR))] {
        if let Err(e) = removed
            && e.kind() != io::ErrorKind::NotFound
        {
            return Err(e);
        }
    }
    Ok(())
}

/// Opens the log in the folder `dir`. One that is damaged is put aside, and an empty one is opened.
pub(super) fn open_log(dir: &Path, seal: Seal) -> io::Result<LogStore> {
    let path = dir.join("log");
    match LogStore::open(&path, seal.clone()) {
        Err(OpenError::Damaged { reason, .. }) => {
            let aside = skep_records::put_aside(&path)?;
            tracing::error!(log = %path.display(), reason, put_aside = %aside.display(), "the Raft log is damaged");
            LogStore::open(&path, seal).map_err(io::Error::other)
        }
        opened => opened.map_err(io::Error::other),
    }
}

/// Tells why a manager cannot go on that cannot read its snapshot. A damaged one is no better than
/// none: the member is given up.
pub(super) fn without_snapshot(dir: &Path, error: &io::Error) -> Error {
    let text = format!("cannot read this manager's snapshot: {error}");
    if error.kind() != io::ErrorKind::InvalidData || !dir.join(JOINED_FILE).exists() {
        return Error::internal(text);
    }
    match give_up(dir) {
        Ok(()) => Error::unavailable(format!("{text}. It joins the other managers as a new one")),
        Err(failed) => Error::internal(format!("{text}, and cannot write in {}: {failed}", dir.display())),
    }
}

/// Checks that a member remembers what it has promised.
///
/// # Errors
/// Its log or its vote is gone. It is given up then, unless the swarm has no other manager.
pub(super) async fn check_memory(
    dir: &Path,
    log: &LogStore,
    raft_id: u64,
    membership: &Membership,
) -> Result<(), Error> {
    let failed = |e: io::Error| Error::internal(format!("cannot open the Raft log in {}: {e}", dir.display()));
    if !dir.join(JOINED_FILE).exists() {
        return Ok(());
    }
    if log.is_whole().await.map_err(failed)? {
        return Ok(());
    }
    let lost = format!("the log of this manager, {}, is lost or damaged", dir.join("log").display());
    let members: Vec<u64> = membership.membership().nodes().map(|(id, _)| *id).collect();
    if members == [raft_id] {
        return Err(Error::unavailable(format!(
            "{lost}, and the swarm has no other manager. \"skep swarm init --force-new-cluster\" goes on with what is left of \
             it; \"skep swarm leave --force\" gives the swarm up"
        )));
    }
    give_up(dir).map_err(failed)?;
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
        assert_eq!(set_aside(dir).unwrap(), None);
        for (name, text) in [(MEMBER_ID_FILE, "77"), (JOINED_FILE, ""), ("data.key", "key"), ("snapshot", "s")] {
            fs::write(dir.join(name), text).unwrap();
        }
        give_up(dir).unwrap();
        assert!(is_given_up(dir));
        // As if the first try had been interrupted after one file.
        fs::create_dir(dir.join(ASIDE_DIR)).unwrap();
        fs::rename(dir.join(MEMBER_ID_FILE), dir.join(ASIDE_DIR).join(MEMBER_ID_FILE)).unwrap();
        assert_eq!(set_aside(dir).unwrap(), Some(77));
        assert_eq!(names(), ["data.key", ASIDE_DIR, GIVEN_UP_FILE].map(String::from).into());
        // What the new member writes is not touched.
        fs::write(dir.join(MEMBER_ID_FILE), "88").unwrap();
        assert_eq!(set_aside(dir).unwrap(), Some(77));
        assert!(dir.join(MEMBER_ID_FILE).exists());
        forget(dir).unwrap();
        forget(dir).unwrap();
        assert_eq!(names(), ["data.key", MEMBER_ID_FILE].map(String::from).into());
    }

    #[test]
    fn one_that_began_anew_does_not_do_so_again_at_once() {
        let dir = tempfile::tempdir().unwrap();
        assert!(!began_anew_lately(dir.path()));
        note_beginning(dir.path()).unwrap();
        assert!(began_anew_lately(dir.path()));
    }
}
