//! The node's private keys for the link. The daemon writes the file, and netd reads it.
//!
//! A new key is first announced to the managers. netd uses it once the assignments name it, which is when the peers
//! learn of it too. Under autolock the file is a symbolic link into the exec root, so a reboot loses the keys.

use crate::client::NetdClient;
use crate::kernel::uplink::uplink_addresses;
use crate::wireguard::PrivateKey;
use boringtun::x25519;
use serde::{Deserialize, Serialize};
use skep_model::node_link::{LinkState, PublicKey};
use skep_os::AtomicFile;
use skep_proto::codec;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::{Mutex, watch};

const FILE: &str = "link-keys";

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct KeyFile {
    /// The newest is last.
    keys: Vec<(PublicKey, PrivateKey)>,
    /// The last request for a rotation that this node has seen.
    rotation: Option<String>,
    /// The host's address when the newest key was made. A server made from a snapshot has another, and must not draw
    /// the original's traffic with its key.
    address: Option<IpAddr>,
    is_in_memory: bool,
}

impl KeyFile {
    fn read(directory: &Path) -> io::Result<Self> {
        // The decoder's error could quote a key.
        codec::decode(&std::fs::read(directory.join(FILE))?).map_err(|_| io::ErrorKind::InvalidData.into())
    }

    fn write(&self, on_disk: &Path, in_memory: &Path) -> io::Result<()> {
        AtomicFile::new(if self.is_in_memory { in_memory } else { on_disk }).mode(0o600).write(&codec::encode(self))?;
        if !self.is_in_memory {
            return Ok(());
        }
        let new_link = on_disk.with_extension("new");
        if new_link.is_symlink() {
            std::fs::remove_file(&new_link)?;
        }
        std::os::unix::fs::symlink(in_memory, &new_link)?;
        std::fs::rename(new_link, on_disk)
    }

    fn newest(&self) -> Option<PublicKey> {
        self.keys.last().map(|(public, _)| *public)
    }

    fn add_key(&mut self) {
        let private: PrivateKey = rand::random();
        self.keys.push((x25519::PublicKey::from(&x25519::StaticSecret::from(private)).to_bytes(), private));
        self.address = host_address();
    }
}

fn host_address() -> Option<IpAddr> {
    uplink_addresses().first().map(|first| first.address)
}

/// The daemon's handle of the keys.
pub struct LinkKeys {
    directory: PathBuf,
    in_memory: PathBuf,
    file: Mutex<KeyFile>,
    announced: watch::Sender<Vec<u8>>,
}

impl LinkKeys {
    /// Reads the keys in the swarm's `directory`, and makes one if this machine has none.
    pub async fn open(directory: &Path, netd: &NetdClient) -> Arc<Self> {
        let in_memory = netd.socket_path().with_file_name(FILE);
        let file = KeyFile::read(directory).unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(%error, "cannot read the key of the link to other nodes; making a new one");
            }
            KeyFile { is_in_memory: directory.join(FILE).is_symlink(), ..KeyFile::default() }
        });
        let announced = watch::Sender::new(file.newest().map(Vec::from).unwrap_or_default());
        let needs_key = file.keys.is_empty() || host_address().is_some_and(|address| Some(address) != file.address);
        let keys = Arc::new(Self { directory: directory.to_owned(), in_memory, file: Mutex::new(file), announced });
        if needs_key {
            keys.edit(KeyFile::add_key).await;
        }
        keys
    }

    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns the public key to announce, which is empty if none could be saved.
    pub fn watch_public_key(&self) -> watch::Receiver<Vec<u8>> {
        self.announced.subscribe()
    }

    /// Makes a new key if `link` asks for one, and deletes those that it has replaced.
    pub async fn follow(&self, link: &LinkState) {
        self.edit(|file| {
            file.is_in_memory = link.keeps_key_in_memory;
            let newest = file.newest();
            file.keys.retain(|(public, _)| *public == link.own.key || Some(*public) == newest);
            let seen = file.rotation.replace(link.key_rotation.clone());
            if !link.key_rotation.is_empty() && seen.is_some_and(|seen| seen != link.key_rotation) {
                file.add_key();
            }
        })
        .await;
    }

    async fn edit(&self, change: impl FnOnce(&mut KeyFile)) {
        let mut file = self.file.lock().await;
        let mut changed = file.clone();
        change(&mut changed);
        if changed == *file {
            return;
        }
        let on_disk = self.directory.join(FILE);
        let in_memory = self.in_memory.clone();
        let written = tokio::task::spawn_blocking(move || changed.write(&on_disk, &in_memory).map(|()| changed)).await;
        match written.unwrap_or_else(|error| Err(error.into())) {
            Ok(changed) => *file = changed,
            Err(error) => return tracing::error!(%error, "cannot save the key of the link to other nodes"),
        }
        self.announced.send_replace(file.newest().map(Vec::from).unwrap_or_default());
    }
}

pub(super) fn read_private_key(directory: &Path, wanted: &PublicKey) -> io::Result<PrivateKey> {
    let found = KeyFile::read(directory)?.keys.into_iter().find(|(public, _)| public == wanted);
    found.map(|(_, private)| private).ok_or_else(|| io::Error::other("the managers name a key that this node lacks"))
}

pub(super) fn was_made_on_this_machine(directory: &Path, key: &PublicKey) -> bool {
    KeyFile::read(directory).is_ok_and(|file| file.newest() == Some(*key) && file.address == host_address())
}
