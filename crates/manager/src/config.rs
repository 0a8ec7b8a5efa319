//! A manager's settings.

use ipnet::IpNet;
use skep_identity::{CertStore, DataKeyStore};
use skep_model::cluster::ClusterSpec;
use skep_model::node::{Availability, NodeDescription};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

const DATA_KEY_FILE: &str = "data.key";

/// A manager's state directory and network addresses.
#[derive(Debug, Clone)]
pub struct ManagerConfig {
    /// Holds `certificates/` (see [`skep_identity::CertStore`]) and `raft/`; mode 0700.
    pub state_dir: PathBuf,
    /// Where to listen for nodes; port 0 takes a free one.
    pub listen_addr: SocketAddr,
    /// The `host:port` at which other nodes reach this manager. If it is empty or has port 0, the listening address is
    /// used.
    pub advertise_addr: String,
    /// Provides the key that encrypts the contents of `state_dir`; see [`ManagerConfig::data_key_store_for_dir`].
    pub vault: DataKeyStore,
}

impl ManagerConfig {
    /// Returns the directory with this node's certificates.
    pub fn certificates_dir(&self) -> PathBuf {
        self.state_dir.join("certificates")
    }

    /// Creates the handle to the key that encrypts the files in `state_dir`. A process should create only one, because
    /// each handle has to be given the swarm's unlock key separately.
    pub fn data_key_store_for_dir(state_dir: &Path) -> DataKeyStore {
        DataKeyStore::new(raft_dir(state_dir).join(DATA_KEY_FILE))
    }

    /// Returns this node's certificate store, which encrypts a manager's private key while autolock is on.
    pub fn cert_store(&self) -> CertStore {
        CertStore::with_key_encryption(self.certificates_dir(), self.vault.clone())
    }

    pub(crate) fn raft_dir(&self) -> PathBuf {
        raft_dir(&self.state_dir)
    }
}

pub(crate) fn raft_dir(state_dir: &Path) -> PathBuf {
    state_dir.join("raft")
}

/// The settings of a new swarm.
#[derive(Debug, Clone)]
pub struct SwarmInitOptions {
    pub spec: ClusterSpec,
    /// Address pools from which overlay subnets are allocated. Empty means 10.0.0.0/8.
    pub default_address_pools: Vec<IpNet>,
    /// Prefix length of each overlay subnet; 0 is the default, 24.
    pub subnet_size: u8,
    /// UDP port of VXLAN; 0 is the default, 4789.
    pub data_path_port: u16,
    /// Host address to which other nodes send overlay network traffic for this node. Empty means the advertised host.
    pub data_path_address: String,
    pub availability: Availability,
    /// This node's description, as its agent will report it.
    pub description: NodeDescription,
}

impl Default for SwarmInitOptions {
    fn default() -> Self {
        Self {
            spec: ClusterSpec::default(),
            default_address_pools: Vec::new(),
            subnet_size: 0,
            data_path_port: 0,
            data_path_address: String::new(),
            availability: Availability::Active,
            description: NodeDescription::default(),
        }
    }
}

/// `host` of `host:port`, without the brackets of an IPv6 address.
pub(crate) fn host_without_port(address: &str) -> String {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_has_neither_port_nor_brackets() {
        assert_eq!(
            (host_without_port("[fd00::1]:2377"), host_without_port("node1:1")),
            ("fd00::1".into(), "node1".into())
        );
    }
}
