//! Creation and update of the cluster object.

use super::{not_found_error, require_current_version};
use crate::backups::swarm_plan::validate_swarm_backup_plan;
use crate::id_source::IdSource;
use crate::labels::proxy::validate_proxy_settings;
use crate::node_assignments::{is_network_encrypted, networks_used_by_node};
use crate::node_status::NODE_LEFT_MESSAGE;
use crate::plan::{PREDEFINED, VNI_MIN, build_predefined_network, supports_encryption};
use crate::store::Store;
use crate::store_command::{Object, Write};
use crate::version_compatibility::set_level_required_by_swarm_settings;
use ipnet::{IpNet, Ipv4Net};
use skep_model::cluster::{Cluster, ClusterSpec, ObjectMeta};
use skep_model::feature_level::FeatureLevel;
use skep_model::network::{IpamConfig, NetworkSpec};
use skep_model::node::{Node, NodeState};
use skep_model::node_link::{Encryption, KEY_ROTATION_LABEL};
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
    if cluster.encryption == Encryption::Required {
        cluster.level_in_use = FeatureLevel::NODE_LINK;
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
    cluster.encryption = Encryption::from_labels(&spec.labels)?.unwrap_or(present.encryption);
    cluster.spec = ClusterSpec { unknown: cluster.spec.unknown, ..spec };
    set_level_required_by_swarm_settings(store, &mut cluster).map_err(super::invalid_argument_error)?;
    let rotation = cluster.spec.labels.get(KEY_ROTATION_LABEL);
    let rotates_keys = rotation.is_some() && rotation != present.spec.labels.get(KEY_ROTATION_LABEL);
    if rotates_keys || cluster.encryption != present.encryption {
        require_all_nodes_ready(store)?;
    }
    if cluster.encryption != present.encryption {
        require_traffic_survives(store, cluster.encryption).map_err(super::invalid_argument_error)?;
    }
    Ok(vec![Write::put(Object::Cluster(cluster.into()))])
}

/// The tasks of a node without its daemon may be healthy, and its link would not follow the change.
fn require_all_nodes_ready(store: &Store) -> Result<()> {
    let may_run = |node: &&Arc<Node>| !node.data_path_address.is_empty() && node.status.message != NODE_LEFT_MESSAGE;
    let Some(absent) = store.nodes().filter(may_run).find(|node| node.status.state != NodeState::Ready) else {
        return Ok(());
    };
    Err(super::invalid_argument_error(format!(
        "node {} is not ready, and a change of the encryption or its keys would cut its tasks off: start it or remove it",
        absent.description.hostname
    )))
}

/// Refuses a change of the encryption that is known to cut tasks off.
fn require_traffic_survives(store: &Store, wanted: Encryption) -> Result<(), String> {
    for node in store.nodes() {
        let plain = node.current_tunnel_problems().iter().find(|problem| problem.is_unencrypted);
        if let Some(problem) = plain.filter(|_| wanted == Encryption::Required) {
            return Err(format!("encryption cannot be required yet: {}; {}", problem.description, problem.remedy));
        }
        if wanted != Encryption::Off || supports_encryption(node) {
            continue;
        }
        let mut used = networks_used_by_node(store, node).into_iter().filter_map(|id| store.network(id.as_str()));
        if let Some(network) = used.find(|network| is_network_encrypted(&network.spec)) {
            return Err(format!(
                "encryption cannot be turned off: network {} is encrypted, and the kernel of {} has no IPsec (ESP); \
                 first move its tasks from that node",
                network.spec.name, node.description.hostname
            ));
        }
    }
    Ok(())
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
