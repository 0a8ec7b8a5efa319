//! The settings with which this node takes part in its swarm, in `<data root>/swarm/node.json`. Written before a
//! swarm is made or joined; without a certificate beside it, it says nothing.

use serde::{Deserialize, Serialize};
use skep_model::{Error, Result};
use skep_os::AtomicFile;
use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

const FILE: &str = "node.json";
/// Folder beside it, with the node's identity.
pub(crate) const CERTIFICATES: &str = "certificates";

/// How this node takes part.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SwarmSettings {
    /// Where a manager here listens.
    pub(crate) listen_addr: SocketAddr,
    /// `host:port` told to others; empty on a worker that was not told one.
    #[serde(default)]
    pub(crate) advertise_addr: String,
    /// Host part of the data path's address.
    #[serde(default)]
    pub(crate) data_path_addr: String,
    /// The user's flags when the node joined: an address, an interface, or nothing. They are resolved again when this
    /// machine has another address.
    #[serde(default)]
    pub(crate) named: Named,
    /// Managers to look for first.
    #[serde(default)]
    pub(crate) managers: Vec<String>,
    /// The advertised address before the last move: workers may still look for this node's manager there.
    #[serde(default)]
    pub(crate) moved_from: Option<String>,
    /// Leaving was begun and must be finished.
    #[serde(default)]
    pub(crate) leaving: bool,
}

impl SwarmSettings {
    /// Sets the advertised address, and remembers the one before.
    pub(crate) fn advertise(&mut self, address: String) {
        if address != self.advertise_addr {
            self.moved_from = Some(std::mem::replace(&mut self.advertise_addr, address));
        }
    }
}

/// The flags `--advertise-addr` and `--data-path-addr`. `None` is not known: the node joined before this was kept.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct Named {
    #[serde(default)]
    pub(crate) advertise: Option<String>,
    #[serde(default)]
    pub(crate) data_path: Option<String>,
}

/// The swarm directory of a node.
#[derive(Debug, Clone)]
pub(crate) struct SwarmDirectory {
    directory: PathBuf,
}

impl SwarmDirectory {
    pub(crate) fn new(directory: PathBuf) -> Self {
        // What a crash left of one that was cleared. The next clearing tries again.
        let _ = fs::remove_dir_all(dying(&directory));
        Self { directory }
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    /// `None`: this node never was in a swarm.
    pub(crate) fn load(&self) -> Result<Option<SwarmSettings>> {
        let path = self.directory.join(FILE);
        match fs::read(&path) {
            Ok(bytes) => {
                let parsed = serde_json::from_slice(&bytes);
                parsed.map(Some).map_err(|error| damaged(&path, &error))
            }
            Err(e) if e.kind() == std::io::ErrorKind::NotFound && !self.directory.join(CERTIFICATES).exists() => {
                Ok(None)
            }
            Err(e) => Err(damaged(&path, &e)),
        }
    }

    /// Durable when it returns.
    pub(crate) fn save(&self, settings: &SwarmSettings) -> Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)?;
        let text = serde_json::to_vec_pretty(settings).map_err(|e| Error::internal(e.to_string()))?;
        Ok(AtomicFile::new(&self.directory.join(FILE)).mode(0o666).write(&text)?)
    }

    /// Forgets the swarm with everything that belongs to it.
    pub(crate) fn clear(&self) -> Result<()> {
        let (present, dying) = (&self.directory, dying(&self.directory));
        // Whole or not at all: a part of it would look damaged.
        for step in [fs::remove_dir_all(&dying), fs::rename(present, &dying), fs::remove_dir_all(&dying)] {
            match step {
                Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
                    return Err(Error::from(e).context(present.display()));
                }
                _ => {}
            }
        }
        Ok(())
    }
}

/// Returns the name that the folder has while it is removed.
fn dying(directory: &Path) -> PathBuf {
    directory.with_extension("removing")
}

/// Builds the error for an unreadable file of the swarm's folder, with the remedy.
pub(crate) fn damaged(path: &Path, reason: &dyn std::fmt::Display) -> Error {
    Error::internal(format!(
        "{} cannot be read ({reason}): put it back from a backup, or leave the swarm with \"skep swarm leave --force\" and \
         join again",
        path.display()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_membership_is_remembered_until_cleared() {
        let directory = std::env::temp_dir().join(format!("skep-membership-{}", std::process::id()));
        let store = SwarmDirectory::new(directory.join("swarm"));
        assert_eq!(store.load().unwrap(), None);
        let settings = SwarmSettings {
            listen_addr: "0.0.0.0:2377".parse().unwrap(),
            advertise_addr: "10.0.0.1:2377".into(),
            data_path_addr: String::new(),
            named: Named { advertise: Some("eth0".into()), data_path: None },
            managers: vec!["10.0.0.2:2377".into()],
            moved_from: None,
            leaving: false,
        };
        store.save(&settings).unwrap();
        assert_eq!(store.load().unwrap(), Some(settings));
        store.clear().unwrap();
        store.clear().unwrap();
        assert_eq!(store.load().unwrap(), None);
        fs::remove_dir_all(directory).unwrap();
    }
}
