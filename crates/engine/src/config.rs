//! The engine's configuration.

use ipnet::IpNet;
use skep_model::container::{HostConfig, LogConfig, Ulimit};
use skep_model::shim::UserRange;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

#[derive(Debug, Clone)]
pub struct EngineConfig {
    /// Survives a reboot: images, containers, volumes, networks.
    pub data_root: PathBuf,
    /// Does not: run directories of shims, sockets.
    pub exec_root: PathBuf,
    /// The skep binary, run as `<program> shim <run directory>`.
    pub program: PathBuf,
    /// The small program that the shim of a running container becomes.
    pub monitor: &'static [u8],
    /// `host[:port]` or CIDR of registries spoken to over plain HTTP or without
    /// verifying certificates. Loopback always is.
    pub insecure_registries: Vec<String>,
    /// Tried before docker.io, as URLs.
    pub registry_mirrors: Vec<String>,
    pub transfers: Transfers,
    /// A folder for each registry, with its certificates.
    pub registry_certificates: PathBuf,
    /// cgroup below which containers live; `docker` by habit of the clients is `/docker`, ours `/skep`.
    pub cgroup_parent: String,
    /// Default for containers that set none.
    pub dns: Vec<IpAddr>,
    pub dns_search: Vec<String>,
    pub dns_options: Vec<String>,
    /// Address range of the default bridge, `172.17.0.1/16` unless set.
    pub bridge_address: Option<IpNet>,
    pub defaults: Defaults,
}

/// Limits of pulls and pushes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Transfers {
    /// Layers of one image that come over at the same time.
    pub downloads_max: usize,
    pub uploads_max: usize,
    /// Tries of a layer without any progress.
    pub attempts_max: u32,
}

impl Default for Transfers {
    fn default() -> Self {
        Self { downloads_max: 3, uploads_max: 3, attempts_max: 5 }
    }
}

/// Default settings of containers and networks.
#[derive(Debug, Clone, Default)]
pub struct Defaults {
    pub no_new_privileges: bool,
    pub init: bool,
    /// Bytes of `/dev/shm`; 0 is 64 MiB.
    pub shm_size: u64,
    pub ulimits: Vec<Ulimit>,
    pub log: LogConfig,
    /// `host` or `private`; empty is what Docker chooses on this machine.
    pub cgroupns_mode: String,
    /// `private` or `shareable`; empty is private.
    pub ipc_mode: String,
    /// The profile of containers that name none: `unconfined`, or its JSON. Empty is the built-in one.
    pub seccomp_profile: String,
    /// Users of the host that containers' users are; `None` are the same.
    pub users: Option<UserRange>,
    /// The addresses of `host-gateway`; without any, the default bridge's own address.
    pub host_gateways: Vec<IpAddr>,
    /// Folders that describe devices; without any, the usual ones.
    pub device_folders: Vec<PathBuf>,
    /// Pools for the subnets of new networks; none is Docker's own choice.
    pub address_pools: Vec<AddressPool>,
    /// Default options of networks with the driver `bridge`, except the default bridge.
    pub network_options: BTreeMap<String, String>,
    pub bridge: DefaultBridge,
    /// Whether this host forwards packets stays as it is.
    pub leaves_forwarding: bool,
    /// The host may route between its own links, although it was skep that turned forwarding on.
    pub forwards_all: bool,
    /// Connections to published ports are passed on by netd instead of being led by rules, so that the
    /// host's own rules for incoming packets decide about them.
    pub relays_ports: bool,
}

/// A range, given out in subnets of one size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AddressPool {
    pub base: IpNet,
    /// Prefix length of each subnet, at least that of `base`.
    pub size: u8,
}

/// The network of containers that name none.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DefaultBridge {
    pub is_wanted: bool,
    /// One that the machine has already, with its address; `None` is one of our own.
    pub link: Option<String>,
    /// Its containers reach each other.
    pub inter_container: bool,
    pub masquerade: bool,
    /// The default address of published ports.
    pub publish_address: IpAddr,
    pub mtu: u32,
    /// The part of its subnet that containers' addresses are from.
    pub range: Option<IpNet>,
    pub ipv6: bool,
    /// The bridge's own IPv6 address and its prefix length, or only the subnet.
    pub ipv6_address: Option<IpNet>,
}

impl Default for DefaultBridge {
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

impl Defaults {
    /// The users of a container that has its own.
    pub(crate) fn user_range(&self, host: &HostConfig) -> Option<UserRange> {
        self.users.filter(|_| host.userns_mode != "host")
    }

    /// Fills in what a new container leaves open.
    pub(crate) fn complete(&self, host: &mut HostConfig) {
        let says = |option: &String| option.starts_with("no-new-privileges");
        if self.no_new_privileges && !host.security_opt.iter().any(says) {
            host.security_opt.push("no-new-privileges".into());
        }
        let names_profile = host.security_opt.iter().any(|option| option.starts_with("seccomp"));
        if !self.seccomp_profile.is_empty() && !names_profile && !host.privileged {
            host.security_opt.push(format!("seccomp={}", self.seccomp_profile));
        }
        // Namespaces that are shared by being privileged stay so.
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
        // A client that names no driver comes here with the usual one.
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
        let defaults = Defaults {
            no_new_privileges: true,
            init: true,
            shm_size: 1 << 20,
            ulimits: vec![limit("nofile", 10), limit("nproc", 20)],
            log: LogConfig { driver: "local".into(), options: options.into(), unknown: Default::default() },
            cgroupns_mode: "private".into(),
            ipc_mode: "shareable".into(),
            seccomp_profile: "unconfined".into(),
            ..Defaults::default()
        };
        let mut open = HostConfig::default();
        defaults.complete(&mut open);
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
        defaults.complete(&mut completed);
        assert_eq!(completed.ulimits, [limit("nofile", 7), limit("nproc", 20)]);
        assert_eq!(HostConfig { ulimits: said.ulimits.clone(), ..completed }, said);
    }
}
