//! Creates and removes networks, including `docker_gwbridge`, which is created automatically.

use crate::config::{AddressPool, EngineDefaults};
use crate::id::generate_id;
use crate::network::docker_on_host::{DockerPresence, docker_bridges};
use crate::network::interface_names::validate_interface_prefix;
use crate::network::{
    GATEWAY_NETWORK, INTERFACE_NAME_LENGTH_MAX, NetworkManager, NetworkTable, OPTION_BRIDGE_NAME, OPTION_ENABLE_IPV6,
    OPTION_GATEWAY_MODE, OPTION_GATEWAY_MODE_IPV6, OPTION_INHIBIT_IPV4, OPTION_INTER_CONTAINER, OPTION_MASQUERADE,
    OPTION_MTU, OPTION_PARENT, PREDEFINED, desired_network, ipam, macvlan_or_ipvlan_mode,
};
use ipnet::IpNet;
use skep_model::id::NetworkId;
use skep_model::network::{IpamConfig, NetworkInfo, NetworkScope, NetworkSpec};
use skep_model::network_state::bridge_names::{BRIDGE_ID_LENGTH, GATEWAY_BRIDGE_BESIDE_DOCKER};
use skep_model::stored::UnknownFields;
use skep_model::{Error, Result, name_validation};
use skep_os::now;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::OnceLock;

impl NetworkManager {
    pub(crate) async fn create(&self, spec: NetworkSpec) -> Result<NetworkId> {
        let spec = if spec.config_from.is_empty() { spec } else { self.inherit_from_config_only_network(spec)? };
        let spec = validate_network_spec(with_default_bridge_options(spec, &self.config.defaults))?;
        let routes = host_routes();
        reject_subnets_of_docker(&spec)?;
        let pools = &DockerPresence::detect().address_pools(&self.config.defaults.address_pools);
        let id = NetworkId(generate_id());
        let info = {
            let mut state = self.lock_state();
            let info = assign_subnet_and_bridge(spec, id.clone(), &state, &routes, pools)?;
            state.insert(info.clone());
            if let Err(error) = self.save_local_networks(&state) {
                state.remove(&id);
                return Err(error);
            }
            info
        };
        if let Some(network) = desired_network(&info)
            && let Err(error) = self.netd.upsert_network(network).await
        {
            self.remove_stored_network(&id)?;
            return Err(error);
        }
        self.events.emit_object_event(
            "network",
            "create",
            &id.0,
            &[("name", &info.spec.name), ("type", &info.spec.driver)],
        );
        Ok(id)
    }

    /// Whether a network's options, or the daemon's default ones, enable IPv6.
    pub(crate) fn has_ipv6_by_option(&self, spec: &NetworkSpec) -> bool {
        is_option_on(&with_default_bridge_options(spec.clone(), &self.config.defaults), OPTION_ENABLE_IPV6)
    }

    /// Completes a specification from the network that `--config-from` names.
    fn inherit_from_config_only_network(&self, spec: NetworkSpec) -> Result<NetworkSpec> {
        let from = self.find(&spec.config_from)?.spec;
        if !from.config_only {
            return Err(Error::invalid(format!("{} is not a config-only network", from.name)));
        }
        if !spec.ipam.is_empty() || !spec.options.is_empty() || spec.enable_ipv6 || spec.internal {
            return Err(Error::forbidden(format!(
                "the config-only network {} defines this network's settings: omit addresses, options, ipv6 and internal",
                from.name
            )));
        }
        let labels = from.labels.into_iter().chain(spec.labels).collect();
        let NetworkSpec { name, driver, attachable, config_from, .. } = spec;
        Ok(NetworkSpec { name, driver, attachable, config_from, labels, config_only: false, ..from })
    }

    fn remove_stored_network(&self, id: &NetworkId) -> Result<()> {
        let mut state = self.lock_state();
        state.remove(id);
        self.save_local_networks(&state)
    }

    pub(crate) async fn remove(&self, name: &str) -> Result<()> {
        let info = self.find(name)?;
        if PREDEFINED.contains(&info.spec.name.as_str()) {
            return Err(Error::forbidden(format!("{name} is a pre-defined network and cannot be removed")));
        }
        {
            let mut state = self.lock_state();
            if let Some(user) = state.local_networks().find(|other| other.spec.config_from == info.spec.name) {
                return Err(Error::forbidden(format!(
                    "configuration network {} is in use by {}",
                    info.spec.name, user.spec.name
                )));
            }
            // Check again under the lock, because a container may have connected meanwhile.
            if state.endpoints.get(&info.id).is_some_and(|endpoints| !endpoints.is_empty()) {
                return Err(Error::forbidden(format!(
                    "error while removing network: network {} id {} has active endpoints",
                    info.spec.name, info.id
                )));
            }
            state.remove(&info.id);
            self.save_local_networks(&state)?;
        }
        if desired_network(&info).is_some() {
            self.netd.remove_network(&info.id).await?;
        }
        self.events.emit_object_event(
            "network",
            "destroy",
            &info.id.0,
            &[("name", &info.spec.name), ("type", &info.spec.driver)],
        );
        Ok(())
    }

    pub(crate) fn register_swarm_network(&self, info: NetworkInfo) {
        self.lock_state().upsert_swarm_network(info);
        self.notify_swarm_network_added();
    }

    pub(crate) async fn ensure_gateway_network(&self) -> Result<NetworkInfo> {
        if let Ok(info) = self.find(GATEWAY_NETWORK) {
            return Ok(info);
        }
        let link = match DockerPresence::detect() {
            DockerPresence::Absent => GATEWAY_NETWORK,
            DockerPresence::Installed | DockerPresence::Active => GATEWAY_BRIDGE_BESIDE_DOCKER,
        };
        let options = [(OPTION_BRIDGE_NAME, link), (OPTION_INTER_CONTAINER, "false"), (OPTION_MASQUERADE, "true")];
        let spec = NetworkSpec {
            name: GATEWAY_NETWORK.into(),
            driver: "bridge".into(),
            options: options.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect(),
            // Published ports are forwarded to this network, and clients use both IPv4 and IPv6.
            enable_ipv6: host_has_ipv6(),
            ..NetworkSpec::default()
        };
        match self.create(spec).await {
            Ok(_) => {}
            // A concurrent call created the network first.
            Err(error) if error.kind == skep_model::ErrorKind::Conflict => {}
            Err(error) => return Err(error),
        }
        self.find(GATEWAY_NETWORK)
    }
}

/// The valid MTU range, from the IPv4 minimum to the maximum packet size.
const MTU_RANGE: std::ops::RangeInclusive<u32> = 68..=65_535;
/// The minimum MTU for IPv6. Below it, the kernel disables IPv6 on the interface.
const MTU_MIN_IPV6: u32 = 1280;

/// Adds the daemon's default options to a bridge network that does not set them.
fn with_default_bridge_options(mut spec: NetworkSpec, defaults: &EngineDefaults) -> NetworkSpec {
    if matches!(spec.driver.as_str(), "" | "bridge") {
        for (key, value) in &defaults.network_options {
            spec.options.entry(key.clone()).or_insert_with(|| value.clone());
        }
    }
    spec
}

fn validate_network_spec(mut spec: NetworkSpec) -> Result<NetworkSpec> {
    if spec.name.trim().is_empty() {
        return Err(Error::invalid("network name cannot be empty"));
    }
    if PREDEFINED.contains(&spec.name.as_str()) {
        return Err(Error::forbidden(format!("operation is not permitted on predefined {} network ", spec.name)));
    }
    name_validation::validate_network_name(&spec.name)?;
    match spec.driver.as_str() {
        "" | "bridge" => spec.driver = "bridge".into(),
        "host" | "null" => {
            return Err(Error::forbidden(format!("only one instance of \"{}\" network is allowed", spec.driver)));
        }
        "macvlan" | "ipvlan" => check_macvlan_options(&spec)?,
        other => return Err(Error::not_found(format!("plugin \"{other}\" not found"))),
    }
    if !matches!(spec.ipam_driver.as_str(), "" | "default") {
        return Err(Error::not_found(format!("plugin \"{}\" not found", spec.ipam_driver)));
    }
    spec.ipam_driver = "default".into();
    if spec.ipam.iter().filter(|config| matches!(config.subnet, Some(IpNet::V4(_)))).count() > 1
        && spec.driver == "bridge"
    {
        return Err(Error::invalid("bridge driver doesn't support multiple subnets"));
    }
    // Compose files may list IPv6 subnets even if the network has no IPv6.
    spec.ipam.retain(|config| spec.enable_ipv6 || !matches!(config.subnet, Some(IpNet::V6(_))));
    for config in &spec.ipam {
        validate_ipam_config(config)?;
        if let Some(subnet) = config.subnet.filter(|subnet| spec.disable_ipv4 && subnet.addr().is_ipv4()) {
            return Err(Error::invalid(format!(
                "invalid network config:\ninvalid subnet {subnet}: IPv4 is not enabled for the network"
            )));
        }
    }
    if !spec.internal
        && [OPTION_GATEWAY_MODE, OPTION_GATEWAY_MODE_IPV6].iter().any(|key| is_gateway_mode_isolated(&spec, key))
    {
        return Err(Error::invalid("gateway mode 'isolated' can only be used for an internal network"));
    }
    let low = if spec.enable_ipv6 { MTU_MIN_IPV6 } else { *MTU_RANGE.start() };
    let high = *MTU_RANGE.end();
    let is_mtu = |text: &String| text.parse::<u32>().is_ok_and(|mtu| mtu == 0 || (low..=high).contains(&mtu));
    validate_interface_prefix(&spec)?;
    if let Some(text) = spec.options.get(OPTION_MTU).filter(|text| !is_mtu(text)) {
        return Err(Error::invalid(format!("invalid MTU \"{text}\": it must be between {low} and {high}")));
    }
    Ok(spec)
}

/// Whether the driver option named `option`, which sets the IPv4 or IPv6 gateway mode, has the value `isolated`. The
/// host then has no address of that family in the network.
fn is_gateway_mode_isolated(spec: &NetworkSpec, option: &str) -> bool {
    spec.driver == "bridge" && spec.options.get(option).is_some_and(|mode| mode == "isolated")
}

fn is_option_on(spec: &NetworkSpec, option: &str) -> bool {
    spec.options.get(option).is_some_and(|value| matches!(value.as_str(), "true" | "1"))
}

/// Validates the options of macvlan and ipvlan networks.
fn check_macvlan_options(spec: &NetworkSpec) -> Result<()> {
    let driver = &spec.driver;
    if spec.options.get(OPTION_PARENT).is_none_or(String::is_empty) {
        return Err(Error::invalid(format!("{driver} networks need a parent interface on the host: -o parent=eth0")));
    }
    if macvlan_or_ipvlan_mode(spec) == Some(None) {
        return Err(Error::invalid(format!("unknown {driver} mode in the option {driver}_mode")));
    }
    let known = [OPTION_PARENT, OPTION_MTU, &format!("{driver}_mode")];
    match spec.options.keys().find(|key| !known.contains(&key.as_str())) {
        Some(key) => Err(Error::invalid(format!("unknown option {key} of a {driver} network"))),
        None => Ok(()),
    }
}

fn validate_ipam_config(config: &IpamConfig) -> Result<()> {
    let Some(subnet) = config.subnet else {
        let gateway = config.gateway.map(|address| address.to_string()).unwrap_or_default();
        return Err(Error::invalid(format!("no matching subnet for gateway {gateway}")));
    };
    if subnet.trunc() != subnet {
        return Err(Error::invalid(format!(
            "invalid network config:\ninvalid subnet {subnet}: it should be {}",
            subnet.trunc()
        )));
    }
    if let Some(range) = config.ip_range
        && !subnet.contains(&range)
    {
        return Err(Error::invalid(format!("no matching subnet for range {range}")));
    }
    let inside = config.gateway.into_iter().chain(config.aux_addresses.values().copied());
    for address in inside {
        if !subnet.contains(&address) {
            return Err(Error::invalid(format!("no matching subnet for gateway {address}")));
        }
    }
    Ok(())
}

/// With two bridges in one subnet, published ports would lead to Docker's containers.
fn reject_subnets_of_docker(spec: &NetworkSpec) -> Result<()> {
    if spec.config_only || spec.driver != "bridge" {
        return Ok(());
    }
    for subnet in spec.ipam.iter().filter_map(|config| config.subnet) {
        for (link, other) in docker_bridges() {
            if ipam::subnets_overlap(subnet, other) && spec.options.get(OPTION_BRIDGE_NAME) != Some(&link) {
                return Err(Error::forbidden(format!(
                    "Pool overlaps with other one on this address space: {subnet} with {other} of Docker's bridge \
                     {link}; choose another subnet, or remove Docker's network"
                )));
            }
        }
    }
    Ok(())
}

/// Fills in a new network's unspecified subnet, gateway and bridge name.
fn assign_subnet_and_bridge(
    mut spec: NetworkSpec,
    id: NetworkId,
    state: &NetworkTable,
    routes: &[IpNet],
    pools: &[AddressPool],
) -> Result<NetworkInfo> {
    if state.local_networks().any(|record| record.spec.name == spec.name) {
        return Err(Error::conflict(format!("network with name {} already exists", spec.name)));
    }
    if spec.config_only {
        // A config-only network reserves no addresses; the networks based on it do.
        return Ok(NetworkInfo { id, created: now(), spec, ..NetworkInfo::default() });
    }
    let taken = state.subnets_in_use();
    let subnets_without_requested_gateway =
        spec.ipam.iter().filter(|config| config.gateway.is_none()).filter_map(|config| config.subnet).collect();
    for config in &mut spec.ipam {
        let Some(subnet) = config.subnet else { continue };
        if let Some(other) = taken.iter().find(|other| ipam::subnets_overlap(subnet, **other)) {
            return Err(Error::forbidden(format!(
                "Pool overlaps with other one on this address space: {subnet} with {other}"
            )));
        }
        // The gateway of a macvlan is the router of the host's network, which lies outside the range.
        let in_range = first_free_address_of_range(config).filter(|_| spec.driver == "bridge");
        config.gateway = config.gateway.or(in_range).or_else(|| Some(ipam::default_gateway(subnet)));
    }
    // Scripts expect the IPv4 subnet first.
    spec.ipam.sort_by_key(|config| matches!(config.subnet, Some(IpNet::V6(_))));
    if !spec.disable_ipv4 && !spec.ipam.iter().any(|config| matches!(config.subnet, Some(IpNet::V4(_)))) {
        let mut avoid = taken.clone();
        avoid.extend_from_slice(routes);
        let subnet = ipam::choose_ipv4_subnet(pools, &avoid).ok_or_else(|| {
            Error::internal("could not find an available, non-overlapping IPv4 address pool among the defaults to assign to the network")
        })?;
        spec.ipam.insert(0, ipam_config_for_subnet(subnet));
    }
    if spec.enable_ipv6 && !spec.ipam.iter().any(|config| matches!(config.subnet, Some(IpNet::V6(_)))) {
        spec.ipam.push(ipam_config_for_subnet(
            ipam::choose_ipv6_subnet(pools, &taken).unwrap_or_else(|| derive_ipv6_ula_subnet(&id)),
        ));
    }
    let without_gateway = [
        is_gateway_mode_isolated(&spec, OPTION_GATEWAY_MODE)
            || (spec.internal && is_option_on(&spec, OPTION_INHIBIT_IPV4)),
        is_gateway_mode_isolated(&spec, OPTION_GATEWAY_MODE_IPV6),
    ];
    for config in &mut spec.ipam {
        if config.subnet.is_some_and(|subnet| without_gateway[usize::from(subnet.addr().is_ipv6())]) {
            config.gateway = None;
        }
    }
    let bridge = match spec.options.get(OPTION_BRIDGE_NAME) {
        _ if macvlan_or_ipvlan_mode(&spec).is_some() => String::new(),
        Some(name) if name.is_empty() || name.len() > INTERFACE_NAME_LENGTH_MAX || name.contains('/') => {
            return Err(Error::invalid(format!("invalid bridge name: {name}")));
        }
        Some(name) => name.clone(),
        None => format!("br-{}", &id.0[..BRIDGE_ID_LENGTH]),
    };
    if !bridge.is_empty() && state.records.values().any(|record| record.bridge == bridge) {
        return Err(Error::forbidden(format!("networks have same bridge name: {bridge}")));
    }
    Ok(NetworkInfo {
        id,
        created: now(),
        scope: NetworkScope::Local,
        spec,
        bridge,
        vni: 0,
        subnets_without_requested_gateway,
        ..NetworkInfo::default()
    })
}

/// Returns `None` without a range, or if no other address would be left in it.
fn first_free_address_of_range(config: &IpamConfig) -> Option<IpAddr> {
    let reserved = config.aux_addresses.values().copied();
    let mut addresses = ipam::AddressAllocator::new(config.subnet?, Some(config.ip_range?), reserved);
    addresses.allocate().filter(|_| addresses.allocate().is_some())
}

pub(super) fn ipam_config_for_subnet(subnet: IpNet) -> IpamConfig {
    let gateway = Some(ipam::default_gateway(subnet));
    IpamConfig {
        subnet: Some(subnet),
        ip_range: None,
        gateway,
        aux_addresses: BTreeMap::new(),
        unknown: UnknownFields::NONE,
    }
}

/// Derives a unique local IPv6 /64 from the network's random ID.
pub(super) fn derive_ipv6_ula_subnet(id: &NetworkId) -> IpNet {
    let digits = u64::from_str_radix(&id.0[..14], 16).unwrap_or_default();
    let address = std::net::Ipv6Addr::from((0xfd00_0000_0000_0000_u128 | u128::from(digits)) << 64);
    IpNet::from(ipnet::Ipv6Net::new_assert(address, 64))
}

/// Whether IPv6 is enabled on this host, including for new interfaces.
pub fn host_has_ipv6() -> bool {
    static FOUND: OnceLock<bool> = OnceLock::new();
    let disabled = |which: &str| std::fs::read_to_string(format!("/proc/sys/net/ipv6/conf/{which}/disable_ipv6"));
    let is_on = |which: &str| disabled(which).is_ok_and(|text| text.trim() == "0");
    *FOUND.get_or_init(|| ["all", "default"].into_iter().all(is_on))
}

/// Returns the destinations of the host's IPv4 routes, without the default route.
pub fn host_routes() -> Vec<IpNet> {
    ipam::parse_routes(&std::fs::read_to_string("/proc/net/route").unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::network_state::{MacvlanOrIpvlanMode, NetworkKind};

    fn config(subnet: &str, gateway: Option<&str>) -> IpamConfig {
        IpamConfig {
            subnet: subnet.parse().ok(),
            ip_range: None,
            gateway: gateway.map(|text| text.parse().unwrap()),
            aux_addresses: BTreeMap::new(),
            unknown: Default::default(),
        }
    }

    fn spec(name: &str, ipam: Vec<IpamConfig>) -> NetworkSpec {
        NetworkSpec { name: name.into(), ipam, ..Default::default() }
    }

    fn make(state: &mut NetworkTable, spec: NetworkSpec) -> Result<NetworkInfo> {
        let info = assign_subnet_and_bridge(validate_network_spec(spec)?, NetworkId(generate_id()), state, &[], &[])?;
        state.insert(info.clone());
        Ok(info)
    }

    #[test]
    fn networks_get_a_subnet_a_gateway_and_a_bridge() {
        let mut state = NetworkTable::default();
        let first = make(&mut state, spec("one", vec![])).unwrap();
        assert_eq!(first.spec.ipam[0].subnet.unwrap().to_string(), "172.18.0.0/16");
        assert_eq!(first.spec.ipam[0].gateway.unwrap().to_string(), "172.18.0.1");
        assert_eq!(first.bridge, format!("br-{}", &first.id.0[..12]));
        let second = make(&mut state, spec("two", vec![])).unwrap();
        assert_eq!(second.spec.ipam[0].subnet.unwrap().to_string(), "172.19.0.0/16");
    }

    #[test]
    fn a_network_with_ipv6_has_a_subnet_of_each_family() {
        let mut state = NetworkTable::default();
        let dual = |name: &str, ipam| NetworkSpec { enable_ipv6: true, ..spec(name, ipam) };
        let own = make(&mut state, dual("own", vec![config("fd00:9::/64", None)])).unwrap();
        let subnets: Vec<String> = own.spec.ipam.iter().map(|c| c.subnet.unwrap().to_string()).collect();
        assert_eq!(subnets, ["172.18.0.0/16", "fd00:9::/64"]);
        assert_eq!(own.spec.ipam[1].gateway.unwrap().to_string(), "fd00:9::1");
        let chosen = make(&mut state, dual("chosen", vec![])).unwrap();
        assert!(chosen.spec.ipam[1].subnet.unwrap().to_string().starts_with("fd"), "{:?}", chosen.spec.ipam);
        let alone = NetworkSpec { disable_ipv4: true, ..dual("alone", vec![]) };
        let alone = make(&mut state, alone).unwrap().spec.ipam;
        assert!(alone.len() == 1 && alone[0].subnet.unwrap().addr().is_ipv6(), "{alone:?}");
        let error = make(&mut state, dual("clash", vec![config("fd00:9::/80", None)])).unwrap_err().message;
        assert_eq!(error, "Pool overlaps with other one on this address space: fd00:9::/80 with fd00:9::/64");
        let mut small = dual("small", vec![]);
        small.options.insert(OPTION_MTU.into(), "1279".into());
        let error = make(&mut state, small).unwrap_err().message;
        assert_eq!(error, "invalid MTU \"1279\": it must be between 1280 and 65535");
    }

    #[test]
    fn a_network_on_the_hosts_own_needs_a_link_and_a_known_mode() {
        let mut state = NetworkTable::default();
        let direct = |driver: &str, options: &[(&str, &str)]| NetworkSpec {
            driver: driver.into(),
            options: options.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())).collect(),
            ..spec("lan", vec![config("192.168.7.0/24", Some("192.168.7.1"))])
        };
        for (driver, options, text) in [
            ("macvlan", &[][..], "-o parent=eth0"),
            ("macvlan", &[("parent", "eth0"), ("macvlan_mode", "x")], "unknown macvlan mode"),
            ("ipvlan", &[("parent", "eth0"), ("macvlan_mode", "bridge")], "unknown option macvlan_mode"),
        ] {
            let error = make(&mut state, direct(driver, options)).unwrap_err().message;
            assert!(error.contains(text), "{error}");
        }
        let made = make(&mut state, direct("ipvlan", &[("parent", "eth0"), ("ipvlan_mode", "l3")])).unwrap();
        let kind = desired_network(&made).unwrap().kind;
        assert_eq!(kind, NetworkKind::Direct { parent: "eth0".into(), mode: MacvlanOrIpvlanMode::IpvlanL3 });
    }

    #[test]
    fn names_of_the_swarm_and_of_this_machine_are_apart() {
        let mut state = NetworkTable::default();
        let of_swarm = |id: &str, name: &str| NetworkInfo {
            id: id.into(),
            scope: NetworkScope::Swarm,
            spec: spec(name, vec![]),
            ..NetworkInfo::default()
        };
        let local = make(&mut state, spec("app", vec![])).unwrap();
        // A swarm network being removed, its successor, and a local network all share a name.
        state.upsert_swarm_network(of_swarm("old", "app"));
        state.upsert_swarm_network(of_swarm("new", "app"));
        let found = |state: &NetworkTable, name: &str| state.find(name).map(|info| info.id.0);
        assert_eq!(found(&state, "app"), Ok(local.id.0.clone()));
        assert_eq!((found(&state, "old"), found(&state, "new")), (Ok("old".into()), Ok("new".into())));
        state.upsert_swarm_network(of_swarm("other", "db"));
        let own = make(&mut state, spec("db", vec![])).unwrap();
        assert_eq!(found(&state, "db"), Ok(own.id.0));
    }

    #[test]
    fn a_subnet_for_two_has_room_for_two_without_the_host() {
        let mut wanted = spec("two", vec![config("10.9.0.0/31", None)]);
        wanted.options.insert(OPTION_GATEWAY_MODE.into(), "isolated".into());
        assert!(validate_network_spec(wanted.clone()).is_err());
        let checked = validate_network_spec(NetworkSpec { internal: true, ..wanted }).unwrap();
        let mut state = NetworkTable::default();
        let made = make(&mut state, checked).unwrap();
        let pool = &mut state.pools.get_mut(&made.id).unwrap()[0];
        assert_eq!([(); 3].map(|()| pool.allocate().is_some()), [true, true, false]);
    }

    #[test]
    fn a_configuration_takes_no_addresses() {
        let mut state = NetworkTable::default();
        let only = NetworkSpec { config_only: true, ..spec("like", vec![config("10.9.0.0/24", None)]) };
        let made = make(&mut state, only).unwrap();
        assert!(desired_network(&made).is_none() && made.bridge.is_empty());
        make(&mut state, spec("one", vec![config("10.9.0.0/24", None)])).unwrap();
    }

    #[test]
    fn a_subnet_of_a_family_that_is_off_is_left_out() {
        let mut state = NetworkTable::default();
        let made = make(&mut state, spec("one", vec![config("fd00:9::/64", None)])).unwrap();
        assert!(made.spec.ipam.iter().all(|config| config.subnet.unwrap().addr().is_ipv4()));
    }

    #[test]
    fn clashes_are_refused_in_docker_words() {
        let mut state = NetworkTable::default();
        make(&mut state, spec("one", vec![config("10.9.0.0/24", None)])).unwrap();
        let mut check = |spec, text: &str| assert_eq!(make(&mut state, spec).unwrap_err().message, text);
        check(spec("one", vec![]), "network with name one already exists");
        let text = "Pool overlaps with other one on this address space: 10.9.0.128/25 with 10.9.0.0/24";
        check(spec("two", vec![config("10.9.0.128/25", None)]), text);
        check(spec("two", vec![config("10.8.0.0/24", Some("10.7.0.1"))]), "no matching subnet for gateway 10.7.0.1");
        check(spec("bridge", vec![]), "operation is not permitted on predefined bridge network ");
        check(NetworkSpec { driver: "weird".into(), ..spec("x1", vec![]) }, "plugin \"weird\" not found");
    }
}
