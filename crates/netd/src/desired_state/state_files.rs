//! Stores netd's desired state on disk: one file for the local networks, one for the swarm's network state, and a
//! journal of changes to the latter, so that a small change is a small write.

use super::DesiredState;
use skep_model::network_state::ClusterNetState;
use skep_model::network_state::state_delta::ClusterNetDelta;
use skep_os::AtomicFile;
use skep_proto::codec;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// The journal of network state deltas is compacted when it is larger than both this size and the full swarm network
/// state.
const CHANGES_BYTES_MIN: u64 = 64 * 1024;
/// Size of the length prefix of each journal entry.
const LENGTH_BYTES: usize = 4;

/// Records which of netd's two state files, for local and for swarm networks, could not be decoded. Such a file is not
/// overwritten until the daemon has resent its state, so that after another restart netd still treats that state as
/// unknown rather than empty.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct UnreadableStateFiles {
    pub local: bool,
    pub cluster: bool,
}

/// Reads and writes netd's state files.
#[derive(Debug)]
pub struct StateFiles {
    local: PathBuf,
    cluster: PathBuf,
    changes: PathBuf,
    cluster_bytes: u64,
    changes_bytes: u64,
    lost: UnreadableStateFiles,
}

impl StateFiles {
    /// Reads the stored state.
    ///
    /// # Errors
    /// An I/O error. A file that is corrupt or from a newer version is not an error; see
    /// [`StateFiles::unreadable_files`].
    pub fn open(path: &Path) -> io::Result<(Self, DesiredState)> {
        let cluster = path.with_extension("cluster");
        let changes = path.with_extension("changes");
        let local = read_state_file::<DesiredState>(path)?;
        let state = read_state_file::<ClusterNetState>(&cluster)?;
        let noted = decode_journal(&read_file_if_exists(&changes)?.unwrap_or_default());
        let lost = UnreadableStateFiles {
            local: matches!(local, StateFileContent::Malformed),
            cluster: matches!(state, StateFileContent::Malformed) || noted.is_none(),
        };
        let mut desired = if let StateFileContent::Read(desired) = local { desired } else { DesiredState::default() };
        if let StateFileContent::Read(state) = state {
            desired.cluster = state;
        }
        for change in noted.unwrap_or_default() {
            // Deltas from before the last full write no longer apply.
            let _ = desired.cluster.apply_delta(&change);
        }
        desired.recount_endpoints_per_peer();
        let mut files = Self { local: path.to_owned(), cluster, changes, cluster_bytes: 0, changes_bytes: 0, lost };
        if !lost.cluster {
            // Compact now, so that no new delta is appended after one torn by a crash.
            files.save_cluster_state(&desired)?;
        }
        Ok((files, desired))
    }

    pub fn unreadable_files(&self) -> UnreadableStateFiles {
        self.lost
    }

    /// Records that the engine has resent its whole network state, so that an unreadable file for it may be
    /// overwritten.
    pub fn mark_local_state_recovered(&mut self) {
        self.lost.local = false;
    }

    /// Writes all desired state except the swarm's. Does nothing if the existing file was unreadable and the engine has
    /// not resent its state yet.
    ///
    /// # Errors
    /// The write failed.
    pub fn save_local_state(&self, desired: &DesiredState) -> io::Result<()> {
        if self.lost.local {
            return Ok(());
        }
        replace_file_atomically(&self.local, &codec::encode(desired))
    }

    /// Writes the swarm's network state, replacing its file even if that was unreadable.
    ///
    /// # Errors
    /// The write failed.
    pub fn save_cluster_state(&mut self, desired: &DesiredState) -> io::Result<()> {
        let bytes = codec::encode(&desired.cluster);
        replace_file_atomically(&self.cluster, &bytes)?;
        self.lost.cluster = false;
        self.cluster_bytes = bytes.len() as u64;
        self.changes_bytes = 0;
        match fs::remove_file(&self.changes) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Appends a cluster delta, already applied to `desired`, to the journal.
    ///
    /// # Errors
    /// The write failed.
    pub fn append_delta_to_journal(&mut self, change: &ClusterNetDelta, desired: &DesiredState) -> io::Result<()> {
        if self.changes_bytes > self.cluster_bytes.max(CHANGES_BYTES_MIN) {
            return self.save_cluster_state(desired);
        }
        let body = codec::encode(change);
        let length = u32::try_from(body.len()).map_err(|_| io::ErrorKind::InvalidInput)?;
        let mut file = File::options().create(true).append(true).open(&self.changes)?;
        file.write_all(&[&length.to_le_bytes()[..], &body].concat())?;
        file.sync_data()?;
        self.changes_bytes += (LENGTH_BYTES + body.len()) as u64;
        Ok(())
    }
}

/// Decodes the journal of network state deltas, ignoring a last entry that was only partly written. Returns `None` if a
/// complete entry is malformed.
fn decode_journal(mut bytes: &[u8]) -> Option<Vec<ClusterNetDelta>> {
    let mut changes = Vec::new();
    while let Some((length, rest)) = bytes.split_first_chunk::<LENGTH_BYTES>() {
        let length = u32::from_le_bytes(*length) as usize;
        let Some((body, rest)) = rest.split_at_checked(length) else { break };
        changes.push(codec::decode(body).ok()?);
        bytes = rest;
    }
    Some(changes)
}

fn read_file_if_exists(path: &Path) -> io::Result<Option<Vec<u8>>> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

enum StateFileContent<T> {
    Absent,
    Malformed,
    Read(T),
}

fn read_state_file<T: serde::de::DeserializeOwned>(path: &Path) -> io::Result<StateFileContent<T>> {
    let Some(bytes) = read_file_if_exists(path)? else { return Ok(StateFileContent::Absent) };
    let decoded = codec::decode(&bytes)
        .inspect_err(|error| tracing::warn!(path = %path.display(), %error, "a state file is malformed"));
    Ok(decoded.map_or(StateFileContent::Malformed, StateFileContent::Read))
}

/// Replaces a file atomically.
fn replace_file_atomically(path: &Path, bytes: &[u8]) -> io::Result<()> {
    AtomicFile::new(path).mode(0o666).write(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(generation: u64, last: u8) -> ClusterNetState {
        let node_addresses = [[10, 0, 0, last].into()].into();
        ClusterNetState { generation, node_addresses, ..ClusterNetState::default() }
    }

    #[test]
    fn changes_are_read_behind_the_state_and_a_torn_one_is_left_out() {
        let directory = std::env::temp_dir().join(format!("skep-netd-files-{}", std::process::id()));
        fs::create_dir_all(&directory).unwrap();
        let path = directory.join("netd.state");
        let (mut files, mut desired) = StateFiles::open(&path).unwrap();
        desired.cluster = state(1, 1);
        files.save_cluster_state(&desired).unwrap();
        for generation in 2..=4 {
            let next = state(generation, u8::try_from(generation).unwrap());
            let change = ClusterNetDelta::between(&desired.cluster, &next);
            desired.cluster.apply_delta(&change).unwrap();
            files.append_delta_to_journal(&change, &desired).unwrap();
        }
        assert_eq!(StateFiles::open(&path).unwrap().1.cluster, state(4, 4));
        // As the process that was killed had it.
        let change = ClusterNetDelta::between(&state(4, 4), &state(5, 5));
        files.append_delta_to_journal(&change, &desired).unwrap();
        let mut bytes = fs::read(&files.changes).unwrap();
        bytes.extend_from_slice(&[9, 0, 0, 0, 1, 2]);
        fs::write(&files.changes, bytes).unwrap();
        assert_eq!(StateFiles::open(&path).unwrap().1.cluster, state(5, 5));
        assert!(!files.changes.exists(), "the rest would never be read again");
        fs::remove_dir_all(directory).unwrap();
    }
}
