//! Builds a container's `HostConfig`: limits, privileges, namespaces and ports.

use super::mounts::ContainerMounts;
use crate::convert::service::{convert_ulimits, parse_oom_score, to_port_number};
use crate::convert::{list_to_strings, mapping_to_string_map};
use crate::error::Result;
use crate::file_reader::{FileReader, read_text};
use crate::units;
use crate::yaml_tree::{Node, Value};
use skep_api_types::container::PortBinding;
use skep_api_types::host_config::{
    ContainerRestartPolicy, DeviceMapping, DeviceRequest, HostConfig, LogConfig, PortBindings, ThrottleDevice,
};
use std::path::Path;

/// Maximum size of a seccomp profile in bytes.
const PROFILE_BYTES_MAX: usize = 1 << 20;
/// The `Count` value that requests all devices.
const ALL_DEVICES: i64 = -1;

/// Converts a service's `ports` to port bindings.
///
/// # Errors
/// A port or protocol is invalid.
pub(super) fn convert_port_bindings(node: &Node) -> Result<PortBindings> {
    let mut all = PortBindings::new();
    for port in node.get("ports").map_or(&[][..], Node::list_items) {
        let Some(target) = port.get("target") else { return Err(port.error_at_node("a port needs a target")) };
        let target = to_port_number(target, target.as_int()?)?;
        let protocol = match port.get_string_or_empty("protocol").to_lowercase().as_str() {
            "" => "tcp".to_owned(),
            known @ ("tcp" | "udp" | "sctp") => known.to_owned(),
            other => return Err(port.error_at_node(&format!("protocol \"{other}\" is not known"))),
        };
        let published = port.get_string_or_empty("published");
        let published = if published == "0" { String::new() } else { published };
        let binding = PortBinding { host_ip: port.get_string_or_empty("host_ip"), host_port: published };
        all.entry(format!("{target}/{protocol}")).or_default().get_or_insert_default().push(binding);
    }
    Ok(all)
}

/// Builds the `HostConfig` for a service's containers.
///
/// # Errors
/// A value is invalid, or a seccomp profile cannot be read.
pub(super) fn build_host_config(
    node: &Node,
    network_mode: String,
    ports: PortBindings,
    mounts: ContainerMounts,
    directory: &Path,
    files: &dyn FileReader,
) -> Result<HostConfig> {
    let links: Vec<String> = list_to_strings(node.get("links"));
    let mut host = HostConfig {
        binds: Some(mounts.binds),
        mounts: mounts.mounts,
        tmpfs: mounts.tmpfs,
        network_mode,
        port_bindings: ports,
        restart_policy: convert_restart_policy(node)?,
        privileged: node.get_bool_or_false("privileged")?,
        readonly_rootfs: node.get_bool_or_false("read_only")?,
        cap_add: Some(list_to_strings(node.get("cap_add"))),
        cap_drop: Some(list_to_strings(node.get("cap_drop"))),
        group_add: Some(list_to_strings(node.get("group_add"))),
        dns: list_to_strings(node.get("dns")),
        dns_options: list_to_strings(node.get("dns_opt")),
        dns_search: list_to_strings(node.get("dns_search")),
        extra_hosts: Some(list_to_strings(node.get("extra_hosts"))),
        security_opt: Some(convert_security_options(node, directory, files)?),
        sysctls: mapping_to_string_map(node.get("sysctls")),
        ulimits: convert_ulimits(node)?,
        pid_mode: node.get_string_or_empty("pid"),
        ipc_mode: node.get_string_or_empty("ipc"),
        uts_mode: node.get_string_or_empty("uts"),
        userns_mode: node.get_string_or_empty("userns_mode"),
        cgroupns_mode: first_non_empty_value(node, &["cgroup", "cgroupns_mode"]),
        cgroup_parent: node.get_string_or_empty("cgroup_parent"),
        runtime: node.get_string_or_empty("runtime"),
        isolation: node.get_string_or_empty("isolation"),
        volumes_from: Some(list_to_strings(node.get("volumes_from"))),
        devices: convert_devices(node),
        device_cgroup_rules: Some(list_to_strings(node.get("device_cgroup_rules"))),
        annotations: mapping_to_string_map(node.get("annotations")),
        links: Some(links),
        init: node.get("init").map(Node::as_bool).transpose()?,
        ..HostConfig::default()
    };
    if let Some(logging) = node.get("logging") {
        host.log_config = LogConfig {
            kind: logging.get_string_or_empty("driver"),
            config: mapping_to_string_map(logging.get("options")),
        };
    }
    let requests = convert_device_requests(node)?;
    host.device_requests = (!requests.is_empty()).then_some(requests);
    apply_resource_limits(node, &mut host)?;
    apply_block_io(node, &mut host)?;
    if let Some(options) = node.get("storage_opt") {
        let instead = "leave storage_opt out, or put the files on a volume with a size";
        return Err(options
            .error_at_node(&format!("a size limit for a container's writable layer is not supported: {instead}")));
    }
    Ok(host)
}

/// Converts `blkio_config`: the block IO weight and device rate limits.
fn apply_block_io(node: &Node, host: &mut HostConfig) -> Result<()> {
    let Some(blkio) = node.get("blkio_config") else { return Ok(()) };
    if let Some(weight) = blkio.get("weight") {
        host.blkio_weight =
            weight.as_unsigned()?.try_into().map_err(|_| weight.error_at_node("weight is out of range"))?;
    }
    if let Some(weights) = blkio.get("weight_device") {
        return Err(
            weights.error_at_node("weights of single devices are not supported: use weight, or device_write_bps")
        );
    }
    for (key, field) in [
        ("device_read_bps", &mut host.blkio_device_read_bps),
        ("device_read_iops", &mut host.blkio_device_read_iops),
        ("device_write_bps", &mut host.blkio_device_write_bps),
        ("device_write_iops", &mut host.blkio_device_write_iops),
    ] {
        for rate in blkio.get(key).map_or(&[][..], Node::list_items) {
            let count = rate.get("rate").map_or(Ok(0), units::parse_byte_size)?;
            let count = count.try_into().map_err(|_| rate.error_at_node("rate is out of range"))?;
            field.get_or_insert_default().push(ThrottleDevice { path: rate.get_string_or_empty("path"), rate: count });
        }
    }
    Ok(())
}

fn first_non_empty_value(node: &Node, keys: &[&str]) -> String {
    keys.iter().map(|key| node.get_string_or_empty(key)).find(|text| !text.is_empty()).unwrap_or_default()
}

fn apply_resource_limits(node: &Node, host: &mut HostConfig) -> Result<()> {
    let group = |name: &str| node.get("deploy").and_then(|plan| plan.get("resources")).and_then(|all| all.get(name));
    let limits = group("limits");
    let reservations = group("reservations");
    // The value under `deploy` takes precedence over the legacy key.
    let pick = |group: Option<&Node>, key: &str, older: &str| {
        group.and_then(|group| group.get(key)).or_else(|| node.get(older)).cloned()
    };
    // -1 means unlimited.
    let is_limit = |value: &Node| value.as_text().is_none_or(|text| text != "-1");
    let bytes = |value: Option<Node>| value.filter(is_limit).as_ref().map_or(Ok(0), units::parse_byte_size);
    host.memory = bytes(pick(limits, "memory", "mem_limit"))?;
    host.memory_reservation = bytes(pick(reservations, "memory", "mem_reservation"))?;
    host.nano_cpus = pick(limits, "cpus", "cpus").as_ref().map_or(Ok(0), units::parse_nano_cpus)?;
    host.pids_limit = pick(limits, "pids", "pids_limit").as_ref().map(Node::as_int).transpose()?;
    host.memory_swap = match node.get("memswap_limit") {
        Some(given) if !is_limit(given) => -1,
        given => given.map_or(Ok(0), units::parse_byte_size)?,
    };
    host.shm_size = node.get("shm_size").map_or(Ok(0), units::parse_byte_size)?;
    host.cpu_shares = node.get("cpu_shares").map_or(Ok(0), Node::as_int)?;
    host.oom_score_adj = node.get("oom_score_adj").map_or(Ok(0), parse_oom_score)?;
    host.cpu_period = node.get("cpu_period").map_or(Ok(0), parse_microseconds)?;
    host.cpu_quota = node.get("cpu_quota").map_or(Ok(0), parse_microseconds)?;
    host.memory_swappiness = node.get("mem_swappiness").map(Node::as_int).transpose()?;
    host.cpuset_cpus = node.get_string_or_empty("cpuset");
    host.oom_kill_disable = node.get("oom_kill_disable").map(Node::as_bool).transpose()?;
    Ok(())
}

/// Parses a duration into microseconds. A plain number is already in microseconds.
pub(in crate::convert) fn parse_microseconds(node: &Node) -> Result<i64> {
    node.as_int().or_else(|_| units::parse_duration_ns(node).map(|ns| ns / 1000))
}

/// Returns the restart policy from `deploy.restart_policy` if given, else from `restart`.
fn convert_restart_policy(node: &Node) -> Result<ContainerRestartPolicy> {
    let plan = node.get("deploy").and_then(|plan| plan.get("restart_policy"));
    let (given, word, attempts) = match (plan, node.get("restart")) {
        (Some(plan), _) => {
            let condition = plan.get("condition").and_then(Node::as_text).unwrap_or_else(|| "any".into());
            (plan, condition, plan.get("max_attempts").map_or(Ok(0), Node::as_unsigned)?)
        }
        (None, Some(given)) => {
            let text = given.as_text().unwrap_or_default();
            let (word, attempts) = text.split_once(':').unwrap_or((&text, "0"));
            let attempts =
                attempts.parse().map_err(|_| given.error_at_node("maximum retry count must be an integer"))?;
            (given, word.to_owned(), attempts)
        }
        (None, None) => return Ok(ContainerRestartPolicy::named("no")),
    };
    Ok(match word.as_str() {
        // Some YAML tools turn an unquoted `no` into `false`, and a variable may be empty.
        "" | "no" | "none" | "false" => ContainerRestartPolicy::named("no"),
        "any" | "always" => ContainerRestartPolicy::named("always"),
        "unless-stopped" => ContainerRestartPolicy::named("unless-stopped"),
        "on-failure" => {
            ContainerRestartPolicy { name: word, maximum_retry_count: attempts.try_into().unwrap_or(i64::MAX) }
        }
        other => {
            let known = "no, always, on-failure, on-failure:3 or unless-stopped";
            return Err(given.error_at_node(&format!("unknown restart policy: {other}: use {known}")));
        }
    })
}

/// Converts `security_opt`. A seccomp profile is read and sent inline, because the daemon may not have access to local
/// files.
fn convert_security_options(node: &Node, directory: &Path, files: &dyn FileReader) -> Result<Vec<String>> {
    let mut all = Vec::new();
    for option in list_to_strings(node.get("security_opt")) {
        all.push(match option.split_once(['=', ':']) {
            Some(("seccomp", path)) if path != "unconfined" && path != "builtin" => {
                let profile = read_text(files, &directory.join(path), PROFILE_BYTES_MAX);
                format!(
                    "seccomp={}",
                    profile.map_err(|error| node.error_at_node(&format!("seccomp profile: {error}")))?
                )
            }
            // The daemon only accepts the newer `name=value` form.
            Some((name, value)) => format!("{name}={value}"),
            None => option,
        });
    }
    Ok(all)
}

pub(in crate::convert) fn convert_devices(node: &Node) -> Vec<DeviceMapping> {
    let one = |item: &Node| {
        let source = item.get_string_or_empty("source");
        let or = |key: &str, otherwise: &str| {
            Some(item.get_string_or_empty(key)).filter(|t| !t.is_empty()).unwrap_or_else(|| otherwise.into())
        };
        DeviceMapping {
            path_in_container: or("target", &source),
            path_on_host: source,
            cgroup_permissions: or("permissions", "rwm"),
        }
    };
    node.get("devices").map_or(&[][..], Node::list_items).iter().map(one).collect()
}

/// Converts `gpus` and `deploy.resources.reservations.devices` to device requests.
pub(in crate::convert) fn convert_device_requests(node: &Node) -> Result<Vec<DeviceRequest>> {
    let reserved = node
        .get("deploy")
        .and_then(|plan| plan.get("resources"))
        .and_then(|all| all.get("reservations"))
        .and_then(|group| group.get("devices"));
    let mut all = Vec::new();
    for item in reserved.map_or(&[][..], Node::list_items) {
        all.push(convert_device_request(item, &[])?);
    }
    match node.get("gpus") {
        Some(gpus) if gpus.as_text().as_deref() == Some("all") => {
            all.push(DeviceRequest::gpus(ALL_DEVICES));
        }
        Some(gpus) => {
            for item in gpus.list_items() {
                all.push(convert_device_request(item, &["gpu"])?);
            }
        }
        None => {}
    }
    Ok(all)
}

fn convert_device_request(item: &Node, capabilities: &[&str]) -> Result<DeviceRequest> {
    let mut wanted = list_to_strings(item.get("capabilities"));
    wanted.extend(capabilities.iter().map(|word| (*word).to_owned()));
    let ids = list_to_strings(item.get("device_ids"));
    let count = match item.get("count") {
        Some(Node { value: Value::Text(word), .. }) if word == "all" => ALL_DEVICES,
        Some(count) => count.as_int()?,
        None if ids.is_empty() => ALL_DEVICES,
        None => 0,
    };
    let options = mapping_to_string_map(item.get("options"));
    Ok(DeviceRequest {
        driver: item.get_string_or_empty("driver"),
        count,
        device_ids: Some(ids),
        capabilities: Some(vec![wanted]),
        options,
    })
}
