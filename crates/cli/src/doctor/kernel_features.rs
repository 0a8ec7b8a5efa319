//! Determines a kernel's features from its configuration and modules. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};

/// The availability of a kernel feature.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FeatureAvailability {
    /// The feature is built in, or its module is loaded.
    Present,
    /// The feature's module is loaded on demand.
    OnDemand,
    Missing,
    /// The kernel does not expose its configuration.
    Unknown,
}

/// A kernel feature that skep uses.
pub(super) struct KernelFeature {
    /// The kernel config option, without the `CONFIG_` prefix.
    pub(super) option: &'static str,
    /// The module name, or empty if the feature can only be built in.
    pub(super) module: &'static str,
    /// Whether skep cannot work at all without the feature.
    pub(super) required: bool,
    /// The text that tells the user what does not work without this feature.
    pub(super) cost: &'static str,
}

const fn required_feature(option: &'static str, module: &'static str, cost: &'static str) -> KernelFeature {
    KernelFeature { option, module, required: true, cost }
}

const fn optional_feature(option: &'static str, module: &'static str, cost: &'static str) -> KernelFeature {
    KernelFeature { option, module, required: false, cost }
}

pub(super) const FEATURES: &[KernelFeature] = &[
    required_feature("OVERLAY_FS", "overlay", "containers cannot get a root file system"),
    required_feature("NAMESPACES", "", "no container can be isolated"),
    required_feature("PID_NS", "", "no container can be isolated"),
    required_feature("NET_NS", "", "no container gets a network of its own"),
    required_feature("VETH", "veth", "containers cannot be connected to networks"),
    required_feature("BRIDGE", "bridge", "no bridge networks, which is what containers join by default"),
    required_feature("NF_TABLES", "nf_tables", "no published ports, and no outbound connections from containers"),
    // All nftables rules are applied in one transaction, so one missing expression breaks them all.
    required_feature("NF_TABLES_INET", "", "no published ports, and no outbound connections from containers"),
    required_feature("NFT_FIB_INET", "nft_fib_inet", "no published ports, and no outbound connections from containers"),
    required_feature(
        "NFT_REJECT_INET",
        "nft_reject_inet",
        "no published ports, and no outbound connections from containers",
    ),
    required_feature("NFT_NAT", "nft_chain_nat", "no published ports"),
    required_feature("NFT_MASQ", "nft_masq", "containers cannot reach other machines"),
    required_feature("NFT_CT", "nft_ct", "replies to containers' connections are dropped"),
    required_feature("NF_CONNTRACK", "nf_conntrack", "no published ports"),
    optional_feature(
        "NFT_NUMGEN",
        "nft_numgen",
        "connections are not balanced over a service's tasks if IPVS is also missing",
    ),
    optional_feature("NFT_HASH", "nft_hash", "no session affinity if IPVS is also missing"),
    // When built as `m`, this is part of the nf_tables module.
    optional_feature("NF_TABLES_BRIDGE", "nf_tables", "no overlay networks"),
    optional_feature("VXLAN", "vxlan", "no overlay networks: services of a swarm cannot reach other nodes"),
    optional_feature(
        "IP_VS",
        "ip_vs",
        "services are balanced by nftables instead, which is slower only with thousands of tasks",
    ),
    optional_feature("INET_ESP", "esp4", "overlay networks with --opt encrypted work only over WireGuard"),
    optional_feature("MACVLAN", "macvlan", "no macvlan networks"),
    optional_feature("SECCOMP_FILTER", "", "containers may make any system call: do not run untrusted code"),
    optional_feature("USER_NS", "", "no user namespaces"),
    optional_feature("MEMCG", "", "--memory has no effect"),
    optional_feature("CFS_BANDWIDTH", "", "--cpus has no effect"),
    optional_feature("CGROUP_PIDS", "", "--pids-limit has no effect"),
    optional_feature("CPUSETS", "", "--cpuset-cpus has no effect"),
    optional_feature("BLK_CGROUP", "", "disk I/O limits have no effect"),
    optional_feature("CGROUP_FREEZER", "", "pause does not work on cgroup v1"),
    optional_feature("IPV6", "ipv6", "no networks with IPv6"),
    optional_feature("FUSE_FS", "fuse", "volumes of the driver sshfs cannot be mounted"),
    optional_feature("NFS_FS", "nfs", "volumes with type=nfs cannot be mounted"),
];

/// A kernel's release and configuration.
#[derive(Debug, Default, Clone)]
pub(super) struct KernelInfo {
    pub(super) release: String,
    /// The config options, such as `OVERLAY_FS`, mapped to `y` or `m`. `None` if the kernel does not expose its
    /// configuration.
    pub(super) options: Option<BTreeMap<String, String>>,
    /// Names of the loaded modules, with `-` replaced by `_`.
    pub(super) loaded: BTreeSet<String>,
    /// Names of modules that could be loaded, and of those that are built in.
    pub(super) available: BTreeSet<String>,
}

impl KernelInfo {
    pub(super) fn feature_availability(&self, feature: &KernelFeature) -> FeatureAvailability {
        let is = |set: &BTreeSet<String>| !feature.module.is_empty() && set.contains(feature.module);
        let option = self.options.as_ref().map(|options| options.get(feature.option).map(String::as_str));
        match option {
            Some(None) => FeatureAvailability::Missing,
            _ if is(&self.loaded) => FeatureAvailability::Present,
            Some(Some("y")) => FeatureAvailability::Present,
            Some(Some("m")) if is(&self.available) => FeatureAvailability::OnDemand,
            Some(_) => FeatureAvailability::Missing,
            None if is(&self.available) => FeatureAvailability::OnDemand,
            None => FeatureAvailability::Unknown,
        }
    }
}

/// Parses the `CONFIG_X=y` lines of a kernel config.
pub(super) fn parse_kernel_config(text: &str) -> BTreeMap<String, String> {
    let line = |line: &str| {
        let (name, value) = line.strip_prefix("CONFIG_")?.split_once('=')?;
        Some((name.to_owned(), value.to_owned()))
    };
    text.lines().filter_map(line).collect()
}

/// Extracts module names from `modules.dep` or `modules.builtin`, whose lines look like
/// `kernel/net/bridge/bridge.ko.xz: ...`.
pub(super) fn parse_modules(text: &str) -> BTreeSet<String> {
    let name = |line: &str| {
        let path = line.split(':').next()?;
        let file = path.rsplit('/').next()?;
        Some(file.split(".ko").next()?.replace('-', "_")).filter(|name| !name.is_empty())
    };
    text.lines().filter_map(name).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_feature_is_there_when_built_in_or_loaded_and_on_demand_when_its_module_lies_ready() {
        let feature = required_feature("VXLAN", "vxlan", "");
        let kernel = |config: Option<&str>, loaded: &[&str], available: &[&str]| KernelInfo {
            release: "6".into(),
            options: config.map(parse_kernel_config),
            loaded: loaded.iter().map(|name| (*name).to_owned()).collect(),
            available: available.iter().map(|name| (*name).to_owned()).collect(),
        };
        let check = |config: Option<&str>, loaded: &[&str], available: &[&str], expect: FeatureAvailability| {
            assert_eq!(
                kernel(config, loaded, available).feature_availability(&feature),
                expect,
                "{config:?} {loaded:?} {available:?}"
            );
        };
        check(Some("CONFIG_VXLAN=y"), &[], &[], FeatureAvailability::Present);
        check(Some("CONFIG_VXLAN=m"), &[], &["vxlan"], FeatureAvailability::OnDemand);
        check(Some("CONFIG_VXLAN=m"), &[], &[], FeatureAvailability::Missing);
        check(Some("# CONFIG_VXLAN is not set"), &[], &[], FeatureAvailability::Missing);
        check(None, &["vxlan"], &[], FeatureAvailability::Present);
        check(None, &[], &["vxlan"], FeatureAvailability::OnDemand);
        check(None, &[], &[], FeatureAvailability::Unknown);
    }

    #[test]
    fn module_lists_are_read() {
        let found =
            parse_modules("kernel/net/bridge/bridge.ko: kernel/net/802/stp.ko\nkernel/net/ipv4/nf-x.ko.xz:\n\n");
        assert_eq!(found.into_iter().collect::<Vec<_>>(), ["bridge", "nf_x"]);
    }
}
