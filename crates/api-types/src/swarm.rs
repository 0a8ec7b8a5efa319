//! The swarm's settings, join tokens and trust root.

use crate::mount::Driver;
use crate::object_metadata::{HasSpec, swarm_object};
use crate::{RedactedString, is_default, wire};
use std::collections::BTreeMap;

swarm_object! {
    /// Response of `GET /swarm`. The same object, without the join tokens, appears as `.Swarm.Cluster` in the response
    /// of `GET /info`.
    pub ClusterInfo {
        spec: SwarmSpec,
        #[serde(rename = "TLSInfo")]
        tls_info: TlsInfo,
        root_rotation_in_progress: bool,
        default_addr_pool: Option<Vec<String>>,
        subnet_size: u8,
        data_path_port: u16,
        #[serde(skip_serializing_if = "is_default")]
        join_tokens: Option<JoinTokens>,
    }
}

impl HasSpec for ClusterInfo {
    type Spec = SwarmSpec;

    fn spec(&self) -> &Self::Spec {
        &self.spec
    }
}

wire! {
    pub JoinTokens {
        worker: String,
        manager: String,
    }
}

wire! {
    /// A node's trust root and certificate issuer. The issuer fields are base64-encoded DER.
    pub TlsInfo {
        #[serde(skip_serializing_if = "is_default")]
        trust_root: String,
        #[serde(skip_serializing_if = "is_default")]
        cert_issuer_subject: String,
        #[serde(skip_serializing_if = "is_default")]
        cert_issuer_public_key: String,
    }
}

wire! {
    pub SwarmSpec {
        #[serde(skip_serializing_if = "is_default")]
        name: String,
        labels: Option<BTreeMap<String, String>>,
        orchestration: Orchestration,
        raft: RaftSettings,
        dispatcher: Dispatcher,
        #[serde(rename = "CAConfig")]
        ca_config: CaConfig,
        task_defaults: TaskDefaults,
        encryption_config: EncryptionConfig,
    }
}

wire! {
    pub Orchestration {
        #[serde(skip_serializing_if = "is_default")]
        task_history_retention_limit: Option<i64>,
    }
}

wire! {
    pub RaftSettings {
        #[serde(skip_serializing_if = "is_default")]
        snapshot_interval: u64,
        #[serde(skip_serializing_if = "is_default")]
        keep_old_snapshots: Option<u64>,
        #[serde(skip_serializing_if = "is_default")]
        log_entries_for_slow_followers: u64,
        election_tick: u32,
        heartbeat_tick: u32,
    }
}

wire! {
    pub Dispatcher {
        #[serde(skip_serializing_if = "is_default")]
        heartbeat_period: i64,
    }
}

wire! {
    pub CaConfig {
        #[serde(skip_serializing_if = "is_default")]
        node_cert_expiry: i64,
        #[serde(rename = "ExternalCAs", skip_serializing_if = "is_default")]
        external_cas: Vec<ExternalCa>,
        #[serde(rename = "SigningCACert", skip_serializing_if = "is_default")]
        signing_ca_cert: String,
        /// Only requests have the key. A response must leave it empty.
        #[serde(rename = "SigningCAKey", skip_serializing_if = "is_default")]
        signing_ca_key: RedactedString,
        #[serde(skip_serializing_if = "is_default")]
        force_rotate: u64,
    }
}

wire! {
    pub ExternalCa {
        protocol: String,
        #[serde(rename = "URL")]
        url: String,
        #[serde(skip_serializing_if = "is_default")]
        options: BTreeMap<String, String>,
        #[serde(rename = "CACert")]
        ca_cert: String,
    }
}

wire! {
    pub TaskDefaults {
        #[serde(skip_serializing_if = "is_default")]
        log_driver: Option<Driver>,
    }
}

wire! {
    pub EncryptionConfig {
        auto_lock_managers: bool,
    }
}

wire! {
    /// Response of `GET /swarm/unlockkey`.
    pub UnlockKey {
        unlock_key: RedactedString,
    }
}

wire! {
    /// Request of `POST /swarm/init`.
    pub InitRequest {
        listen_addr: String,
        advertise_addr: String,
        data_path_addr: String,
        data_path_port: u32,
        force_new_cluster: bool,
        spec: SwarmSpec,
        auto_lock_managers: bool,
        availability: String,
        default_addr_pool: Vec<String>,
        subnet_size: u32,
    }
}

wire! {
    /// Request of `POST /swarm/join`.
    pub JoinRequest {
        listen_addr: String,
        advertise_addr: String,
        data_path_addr: String,
        remote_addrs: Vec<String>,
        join_token: RedactedString,
        availability: String,
    }
}

wire! {
    /// Request of `POST /swarm/address`.
    pub AddressRequest {
        advertise_addr: String,
        data_path_addr: String,
        manager_addr: String,
    }
}
