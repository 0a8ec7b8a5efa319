//! The engine's configuration.

use ipnet::IpNet;
use skep_model::container::{HostConfig, LogConfig, Ulimit};
use skep_model::shim_protocol::UserNamespaceIdRange;
pub use skep_registry::TransferLimits;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::time::Duration;

#[derive(Debug, Clone)]
pub struct EngineConfig {
    /// The directory for persistent data: images, containers, volumes and networks.
    pub data_root: PathBuf,
    /// The directory for runtime data that a reboot discards: shim run directories and sockets.
    pub exec_root: PathBuf,
    /// The path of the skep binary, which the engine runs as `<program> shim <run directory>` to start a shim, the
    /// helper process that launches and supervises one container.
    pub program: PathBuf,
    /// The embedded executable of the monitor, a small program that supervises a running container. Once a container
    /// has started, its launcher process (the shim) replaces itself with the monitor.
    pub monitor: &'static [u8],
    /// Registries (`host[:port]` or CIDR) for which plain HTTP or unverified certificates are allowed. Loopback
    /// registries are always treated this way.
    pub insecure_registries: Vec<String>,
    /// URLs of mirrors to try before docker.io.
    pub registry_mirrors: Vec<String>,
    pub transfers: TransferLimits,
    /// The directory that holds one subdirectory of certificates per registry.
    pub registry_certificates: PathBuf,
    /// The parent cgroup of containers. Docker uses `/docker`; skep uses `/skep`.
    pub cgroup_parent: String,
    /// DNS servers for containers that specify none.
    pub dns: Vec<IpAddr>,
    pub dns_search: Vec<String>,
    pub dns_options: Vec<String>,
    /// Address range of the default bridge, `172.17.0.1/16` unless set.
    pub bridge_address: Option<IpNet>,
    pub defaults: EngineDefaults,
}

/// Default settings of containers and networks.
#[derive(Debug, Clone, Default)]
pub struct EngineDefaults {
    pub no_new_privileges: bool,
    pub init: bool,
    /// Size of `/dev/shm` in bytes; 0 means 64 MiB.
    pub shm_size: u64,
    pub ulimits: Vec<Ulimit>,
    pub log: LogConfig,
    /// Whether a `json-file` log without a `max-size` is rotated like those of the other drivers.
    pub limits_logs: bool,
    /// How long the log of a task is kept after its container is removed. Zero keeps none.
    pub log_history: Duration,
    /// The cgroup namespace mode, `host` or `private`. Empty uses Docker's default for this host.
    pub cgroupns_mode: String,
    /// The IPC mode, `private` or `shareable`. Empty means private.
    pub ipc_mode: String,
    /// The default seccomp profile: `unconfined` or a JSON profile. Empty uses the built-in one.
    pub seccomp_profile: String,
    /// The host UID and GID range for user namespace remapping; `None` disables remapping.
    pub users: Option<UserNamespaceIdRange>,
    /// The addresses that `host-gateway` resolves to. If empty, the default bridge's address is used.
    pub host_gateways: Vec<IpAddr>,
    /// Directories with CDI device specifications. If empty, the standard ones are used.
    pub cdi_spec_directories: Vec<PathBuf>,
    /// Address pools for the subnets of new networks. If empty, Docker's defaults are used.
    pub address_pools: Vec<AddressPool>,
    /// Default options of networks with the driver `bridge`, except the default bridge.
    pub network_options: BTreeMap<String, String>,
    pub bridge: DefaultBridgeConfig,
    /// Whether to leave the host's IP forwarding setting unchanged.
    pub leaves_forwarding: bool,
    /// Whether the host forwards all IP traffic between its interfaces, rather than only container traffic. This
    /// setting has an effect only if IP forwarding was off until skep enabled it.
    pub forwards_all: bool,
    /// Whether the network daemon (netd) proxies published ports in user space instead of using DNAT. The host
    /// firewall's input rules then apply to these ports.
    pub relays_ports: bool,
}

/// An address range that is allocated in subnets of equal size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AddressPool {
    pub base: IpNet,
    /// Prefix length of each subnet, at least that of `base`.
    pub size: u8,
}

/// Settings of the default bridge network, used by containers that name no network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DefaultBridgeConfig {
    pub is_wanted: bool,
    /// The name of an existing host bridge to use, along with its address. `None` creates a bridge.
    pub link: Option<String>,
    /// Whether containers on the bridge can reach each other (ICC).
    pub inter_container: bool,
    pub masquerade: bool,
    /// The default address of published ports.
    pub publish_address: IpAddr,
    pub mtu: u32,
    /// The part of the subnet from which container addresses are allocated.
    pub range: Option<IpNet>,
    pub ipv6: bool,
    /// The bridge's IPv6 address in CIDR notation. A plain subnet is accepted too.
    pub ipv6_address: Option<IpNet>,
}

impl Default for DefaultBridgeConfig {
    fn default() -> Self {
        Self {
            is_wanted: true,
            link: None,
            inter_container: true,
            masquerade: true,
            publish_address: Ipv4Addr::UNSPECIFIED.into(),
            mtu: 1500,
            range: None,
            ipv6: false,
            ipv6_address: None,
        }
    }
}

impl EngineDefaults {
    /// Returns the host UID and GID range to which the container's users are remapped, or `None` if it runs in the
    /// host's user namespace.
    pub(crate) fn userns_remap_id_range(&self, host: &HostConfig) -> Option<UserNamespaceIdRange> {
        self.users.filter(|_| host.userns_mode != "host")
    }

    /// Applies these defaults to the settings that a new container leaves unset.
    pub(crate) fn apply_to_host_config(&self, host: &mut HostConfig) {
        let says = |option: &String| option.starts_with("no-new-privileges");
        if self.no_new_privileges && !host.security_opt.iter().any(says) {
            host.security_opt.push("no-new-privileges".into());
        }
        let names_profile = host.security_opt.iter().any(|option| option.starts_with("seccomp"));
        if !self.seccomp_profile.is_empty() && !names_profile && !host.privileged {
            host.security_opt.push(format!("seccomp={}", self.seccomp_profile));
        }
        // A privileged container keeps sharing the host's cgroup namespace.
        if host.cgroupns_mode.is_empty() && !host.privileged {
            host.cgroupns_mode.clone_from(&self.cgroupns_mode);
        }
        if host.ipc_mode.is_empty() {
            host.ipc_mode.clone_from(&self.ipc_mode);
        }
        if self.init {
            host.init.get_or_insert(true);
        }
        if host.shm_size == 0 {
            host.shm_size = self.shm_size;
        }
        for limit in &self.ulimits {
            if !host.ulimits.iter().any(|own| own.name == limit.name) {
                host.ulimits.push(limit.clone());
            }
        }
        // If the client names no driver, the config arrives with the built-in default.
        if host.log_config == LogConfig::default() || host.log_config.driver.is_empty() {
            host.log_config.driver.clone_from(&self.log.driver);
        }
        if host.log_config.driver == self.log.driver {
            for (key, value) in &self.log.options {
                host.log_config.options.entry(key.clone()).or_insert_with(|| value.clone());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(name: &str, soft: i64) -> Ulimit {
        Ulimit { name: name.into(), soft, hard: soft, unknown: Default::default() }
    }

    #[test]
    fn a_container_gets_what_it_leaves_open_and_keeps_what_it_says() {
        let options = [("max-size".to_owned(), "1m".to_owned())];
        let defaults = EngineDefaults {
            no_new_privileges: true,
            init: true,
            shm_size: 1 << 20,
            ulimits: vec![limit("nofile", 10), limit("nproc", 20)],
            log: LogConfig { driver: "local".into(), options: options.into(), unknown: Default::default() },
            cgroupns_mode: "private".into(),
            ipc_mode: "shareable".into(),
            seccomp_profile: "unconfined".into(),
            ..EngineDefaults::default()
        };
        let mut open = HostConfig::default();
        defaults.apply_to_host_config(&mut open);
        assert_eq!(open.security_opt, ["no-new-privileges", "seccomp=unconfined"]);
        assert_eq!((open.cgroupns_mode.as_str(), open.ipc_mode.as_str()), ("private", "shareable"));
        assert_eq!((open.init, open.shm_size, open.ulimits.len()), (Some(true), 1 << 20, 2));
        assert_eq!((open.log_config.driver.as_str(), open.log_config.options["max-size"].as_str()), ("local", "1m"));
        let said = HostConfig {
            security_opt: vec!["no-new-privileges:false".into(), "seccomp=builtin".into()],
            cgroupns_mode: "host".into(),
            ipc_mode: "none".into(),
            init: Some(false),
            shm_size: 5,
            ulimits: vec![limit("nofile", 7)],
            log_config: LogConfig { driver: "none".into(), ..LogConfig::default() },
            ..HostConfig::default()
        };
        let mut completed = said.clone();
        defaults.apply_to_host_config(&mut completed);
        assert_eq!(completed.ulimits, [limit("nofile", 7), limit("nproc", 20)]);
        assert_eq!(HostConfig { ulimits: said.ulimits.clone(), ..completed }, said);
    }
}
