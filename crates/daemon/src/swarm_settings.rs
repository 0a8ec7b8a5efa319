//! This node's swarm settings, stored in `<data root>/swarm/node.json`. The file is written before a swarm is created
//! or joined, so the node counts as a member only once it also has a certificate.

use serde::{Deserialize, Serialize};
use skep_model::{Error, Result};
use skep_os::AtomicFile;
use std::fs;
use std::net::{Ipv6Addr, SocketAddr};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

const FILE: &str = "node.json";
/// The directory next to the settings file that holds the node's identity.
pub(crate) const CERTIFICATES: &str = "certificates";

/// The addresses and membership state that this node persists for its swarm.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SwarmSettings {
    /// The listen address of this node's manager.
    pub(crate) listen_addr: SocketAddr,
    /// The `host:port` advertised to other nodes. Empty on a worker that was given none.
    #[serde(default)]
    pub(crate) advertise_addr: String,
    /// The IP address used for data path traffic.
    #[serde(default)]
    pub(crate) data_path_addr: String,
    /// The `--advertise-addr` and `--data-path-addr` values that the user gave when the node joined. Each is an IP
    /// address, an interface name or empty. They are resolved again when the host's address changes.
    #[serde(default)]
    pub(crate) named: AdvertiseAndDataPathFlags,
    /// Addresses of the managers to contact first.
    #[serde(default)]
    pub(crate) managers: Vec<String>,
    /// The address that this node advertised before its last address change. Worker nodes could still be trying to
    /// reach this node's manager at that address.
    #[serde(default)]
    pub(crate) moved_from: Option<String>,
    /// Whether the node has started to leave the swarm and must finish doing so.
    #[serde(default)]
    pub(crate) leaving: bool,
}

impl SwarmSettings {
    /// Returns the address to listen on. If this node advertises an IPv6 address, the wildcard `0.0.0.0` is replaced by
    /// `[::]`, because clients send `0.0.0.0` whenever the user gives no listen address.
    pub(crate) fn bind_address(&self) -> SocketAddr {
        let advertises_ipv6 = matches!(self.advertise_addr.parse(), Ok(SocketAddr::V6(_)));
        if advertises_ipv6 && self.listen_addr.ip().is_unspecified() {
            return (Ipv6Addr::UNSPECIFIED, self.listen_addr.port()).into();
        }
        self.listen_addr
    }

    /// Sets the advertised address and remembers the previous one.
    pub(crate) fn set_advertise_address(&mut self, address: String) {
        if address != self.advertise_addr {
            self.moved_from = Some(std::mem::replace(&mut self.advertise_addr, address));
        }
    }
}

/// The `--advertise-addr` and `--data-path-addr` values as the user gave them. A field is `None` if the node joined
/// with an older skep version that did not store them.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct AdvertiseAndDataPathFlags {
    #[serde(default)]
    pub(crate) advertise: Option<String>,
    #[serde(default)]
    pub(crate) data_path: Option<String>,
}

/// The directory that holds a node's swarm state.
#[derive(Debug, Clone)]
pub(crate) struct SwarmDirectory {
    directory: PathBuf,
}

impl SwarmDirectory {
    pub(crate) fn new(directory: PathBuf) -> Self {
        // Remove what a crash during `clear` left behind. If this fails, the next `clear` tries again.
        let _ = fs::remove_dir_all(temp_path_for_removal(&directory));
        Self { directory }
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Loads the settings. Returns `None` if this node is not in a swarm.
    pub(crate) fn load_settings(&self) -> Result<Option<SwarmSettings>> {
        let path = self.directory.join(FILE);
        match fs::read(&path) {
            Ok(bytes) => {
                let parsed = serde_json::from_slice(&bytes);
                parsed.map(Some).map_err(|error| unreadable_file_error(&path, &error))
            }
            Err(e) if e.kind() == std::io::ErrorKind::NotFound && !self.directory.join(CERTIFICATES).exists() => {
                Ok(None)
            }
            Err(e) => Err(unreadable_file_error(&path, &e)),
        }
    }

    /// Writes the settings atomically and durably.
    pub(crate) fn save_settings(&self, settings: &SwarmSettings) -> Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)?;
        // Versions before 0.4 listen on exactly the stored address, and must be reachable after a downgrade.
        let settings = SwarmSettings { listen_addr: settings.bind_address(), ..settings.clone() };
        let text = serde_json::to_vec_pretty(&settings).map_err(|e| Error::internal(e.to_string()))?;
        Ok(AtomicFile::new(&self.directory.join(FILE)).mode(0o666).write(&text)?)
    }

    /// Deletes the swarm directory with all its contents.
    pub(crate) fn clear(&self) -> Result<()> {
        let present = &self.directory;
        let removal_path = temp_path_for_removal(&self.directory);
        // Rename first to make the removal atomic. A partly deleted directory would look corrupt.
        for step in
            [fs::remove_dir_all(&removal_path), fs::rename(present, &removal_path), fs::remove_dir_all(&removal_path)]
        {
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

/// Returns the temporary path that the swarm directory has while it is being removed.
fn temp_path_for_removal(directory: &Path) -> PathBuf {
    directory.with_extension("removing")
}

/// Builds the error for an unreadable file in the swarm directory, including the remedy.
pub(crate) fn unreadable_file_error(path: &Path, reason: &dyn std::fmt::Display) -> Error {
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
        assert_eq!(store.load_settings().unwrap(), None);
        let settings = SwarmSettings {
            listen_addr: "0.0.0.0:2377".parse().unwrap(),
            advertise_addr: "10.0.0.1:2377".into(),
            data_path_addr: String::new(),
            named: AdvertiseAndDataPathFlags { advertise: Some("eth0".into()), data_path: None },
            managers: vec!["10.0.0.2:2377".into()],
            moved_from: None,
            leaving: false,
        };
        store.save_settings(&settings).unwrap();
        assert_eq!(store.load_settings().unwrap(), Some(settings.clone()));
        store.save_settings(&SwarmSettings { advertise_addr: "[fd00::1]:2377".into(), ..settings }).unwrap();
        assert_eq!(store.load_settings().unwrap().unwrap().listen_addr.to_string(), "[::]:2377");
        store.clear().unwrap();
        store.clear().unwrap();
        assert_eq!(store.load_settings().unwrap(), None);
        fs::remove_dir_all(directory).unwrap();
    }
}
