//! The link's last state on disk, with which it returns after a reboot without a leader.

use super::keys;
use skep_model::node_link::LinkState;
use skep_os::AtomicFile;
use skep_proto::codec;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

const FILE: &str = "link-state";

/// Returns `None` without a usable file. The link then waits for the leader.
pub(crate) fn load(directory: &Path) -> Option<Arc<LinkState>> {
    read(directory).filter(|state| keys::was_made_on_this_machine(directory, &state.own.key))
}

/// Returns the last link if encryption was required. It stays in force under a leader that knows of no link.
pub fn load_if_required(directory: &Path) -> Option<Arc<LinkState>> {
    read(directory).filter(|state| state.is_required)
}

fn read(directory: &Path) -> Option<Arc<LinkState>> {
    let path = directory.join(FILE);
    match std::fs::read(&path).and_then(|bytes| codec::decode(&bytes).map_err(std::io::Error::other)) {
        Ok(state) => Some(state),
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        Err(error) => {
            let path = path.display();
            tracing::error!(%error, %path, "cannot read the link's state; encryption needs a leader of 0.5 or newer");
            None
        }
    }
}

pub(super) fn save(directory: &Path, state: Option<&LinkState>) {
    let path = directory.join(FILE);
    let saved = match state {
        Some(state) => AtomicFile::new(&path).mode(0o600).write(&codec::encode(state)),
        None => std::fs::remove_file(&path),
    };
    // A node in no swarm has no such directory.
    if let Some(error) = saved.err().filter(|error| error.kind() != ErrorKind::NotFound) {
        tracing::warn!(%error, "cannot save the state of the link; after a reboot it may need a leader");
    }
}
