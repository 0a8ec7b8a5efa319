//! API types for `/version`, `/info` and `/auth`.

use super::container::STORAGE_DRIVER;
use super::host_config::default_if_empty;
use super::swarm::ClusterInfo;
use super::wrapper;
use crate::backend::{LocalNodeState, SwarmStatus, SystemInfo};
use crate::version::{API_VERSION, API_VERSION_MIN, SERVER_VERSION};
use serde::Deserialize;
use serde_json::json;
use skep_api_types::system::{
    self as shared, ComponentVersion, Plugins, RegistryConfig, RemoteManager, SwarmInfo, VersionInfo, VersionPlatform,
};
use skep_model::Timestamp;
use skep_model::image::host_architecture;
use std::collections::BTreeMap;
use std::path::Path;

/// Information about the host and its operating system.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct HostInfo {
    pub(crate) kernel: String,
    pub(crate) os_name: String,
    pub(crate) os_version: String,
    pub(crate) cpu_count: usize,
    pub(crate) memory_bytes: u64,
    pub(crate) cgroup_version: u8,
    pub(crate) ipv4_forwarding: bool,
    pub(crate) swap_accounting: bool,
    /// The number of file descriptors that the daemon has open.
    pub(crate) open_files: usize,
    /// `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY` from the daemon's environment.
    pub(crate) proxies: [String; 3],
}

impl HostInfo {
    /// Reads host information from /proc, /sys and /etc/os-release. Unreadable values are left empty.
    pub(crate) fn read() -> Self {
        let text = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
        let cgroup_version = if Path::new("/sys/fs/cgroup/cgroup.controllers").exists() { 2 } else { 1 };
        let (os_name, os_version) = parse_os_release(&text("/etc/os-release"));
        Self {
            kernel: text("/proc/sys/kernel/osrelease").trim().to_owned(),
            os_name,
            os_version,
            cpu_count: skep_engine::sys::kernel_features::processor_count(),
            memory_bytes: parse_memory_total(&text("/proc/meminfo")),
            cgroup_version,
            ipv4_forwarding: text("/proc/sys/net/ipv4/ip_forward").trim() == "1",
            swap_accounting: cgroup_version == 2
                || Path::new("/sys/fs/cgroup/memory/memory.memsw.limit_in_bytes").exists(),
            open_files: std::fs::read_dir("/proc/self/fd").map_or(0, Iterator::count),
            proxies: ["HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY"].map(|name| {
                redact_url_credentials(
                    &std::env::var(name).or_else(|_| std::env::var(name.to_lowercase())).unwrap_or_default(),
                )
            }),
        }
    }
}

fn redact_url_credentials(address: &str) -> String {
    // The address may lack its scheme, or be no valid URL.
    let Some((start, host)) = address.rsplit_once('@') else { return address.to_owned() };
    match start.split_once("://") {
        Some((scheme, _)) => format!("{scheme}://xxxxx:xxxxx@{host}"),
        None => format!("xxxxx:xxxxx@{host}"),
    }
}

fn parse_os_release(text: &str) -> (String, String) {
    let value = |key: &str| {
        let line = text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('='));
        line.unwrap_or_default().trim_matches(['"', '\'']).to_owned()
    };
    let name = value("PRETTY_NAME");
    (if name.is_empty() { "Linux".into() } else { name }, value("VERSION_ID"))
}

fn parse_memory_total(text: &str) -> u64 {
    let line = text.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    let kib: u64 = line.and_then(|rest| rest.split_whitespace().next()?.parse().ok()).unwrap_or(0);
    kib * 1024
}

wrapper!(Version(VersionInfo));

impl Version {
    pub(crate) fn from_host_info(machine: &HostInfo) -> Self {
        let details = [
            ("ApiVersion", API_VERSION.to_string()),
            ("Arch", host_architecture().to_owned()),
            ("BuildTime", String::new()),
            ("Experimental", "false".to_owned()),
            ("GitCommit", String::new()),
            ("GoVersion", String::new()),
            ("KernelVersion", machine.kernel.clone()),
            ("MinAPIVersion", API_VERSION_MIN.to_string()),
            ("Os", "linux".to_owned()),
        ];
        let details = details.into_iter().map(|(key, value)| (key.to_owned(), value.into())).collect();
        let engine = ComponentVersion { name: "Engine".into(), version: SERVER_VERSION.into(), details };
        Self(VersionInfo {
            platform: VersionPlatform { name: concat!("skep ", env!("CARGO_PKG_VERSION")).into() },
            components: vec![engine],
            version: SERVER_VERSION.into(),
            api_version: API_VERSION.to_string(),
            min_api_version: API_VERSION_MIN.to_string(),
            git_commit: String::new(),
            go_version: String::new(),
            os: "linux".into(),
            arch: host_architecture().into(),
            kernel_version: machine.kernel.clone(),
            build_time: String::new(),
        })
    }
}

/// The number of containers in each state, of images, and of subscribers to events.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ObjectCounts {
    pub(crate) running: usize,
    pub(crate) paused: usize,
    pub(crate) stopped: usize,
    pub(crate) images: usize,
    pub(crate) event_listeners: usize,
}

/// The data for the `Swarm` section of `/info`, including fields that only managers can fill.
#[derive(Debug, Default)]
pub(crate) struct SwarmInfoInputs {
    pub(crate) status: SwarmStatus,
    pub(crate) cluster: Option<ClusterInfo>,
    pub(crate) nodes: usize,
    pub(crate) feature_level: Option<String>,
    pub(crate) managers: usize,
}

/// The inputs for building the `/info` response.
pub(crate) struct InfoResponseInputs<'a> {
    pub(crate) system: &'a SystemInfo,
    pub(crate) machine: &'a HostInfo,
    pub(crate) counts: ObjectCounts,
    pub(crate) swarm: SwarmInfoInputs,
    /// The name of the service load balancer in use (`ipvs` or `nftables`), or the reason why it could not be
    /// determined.
    pub(crate) balancer: String,
    /// Whether containers get the default AppArmor profile.
    pub(crate) apparmor: bool,
    pub(crate) warnings: Vec<String>,
    pub(crate) now: Timestamp,
}

wrapper!(Info(shared::Info));

impl Info {
    pub(crate) fn from_inputs(facts: InfoResponseInputs<'_>) -> Self {
        let InfoResponseInputs { system, machine, counts, swarm, balancer, apparmor, warnings, now } = facts;
        let pair = |key: &str, value: &str| (key.to_owned(), value.to_owned());
        let commit = || json!({ "ID": env!("CARGO_PKG_VERSION") });
        let v1 = machine.cgroup_version == 1;
        let security = [
            ("name=apparmor", apparmor),
            ("name=seccomp,profile=builtin", true),
            ("name=userns", system.maps_users),
            ("name=cgroupns", !v1),
        ];
        Self(shared::Info {
            id: system.id.clone(),
            containers: counts.running + counts.paused + counts.stopped,
            containers_running: counts.running,
            containers_paused: counts.paused,
            containers_stopped: counts.stopped,
            images: counts.images,
            driver: STORAGE_DRIVER.into(),
            driver_status: vec![pair("Supports d_type", "true"), pair("Load Balancer", &balancer)],
            plugins: Plugins {
                authorization: None,
                log: skep_engine::container::LOG_DRIVERS.iter().map(ToString::to_string).collect(),
                network: ["bridge", "host", "ipvlan", "macvlan", "null", "overlay"].map(String::from).into(),
                volume: ["local", "sshfs"].map(String::from).into(),
            },
            memory_limit: true,
            swap_limit: machine.swap_accounting,
            cpu_cfs_period: true,
            cpu_cfs_quota: true,
            cpu_shares: true,
            cpu_set: true,
            pids_limit: true,
            ipv4_forwarding: machine.ipv4_forwarding,
            // skep's bridge rules do not need this setting, but older clients warn if it is false.
            bridge_nf_iptables: true,
            bridge_nf_ip6tables: true,
            debug: system.debug,
            n_fd: machine.open_files.try_into().unwrap_or(i64::MAX),
            oom_kill_disable: v1,
            n_goroutines: 0,
            system_time: now.to_rfc3339(),
            logging_driver: default_if_empty(&system.log_driver, "json-file"),
            cgroup_driver: "cgroupfs".into(),
            cgroup_version: machine.cgroup_version.to_string(),
            n_events_listener: counts.event_listeners,
            kernel_version: machine.kernel.clone(),
            operating_system: machine.os_name.clone(),
            os_version: machine.os_version.clone(),
            os_type: "linux".into(),
            architecture: std::env::consts::ARCH.into(),
            index_server_address: "https://index.docker.io/v1/".into(),
            registry_config: registry_config(system),
            ncpu: machine.cpu_count,
            mem_total: machine.memory_bytes,
            generic_resources: None,
            docker_root_dir: system.data_root.display().to_string(),
            http_proxy: machine.proxies[0].clone(),
            https_proxy: machine.proxies[1].clone(),
            no_proxy: machine.proxies[2].clone(),
            name: system.hostname.clone(),
            labels: system.labels.iter().map(|(key, value)| format!("{key}={value}")).collect(),
            experimental_build: false,
            server_version: SERVER_VERSION.into(),
            // The runtime names that clients know are aliases of skep's only runtime.
            runtimes: json!({ "io.containerd.runc.v2": { "path": "skep" }, "runc": { "path": "skep" }, "skep": { "path": "skep" } }),
            default_runtime: "runc".into(),
            swarm: swarm_info(swarm),
            // Containers always outlive the daemon.
            live_restore_enabled: true,
            isolation: String::new(),
            init_binary: "skep".into(),
            containerd_commit: commit(),
            runc_commit: commit(),
            init_commit: commit(),
            security_options: security
                .into_iter()
                .filter(|(_, is_on)| *is_on)
                .map(|(name, _)| name.to_owned())
                .collect(),
            firewall_backend: json!({ "Driver": "nftables" }),
            cdi_spec_dirs: system.cdi_directories.iter().map(|path| path.display().to_string()).collect(),
            warnings: super::none_if_empty_list(warnings),
        })
    }
}

fn swarm_info(section: SwarmInfoInputs) -> SwarmInfo {
    let SwarmInfoInputs { status, cluster, nodes, feature_level, managers } = section;
    let peers = status.remote_managers.into_iter();
    let peers = peers.map(|(node_id, addr)| RemoteManager { node_id: node_id.to_string(), addr });
    SwarmInfo {
        node_id: status.node_id.to_string(),
        node_addr: status.node_addr,
        local_node_state: local_node_state_name(status.state).into(),
        control_available: status.control_available,
        error: status.error,
        remote_managers: super::none_if_empty_list(peers.collect()),
        nodes,
        feature_level,
        managers,
        cluster: cluster.map(|cluster| cluster.0),
    }
}

pub(crate) fn local_node_state_name(state: LocalNodeState) -> &'static str {
    match state {
        LocalNodeState::Inactive => "inactive",
        LocalNodeState::Pending => "pending",
        LocalNodeState::Active => "active",
        LocalNodeState::Error => "error",
        LocalNodeState::Locked => "locked",
    }
}

/// Returns the `Swarm` header of `/_ping`, which clients use to show or hide commands.
pub(crate) fn swarm_header_for_ping(status: &SwarmStatus) -> &'static str {
    match (status.state, status.control_available) {
        (LocalNodeState::Active, true) => "active/manager",
        (LocalNodeState::Active, false) => "active/worker",
        (state, _) => local_node_state_name(state),
    }
}

fn registry_config(system: &SystemInfo) -> RegistryConfig {
    let mut cidrs = vec!["127.0.0.0/8".to_owned(), "::1/128".to_owned()];
    let mut indexes = BTreeMap::new();
    for registry in &system.insecure_registries {
        if registry.parse::<ipnet::IpNet>().is_ok() {
            cidrs.push(registry.clone());
        } else {
            let index = json!({ "Name": registry, "Mirrors": [], "Secure": false, "Official": false });
            indexes.insert(registry.clone(), index);
        }
    }
    let mirrors = &system.registry_mirrors;
    let hub = json!({ "Name": "docker.io", "Mirrors": mirrors, "Secure": true, "Official": true });
    indexes.insert("docker.io".into(), hub);
    RegistryConfig { index_configs: indexes, insecure_registry_cidrs: cidrs, mirrors: mirrors.clone() }
}

/// Body of `/auth`. Does not implement `Debug`, because it holds a password.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct AuthBody {
    pub(crate) username: Option<String>,
    pub(crate) password: Option<String>,
    pub(crate) identitytoken: Option<String>,
    pub(crate) serveraddress: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_the_machine_are_parsed() {
        let text = "NAME=\"Debian\"\nPRETTY_NAME=\"Debian GNU/Linux 12 (bookworm)\"\nVERSION_ID=\"12\"\n";
        assert_eq!(parse_os_release(text), ("Debian GNU/Linux 12 (bookworm)".into(), "12".into()));
        assert_eq!(parse_os_release(""), ("Linux".into(), String::new()));
        assert_eq!(parse_memory_total("MemTotal:       24684092 kB\nMemFree: 1 kB\n"), 24_684_092 * 1024);
        assert_eq!(parse_memory_total("x"), 0);
        assert!(HostInfo::read().memory_bytes > 0);
    }

    fn facts<'a>(system: &'a SystemInfo, machine: &'a HostInfo, swarm: SwarmInfoInputs) -> InfoResponseInputs<'a> {
        let counts = ObjectCounts { running: 2, paused: 0, stopped: 1, images: 3, event_listeners: 0 };
        let balancer = "nftables".to_owned();
        InfoResponseInputs {
            system,
            machine,
            counts,
            swarm,
            balancer,
            apparmor: false,
            warnings: vec![],
            now: Timestamp(1),
        }
    }

    #[test]
    fn info_says_what_the_cli_prints() {
        let system = SystemInfo {
            insecure_registries: vec!["10.0.0.0/8".into(), "r:5000".into()],
            labels: BTreeMap::from([("disk".to_owned(), "ssd".to_owned())]),
            ..SystemInfo::default()
        };
        let machine = HostInfo { cgroup_version: 1, ..HostInfo::default() };
        let wire =
            serde_json::to_value(Info::from_inputs(facts(&system, &machine, SwarmInfoInputs::default()))).unwrap();
        assert_eq!((&wire["Containers"], &wire["NCPU"], &wire["CgroupVersion"]), (&json!(3), &json!(0), &json!("1")));
        assert!(wire["DriverStatus"].as_array().unwrap().contains(&json!(["Load Balancer", "nftables"])));
        assert_eq!(wire["RegistryConfig"]["IndexConfigs"]["r:5000"]["Secure"], json!(false));
        assert_eq!(wire["RegistryConfig"]["InsecureRegistryCIDRs"][2], "10.0.0.0/8");
        assert_eq!(wire["Labels"], json!(["disk=ssd"]));
        assert_eq!(
            wire["Swarm"],
            json!({"NodeID": "", "NodeAddr": "", "LocalNodeState": "inactive", "ControlAvailable": false, "Error": "",
                   "RemoteManagers": null})
        );
        assert_eq!(wire["Warnings"], json!(null));
    }

    #[test]
    fn the_ping_header_shows_the_role() {
        let status = |state, control_available| SwarmStatus { state, control_available, ..SwarmStatus::default() };
        assert_eq!(swarm_header_for_ping(&status(LocalNodeState::Active, true)), "active/manager");
        assert_eq!(swarm_header_for_ping(&status(LocalNodeState::Active, false)), "active/worker");
        assert_eq!(swarm_header_for_ping(&status(LocalNodeState::Locked, false)), "locked");
    }

    #[test]
    fn version_names_the_engine_component() {
        let wire = serde_json::to_value(Version::from_host_info(&HostInfo::default())).unwrap();
        assert_eq!((&wire["ApiVersion"], &wire["MinAPIVersion"]), (&json!("1.52"), &json!("1.24")));
        assert_eq!(wire["Components"][0]["Name"], "Engine");
    }

    #[test]
    fn the_login_of_a_proxy_is_hidden_in_every_form() {
        assert_eq!(redact_url_credentials("http://me:a@b@proxy:3128"), "http://xxxxx:xxxxx@proxy:3128");
        assert_eq!(redact_url_credentials("me:hush@proxy:3128"), "xxxxx:xxxxx@proxy:3128");
    }
}
