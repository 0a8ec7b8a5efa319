//! The host checks of `skep doctor`, which turn the collected host information into results to report. Does no I/O.

use super::finding::{Finding, Severity};
use super::host_facts::{CgroupLayout, HostFacts};
use super::kernel_features::{FEATURES, FeatureAvailability};
use super::{network_checks, swarm_checks, tunnel_checks};
use crate::client::FORBIDDEN;
use chrono::{TimeZone, Utc};
use skep_units::size;

/// The minimum memory for a daemon and its containers.
const MEMORY_BYTES_MIN: u64 = 256 << 20;
/// The minimum free disk space for pulling images.
const DISK_BYTES_MIN: u64 = 1 << 30;
/// The fraction of free disk space or inodes below which cleanup is recommended.
const FREE_SHARE_MIN: f64 = 0.1;
/// The lowest acceptable limit on open files. The limit matters because each container uses several descriptors in its
/// shim and in the daemon.
const OPEN_FILES_MIN: u64 = 1024;
/// The lowest acceptable limit on inotify instances, which `logs -f` and health checks need to watch files.
const INOTIFY_INSTANCES_MIN: u64 = 128;
/// A clock that shows an earlier year than this is wrong.
const YEAR_MIN: i32 = 2025;
/// Filesystems that work as the upper layer of overlayfs.
const GOOD_FILE_SYSTEMS: [&str; 6] = ["ext4", "xfs", "btrfs", "tmpfs", "f2fs", "ext3"];
/// Process names of time synchronisation services.
const TIME_SERVICES: [&str; 5] = ["chronyd", "ntpd", "systemd-timesyn", "openntpd", "ntpsec"];
/// The ports that a swarm needs: port, protocol, and the consequence if another program uses it.
const SWARM_PORTS: [(u16, &str, &str); 2] = [
    (
        2377,
        "tcp",
        "a swarm cannot be created or joined with the default address; choose --listen-addr with another port",
    ),
    (4789, "udp", "overlay networks cannot reach other nodes; choose another --data-path-port"),
];
/// The cgroup controllers: v1 name, v2 name, and the consequence if it is missing.
const CONTROLLERS: [(&str, &str, &str); 6] = [
    ("memory", "memory", "--memory has no effect, and stats shows no memory usage"),
    ("cpu", "cpu", "--cpus and --cpu-shares have no effect"),
    ("pids", "pids", "--pids-limit has no effect: one container can use up all PIDs"),
    ("cpuset", "cpuset", "--cpuset-cpus has no effect"),
    ("blkio", "io", "disk I/O limits have no effect, and stats shows no BLOCK I/O"),
    ("devices", "", "containers may open every device"),
];

/// Runs all checks and returns the findings in display order.
pub(super) fn run_all_checks(facts: &HostFacts) -> Vec<Finding> {
    let mut found = vec![check_running_as_root(facts), check_daemon(facts)];
    found.extend(check_kernel(facts));
    found.extend(check_cgroups(facts));
    found.extend(check_apparmor(facts));
    found.extend(check_ports(facts));
    found.extend(network_checks::run_network_checks(facts));
    if let Ok(info) = &facts.daemon {
        found.extend(swarm_checks::run_swarm_checks(&info.swarm, facts.swarm.as_ref(), facts.now));
        let nodes = facts.swarm.as_ref().map_or(&[][..], |swarm| &swarm.nodes);
        found.extend(tunnel_checks::run_tunnel_checks(&facts.network, nodes, &info.swarm.node_id));
    }
    found.push(check_clock(facts));
    found.extend(check_disk(facts));
    found.extend(check_resource_limits(facts));
    found.extend(check_docker_conflicts(facts));
    found
}

fn check_running_as_root(facts: &HostFacts) -> Finding {
    if facts.is_root {
        return Finding::ok("user", "root");
    }
    let cost = "the daemon needs root, and these checks may be incomplete without it";
    Finding::failed(Severity::Warning, "user", "not root", cost, "run it as root")
}

fn check_daemon(facts: &HostFacts) -> Finding {
    match &facts.daemon {
        Ok(info) => {
            let own = env!("CARGO_PKG_VERSION");
            // skep's version follows the Docker version that the daemon reports.
            let shown = info.server_version.as_str();
            let theirs = shown.rsplit_once("skep-").map_or(shown, |(_, version)| version);
            if theirs == own {
                return Finding::ok("daemon", format!("running, version {theirs}"));
            }
            let found = format!("running, version {theirs}; this client is {own}");
            let cost = "features that only one of the two versions has do not work";
            Finding::failed(
                Severity::Warning,
                "daemon",
                found,
                cost,
                "install both from one release and restart the daemon",
            )
        }
        Err(reason) => {
            // The daemon is running, but this user may not access its socket.
            if let Some((_, remedy)) = reason.split_once(FORBIDDEN) {
                return Finding::failed(
                    Severity::Problem,
                    "daemon",
                    FORBIDDEN,
                    "this user cannot use the daemon",
                    remedy.trim(),
                );
            }
            let found = format!("no response: {reason}");
            Finding::failed(
                Severity::Problem,
                "daemon",
                found,
                "containers cannot be run",
                "skep daemon, or systemctl start skep",
            )
        }
    }
}

fn is_supported_kernel(release: &str) -> bool {
    const SINCE: (u32, u32) = (5, 10);
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(|text| text.parse().unwrap_or(0));
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)) >= SINCE
}

fn check_kernel(facts: &HostFacts) -> Vec<Finding> {
    let release = facts.kernel.release.clone();
    let mut found = vec![match is_supported_kernel(&release) {
        true => Finding::ok("kernel", release),
        false => {
            Finding::failed(Severity::Problem, "kernel", release, "the daemon may not start", "Linux 5.10 or later")
        }
    }];
    let mut well = Vec::new();
    let mut unknown = Vec::new();
    for feature in FEATURES {
        let name = feature.option.to_lowercase();
        match facts.kernel.feature_availability(feature) {
            FeatureAvailability::Present | FeatureAvailability::OnDemand => well.push(name),
            FeatureAvailability::Unknown => unknown.push(name),
            FeatureAvailability::Missing => {
                let level = if feature.required { Severity::Problem } else { Severity::Warning };
                let remedy = format!("use a kernel built with CONFIG_{}", feature.option);
                found.push(Finding::failed(level, &name, "missing", feature.cost, remedy));
            }
        }
    }
    if !well.is_empty() {
        found.push(Finding::ok("features", well.join(", ")));
    }
    if !unknown.is_empty() {
        let cost = "the kernel's configuration is unavailable, so these features cannot be checked";
        found.push(Finding::failed(
            Severity::Warning,
            "unknown",
            unknown.join(", "),
            cost,
            "run a container with a published port to test them",
        ));
    }
    found
}

fn check_cgroups(facts: &HostFacts) -> Vec<Finding> {
    let which = match facts.cgroups {
        CgroupLayout::None => {
            let cost = "containers cannot be created";
            let remedy = "mount -t cgroup2 none /sys/fs/cgroup";
            return vec![Finding::failed(Severity::Problem, "cgroups", "not mounted", cost, remedy)];
        }
        CgroupLayout::V1 => "v1",
        CgroupLayout::Hybrid => "v1, with v2 beside it",
        CgroupLayout::V2 => "v2",
    };
    let controllers: Vec<&str> = facts.controllers.iter().map(String::as_str).collect();
    let mut found = vec![Finding::ok("cgroups", format!("{which}: {}", controllers.join(", ")))];
    for (v1, v2, cost) in CONTROLLERS {
        let name = if facts.cgroups == CgroupLayout::V2 { v2 } else { v1 };
        if !name.is_empty() && !facts.controllers.contains(name) {
            let remedy = if name == "memory" { "boot with cgroup_enable=memory" } else { "" };
            found.push(Finding::failed(Severity::Warning, &format!("cgroup {name}"), "missing", cost, remedy));
        }
    }
    found
}

/// Checks the AppArmor status. Returns `None` if the kernel does not use AppArmor.
fn check_apparmor(facts: &HostFacts) -> Option<Finding> {
    let info = facts.daemon.as_ref().ok()?;
    let mut warnings = info.warnings.iter().flatten();
    if let Some(reason) = warnings.find_map(|warning| warning.strip_prefix("WARNING: AppArmor: ")) {
        let cost =
            "containers run unconfined, so the host's profiles apply to their programs by path and may break them";
        let remedy = "install the package apparmor, then restart the daemon and the containers";
        return Some(Finding::failed(Severity::Warning, "apparmor", reason, cost, remedy));
    }
    let confines = info.security_options.iter().any(|option| option == "name=apparmor");
    confines.then(|| Finding::ok("apparmor", "new containers get the profile docker-default"))
}

fn check_ports(facts: &HostFacts) -> Vec<Finding> {
    let swarm = facts.daemon.as_ref().map(|info| info.swarm.local_node_state.clone()).unwrap_or_default();
    // On a swarm member, skep itself holds these ports.
    if matches!(swarm.as_str(), "active" | "locked" | "pending") {
        return vec![Finding::ok("ports", "in use by this node's swarm")];
    }
    let taken = SWARM_PORTS.iter().filter(|(port, protocol, _)| facts.ports.contains(&(*port, *protocol)));
    let mut found: Vec<Finding> = taken
        .map(|(port, protocol, cost)| {
            let subject = format!("port {port}/{protocol}");
            Finding::failed(
                Severity::Warning,
                &subject,
                "in use by another program",
                cost,
                format!("ss -lnp 'sport = :{port}'"),
            )
        })
        .collect();
    if found.is_empty() {
        let all: Vec<String> = SWARM_PORTS.iter().map(|(port, protocol, _)| format!("{port}/{protocol}")).collect();
        found.push(Finding::ok("ports", format!("{} are free for a swarm", all.join(" and "))));
    }
    found
}

fn check_clock(facts: &HostFacts) -> Finding {
    let shown = facts.now.format("%Y-%m-%d %H:%M:%S UTC").to_string();
    let early = Utc.with_ymd_and_hms(YEAR_MIN, 1, 1, 0, 0, 0).single().is_some_and(|begin| facts.now < begin);
    if early {
        let cost = "certificates are rejected as not yet valid, so pulls over TLS and swarm connections fail";
        return Finding::failed(
            Severity::Problem,
            "clock",
            shown,
            cost,
            "set the clock, and enable time synchronisation",
        );
    }
    let service = TIME_SERVICES.iter().find(|name| facts.programs.contains(**name));
    match (facts.clock_is_synchronised, service) {
        (true, _) => Finding::ok("clock", format!("{shown}, synchronised")),
        (false, Some(service)) => Finding::ok("clock", format!("{shown}, synchronised by {service}")),
        (false, None) => {
            let cost = "nodes whose clocks drift apart refuse each other's certificates";
            let found = format!("{shown}, no time service is running");
            Finding::failed(
                Severity::Warning,
                "clock",
                found,
                cost,
                "apt-get install systemd-timesyncd or chrony, unless the host sets it",
            )
        }
    }
}

fn check_disk(facts: &HostFacts) -> Vec<Finding> {
    let root = facts.data_root.display();
    let free = size::format_binary(facts.disk_free_bytes as f64);
    let all = size::format_binary(facts.disk_bytes as f64);
    let shown = format!("{root}: {free} of {all} free, {}", facts.file_system);
    let share = |free: u64, all: u64| if all == 0 { 1.0 } else { free as f64 / all as f64 };
    let mut found = Vec::new();
    let clean = "skep system df, then skep system prune";
    if facts.disk_free_bytes < DISK_BYTES_MIN {
        found.push(Finding::failed(
            Severity::Problem,
            "disk",
            shown,
            "images cannot be pulled, logs cannot be written",
            clean,
        ));
    } else if share(facts.disk_free_bytes, facts.disk_bytes) < FREE_SHARE_MIN {
        found.push(Finding::failed(Severity::Warning, "disk", shown, "the disk will soon be full", clean));
    } else {
        found.push(Finding::ok("disk", shown));
    }
    if facts.inodes > 0 && share(facts.inodes_free, facts.inodes) < FREE_SHARE_MIN {
        let shown = format!("{} of {} inodes free", facts.inodes_free, facts.inodes);
        found.push(Finding::failed(
            Severity::Warning,
            "inodes",
            shown,
            "without free inodes, files cannot be created even if there is free space",
            clean,
        ));
    }
    if !GOOD_FILE_SYSTEMS.contains(&facts.file_system.as_str()) {
        let (level, cost) = match facts.file_system.as_str() {
            "overlay" | "nfs" | "nfs4" | "9p" | "fuse" | "vfat" | "ecryptfs" | "aufs" => {
                (Severity::Problem, "overlayfs cannot write to this file system, so containers cannot be created")
            }
            _ => (Severity::Warning, "overlayfs may not work on this file system"),
        };
        let remedy = "a data root on ext4 or xfs: skep daemon --data-root PATH";
        found.push(Finding::failed(level, "file system", facts.file_system.clone(), cost, remedy));
    }
    found
}

fn check_resource_limits(facts: &HostFacts) -> Vec<Finding> {
    let mut found = Vec::new();
    let memory = size::format_binary(facts.memory_bytes as f64);
    found.push(if facts.memory_bytes < MEMORY_BYTES_MIN {
        Finding::failed(Severity::Warning, "memory", memory, "the daemon may be killed when memory runs out", "")
    } else {
        Finding::ok("memory", memory)
    });
    for (subject, value, least, cost, remedy) in [
        (
            "open files",
            facts.open_files_max,
            OPEN_FILES_MIN,
            "a few hundred containers exhaust this limit",
            "LimitNOFILE=1048576 in the unit, or ulimit -n",
        ),
        (
            "inotify instances",
            facts.inotify_instances_max,
            INOTIFY_INSTANCES_MIN,
            "programs that watch files fail, and so does logs -f with many followers",
            "sysctl fs.inotify.max_user_instances=512",
        ),
    ] {
        if value < least {
            found.push(Finding::failed(Severity::Warning, subject, value.to_string(), cost, remedy));
        }
    }
    found
}

/// Checks for a Docker installation that conflicts with skep.
fn check_docker_conflicts(facts: &HostFacts) -> Vec<Finding> {
    let mut found = Vec::new();
    if facts.programs.contains("dockerd") {
        found.push(Finding::ok("docker", "is also running; the command docker shows its containers, not skep's"));
    } else if facts.docker_socket {
        let cost = "clients without DOCKER_HOST connect to the program that created it";
        found.push(Finding::failed(Severity::Warning, "docker", "/run/docker.sock does not belong to skep", cost, ""));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::super::kernel_features::{KernelInfo, parse_kernel_config};
    use super::*;
    use crate::response::decode_test_json;
    use serde_json::json;
    use std::collections::BTreeSet;

    fn healthy() -> HostFacts {
        let config: String = FEATURES.iter().map(|feature| format!("CONFIG_{}=y\n", feature.option)).collect();
        HostFacts {
            is_root: true,
            kernel: KernelInfo {
                release: "6.1.0".into(),
                options: Some(parse_kernel_config(&config)),
                ..KernelInfo::default()
            },
            cgroups: CgroupLayout::V2,
            controllers: ["memory", "cpu", "pids", "cpuset", "io"].map(str::to_owned).into(),
            daemon: Ok(decode_test_json(
                json!({"ServerVersion": env!("CARGO_PKG_VERSION"), "Swarm": {"LocalNodeState": "inactive"}}),
            )),
            swarm: None,
            network: decode_test_json(json!({})),
            ports: BTreeSet::new(),
            network_drivers: [("eth0".into(), "virtio_net".into())].into(),
            now: Utc.with_ymd_and_hms(2026, 11, 24, 12, 0, 0).unwrap(),
            programs: BTreeSet::from(["chronyd".to_owned()]),
            clock_is_synchronised: false,
            data_root: "/var/lib/skep".into(),
            file_system: "ext4".into(),
            disk_bytes: 100 << 30,
            disk_free_bytes: 50 << 30,
            inodes: 100,
            inodes_free: 50,
            memory_bytes: 4 << 30,
            open_files_max: 1 << 20,
            inotify_instances_max: 128,
            docker_socket: false,
        }
    }

    /// Asserts the findings that are not OK, as `level subject`.
    fn check(change: impl FnOnce(&mut HostFacts), expect: &[&str]) {
        let mut facts = healthy();
        change(&mut facts);
        let found = run_all_checks(&facts);
        let bad: Vec<String> = found
            .iter()
            .filter(|finding| finding.level != Severity::Ok)
            .map(|finding| {
                assert!(!finding.cost.is_empty(), "{finding:?} says not what it costs");
                format!("{} {}", finding.level.as_str(), finding.subject)
            })
            .collect();
        assert_eq!(bad, expect);
    }

    #[test]
    fn a_good_machine_has_nothing_to_say() {
        check(|_| {}, &[]);
    }

    #[test]
    fn kernels_lack_things() {
        let without = |facts: &mut HostFacts, option: &str| {
            facts.kernel.options.as_mut().unwrap().remove(option);
        };
        check(|facts| without(facts, "OVERLAY_FS"), &["problem overlay_fs"]);
        check(|facts| without(facts, "NFT_FIB_INET"), &["problem nft_fib_inet"]);
        check(|facts| without(facts, "IP_VS"), &["warning ip_vs"]);
        check(|facts| facts.kernel.options = None, &["warning unknown"]);
    }

    #[test]
    fn cgroups_lack_controllers() {
        check(|facts| facts.cgroups = CgroupLayout::None, &["problem cgroups"]);
        check(
            |facts| {
                facts.controllers.remove("memory");
            },
            &["warning cgroup memory"],
        );
        check(
            |facts| {
                facts.cgroups = CgroupLayout::Hybrid;
                facts.controllers.insert("blkio".into());
            },
            &["warning cgroup devices"],
        );
    }

    #[test]
    fn ports_count_unless_the_swarm_has_them() {
        let taken = |facts: &mut HostFacts| {
            facts.ports.extend([(2377, "tcp"), (4789, "udp"), (80, "tcp")]);
        };
        check(taken, &["warning port 2377/tcp", "warning port 4789/udp"]);
        check(
            |facts| {
                taken(facts);
                facts.daemon = Ok(decode_test_json(
                    json!({"ServerVersion": env!("CARGO_PKG_VERSION"), "Swarm": {"LocalNodeState": "active"}}),
                ));
            },
            &[],
        );
    }

    #[test]
    fn a_firewall_that_skep_cannot_open_is_a_problem() {
        let warning = "WARNING: network: the firewall's table inet firewalld refuses packets of containers, and only its \
                       program may change it: set NftablesTableOwner=no, then type: firewall-cmd --reload";
        let mut facts = healthy();
        facts.daemon = Ok(decode_test_json(json!({"Warnings": [warning]})));
        let found = network_checks::run_network_checks(&facts);
        assert_eq!((found.len(), found[0].level), (1, Severity::Problem));
        assert_eq!(found[0].remedy, "set NftablesTableOwner=no, then type: firewall-cmd --reload");
    }

    #[test]
    fn a_default_profile_that_cannot_be_loaded_is_a_warning() {
        let warning = "WARNING: AppArmor: the default profile cannot be loaded: apparmor_parser is not installed";
        check(|facts| facts.daemon.as_mut().unwrap().warnings = Some(vec![warning.into()]), &["warning apparmor"]);
    }

    #[test]
    fn clock_disk_and_neighbours() {
        check(|facts| facts.programs.clear(), &["warning clock"]);
        check(|facts| facts.now = Utc.timestamp_opt(0, 0).unwrap(), &["problem clock"]);
        check(|facts| facts.disk_free_bytes = 1 << 20, &["problem disk"]);
        check(|facts| facts.disk_free_bytes = 5 << 30, &["warning disk"]);
        check(|facts| facts.inodes_free = 1, &["warning inodes"]);
        check(|facts| facts.file_system = "overlay".into(), &["problem file system"]);
        check(|facts| facts.file_system = "zfs".into(), &["warning file system"]);
        check(
            |facts| {
                facts.programs.insert("dockerd".into());
            },
            &[],
        );
        check(|facts| facts.daemon = Err("refused".into()), &["problem daemon"]);
        let forbidden = format!("{FORBIDDEN} unix:///x: it is for root alone. Use sudo");
        let mut facts = healthy();
        let remedy = "unix:///x: it is for root alone. Use sudo";
        facts.daemon = Err(forbidden);
        assert_eq!(check_daemon(&facts).remedy, remedy, "it is not told to start what runs");
        check(|facts| facts.network_drivers = [("ens192".into(), "vmxnet3".into())].into(), &["warning ens192"]);
        check(|facts| facts.is_root = false, &["warning user"]);
        check(|facts| facts.open_files_max = 256, &["warning open files"]);
    }
}
