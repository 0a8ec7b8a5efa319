//! Creation and update of the cluster object.

use super::{not_found_error, require_current_version};
use crate::backups::swarm_plan::validate_swarm_backup_plan;
use crate::id_source::IdSource;
use crate::labels::proxy::validate_proxy_settings;
use crate::plan::{PREDEFINED, VNI_MIN, build_predefined_network};
use crate::store::Store;
use crate::store_command::{Object, Write};
use crate::version_compatibility::set_level_required_by_swarm_settings;
use ipnet::{IpNet, Ipv4Net};
use skep_model::cluster::{Cluster, ClusterSpec, ObjectMeta};
use skep_model::network::{IpamConfig, NetworkSpec};
use skep_model::node::Node;
use skep_model::service::ClusterNetwork;
use skep_model::stored::UnknownFields;
use skep_model::{Error, Result, Timestamp};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

const DEFAULT_POOL: Ipv4Net = match Ipv4Net::new(Ipv4Addr::new(10, 0, 0, 0), 8) {
    Ok(net) => net,
    Err(_) => panic!("8 is a legal prefix length"),
};
const DEFAULT_SUBNET_SIZE: u8 = 24;
const DEFAULT_DATA_PATH_PORT: u16 = 4789;
const CERT_EXPIRY_MIN: Duration = Duration::from_secs(3600);

/// The initial objects of a new swarm. See [`bootstrap_swarm`].
#[derive(Debug, Clone)]
pub struct SwarmInitParams {
    pub cluster: Cluster,
    /// This node, already a manager.
    pub node: Node,
}

/// Returns the first writes of a swarm: the cluster, the first node, the `ingress` network and the predefined
/// node-local networks. Unset address pools, subnet size and data path port get their defaults.
pub fn bootstrap_swarm(facts: SwarmInitParams, now: Timestamp, ids: &mut dyn IdSource) -> Vec<Write> {
    let SwarmInitParams { mut cluster, mut node } = facts;
    if cluster.id.is_empty() {
        cluster.id = ids.next_object_id().into();
    }
    if cluster.default_address_pools.is_empty() {
        cluster.default_address_pools = vec![IpNet::V4(DEFAULT_POOL)];
    }
    if cluster.subnet_size == 0 {
        cluster.subnet_size = DEFAULT_SUBNET_SIZE;
    }
    if cluster.data_path_port == 0 {
        cluster.data_path_port = DEFAULT_DATA_PATH_PORT;
    }
    cluster.meta = ObjectMeta { created_at: now, updated_at: now, ..ObjectMeta::default() };
    node.meta = cluster.meta.clone();
    let ingress = build_ingress_network(&cluster, ids.next_object_id());
    let objects = [Object::Cluster(cluster.into()), Object::Node(Arc::new(node)), Object::Network(ingress.into())];
    let of_nodes = PREDEFINED.map(|name| Object::Network(build_predefined_network(name, ids.next_object_id()).into()));
    objects.into_iter().chain(of_nodes).map(|object| Write::Put { object, expected: 0 }).collect()
}

/// Builds the ingress network on the first subnet of the address pools, 10.0.0.0/24 by default.
fn build_ingress_network(cluster: &Cluster, id: String) -> ClusterNetwork {
    let first = cluster.default_address_pools.iter().find_map(|pool| match pool {
        IpNet::V4(pool) => pool.subnets(cluster.subnet_size.max(pool.prefix_len())).ok()?.next(),
        IpNet::V6(_) => None,
    });
    let config = first.map(|subnet| IpamConfig {
        subnet: Some(IpNet::V4(subnet)),
        ip_range: None,
        gateway: Some(crate::plan::first_host_address(&IpNet::V4(subnet))),
        aux_addresses: Default::default(),
        unknown: UnknownFields::NONE,
    });
    let spec = NetworkSpec {
        name: "ingress".into(),
        driver: "overlay".into(),
        ipam_driver: "default".into(),
        ingress: true,
        ipam: config.into_iter().collect(),
        ..NetworkSpec::default()
    };
    ClusterNetwork { id: id.into(), spec, vni: VNI_MIN, ..ClusterNetwork::default() }
}

/// Changes the swarm's settings.
///
/// # Errors
/// A value is out of range, or `version` is stale.
pub fn update_cluster(store: &Store, version: u64, spec: ClusterSpec) -> Result<Vec<Write>> {
    let Some(present) = store.cluster() else { return Err(not_found_error("cluster", "default")) };
    require_current_version(present.meta.version, version)?;
    if spec.name != present.spec.name {
        return Err(super::invalid_argument_error("modification of cluster name is not allowed"));
    }
    validate_cluster_spec(&spec)?;
    validate_proxy_settings(store, &spec.labels).map_err(super::invalid_argument_error)?;
    validate_swarm_backup_plan(store, &spec.labels, &present.spec.labels).map_err(super::invalid_argument_error)?;
    let mut cluster = (**present).clone();
    cluster.spec = ClusterSpec { unknown: cluster.spec.unknown, ..spec };
    set_level_required_by_swarm_settings(store, &mut cluster).map_err(super::invalid_argument_error)?;
    Ok(vec![Write::put(Object::Cluster(cluster.into()))])
}

/// Validates the settings of a new or existing swarm.
///
/// # Errors
/// A value is out of range.
pub fn validate_cluster_spec(spec: &ClusterSpec) -> Result<()> {
    if spec.heartbeat_period < Duration::from_secs(1) {
        return Err(Error::invalid("invalid DispatcherConfig: heartbeat period must be at least 1 second"));
    }
    if spec.node_cert_expiry < CERT_EXPIRY_MIN {
        return Err(super::invalid_argument_error("minimum certificate expiry time is: 1h0m0s"));
    }
    if spec.election_tick <= spec.heartbeat_tick {
        return Err(super::invalid_argument_error("election tick must be greater than heartbeat tick"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_out_of_range_are_refused() {
        let check = |change: fn(&mut ClusterSpec), expect: &str| {
            let mut spec = ClusterSpec::default();
            change(&mut spec);
            let error = validate_cluster_spec(&spec).unwrap_err();
            assert!(error.message.contains(expect), "{error}");
        };
        validate_cluster_spec(&ClusterSpec::default()).unwrap();
        check(|spec| spec.heartbeat_period = Duration::from_millis(1), "heartbeat period must be at least 1 second");
        check(|spec| spec.node_cert_expiry = Duration::from_secs(600), "minimum certificate expiry time is: 1h0m0s");
        check(|spec| spec.election_tick = spec.heartbeat_tick, "election tick must be greater than heartbeat tick");
    }
}
