//! The cluster object with the swarm's settings, and the metadata common to all stored objects.

mod disk_restore;

pub use disk_restore::{DiskRestore, UnknownCopy};

use crate::backup_status::SwarmBackupStatus;
use crate::bind_mounts::BindMountHomes;
use crate::feature_level::FeatureLevel;
use crate::id::{ClusterId, NodeId};
use crate::node_link::Encryption;
use crate::stored::{Stored, UnknownFields};
use crate::time::Timestamp;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// Version and timestamps of a stored object.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct ObjectMeta {
    /// Raft index of the last change. An update must supply this version.
    pub version: u64,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
    /// The stack whose identities may use the object. Empty means that only administrators may. A change of the
    /// object's labels does not change it.
    #[stored(sparse)]
    pub owner: String,
    pub unknown: UnknownFields,
}

/// Settings of the swarm, changed by `swarm update`.
#[derive(Debug, Clone, PartialEq, Stored)]
pub struct ClusterSpec {
    /// The swarm's name, which is always `default`.
    pub name: String,
    pub labels: BTreeMap<String, String>,
    /// Number of tasks that are kept in the task history of each replica. A negative value keeps all.
    pub task_history_retention_limit: i64,
    pub heartbeat_period: Duration,
    pub node_cert_expiry: Duration,
    /// Log entries between snapshots.
    pub snapshot_interval: u64,
    pub keep_old_snapshots: u64,
    pub log_entries_for_slow_followers: u64,
    pub election_tick: u32,
    pub heartbeat_tick: u32,
    pub auto_lock_managers: bool,
    /// Counter incremented by `swarm ca --rotate` to force a root rotation.
    pub ca_force_rotate: u64,
    /// External CAs that sign certificates instead of the managers, in the order they are tried.
    pub external_cas: Vec<ExternalCa>,
    /// The root CA certificate that the user supplied. Its private key, if any, is stored only in [`RootCa`].
    pub signing_ca_cert: String,
    /// PEM key for `signing_ca_cert`. Present only in requests; never stored in the spec.
    #[stored(skip)]
    pub signing_ca_key: SecretBytes,
    pub unknown: UnknownFields,
}

impl Default for ClusterSpec {
    fn default() -> Self {
        Self {
            name: "default".into(),
            labels: BTreeMap::new(),
            task_history_retention_limit: 5,
            heartbeat_period: Duration::from_secs(5),
            node_cert_expiry: Duration::from_secs(90 * 24 * 3600),
            snapshot_interval: 10_000,
            keep_old_snapshots: 0,
            log_entries_for_slow_followers: 500,
            election_tick: 10,
            heartbeat_tick: 1,
            auto_lock_managers: false,
            ca_force_rotate: 0,
            external_cas: Vec::new(),
            signing_ca_cert: String::new(),
            signing_ca_key: SecretBytes::default(),
            unknown: UnknownFields::NONE,
        }
    }
}

/// An external CA that signs node certificates using the CFSSL protocol.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct ExternalCa {
    /// URL of the CA's `sign` endpoint: `https://host[:port]/path`.
    pub url: String,
    /// User-supplied options, stored and displayed unchanged.
    pub options: BTreeMap<String, String>,
    /// The PEM root certificate this CA signs for. Empty means the swarm's current root.
    pub ca_cert: String,
    pub unknown: UnknownFields,
}

/// The root certificate and the tokens that let nodes join.
#[derive(Clone, PartialEq, Eq, Default, Stored)]
pub struct RootCa {
    pub cert_pem: String,
    /// The root's PKCS#8 private key, held only by managers. Empty when only external CAs sign.
    pub key_pem: String,
    pub worker_token: String,
    pub manager_token: String,
    /// Digest of `cert_pem`, as embedded in join tokens. Empty in stores written by older versions.
    pub digest: String,
    /// The new root, while a rotation is in progress.
    pub rotation: Option<RootRotation>,
    /// The last value of `ClusterSpec::ca_force_rotate` that was acted on.
    pub last_forced_rotation: u64,
    pub unknown: UnknownFields,
}

impl RootCa {
    /// Returns the digest of the root that currently signs certificates.
    pub fn signing_cert_digest(&self) -> &str {
        self.rotation.as_ref().map_or(&self.digest, |rotation| &rotation.digest)
    }

    /// Returns the root certificate that currently signs certificates.
    pub fn signing_cert_pem(&self) -> &str {
        self.rotation.as_ref().map_or(&self.cert_pem, |rotation| &rotation.cert_pem)
    }

    /// Returns the key of the current signing root. Empty when only external CAs sign.
    pub fn signing_key_pem(&self) -> &str {
        self.rotation.as_ref().map_or(&self.key_pem, |rotation| &rotation.key_pem)
    }

    /// Returns the roots that nodes trust: the present one, and during a rotation its successor.
    pub fn trusted_roots_pem(&self) -> String {
        match &self.rotation {
            Some(rotation) => format!("{}\n{}", self.cert_pem.trim_end(), rotation.cert_pem),
            None => self.cert_pem.clone(),
        }
    }

    /// Removes the private keys, which only managers may see.
    pub fn without_private_keys(mut self) -> Self {
        self.key_pem.clear();
        if let Some(rotation) = &mut self.rotation {
            rotation.key_pem.clear();
        }
        self
    }
}

impl std::fmt::Debug for RootCa {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RootCa { .. }")
    }
}

/// A root certificate that is being rotated in. It already signs new certificates; nodes that trust only the old root
/// verify them through `cross_signed_pem`.
#[derive(Clone, PartialEq, Eq, Default, Stored)]
pub struct RootRotation {
    pub cert_pem: String,
    pub key_pem: String,
    pub digest: String,
    /// A certificate for the new root CA's name and public key, signed by the current root CA.
    pub cross_signed_pem: String,
    pub unknown: UnknownFields,
}

impl std::fmt::Debug for RootRotation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RootRotation").field("digest", &self.digest).finish_non_exhaustive()
    }
}

/// Secret bytes that are redacted from `Debug` output.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SecretBytes(pub Vec<u8>);

impl Stored for SecretBytes {}

impl std::fmt::Debug for SecretBytes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SecretBytes { .. }")
    }
}

/// A random secret from which the encryption keys of overlay networks are derived.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct OverlayKey {
    pub made_at: Timestamp,
    pub key: SecretBytes,
    pub unknown: UnknownFields,
}

/// The swarm's singleton cluster object.
#[derive(Debug, Clone, PartialEq, Default, Stored)]
pub struct Cluster {
    pub id: ClusterId,
    pub meta: ObjectMeta,
    pub spec: ClusterSpec,
    pub root_ca: RootCa,
    pub default_address_pools: Vec<IpNet>,
    /// Prefix length of each overlay subnet.
    pub subnet_size: u8,
    /// UDP port of VXLAN.
    pub data_path_port: u16,
    /// Key that unlocks managers after a restart. Empty if autolock is off.
    pub unlock_key: SecretBytes,
    /// Counts the changes of `unlock_key`.
    pub unlock_key_version: u64,
    /// Overlay key seeds, oldest first. Empty while no overlay is encrypted.
    pub overlay_keys: Vec<OverlayKey>,
    /// The nodes that were removed from the swarm and must be refused. Each stays listed until all its certificates
    /// have expired.
    pub removed_nodes: BTreeMap<NodeId, Timestamp>,
    #[stored(sparse)]
    pub disk_restore: Option<DiskRestore>,
    /// The addresses at which a manager with an older state of this swarm may come back, each with the time since when.
    #[stored(sparse)]
    pub former_managers: BTreeMap<String, Timestamp>,
    /// The oldest `major.minor` version of skep that supports every feature this swarm has ever used. A manager with an
    /// older version could not read the Raft log.
    #[stored(sparse)]
    pub level_in_use: FeatureLevel,
    #[stored(sparse)]
    pub backups: SwarmBackupStatus,
    /// By service name. They are not part of the service, because a stack that is removed and deployed again must find
    /// its directories.
    #[stored(sparse)]
    pub bind_mount_homes: BTreeMap<String, BindMountHomes>,
    /// Kept outside the spec, so that a client that replaces the labels does not turn it off.
    #[stored(sparse)]
    pub encryption: Encryption,
    pub unknown: UnknownFields,
}
