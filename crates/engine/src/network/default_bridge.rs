//! The default bridge network, which is reconciled with the daemon's configuration at each start.

use crate::config::{DefaultBridgeConfig, EngineConfig};
use crate::id::generate_id;
use crate::network::create::{derive_ipv6_ula_subnet, host_routes, ipam_config_for_subnet};
use crate::network::docker_on_host::{DockerPresence, docker_bridges};
use crate::network::{
    NetworkManager, NetworkTable, OPTION_BRIDGE_NAME, OPTION_INTER_CONTAINER, OPTION_MASQUERADE, OPTION_MTU,
    OPTION_PUBLISH_ADDRESS, desired_network, ipam,
};
use ipnet::IpNet;
use skep_model::container::ContainerInfo;
use skep_model::id::NetworkId;
use skep_model::network::{IpamConfig, NetworkInfo, NetworkSpec};
use skep_model::network_state::bridge_names::{DEFAULT_BRIDGE, DEFAULT_BRIDGE_BESIDE_DOCKER};
use skep_model::{Error, Result};
use skep_os::now;
use std::path::Path;

pub(super) const NAME: &str = "bridge";
const DEFAULT_ADDRESS: &str = "172.17.0.1/16";

/// Creates, updates or removes the default bridge to match the configuration. Its ID never changes, because containers
/// refer to it.
///
/// # Errors
/// Fails only on an internal error, never because of the configuration.
pub(super) fn reconcile_default_bridge(
    state: &mut NetworkTable,
    config: &EngineConfig,
    docker: DockerPresence,
) -> Result<()> {
    update_record(state, config, docker, may_have_running_containers(&config.exec_root))
}

impl NetworkManager {
    /// Leaves `docker0` to a Docker that has come since the daemon's start, if `starting` is the only container on it.
    pub(crate) async fn make_way_for_docker(&self, starting: &ContainerInfo) -> Result<()> {
        let can_move = |state: &NetworkTable| {
            state.find(NAME).is_ok_and(|network| network.bridge == DEFAULT_BRIDGE && network.containers.is_empty())
        };
        if !starting.endpoints.contains_key(NAME)
            || !can_move(&self.lock_state())
            || DockerPresence::detect() != DockerPresence::Active
        {
            return Ok(());
        }
        let before = {
            let mut state = self.lock_state();
            if !can_move(&state) {
                return Ok(());
            }
            let before = state.find(NAME)?;
            update_record(&mut state, &self.config, DockerPresence::Active, false)?;
            before
        };
        if let Some(network) = desired_network(&self.find(NAME)?)
            && let Err(error) = self.netd.upsert_network(network).await
        {
            self.lock_state().insert(before);
            return Err(error);
        }
        self.save_local_networks(&self.lock_state())
    }
}

fn update_record(
    state: &mut NetworkTable,
    config: &EngineConfig,
    docker: DockerPresence,
    is_in_use: bool,
) -> Result<()> {
    let known = state.records.values().find(|record| record.spec.name == NAME).cloned();
    if let Some(known) = &known {
        state.remove(&known.id);
    }
    let bridge = &config.defaults.bridge;
    if !bridge.is_wanted {
        return Ok(());
    }
    let addresses = known.as_ref().and_then(|known| known.spec.ipam.first().cloned());
    let present_link = known.as_ref().map(|known| known.bridge.as_str());
    // Docker keeps the old bridge with its address, so a configured address must change before the bridge can move.
    let is_pinned = (config.bridge_address.is_some() || bridge.range.is_some())
        && addresses.as_ref().is_some_and(|present| ipam_matches_daemon_config(present, config));
    let link =
        bridge.link.as_deref().unwrap_or_else(|| choose_link(present_link, docker, is_in_use || is_pinned)).to_owned();
    let is_beside_docker = link == DEFAULT_BRIDGE_BESIDE_DOCKER;
    let makes_way = is_beside_docker && present_link == Some(DEFAULT_BRIDGE);
    if makes_way {
        tracing::warn!("Docker is on this host: the default bridge moves from {DEFAULT_BRIDGE} to {link}");
    }
    let is_displaced = |present: &IpamConfig| is_beside_docker && !is_in_use && (makes_way || overlaps_docker(present));
    let addresses = match addresses.filter(|present| !is_displaced(present)) {
        Some(present) if ipam_matches_daemon_config(&present, config) => present,
        Some(present) if is_in_use => {
            tracing::warn!(
                "the default bridge keeps its addresses while containers run: stop them and start the daemon again \
                 to apply the configured ones"
            );
            present
        }
        _ => choose_ipam_config(state, config, docker)?,
    };
    let present_ipv6 = known.as_ref().and_then(|known| known.spec.ipam.iter().find(|config| is_ipv6(config)).cloned());
    let (id, created) = known.map_or_else(|| (NetworkId(generate_id()), now()), |known| (known.id, known.created));
    // The old bridge keeps the subnet that was derived from the ID.
    let (present_ipv6, seed) = if makes_way { (None, NetworkId(generate_id())) } else { (present_ipv6, id.clone()) };
    let ipv6 = bridge.ipv6.then(|| choose_ipv6_subnet(bridge, present_ipv6, state, config, &seed));
    let spec = bridge_spec(bridge, &link, [addresses].into_iter().chain(ipv6).collect());
    state.insert(NetworkInfo { id, created, spec, bridge: link, ..NetworkInfo::default() });
    Ok(())
}

fn choose_link(present: Option<&str>, docker: DockerPresence, must_stay: bool) -> &'static str {
    let is_beside_docker = match present {
        Some(DEFAULT_BRIDGE_BESIDE_DOCKER) => true,
        Some(DEFAULT_BRIDGE) => docker == DockerPresence::Active && !must_stay,
        _ => docker != DockerPresence::Absent,
    };
    if is_beside_docker { DEFAULT_BRIDGE_BESIDE_DOCKER } else { DEFAULT_BRIDGE }
}

fn overlaps_docker(config: &IpamConfig) -> bool {
    config.subnet.is_some_and(|own| docker_bridges().into_values().any(|other| ipam::subnets_overlap(own, other)))
}

fn bridge_spec(bridge: &DefaultBridgeConfig, link: &str, ipam: Vec<IpamConfig>) -> NetworkSpec {
    let options = [
        ("com.docker.network.bridge.default_bridge", "true".to_owned()),
        (OPTION_INTER_CONTAINER, bridge.inter_container.to_string()),
        (OPTION_MASQUERADE, bridge.masquerade.to_string()),
        (OPTION_PUBLISH_ADDRESS, bridge.publish_address.to_string()),
        (OPTION_BRIDGE_NAME, link.to_owned()),
        (OPTION_MTU, bridge.mtu.to_string()),
    ];
    NetworkSpec {
        name: NAME.into(),
        driver: "bridge".into(),
        ipam_driver: "default".into(),
        enable_ipv6: bridge.ipv6,
        ipam,
        options: options.into_iter().map(|(key, value)| (key.to_owned(), value)).collect(),
        ..NetworkSpec::default()
    }
}

fn is_ipv6(config: &IpamConfig) -> bool {
    config.subnet.is_some_and(|subnet| subnet.addr().is_ipv6())
}

/// Whether the network's current addresses still match the configuration.
fn ipam_matches_daemon_config(present: &IpamConfig, config: &EngineConfig) -> bool {
    let Some(subnet) = present.subnet else { return false };
    if present.ip_range != config.defaults.bridge.range {
        return false;
    }
    // New address pools apply only to new networks.
    config.bridge_address.is_none_or(|address| subnet == address.trunc() && present.gateway == Some(address.addr()))
}

fn choose_ipam_config(state: &NetworkTable, config: &EngineConfig, docker: DockerPresence) -> Result<IpamConfig> {
    let range = config.defaults.bridge.range;
    let chosen = choose_subnet(state, config, docker)?;
    let is_inside = |range: &IpNet| chosen.subnet.is_some_and(|subnet| subnet.contains(range));
    match range {
        // A range outside the default subnet also becomes the subnet.
        Some(range) if !is_inside(&range) && config.bridge_address.is_none() => {
            Ok(IpamConfig { ip_range: Some(range), ..ipam_config_for_subnet(range) })
        }
        range => Ok(IpamConfig { ip_range: range, ..chosen }),
    }
}

/// Chooses the IPv6 subnet: the configured one, else the existing one, else a new one.
fn choose_ipv6_subnet(
    bridge: &DefaultBridgeConfig,
    present: Option<IpamConfig>,
    state: &NetworkTable,
    config: &EngineConfig,
    id: &NetworkId,
) -> IpamConfig {
    if let Some(address) = bridge.ipv6_address {
        let wanted = ipam_config_for_subnet(address.trunc());
        let names_host = address.addr() != address.network();
        return IpamConfig { gateway: if names_host { Some(address.addr()) } else { wanted.gateway }, ..wanted };
    }
    present.unwrap_or_else(|| {
        let free = ipam::choose_ipv6_subnet(&config.defaults.address_pools, &state.subnets_in_use());
        ipam_config_for_subnet(free.unwrap_or_else(|| derive_ipv6_ula_subnet(id)))
    })
}

fn choose_subnet(state: &NetworkTable, config: &EngineConfig, docker: DockerPresence) -> Result<IpamConfig> {
    if let Some(address) = config.bridge_address {
        return Ok(IpamConfig { gateway: Some(address.addr()), ..ipam_config_for_subnet(address.trunc()) });
    }
    let usual: IpNet = DEFAULT_ADDRESS.parse().map_err(|_| Error::internal("default bridge address"))?;
    let pools = docker.address_pools(&config.defaults.address_pools);
    if !pools.iter().any(|pool| pool.base.addr().is_ipv4()) {
        return Ok(ipam_config_for_subnet(usual.trunc()));
    }
    let taken = [state.subnets_in_use(), host_routes()].concat();
    let chosen = ipam::choose_ipv4_subnet(&pools, &taken).unwrap_or_else(|| {
        tracing::warn!("default-address-pools has no free subnet for the default bridge: it gets {DEFAULT_ADDRESS}");
        usual.trunc()
    });
    Ok(ipam_config_for_subnet(chosen))
}

/// Whether any container could still be running from before this daemon started, judging by the run directories in
/// `exec_root`.
fn may_have_running_containers(exec_root: &Path) -> bool {
    let runs = std::fs::read_dir(exec_root.join("c")).into_iter().flatten().flatten().map(|entry| entry.path());
    runs.into_iter().any(|run| run.join("started.json").exists() && !run.join("exit.json").exists())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{AddressPool, EngineDefaults};

    fn config(exec_root: &Path) -> EngineConfig {
        EngineConfig {
            data_root: exec_root.into(),
            exec_root: exec_root.into(),
            program: "/none".into(),
            monitor: &[],
            insecure_registries: Vec::new(),
            registry_mirrors: Vec::new(),
            transfers: Default::default(),
            registry_certificates: "/nowhere".into(),
            cgroup_parent: "/skep".into(),
            dns: Vec::new(),
            dns_search: Vec::new(),
            dns_options: Vec::new(),
            bridge_address: None,
            defaults: EngineDefaults::default(),
        }
    }

    fn settled(state: &mut NetworkTable, config: &EngineConfig) -> Option<NetworkInfo> {
        reconcile_default_bridge(state, config, DockerPresence::Absent).unwrap();
        state.find(NAME).ok()
    }

    #[test]
    fn each_start_brings_it_to_the_configuration() {
        let directory = tempfile::tempdir().unwrap();
        let mut state = NetworkTable::default();
        let mut config = config(directory.path());
        let subnet = |info: &NetworkInfo| info.spec.ipam[0].subnet.unwrap().to_string();
        let first = settled(&mut state, &config).unwrap();
        assert_eq!(
            (subnet(&first).as_str(), first.spec.options[OPTION_INTER_CONTAINER].as_str()),
            ("172.17.0.0/16", "true")
        );
        config.defaults.bridge.inter_container = false;
        config.defaults.address_pools = vec![AddressPool { base: "10.200.0.0/16".parse().unwrap(), size: 24 }];
        let second = settled(&mut state, &config).unwrap();
        assert_eq!((&second.id, second.spec.options[OPTION_INTER_CONTAINER].as_str()), (&first.id, "false"));
        assert_eq!(subnet(&second), "172.17.0.0/16", "a new pool moves no network");
        config.bridge_address = "10.5.0.9/24".parse().ok();
        let third = settled(&mut state, &config).unwrap();
        assert_eq!((subnet(&third), third.spec.ipam[0].gateway), ("10.5.0.0/24".into(), "10.5.0.9".parse().ok()));
        config.defaults.bridge.is_wanted = false;
        assert_eq!(settled(&mut state, &config), None);
    }

    #[test]
    fn it_has_ipv6_and_a_range_of_its_subnet_where_that_is_asked_for() {
        let directory = tempfile::tempdir().unwrap();
        let mut state = NetworkTable::default();
        let mut config = config(directory.path());
        let mut ipam = |config: &EngineConfig| settled(&mut state, config).unwrap().spec.ipam;
        config.defaults.bridge.ipv6 = true;
        let chosen = ipam(&config);
        assert_eq!(chosen.len(), 2);
        assert!(chosen[1].subnet.unwrap().to_string().starts_with("fd"));
        assert_eq!(ipam(&config), chosen, "it stays");
        for (address, gateway) in [("fd00:5::/64", "fd00:5::1"), ("fd00:5::9/64", "fd00:5::9")] {
            config.defaults.bridge.ipv6_address = address.parse().ok();
            assert_eq!(ipam(&config)[1].gateway, gateway.parse().ok(), "{address}");
        }
        for (range, subnet) in [("172.17.9.0/24", "172.17.0.0/16"), ("10.7.0.0/24", "10.7.0.0/24")] {
            config.defaults.bridge.range = range.parse().ok();
            let now = ipam(&config);
            assert_eq!((now[0].subnet, now[0].ip_range), (subnet.parse().ok(), range.parse().ok()));
        }
        config.defaults.bridge = DefaultBridgeConfig::default();
        assert_eq!(ipam(&config).len(), 1);
    }

    #[test]
    fn containers_that_run_keep_their_addresses() {
        let directory = tempfile::tempdir().unwrap();
        let mut state = NetworkTable::default();
        let mut config = config(directory.path());
        let before = settled(&mut state, &config).unwrap();
        let run = directory.path().join("c/0123456789abcdef");
        std::fs::create_dir_all(&run).unwrap();
        std::fs::write(run.join("started.json"), "").unwrap();
        config.bridge_address = "10.5.0.1/24".parse().ok();
        assert_eq!(settled(&mut state, &config).unwrap().spec.ipam, before.spec.ipam);
        std::fs::write(run.join("exit.json"), "").unwrap();
        assert_ne!(settled(&mut state, &config).unwrap().spec.ipam, before.spec.ipam);
    }

    #[test]
    fn it_makes_way_for_docker_once_it_is_unused_and_stays_there() {
        let config = config(Path::new("/nowhere"));
        let mut state = NetworkTable::default();
        for (docker, is_in_use, link) in [
            (DockerPresence::Absent, false, "docker0"),
            (DockerPresence::Installed, false, "docker0"),
            (DockerPresence::Active, true, "docker0"),
            (DockerPresence::Active, false, "skep-bridge"),
            (DockerPresence::Absent, false, "skep-bridge"),
        ] {
            update_record(&mut state, &config, docker, is_in_use).unwrap();
            let network = state.find(NAME).unwrap();
            assert_eq!(network.bridge, link);
            assert_eq!(network.spec.ipam[0].subnet == "172.17.0.0/16".parse().ok(), link == "docker0");
        }
        assert_eq!(choose_link(None, DockerPresence::Installed, false), "skep-bridge");
    }
}
