//! `HostConfig`: the host-dependent configuration of a container.

mod limits;
mod validate;

use super::container_config::parse_port;
use super::mount::{mount_to_bind_string, should_create_bind_source};
use super::{FromModel, IntoModel};
use super::{reject_unsupported_fields, wrapper};
pub(crate) use limits::parse_swappiness;
use serde_json::Value;
use skep_api_types::container::PortBinding;
use skep_api_types::container::Ulimit;
use skep_api_types::host_config::{self as shared, ContainerRestartPolicy, DeviceMapping, DeviceRequest, LogConfig};
use skep_api_types::mount::Mount;
use skep_engine::container::{MASKED_PATHS, READONLY_PATHS};
use skep_engine::network::host_has_ipv6;
use skep_model::container::{
    BlockIoRateKind, HostConfig as Model, LogConfig as ModelLog, RestartMode, RestartPolicy as ModelRestart,
    Ulimit as ModelUlimit,
};
use skep_model::network::{PortAndProtocol, PortBinding as ModelBinding};
use skep_model::stored::UnknownFields;
use skep_model::{Error, Result};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
pub(crate) use validate::validate_extra_host;

/// The default size of /dev/shm in bytes, as shown by `inspect`.
const SHM_SIZE_DEFAULT: i64 = 64 << 20;

wrapper!(HostConfig(shared::HostConfig));

impl HostConfig {
    /// Converts to the model type, and appends a message to `warnings` for each field that is deliberately ignored.
    /// `Links` is not converted, so the caller must add the links to the endpoint on the container's primary network.
    ///
    /// # Errors
    /// 400 for malformed or conflicting fields, 501 for features that skep does not support.
    pub(crate) fn into_model(self, warnings: &mut Vec<String>) -> Result<Model> {
        self.reject_unsupported_fields()?;
        validate::validate_host_config(&self)?;
        if self.0.kernel_memory != 0 || self.0.kernel_memory_tcp != 0 {
            warnings.push("Kernel memory limits are obsolete and were discarded.".into());
        }
        let resources = self.to_resource_limits()?;
        let restart_policy = self.0.restart_policy.into_model()?;
        if self.0.auto_remove && restart_policy.mode != RestartMode::No {
            return Err(Error::invalid("can't create 'AutoRemove' container with restart policy"));
        }
        let mut binds = self.0.binds.unwrap_or_default();
        let mut mounts = Vec::new();
        for mount in self.0.mounts {
            if should_create_bind_source(&mount) {
                binds.push(mount_to_bind_string(mount)?);
            } else {
                mounts.push(mount.into_model()?);
            }
        }
        let Ok(shm_size) = u64::try_from(self.0.shm_size) else {
            return Err(Error::invalid("SHM size can not be less than 0"));
        };
        Ok(Model {
            binds,
            mounts,
            overlays: Vec::new(),
            tmpfs: self.0.tmpfs,
            network_mode: self.0.network_mode,
            port_bindings: parse_port_bindings(self.0.port_bindings)?,
            publish_all_ports: self.0.publish_all_ports,
            restart_policy,
            auto_remove: self.0.auto_remove,
            privileged: self.0.privileged,
            readonly_rootfs: self.0.readonly_rootfs,
            cap_add: self.0.cap_add.unwrap_or_default(),
            cap_drop: self.0.cap_drop.unwrap_or_default(),
            group_add: self.0.group_add.unwrap_or_default(),
            dns: parse_dns_servers(&self.0.dns)?,
            dns_search: self.0.dns_search,
            dns_options: self.0.dns_options,
            extra_hosts: self.0.extra_hosts.unwrap_or_default(),
            security_opt: self.0.security_opt.unwrap_or_default(),
            shm_size,
            sysctls: self.0.sysctls,
            ulimits: self.0.ulimits.into_iter().map(ulimit_to_model).collect(),
            init: self.0.init,
            resources,
            oom_score_adj: self.0.oom_score_adj,
            pid_mode: self.0.pid_mode,
            ipc_mode: self.0.ipc_mode,
            uts_mode: self.0.uts_mode,
            cgroupns_mode: self.0.cgroupns_mode,
            userns_mode: self.0.userns_mode,
            log_config: log_config_to_model(self.0.log_config),
            devices: self.0.devices.into_iter().map(limits::device_to_model).collect(),
            device_cgroup_rules: self.0.device_cgroup_rules.unwrap_or_default(),
            device_requests: self
                .0
                .device_requests
                .unwrap_or_default()
                .into_iter()
                .map(limits::device_request_to_model)
                .collect(),
            cgroup_parent: self.0.cgroup_parent,
            volumes_from: self.0.volumes_from.unwrap_or_default(),
            volume_driver: self.0.volume_driver,
            masked_paths: self.0.masked_paths,
            readonly_paths: self.0.readonly_paths,
            annotations: self.0.annotations,
            runtime: self.0.runtime,
            isolation: self.0.isolation,
            console_size: self.0.console_size.unwrap_or_default(),
            unknown: UnknownFields::NONE,
        })
    }

    fn reject_unsupported_fields(&self) -> Result<()> {
        let some = |list: &Option<Vec<Value>>| list.as_ref().is_some_and(|items| !items.is_empty());
        if !matches!(self.isolation.as_str(), "" | "default") {
            return Err(Error::invalid(format!("invalid isolation ({}): linux does not support it", self.isolation)));
        }
        if !matches!(self.runtime.as_str(), "" | "skep" | "runc" | "io.containerd.runc.v2") {
            return Err(Error::invalid(format!("unknown or invalid runtime name: {}", self.runtime)));
        }
        reject_unsupported_fields(&[
            ("Cgroup", !self.cgroup.is_empty()),
            ("StorageOpt", !self.storage_opt.is_empty()),
            ("BlkioWeightDevice", some(&self.blkio_weight_device)),
            ("CpuRealtimePeriod", self.cpu_realtime_period != 0),
            ("CpuRealtimeRuntime", self.cpu_realtime_runtime != 0),
            ("CpuCount", self.cpu_count != 0),
            ("CpuPercent", self.cpu_percent != 0),
            ("IOMaximumIOps", self.io_maximum_iops != 0),
            ("IOMaximumBandwidth", self.io_maximum_bandwidth != 0),
        ])
    }

    /// Converts the model type to the API type for `inspect`.
    pub(crate) fn from_model(host: &Model) -> Self {
        let list = |items: &Vec<String>| (!items.is_empty()).then(|| items.clone());
        let resources = &host.resources;
        let rates = |kind: BlockIoRateKind| Some(limits::rate_limits_of_kind(&resources.device_rates, kind));
        let shm_size = i64::try_from(host.shm_size).unwrap_or(i64::MAX);
        Self(shared::HostConfig {
            binds: list(&host.binds),
            log_config: LogConfig { kind: host.log_config.driver.clone(), config: host.log_config.options.clone() },
            network_mode: if host.network_mode.is_empty() { "default".into() } else { host.network_mode.clone() },
            port_bindings: port_bindings_json(&host.port_bindings).into_iter().map(|(k, v)| (k, Some(v))).collect(),
            restart_policy: ContainerRestartPolicy::from_model(&host.restart_policy),
            auto_remove: host.auto_remove,
            volumes_from: list(&host.volumes_from),
            volume_driver: host.volume_driver.clone(),
            console_size: Some(host.console_size),
            annotations: host.annotations.clone(),
            cap_add: list(&host.cap_add),
            cap_drop: list(&host.cap_drop),
            cgroupns_mode: default_if_empty(&host.cgroupns_mode, "host"),
            dns: host.dns.iter().map(ToString::to_string).collect(),
            dns_options: host.dns_options.clone(),
            dns_search: host.dns_search.clone(),
            extra_hosts: list(&host.extra_hosts),
            group_add: list(&host.group_add),
            ipc_mode: default_if_empty(&host.ipc_mode, "private"),
            oom_score_adj: host.oom_score_adj,
            pid_mode: host.pid_mode.clone(),
            privileged: host.privileged,
            publish_all_ports: host.publish_all_ports,
            readonly_rootfs: host.readonly_rootfs,
            security_opt: list(&host.security_opt),
            tmpfs: host.tmpfs.clone(),
            uts_mode: host.uts_mode.clone(),
            userns_mode: host.userns_mode.clone(),
            shm_size: if shm_size == 0 { SHM_SIZE_DEFAULT } else { shm_size },
            sysctls: host.sysctls.clone(),
            // Tools expect Docker's name for the runtime.
            runtime: default_if_empty(&host.runtime, "runc"),
            isolation: host.isolation.clone(),
            cpu_shares: resources.cpu_shares,
            memory: resources.memory_bytes,
            nano_cpus: resources.nano_cpus,
            cgroup_parent: host.cgroup_parent.clone(),
            blkio_weight: resources.blkio_weight,
            blkio_weight_device: Some(vec![]),
            blkio_device_read_bps: rates(BlockIoRateKind::ReadBytes),
            blkio_device_write_bps: rates(BlockIoRateKind::WriteBytes),
            blkio_device_read_iops: rates(BlockIoRateKind::ReadOperations),
            blkio_device_write_iops: rates(BlockIoRateKind::WriteOperations),
            memory_swappiness: resources.memory_swappiness.map(i64::from),
            cpu_period: resources.cpu_period_us,
            cpu_quota: resources.cpu_quota_us,
            cpuset_cpus: resources.cpuset_cpus.clone(),
            cpuset_mems: resources.cpuset_mems.clone(),
            devices: host.devices.iter().map(DeviceMapping::from_model).collect(),
            device_cgroup_rules: list(&host.device_cgroup_rules),
            device_requests: (!host.device_requests.is_empty())
                .then(|| host.device_requests.iter().map(DeviceRequest::from_model).collect()),
            memory_reservation: resources.memory_reservation_bytes,
            memory_swap: match resources.memory_swap_bytes {
                0 => resources.memory_bytes.saturating_mul(2),
                given => given,
            },
            oom_kill_disable: Some(resources.oom_kill_disable),
            pids_limit: (resources.pids_limit > 0).then_some(resources.pids_limit),
            ulimits: host.ulimits.iter().map(Ulimit::from_model).collect(),
            mounts: host.mounts.iter().map(Mount::from_model).collect(),
            masked_paths: masked_or_readonly_paths(host.masked_paths.as_ref(), &MASKED_PATHS, host.privileged),
            readonly_paths: masked_or_readonly_paths(host.readonly_paths.as_ref(), &READONLY_PATHS, host.privileged),
            init: host.init,
            ..Default::default()
        })
    }
}

/// Returns the value of `MaskedPaths` or `ReadonlyPaths` for `inspect`. If the user set a list (`given`), that list is
/// returned. Otherwise a privileged container gets no paths, and any other container gets the defaults in `usual`.
fn masked_or_readonly_paths(given: Option<&Vec<String>>, usual: &[&str], is_privileged: bool) -> Option<Vec<String>> {
    let usual = (!is_privileged).then(|| usual.iter().map(|path| (*path).to_owned()).collect());
    given.cloned().or(usual)
}

pub(crate) fn default_if_empty(text: &str, default: &str) -> String {
    if text.is_empty() { default.into() } else { text.into() }
}

fn parse_dns_servers(servers: &[String]) -> Result<Vec<std::net::IpAddr>> {
    let parse = |text: &String| text.parse().map_err(|_| Error::invalid(format!("invalid DNS server address: {text}")));
    servers.iter().map(parse).collect()
}

fn parse_port_bindings(
    wire: BTreeMap<String, Option<Vec<PortBinding>>>,
) -> Result<BTreeMap<PortAndProtocol, Vec<ModelBinding>>> {
    let mut bindings = BTreeMap::new();
    for (key, wanted) in wire {
        let wanted = wanted.unwrap_or_default().into_iter().map(PortBinding::into_model).collect::<Result<Vec<_>>>()?;
        bindings.insert(parse_port(&key)?, wanted);
    }
    Ok(bindings)
}

/// Converts the requested port bindings to the API type.
fn port_bindings_json(bindings: &BTreeMap<PortAndProtocol, Vec<ModelBinding>>) -> BTreeMap<String, Vec<PortBinding>> {
    let write = |binding: &ModelBinding| PortBinding {
        host_ip: binding.host_ip.map(|ip| ip.to_string()).unwrap_or_default(),
        host_port: match (binding.host_port, binding.host_port_end) {
            (0, _) => String::new(),
            (first, last) if last > first => format!("{first}-{last}"),
            (first, _) => first.to_string(),
        },
    };
    bindings.iter().map(|(key, list)| (key.to_string(), list.iter().map(write).collect())).collect()
}

/// Returns the addresses that a published port listens on. Without a host IP, these are the wildcard addresses of each
/// IP family the host has.
pub(crate) fn published_port_host_ips(binding: &ModelBinding) -> impl Iterator<Item = IpAddr> + use<> {
    let every: &[IpAddr] = match host_has_ipv6() {
        true => &[IpAddr::V4(Ipv4Addr::UNSPECIFIED), IpAddr::V6(Ipv6Addr::UNSPECIFIED)],
        false => &[IpAddr::V4(Ipv4Addr::UNSPECIFIED)],
    };
    let every = if binding.host_ip.is_some() { &[] } else { every };
    binding.host_ip.into_iter().chain(every.iter().copied())
}

impl IntoModel for PortBinding {
    type Model = ModelBinding;

    fn into_model(self) -> Result<ModelBinding> {
        let bad = || Error::invalid(format!("invalid port specification: \"{}\"", self.host_port));
        let (first, last) = self.host_port.split_once('-').unwrap_or((&self.host_port, ""));
        let port = |text: &str| if text.is_empty() { Ok(0) } else { text.parse::<u16>().map_err(|_| bad()) };
        let host_port = port(first)?;
        let host_port_end = port(last)?;
        if host_port_end != 0 && host_port_end < host_port {
            return Err(bad());
        }
        let host_ip = match self.host_ip.as_str() {
            "" => None,
            text => Some(text.parse().map_err(|_| Error::invalid(format!("invalid IP address: {text}")))?),
        };
        Ok(ModelBinding { host_ip, host_port, host_port_end, unknown: UnknownFields::NONE })
    }
}

impl IntoModel for ContainerRestartPolicy {
    type Model = ModelRestart;

    /// Converts to the model type.
    ///
    /// # Errors
    /// The mode is unknown, or the retry count is invalid for the mode.
    fn into_model(self) -> Result<ModelRestart> {
        let mode = match self.name.as_str() {
            "" | "no" => RestartMode::No,
            "always" => RestartMode::Always,
            "unless-stopped" => RestartMode::UnlessStopped,
            "on-failure" => RestartMode::OnFailure,
            other => {
                return Err(Error::invalid(format!(
                    "invalid restart policy: unknown policy '{other}'; use one of 'no', 'always', 'on-failure', or \
                     'unless-stopped'"
                )));
            }
        };
        let Ok(maximum_retry_count) = u32::try_from(self.maximum_retry_count) else {
            return Err(Error::invalid("invalid restart policy: maximum retry count cannot be negative"));
        };
        if mode != RestartMode::OnFailure && maximum_retry_count != 0 {
            return Err(Error::invalid(
                "invalid restart policy: maximum retry count can only be used with 'on-failure'",
            ));
        }
        Ok(ModelRestart { mode, maximum_retry_count, unknown: UnknownFields::NONE })
    }
}

impl FromModel for ContainerRestartPolicy {
    type Model = ModelRestart;

    fn from_model(policy: &ModelRestart) -> Self {
        let name = match policy.mode {
            RestartMode::No => "no",
            RestartMode::Always => "always",
            RestartMode::UnlessStopped => "unless-stopped",
            RestartMode::OnFailure => "on-failure",
        };
        Self { name: name.into(), maximum_retry_count: policy.maximum_retry_count.into() }
    }
}

fn log_config_to_model(log: LogConfig) -> ModelLog {
    let driver = if log.kind.is_empty() { ModelLog::default().driver } else { log.kind };
    ModelLog { driver, options: log.config, unknown: UnknownFields::NONE }
}

pub(crate) fn ulimit_to_model(limit: Ulimit) -> ModelUlimit {
    ModelUlimit { name: limit.name, soft: limit.soft, hard: limit.hard, unknown: UnknownFields::NONE }
}

impl FromModel for Ulimit {
    type Model = ModelUlimit;

    fn from_model(limit: &ModelUlimit) -> Self {
        Self { name: limit.name.clone(), soft: limit.soft, hard: limit.hard }
    }
}

#[cfg(test)]
#[path = "host_config_tests.rs"]
mod tests;
