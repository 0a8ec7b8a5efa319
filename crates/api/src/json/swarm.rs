//! API types for swarm init, join, settings and tokens, and the metadata that all swarm objects share.

use super::{
    FromModel, IntoModel, RedactedString, duration_from_nanos, duration_to_nanos, unsupported_field_error, wire,
    wrapper,
};
use crate::backend::{SwarmInitRequest, SwarmJoinRequest};
use skep_api_types::mount::Driver;
use skep_api_types::object_metadata::{Meta, Version};
use skep_api_types::swarm::{
    self as shared, CaConfig, Dispatcher, EncryptionConfig, ExternalCa, JoinTokens, Orchestration, RaftSettings,
    TaskDefaults, TlsInfo,
};
use skep_model::cluster::{Cluster, ClusterSpec, ExternalCa as ModelExternalCa, ObjectMeta as ModelMeta, SecretBytes};
use skep_model::node::{Availability, NodeDescription};
use skep_model::stored::UnknownFields;
use skep_model::{Error, Result};

/// The only supported protocol for external CAs.
const CA_PROTOCOL: &str = "cfssl";
/// Ports that VXLAN may use.
const DATA_PATH_PORTS: std::ops::RangeInclusive<u32> = 1024..=49151;

impl FromModel for Meta {
    type Model = ModelMeta;

    fn from_model(meta: &ModelMeta) -> Self {
        Self {
            version: Version { index: meta.version },
            created_at: meta.created_at.to_rfc3339(),
            updated_at: meta.updated_at.to_rfc3339(),
        }
    }
}

wrapper!(SwarmSpec(shared::SwarmSpec));

impl SwarmSpec {
    /// Returns the swarm's current spec, `present`, updated with these settings. Fields that are zero or absent here
    /// keep their current values.
    ///
    /// # Errors
    /// A setting is malformed or unsupported.
    pub(crate) fn merge_into_cluster_spec(self, present: &ClusterSpec) -> Result<ClusterSpec> {
        let requested = self.0;
        if !matches!(requested.name.as_str(), "" | "default") {
            return Err(Error::invalid(r#"invalid swarm spec: expected name to be "default""#));
        }
        super::reject_unsupported_fields(&[(
            "TaskDefaults.LogDriver",
            requested.task_defaults.log_driver.is_some_and(|d| d != Driver::default()),
        )])?;
        let mut spec = present.clone();
        if let Some(labels) = requested.labels {
            spec.labels = labels;
        }
        if let Some(limit) = requested.orchestration.task_history_retention_limit {
            spec.task_history_retention_limit = limit;
        }
        set_if_nonzero(&mut spec.snapshot_interval, requested.raft.snapshot_interval);
        if let Some(count) = requested.raft.keep_old_snapshots {
            spec.keep_old_snapshots = count;
        }
        set_if_nonzero(&mut spec.log_entries_for_slow_followers, requested.raft.log_entries_for_slow_followers);
        reject_raft_tick_change("ElectionTick", spec.election_tick, requested.raft.election_tick)?;
        reject_raft_tick_change("HeartbeatTick", spec.heartbeat_tick, requested.raft.heartbeat_tick)?;
        set_if_nonzero(
            &mut spec.heartbeat_period,
            duration_from_nanos("HeartbeatPeriod", requested.dispatcher.heartbeat_period)?,
        );
        set_if_nonzero(
            &mut spec.node_cert_expiry,
            duration_from_nanos("NodeCertExpiry", requested.ca_config.node_cert_expiry)?,
        );
        spec.ca_force_rotate = spec.ca_force_rotate.max(requested.ca_config.force_rotate);
        spec.external_cas =
            requested.ca_config.external_cas.into_iter().map(ExternalCa::into_model).collect::<Result<_>>()?;
        spec.signing_ca_cert = requested.ca_config.signing_ca_cert;
        spec.signing_ca_key = SecretBytes(requested.ca_config.signing_ca_key.0.into_bytes());
        spec.auto_lock_managers = requested.encryption_config.auto_lock_managers;
        Ok(spec)
    }

    pub(crate) fn from_model(spec: &ClusterSpec) -> Self {
        Self(shared::SwarmSpec {
            name: spec.name.clone(),
            labels: Some(spec.labels.clone()),
            orchestration: Orchestration { task_history_retention_limit: Some(spec.task_history_retention_limit) },
            raft: RaftSettings {
                snapshot_interval: spec.snapshot_interval,
                keep_old_snapshots: Some(spec.keep_old_snapshots),
                log_entries_for_slow_followers: spec.log_entries_for_slow_followers,
                election_tick: spec.election_tick,
                heartbeat_tick: spec.heartbeat_tick,
            },
            dispatcher: Dispatcher { heartbeat_period: duration_to_nanos(spec.heartbeat_period) },
            ca_config: CaConfig {
                node_cert_expiry: duration_to_nanos(spec.node_cert_expiry),
                force_rotate: spec.ca_force_rotate,
                external_cas: spec.external_cas.iter().map(ExternalCa::from_model).collect(),
                // The signing certificate is left out like its key, so that a spec that is sent back rotates nothing.
                ..CaConfig::default()
            },
            task_defaults: TaskDefaults::default(),
            encryption_config: EncryptionConfig { auto_lock_managers: spec.auto_lock_managers },
        })
    }
}

impl IntoModel for ExternalCa {
    type Model = ModelExternalCa;

    fn into_model(self) -> Result<ModelExternalCa> {
        if self.protocol != CA_PROTOCOL {
            return Err(Error::invalid(format!("invalid CAProtocol: {:?}", self.protocol)));
        }
        if !self.url.starts_with("https://") {
            return Err(Error::invalid(format!(
                "invalid URL of an external CA: {:?} must begin with https://",
                self.url
            )));
        }
        Ok(ModelExternalCa {
            url: self.url,
            options: self.options,
            ca_cert: self.ca_cert,
            unknown: UnknownFields::NONE,
        })
    }
}

impl FromModel for ExternalCa {
    type Model = ModelExternalCa;

    fn from_model(external: &ModelExternalCa) -> Self {
        let ModelExternalCa { url, options, ca_cert, .. } = external.clone();
        Self { protocol: CA_PROTOCOL.into(), url, options, ca_cert }
    }
}

/// Checks that a swarm update does not change the Raft tick setting `name`: the requested value `wanted` must be zero
/// (unset) or equal to `present`.
///
/// # Errors
/// The request changes the value. That is not supported, because skep's managers choose their own election timing.
fn reject_raft_tick_change(name: &str, present: u32, wanted: u32) -> Result<()> {
    if wanted == 0 || wanted == present {
        return Ok(());
    }
    Err(Error::not_implemented(format!(
        "Raft.{name} cannot be changed from {present}: skep's managers have fixed times for heartbeats and elections"
    )))
}

fn set_if_nonzero<T: Default + PartialEq>(present: &mut T, wanted: T) {
    if wanted != T::default() {
        *present = wanted;
    }
}

wrapper!(InitBody(shared::InitRequest));

impl InitBody {
    /// Converts to an init request.
    ///
    /// # Errors
    /// An address pool, port, subnet size or setting is malformed.
    pub(crate) fn into_model(self) -> Result<SwarmInitRequest> {
        if self.0.data_path_port != 0 && !DATA_PATH_PORTS.contains(&self.0.data_path_port) {
            return Err(Error::invalid(
                "Datapath port number must be in valid range (>=1024 and <=49151) or can be 0 to use default port 4789",
            ));
        }
        let pools = self.0.default_addr_pool.iter().map(|text| {
            text.parse().map_err(|_| Error::invalid(format!("invalid CIDR address in DefaultAddrPool: {text}")))
        });
        let Ok(subnet_size) = u8::try_from(self.0.subnet_size) else {
            return Err(Error::invalid(format!("subnet size {} is not a prefix length", self.0.subnet_size)));
        };
        if subnet_size != 0 && !(8..=29).contains(&subnet_size) {
            return Err(Error::invalid(format!("subnet size {subnet_size} must be between 8 and 29")));
        }
        let auto_lock = self.0.auto_lock_managers || self.0.spec.encryption_config.auto_lock_managers;
        let mut spec = SwarmSpec(self.0.spec).merge_into_cluster_spec(&ClusterSpec::default())?;
        spec.auto_lock_managers = auto_lock;
        Ok(SwarmInitRequest {
            listen_addr: self.0.listen_addr,
            advertise_addr: self.0.advertise_addr,
            data_path_addr: self.0.data_path_addr,
            data_path_port: u16::try_from(self.0.data_path_port).unwrap_or_default(),
            default_addr_pool: pools.collect::<Result<_>>()?,
            subnet_size,
            availability: parse_availability(&self.0.availability)?,
            force_new_cluster: self.0.force_new_cluster,
            spec,
            restore: None,
        })
    }
}

wrapper!(JoinBody(shared::JoinRequest));

impl JoinBody {
    /// Converts to a join request.
    ///
    /// # Errors
    /// The manager address or join token is missing.
    pub(crate) fn into_model(self) -> Result<SwarmJoinRequest> {
        if self.0.remote_addrs.is_empty() {
            return Err(Error::invalid("at least 1 RemoteAddr is required to join"));
        }
        if self.0.join_token.0.is_empty() {
            return Err(Error::invalid(
                "a join token is necessary to join a swarm: 'skep swarm join-token worker' on a manager prints one",
            ));
        }
        Ok(SwarmJoinRequest {
            listen_addr: self.0.listen_addr,
            advertise_addr: self.0.advertise_addr,
            data_path_addr: self.0.data_path_addr,
            remote_addrs: self.0.remote_addrs,
            join_token: self.0.join_token.0,
            availability: parse_availability(&self.0.availability)?,
        })
    }
}

wire!(pub(crate) UnlockBody { unlock_key: RedactedString });
pub(crate) type AddressBody = shared::AddressRequest;

/// Parses a node availability. Empty means `active`.
///
/// # Errors
/// The value is not `active`, `pause` or `drain`.
pub(crate) fn parse_availability(text: &str) -> Result<Availability> {
    match text {
        "" | "active" => Ok(Availability::Active),
        "pause" => Ok(Availability::Pause),
        "drain" => Ok(Availability::Drain),
        other => Err(Error::invalid(format!("invalid Availability: {other:?}"))),
    }
}

impl FromModel for TlsInfo {
    type Model = NodeDescription;

    fn from_model(description: &NodeDescription) -> Self {
        Self {
            trust_root: description.trust_root_pem.clone(),
            cert_issuer_subject: encode_base64(&description.cert_issuer_subject_der),
            cert_issuer_public_key: encode_base64(&description.cert_issuer_public_key_der),
        }
    }
}

pub(crate) fn encode_base64(bytes: &[u8]) -> String {
    use base64::Engine as _;
    base64::engine::general_purpose::STANDARD.encode(bytes)
}

wrapper!(ClusterInfo(shared::ClusterInfo));

impl ClusterInfo {
    /// Builds the API's description of the swarm, with the join tokens if `with_tokens` is set.
    ///
    /// `TLSInfo` is copied from `trust`. The caller must therefore pass the description of a node that already has the
    /// swarm's desired root CA and certificate issuer.
    pub(crate) fn from_model(cluster: &Cluster, trust: &NodeDescription, with_tokens: bool) -> Self {
        let pools: Vec<String> = cluster.default_address_pools.iter().map(ToString::to_string).collect();
        Self(shared::ClusterInfo {
            id: cluster.id.to_string(),
            meta: Meta::from_model(&cluster.meta),
            spec: SwarmSpec::from_model(&cluster.spec).0,
            tls_info: TlsInfo::from_model(trust),
            root_rotation_in_progress: cluster.root_ca.rotation.is_some(),
            default_addr_pool: super::none_if_empty_list(pools),
            subnet_size: cluster.subnet_size,
            data_path_port: cluster.data_path_port,
            join_tokens: with_tokens.then(|| JoinTokens {
                worker: cluster.root_ca.worker_token.clone(),
                manager: cluster.root_ca.manager_token.clone(),
            }),
        })
    }
}

/// Rejects a driver whose name is not in `allowed`.
pub(crate) fn require_supported_driver(field: &str, driver: Option<&Driver>, allowed: &[&str]) -> Result<()> {
    match driver {
        Some(driver) if !allowed.contains(&driver.name.as_str()) => {
            Err(unsupported_field_error(&format!("{field} {:?}", driver.name)))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn sample_spec() -> Value {
        json!({
            "Name": "default", "Labels": {}, "Orchestration": {"TaskHistoryRetentionLimit": 5},
            "Raft": {"SnapshotInterval": 10000, "KeepOldSnapshots": 0, "LogEntriesForSlowFollowers": 500,
                     "ElectionTick": 10, "HeartbeatTick": 1},
            "Dispatcher": {"HeartbeatPeriod": 5_000_000_000i64}, "CAConfig": {"NodeCertExpiry": 7_776_000_000_000_000i64},
            "TaskDefaults": {}, "EncryptionConfig": {"AutoLockManagers": false}
        })
    }

    fn merge(value: Value) -> Result<ClusterSpec> {
        serde_json::from_value::<SwarmSpec>(value).unwrap().merge_into_cluster_spec(&ClusterSpec::default())
    }

    #[test]
    fn the_default_spec_prints_like_dockers_and_comes_back() {
        assert_eq!(serde_json::to_value(SwarmSpec::from_model(&ClusterSpec::default())).unwrap(), sample_spec());
        assert_eq!(merge(sample_spec()).unwrap(), ClusterSpec::default());
    }

    #[test]
    fn the_signing_certificate_is_not_shown() {
        let spec = ClusterSpec { signing_ca_cert: "PEM".into(), ..ClusterSpec::default() };
        assert_eq!(serde_json::to_value(SwarmSpec::from_model(&spec)).unwrap(), sample_spec());
    }

    #[test]
    fn zero_and_absent_keep_what_is_there() {
        assert_eq!(merge(json!({})).unwrap(), ClusterSpec::default());
        let changed =
            merge(json!({"Orchestration": {"TaskHistoryRetentionLimit": 0}, "Raft": {"SnapshotInterval": 7}}));
        let changed = changed.unwrap();
        assert_eq!((changed.task_history_retention_limit, changed.snapshot_interval), (0, 7));
        assert_eq!(changed.log_entries_for_slow_followers, 500);
    }

    #[test]
    fn unsupported_settings_are_refused() {
        for bad in [
            json!({"Name": "x"}),
            json!({"CAConfig": {"ExternalCAs": [{"URL": "https://x"}]}}),
            json!({"CAConfig": {"ExternalCAs": [{"Protocol": "cfssl", "URL": "http://x"}]}}),
            json!({"TaskDefaults": {"LogDriver": {"Name": "syslog"}}}),
            json!({"Raft": {"ElectionTick": 1}}),
            json!({"Dispatcher": {"HeartbeatPeriod": -1}}),
        ] {
            assert!(merge(bad.clone()).is_err(), "{bad}");
        }
    }

    #[test]
    fn external_cas_come_back_as_they_were_given() {
        let given = json!([{"Protocol": "cfssl", "URL": "https://ca/sign", "Options": {"a": "b"}, "CACert": "PEM"}]);
        let spec = merge(json!({"CAConfig": {"ExternalCAs": given}})).unwrap();
        assert_eq!(spec.external_cas[0].ca_cert, "PEM");
        assert_eq!(serde_json::to_value(SwarmSpec::from_model(&spec)).unwrap()["CAConfig"]["ExternalCAs"], given);
    }

    #[test]
    fn init_requests() {
        let read = |value| serde_json::from_value::<InitBody>(value).unwrap().into_model();
        let request = read(json!({
            "ListenAddr": "0.0.0.0:2377", "AdvertiseAddr": "10.0.0.1", "DataPathAddr": "", "DataPathPort": 0,
            "DefaultAddrPool": null, "ForceNewCluster": false, "AutoLockManagers": true, "SubnetSize": 24,
            "Availability": "drain", "Spec": {"Labels": null, "Raft": {"ElectionTick": 0, "HeartbeatTick": 0}}
        }))
        .unwrap();
        assert!(request.spec.auto_lock_managers && request.availability == Availability::Drain);
        for bad in [
            json!({"DataPathPort": 80}),
            json!({"SubnetSize": 31}),
            json!({"SubnetSize": 300}),
            json!({"DefaultAddrPool": ["10.0.0.0"]}),
            json!({"Availability": "asleep"}),
        ] {
            assert!(read(bad.clone()).is_err(), "{bad}");
        }
        let join = |value| serde_json::from_value::<JoinBody>(value).unwrap().into_model();
        assert!(join(json!({"JoinToken": "t"})).is_err() && join(json!({"RemoteAddrs": ["a:2377"]})).is_err());
    }

    #[test]
    fn the_key_of_the_root_never_leaves() {
        let mut cluster = Cluster::default();
        cluster.root_ca.key_pem = "PRIVATE".into();
        cluster.root_ca.worker_token = "SWMTKN-w".into();
        let with =
            serde_json::to_string(&ClusterInfo::from_model(&cluster, &NodeDescription::default(), true)).unwrap();
        let without =
            serde_json::to_string(&ClusterInfo::from_model(&cluster, &NodeDescription::default(), false)).unwrap();
        assert!(with.contains("SWMTKN-w") && !without.contains("SWMTKN-w"));
        assert!(!with.contains("PRIVATE") && !without.contains("JoinTokens"));
    }
}
