//! Creation, validation and removal of swarm networks.

use super::{not_found_error, precondition_error};
use crate::id_source::IdSource;
use crate::node_assignments::{ENCRYPTED_OPTION, MTU_OPTION, is_network_encrypted};
use crate::node_link::encryption;
use crate::overlay_network::IpFamily;
use crate::plan::{
    VNI_OPTION, find_free_subnet, find_free_subnet_ipv6, find_overlapping_subnet, has_subnet_of_family,
    parse_requested_vni, supports_encryption,
};
use crate::store::Store;
use crate::store_command::{Object, ObjectKey, ObjectKind, Write};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use skep_model::cluster::ObjectMeta;
use skep_model::id::NetworkId;
use skep_model::network::{IpamConfig, NetworkSpec};
use skep_model::node::Node;
use skep_model::node_link::Encryption;
use skep_model::service::ClusterNetwork;
use skep_model::task::TaskState;
use skep_model::{Error, Result, Timestamp, name_validation};
use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;

/// Minimum number of host bits in a subnet. A smaller one has no room for a gateway and a task.
const SUBNET_BITS_MIN: u8 = 3;
/// Minimum MTU for IPv4.
const MTU_MIN: u32 = 68;
/// Minimum MTU for IPv6. The kernel disables IPv6 on interfaces with a smaller one.
const MTU_MIN_IPV6: u32 = 1280;
/// Maximum MTU: the largest IP packet minus the VXLAN overhead.
const MTU_MAX: u32 = 65_535 - 50;
/// Options of the overlay driver.
const OPTIONS: [&str; 4] = [ENCRYPTED_OPTION, MTU_OPTION, VNI_OPTION, "com.docker.network.container_iface_prefix"];
/// Ranges that cannot hold host addresses: 0.0.0.0/8, loopback and multicast.
const NOT_FOR_HOSTS: [Ipv4Net; 3] = [
    Ipv4Net::new_assert(Ipv4Addr::new(0, 0, 0, 0), 8),
    Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8),
    Ipv4Net::new_assert(Ipv4Addr::new(224, 0, 0, 0), 4),
];

/// Creates a network. Unless specified, its subnet and VNI are allocated by the leader's next plan.
///
/// # Errors
/// The name is taken or invalid, a subnet overlaps another network's, or an option is not supported.
pub fn create_network(
    store: &Store,
    spec: NetworkSpec,
    now: Timestamp,
    ids: &mut dyn IdSource,
) -> Result<(NetworkId, Vec<Write>)> {
    let mut spec = spec;
    name_validation::validate_service_name(&spec.name)?;
    if store.network_by_name(&spec.name).is_some() {
        let kind = crate::store_command::ObjectKind::Network;
        let whose = crate::access::describe_other_stack(store, kind, &spec.name, &spec.labels);
        return Err(Error::conflict(format!("network with name {} already exists{whose}", spec.name)));
    }
    if spec.ingress
        && let Some(present) = store.ingress_network()
    {
        return Err(super::already_exists_error(format!("ingress network ({}) is already present", present.spec.name)));
    }
    if spec.driver.is_empty() {
        spec.driver = "overlay".into();
    }
    let node_local = match spec.driver.as_str() {
        "overlay" => false,
        "host" | "bridge" => true,
        other => return Err(Error::not_found(format!("plugin \"{other}\" not found"))),
    };
    validate_driver_options(store, &spec)?;
    if spec.ipam_driver.is_empty() {
        spec.ipam_driver = "default".into();
    }
    let id = NetworkId(ids.next_object_id());
    let meta = ObjectMeta { created_at: now, updated_at: now, ..ObjectMeta::default() };
    let network = ClusterNetwork { id: id.clone(), meta, spec, node_local, ..ClusterNetwork::default() };
    Ok((id, vec![Write::put(Object::Network(network.into()))]))
}

fn validate_driver_options(store: &Store, spec: &NetworkSpec) -> Result<()> {
    let overlay = spec.driver == "overlay";
    if let Some(key) = spec.options.keys().find(|key| overlay && !OPTIONS.contains(&key.as_str())) {
        return Err(Error::invalid(format!("unknown option {key} of an overlay network")));
    }
    if is_network_encrypted(spec) {
        require_encryption_support(store, spec)?;
    }
    if !matches!(spec.ipam_driver.as_str(), "" | "default") {
        return Err(Error::not_implemented(format!("IPAM driver \"{}\" is not supported", spec.ipam_driver)));
    }
    validate_mtu(spec)?;
    if let Some(wanted) = spec.options.get(VNI_OPTION) {
        parse_requested_vni(store, wanted)
            .map_err(|reason| Error::invalid(format!("invalid network config: {reason}")))?;
    }
    for (at, config) in spec.ipam.iter().enumerate() {
        validate_subnet(store, spec, config, &spec.ipam[..at])?;
    }
    // Without a cluster object there are no networks that could have exhausted the pools.
    if overlay && store.cluster().is_some() { require_free_subnets(store, spec) } else { Ok(()) }
}

/// Checks that at least one node supports encryption. Tasks are scheduled only on such nodes.
fn require_encryption_support(store: &Store, spec: &NetworkSpec) -> Result<()> {
    if spec.ingress {
        return Err(Error::not_implemented("an encrypted ingress network is not supported"));
    }
    let unable = |node: &&Arc<Node>| !supports_encryption(node);
    let names: BTreeSet<&str> = store.nodes().filter(unable).map(|node| node.description.hostname.as_str()).collect();
    if encryption(store) != Encryption::Off || store.nodes().any(|node| supports_encryption(node)) || names.is_empty() {
        return Ok(());
    }
    let names = Vec::from_iter(names).join(", ");
    let name = &spec.name;
    Err(Error::forbidden(format!("network {name} cannot be encrypted: no IPsec (ESP) in the kernel of {names}")))
}

/// Checks that a free subnet is left for each IP family for which the network's `spec` gives no subnet.
fn require_free_subnets(store: &Store, spec: &NetworkSpec) -> Result<()> {
    let any_open = spec.ipam.iter().any(|config| config.subnet.is_none());
    if (any_open || !has_subnet_of_family(spec, IpFamily::V4)) && find_free_subnet(store).is_err() {
        let text = "could not find an available, non-overlapping IPv4 address pool among the defaults to assign to \
                    the network";
        return Err(Error::forbidden(text));
    }
    if spec.enable_ipv6 && !has_subnet_of_family(spec, IpFamily::V6) {
        find_free_subnet_ipv6(store).map_err(Error::forbidden)?;
    }
    Ok(())
}

/// Checks that the MTU is at least the protocol's minimum and leaves room for the tunnel's overhead.
fn validate_mtu(spec: &NetworkSpec) -> Result<()> {
    let Some(text) = spec.options.get(MTU_OPTION) else { return Ok(()) };
    // 0 is the default.
    let least = if spec.enable_ipv6 { MTU_MIN_IPV6 } else { MTU_MIN };
    let is_fine = |mtu: &u32| *mtu == 0 || (least..=MTU_MAX).contains(mtu);
    match text.parse().ok().filter(is_fine) {
        Some(_) => Ok(()),
        None => Err(Error::invalid(format!(
            "invalid network config: MTU \"{text}\" is not a number between {least} and {MTU_MAX}"
        ))),
    }
}

fn validate_subnet(store: &Store, spec: &NetworkSpec, config: &IpamConfig, before: &[IpamConfig]) -> Result<()> {
    let Some(subnet) = config.subnet else {
        let stray = config.gateway.is_some() || config.ip_range.is_some() || !config.aux_addresses.is_empty();
        let text = "invalid network config: a gateway, range or auxiliary address needs a subnet";
        return if stray { Err(Error::invalid(text)) } else { Ok(()) };
    };
    if subnet.addr() != subnet.network() {
        return Err(Error::invalid(format!("invalid network config: subnet {subnet} has host bits set")));
    }
    if subnet.max_prefix_len() - subnet.prefix_len() < SUBNET_BITS_MIN {
        return Err(Error::invalid(format!("invalid network config: subnet {subnet} is too small")));
    }
    match subnet {
        IpNet::V4(subnet) if NOT_FOR_HOSTS.iter().any(|net| net.contains(&subnet) || subnet.contains(net)) => {
            return Err(unusable_subnet_error(subnet.into()));
        }
        IpNet::V4(_) => {}
        IpNet::V6(subnet) => validate_ipv6_subnet(spec, subnet)?,
    }
    let addresses = config.gateway.iter().chain(config.aux_addresses.values());
    if let Some(outside) = addresses.into_iter().find(|address| !subnet.contains(*address)) {
        return Err(Error::invalid(format!("invalid network config: no subnet contains address {outside}")));
    }
    if config.ip_range.is_some_and(|range| !subnet.contains(&range)) {
        return Err(Error::invalid("invalid network config: the IP range is not within the subnet"));
    }
    let own = NetworkSpec { ipam: before.to_vec(), ..spec.clone() };
    let others = store.networks().map(|network| (&network.spec, network.pending_delete));
    let mut specs = std::iter::once((&own, false)).chain(others);
    let other =
        specs.find_map(|(other, leaving)| Some((find_overlapping_subnet(other, &subnet)?, &other.name, leaving)));
    match other {
        Some((net, name, leaving)) => Err(Error::forbidden(format!(
            "invalid pool request: Pool overlaps with other one on this address space: {subnet} with {net} of \
             network {name}{}",
            // Say so, because such a network is no longer listed.
            if leaving { ", which was removed but has tasks that are still stopping" } else { "" }
        ))),
        None => Ok(()),
    }
}

fn unusable_subnet_error(subnet: IpNet) -> Error {
    Error::invalid(format!("invalid network config: subnet {subnet} is not a range of host addresses"))
}

fn validate_ipv6_subnet(spec: &NetworkSpec, subnet: Ipv6Net) -> Result<()> {
    if !spec.enable_ipv6 {
        return Err(Error::invalid(format!("invalid network config: subnet {subnet} needs IPv6 to be enabled")));
    }
    let first = subnet.addr();
    let is_special = first.is_multicast() || first.is_unicast_link_local() || first.is_unspecified();
    if is_special || first.to_ipv4_mapped().is_some() {
        return Err(unusable_subnet_error(subnet.into()));
    }
    Ok(())
}

/// Removes a network immediately if none of its addresses is in use, otherwise once the last is released.
///
/// # Errors
/// A service, or a task that is meant to run, uses the network.
pub fn remove_network(store: &Store, id: &NetworkId) -> Result<Vec<Write>> {
    let network = store.network(id.as_str()).filter(|network| !network.pending_delete);
    let Some(network) = network else { return Err(not_found_error("network", id.as_str())) };
    let users = store.services().filter(|service| !service.pending_delete);
    let uses =
        |networks: &[skep_model::service::NetworkAttachmentConfig]| networks.iter().any(|n| n.target == id.as_str());
    let published = |service: &skep_model::service::Service| {
        network.spec.ingress && super::service::publishes_ingress_port(&service.spec.endpoint)
    };
    for service in users {
        if published(service) {
            let text = format!("ingress network cannot be removed because service {} depends on it", service.id);
            return Err(precondition_error(text));
        }
        let may_return =
            crate::rollback::spec_of_automatic_rollback(service).is_some_and(|spec| uses(&spec.task.networks));
        if may_return || uses(&service.spec.task.networks) || uses(&service.as_requested().spec.task.networks) {
            return Err(precondition_error(format!("network {id} is in use by service {}", service.id)));
        }
    }
    // Ignore tasks of services that are being removed, even if no planner has stopped them yet: `stack rm` removes
    // services and networks together.
    let staying = |service: &skep_model::id::ServiceId| {
        service.as_str().is_empty() || store.service(service.as_str()).is_some_and(|service| !service.pending_delete)
    };
    let wanted = |task: &&std::sync::Arc<skep_model::task::Task>| {
        task.planned_state() <= TaskState::Running && !task.status.state.is_terminal() && staying(&task.service_id)
    };
    if let Some(task) = store.tasks().filter(wanted).find(|task| uses(&task.spec.networks)) {
        return Err(precondition_error(format!("network {id} is in use by task {}", task.id)));
    }
    if let Some(container) = store.describe_container_on_network(id.as_str()) {
        return Err(precondition_error(format!("network {id} is in use by {container}")));
    }
    if store.allocated_addresses(id.as_str()).is_none() {
        let key = ObjectKey::new(ObjectKind::Network, id.as_str());
        return Ok(vec![Write::Remove { key, expected: network.meta.version }]);
    }
    let mut leaving = (**network).clone();
    leaving.pending_delete = true;
    Ok(vec![Write::put(Object::Network(leaving.into()))])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TestCluster;
    use skep_model::node::ENCRYPTION_PLUGIN;

    fn check(world: &mut TestCluster, change: impl FnOnce(&mut NetworkSpec), expect: Result<(), &str>) {
        let mut spec = NetworkSpec { name: "net".into(), ..NetworkSpec::default() };
        change(&mut spec);
        let outcome = create_network(&world.store, spec, world.now, &mut world.ids).map(drop);
        assert_eq!(outcome.map_err(|error| error.message), expect.map_err(str::to_owned));
    }

    fn option(key: &str, value: &str) -> impl FnOnce(&mut NetworkSpec) + use<> {
        let key = key.to_owned();
        let value = value.to_owned();
        move |spec| drop(spec.options.insert(key, value))
    }

    #[test]
    fn options_that_cannot_work_are_refused() {
        let mut world = TestCluster::with_nodes(1);
        world.run_until_idle();
        let text = |mtu| format!("invalid network config: MTU \"{mtu}\" is not a number between 68 and 65485");
        for mtu in ["67", "65486", "many", "-1", ""] {
            check(&mut world, option(MTU_OPTION, mtu), Err(&text(mtu)));
        }
        for mtu in ["0", "68", "1400", "65485"] {
            check(&mut world, option(MTU_OPTION, mtu), Ok(()));
        }
        let text = |vni| format!("invalid network config: {VNI_OPTION} {vni} is not a VXLAN identifier");
        for vni in ["0", "16777216", "x"] {
            check(&mut world, option(VNI_OPTION, vni), Err(&text(vni)));
        }
        check(&mut world, option(VNI_OPTION, "5000"), Ok(()));
        check(&mut world, option("dsr", ""), Err("unknown option dsr of an overlay network"));
        let ipam = |spec: &mut NetworkSpec| drop(spec.ipam_options.insert("x".into(), String::new()));
        check(&mut world, ipam, Ok(()));
    }

    #[test]
    fn an_encrypted_network_needs_a_node_that_can_encrypt() {
        let mut world = TestCluster::with_nodes(2);
        world.run_until_idle();
        let name = |number| world.store.node(number).unwrap().description.hostname.clone();
        let text =
            format!("network net cannot be encrypted: no IPsec (ESP) in the kernel of {}, {}", name("n1"), name("n2"));
        check(&mut world, option("encrypted", ""), Err(&text));
        let mut node = (**world.store.node("n2").unwrap()).clone();
        node.description.plugins.push((ENCRYPTION_PLUGIN.0.into(), ENCRYPTION_PLUGIN.1.into()));
        world.apply_writes(vec![Write::put(Object::Node(node.into()))]).unwrap();
        check(&mut world, option("encrypted", ""), Ok(()));
    }

    fn subnets(texts: &[&str]) -> Vec<IpamConfig> {
        let config = |text: &&str| IpamConfig {
            subnet: Some(text.parse().unwrap()),
            ip_range: None,
            gateway: None,
            aux_addresses: Default::default(),
            unknown: Default::default(),
        };
        texts.iter().map(config).collect()
    }

    #[test]
    fn subnets_of_both_families_are_checked_and_named() {
        let mut world = TestCluster::with_nodes(1);
        world.run_until_idle();
        let with = |ipv6, texts: &[&str]| {
            let ipam = subnets(texts);
            move |spec: &mut NetworkSpec| (spec.enable_ipv6, spec.ipam) = (ipv6, ipam)
        };
        let invalid = |text: &str| format!("invalid network config: subnet {text}");
        for (text, wrong) in [
            ("127.0.0.0/8", "is not a range of host addresses"),
            ("127.5.0.0/16", "is not a range of host addresses"),
            ("224.0.0.0/24", "is not a range of host addresses"),
            ("0.0.0.0/0", "is not a range of host addresses"),
            ("fd00::/126", "is too small"),
            ("fd00::1/64", "has host bits set"),
            ("fe80::/64", "is not a range of host addresses"),
            ("ff05::/64", "is not a range of host addresses"),
            ("::ffff:0.0.0.0/96", "is not a range of host addresses"),
        ] {
            check(&mut world, with(true, &[text]), Err(&invalid(&format!("{text} {wrong}"))));
        }
        check(&mut world, with(false, &["fd00::/64"]), Err(&invalid("fd00::/64 needs IPv6 to be enabled")));
        check(&mut world, with(true, &["fd00::/64", "fd01::/64"]), Ok(()));
        check(&mut world, with(true, &["10.9.0.0/24", "fd00::/64"]), Ok(()));
        let mut spec = NetworkSpec { name: "first".into(), ..NetworkSpec::default() };
        with(true, &["fd00::/48"])(&mut spec);
        let (_, writes) = create_network(&world.store, spec, world.now, &mut world.ids).unwrap();
        world.apply_writes(writes).unwrap();
        let text = "invalid pool request: Pool overlaps with other one on this address space: fd00:0:0:7::/64 with \
                    fd00::/48 of network first";
        check(&mut world, with(true, &["fd00:0:0:7::/64"]), Err(text));
        let mut leaving = (**world.store.network_by_name("first").unwrap()).clone();
        leaving.pending_delete = true;
        world.apply_writes(vec![Write::put(Object::Network(leaving.into()))]).unwrap();
        let text = format!("{text}, which was removed but has tasks that are still stopping");
        check(&mut world, with(true, &["fd00:0:0:7::/64"]), Err(&text));
    }

    #[test]
    fn a_network_without_a_subnet_needs_one_in_the_pools() {
        let mut world = TestCluster::with_nodes(1);
        let Some(cluster) = world.store.cluster() else { panic!("no cluster") };
        let mut cluster = (**cluster).clone();
        cluster.default_address_pools = vec!["10.20.0.0/23".parse().unwrap()];
        world.apply_writes(vec![Write::put(Object::Cluster(cluster.into()))]).unwrap();
        world.run_until_idle();
        for number in 0..3 {
            let spec = NetworkSpec { name: format!("net{number}"), ..NetworkSpec::default() };
            match create_network(&world.store, spec, world.now, &mut world.ids) {
                Ok((_, writes)) if number < 2 => world.apply_writes(writes).map(drop).unwrap(),
                Ok(_) => panic!("three networks in two subnets"),
                Err(error) => {
                    let text = "could not find an available, non-overlapping IPv4 address pool among the defaults to \
                                assign to the network";
                    assert_eq!((number, error.message.as_str()), (2, text));
                }
            }
            world.run_until_idle();
        }
    }
}
