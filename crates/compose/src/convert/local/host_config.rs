//! Builds a container's `HostConfig`: limits, privileges, namespaces and ports.

use super::mounts::ContainerMounts;
use crate::convert::service::{convert_ulimits, to_port_number};
use crate::convert::set_if_some;
use crate::convert::{list_to_strings, mapping_to_string_map};
use crate::error::Result;
use crate::file_reader::{FileReader, read_text};
use crate::units;
use crate::yaml_tree::{Node, Value};
use serde_json::{Value as Json, json};
use std::collections::BTreeMap;
use std::path::Path;

/// Maximum size of a seccomp profile in bytes.
const PROFILE_BYTES_MAX: usize = 1 << 20;
/// The `Count` value that requests all devices.
const ALL_DEVICES: i64 = -1;

/// Host bindings by container port, such as `80/tcp`.
pub(super) type PortBindings = BTreeMap<String, Vec<Json>>;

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
        let binding = json!({"HostIp": port.get_string_or_empty("host_ip"), "HostPort": published});
        all.entry(format!("{target}/{protocol}")).or_default().push(binding);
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
) -> Result<Json> {
    let links: Vec<String> = list_to_strings(node.get("links"));
    let mut host = json!({
        "Binds": mounts.binds,
        "Mounts": mounts.mounts,
        "Tmpfs": mounts.tmpfs,
        "NetworkMode": network_mode,
        "PortBindings": ports,
        "RestartPolicy": convert_restart_policy(node)?,
        "Privileged": node.get_bool_or_false("privileged")?,
        "ReadonlyRootfs": node.get_bool_or_false("read_only")?,
        "CapAdd": list_to_strings(node.get("cap_add")),
        "CapDrop": list_to_strings(node.get("cap_drop")),
        "GroupAdd": list_to_strings(node.get("group_add")),
        "Dns": list_to_strings(node.get("dns")),
        "DnsOptions": list_to_strings(node.get("dns_opt")),
        "DnsSearch": list_to_strings(node.get("dns_search")),
        "ExtraHosts": list_to_strings(node.get("extra_hosts")),
        "SecurityOpt": convert_security_options(node, directory, files)?,
        "Sysctls": mapping_to_string_map(node.get("sysctls")),
        "Ulimits": convert_ulimits(node)?,
        "PidMode": node.get_string_or_empty("pid"),
        "IpcMode": node.get_string_or_empty("ipc"),
        "UTSMode": node.get_string_or_empty("uts"),
        "UsernsMode": node.get_string_or_empty("userns_mode"),
        "CgroupnsMode": first_non_empty_value(node, &["cgroup", "cgroupns_mode"]),
        "CgroupParent": node.get_string_or_empty("cgroup_parent"),
        "Runtime": node.get_string_or_empty("runtime"),
        "Isolation": node.get_string_or_empty("isolation"),
        "VolumesFrom": list_to_strings(node.get("volumes_from")),
        "Devices": convert_devices(node),
        "DeviceCgroupRules": list_to_strings(node.get("device_cgroup_rules")),
        "Annotations": mapping_to_string_map(node.get("annotations")),
        "Links": links,
    });
    if let Some(logging) = node.get("logging") {
        host["LogConfig"] = json!({"Type": logging.get_string_or_empty("driver"), "Config": mapping_to_string_map(logging.get("options"))});
    }
    set_if_some(&mut host, "Init", node.get("init").map(Node::as_bool).transpose()?.map(Json::from));
    let requests = convert_device_requests(node)?;
    set_if_some(&mut host, "DeviceRequests", (!requests.is_empty()).then(|| requests.into()));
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
fn apply_block_io(node: &Node, host: &mut Json) -> Result<()> {
    let Some(blkio) = node.get("blkio_config") else { return Ok(()) };
    set_if_some(host, "BlkioWeight", blkio.get("weight").map(Node::as_unsigned).transpose()?.map(Json::from));
    if let Some(weights) = blkio.get("weight_device") {
        return Err(
            weights.error_at_node("weights of single devices are not supported: use weight, or device_write_bps")
        );
    }
    for (key, field) in [
        ("device_read_bps", "BlkioDeviceReadBps"),
        ("device_read_iops", "BlkioDeviceReadIOps"),
        ("device_write_bps", "BlkioDeviceWriteBps"),
        ("device_write_iops", "BlkioDeviceWriteIOps"),
    ] {
        let mut rates = Vec::new();
        for rate in blkio.get(key).map_or(&[][..], Node::list_items) {
            let count = rate.get("rate").map_or(Ok(0), units::parse_byte_size)?;
            rates.push(json!({"Path": rate.get_string_or_empty("path"), "Rate": count}));
        }
        set_if_some(host, field, (!rates.is_empty()).then(|| rates.into()));
    }
    Ok(())
}

fn first_non_empty_value(node: &Node, keys: &[&str]) -> String {
    keys.iter().map(|key| node.get_string_or_empty(key)).find(|text| !text.is_empty()).unwrap_or_default()
}

fn apply_resource_limits(node: &Node, host: &mut Json) -> Result<()> {
    let group = |name: &str| node.get("deploy").and_then(|plan| plan.get("resources")).and_then(|all| all.get(name));
    let limits = group("limits");
    let reservations = group("reservations");
    // The value under `deploy` takes precedence over the legacy key.
    let pick = |group: Option<&Node>, key: &str, older: &str| {
        group.and_then(|group| group.get(key)).or_else(|| node.get(older)).cloned()
    };
    // -1 means unlimited.
    let is_limit = |value: &Node| value.as_text().is_none_or(|text| text != "-1");
    let bytes = |value: Option<Node>| value.filter(is_limit).as_ref().map(units::parse_byte_size).transpose();
    let int = |key: &str| node.get(key).map(Node::as_int).transpose();
    set_if_some(host, "Memory", bytes(pick(limits, "memory", "mem_limit"))?.map(Json::from));
    set_if_some(host, "MemoryReservation", bytes(pick(reservations, "memory", "mem_reservation"))?.map(Json::from));
    let cpus = pick(limits, "cpus", "cpus").as_ref().map(units::parse_nano_cpus).transpose()?;
    set_if_some(host, "NanoCpus", cpus.map(Json::from));
    let pids = pick(limits, "pids", "pids_limit").as_ref().map(Node::as_int).transpose()?;
    set_if_some(host, "PidsLimit", pids.map(Json::from));
    let swap = match node.get("memswap_limit") {
        Some(given) if given.as_text().as_deref() == Some("-1") => Some(-1),
        given => given.map(units::parse_byte_size).transpose()?,
    };
    set_if_some(host, "MemorySwap", swap.map(Json::from));
    set_if_some(host, "ShmSize", node.get("shm_size").map(units::parse_byte_size).transpose()?.map(Json::from));
    for (key, field) in
        [("cpu_shares", "CpuShares"), ("mem_swappiness", "MemorySwappiness"), ("oom_score_adj", "OomScoreAdj")]
    {
        set_if_some(host, field, int(key)?.map(Json::from));
    }
    for (key, field) in [("cpu_period", "CpuPeriod"), ("cpu_quota", "CpuQuota")] {
        set_if_some(host, field, node.get(key).map(parse_microseconds).transpose()?.map(Json::from));
    }
    set_if_some(host, "CpusetCpus", node.get("cpuset").and_then(Node::as_text).map(Json::from));
    set_if_some(host, "OomKillDisable", node.get("oom_kill_disable").map(Node::as_bool).transpose()?.map(Json::from));
    Ok(())
}

/// Parses a duration into microseconds. A plain number is already in microseconds.
fn parse_microseconds(node: &Node) -> Result<i64> {
    node.as_int().or_else(|_| units::parse_duration_ns(node).map(|ns| ns / 1000))
}

/// Returns the restart policy from `deploy.restart_policy` if given, else from `restart`.
fn convert_restart_policy(node: &Node) -> Result<Json> {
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
        (None, None) => return Ok(json!({"Name": "no"})),
    };
    Ok(match word.as_str() {
        // Some YAML tools turn an unquoted `no` into `false`, and a variable may be empty.
        "" | "no" | "none" | "false" => json!({"Name": "no"}),
        "any" | "always" => json!({"Name": "always"}),
        "unless-stopped" => json!({"Name": "unless-stopped"}),
        "on-failure" => json!({"Name": "on-failure", "MaximumRetryCount": attempts}),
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

fn convert_devices(node: &Node) -> Vec<Json> {
    let one = |item: &Node| {
        let source = item.get_string_or_empty("source");
        let or = |key: &str, otherwise: &str| {
            Some(item.get_string_or_empty(key)).filter(|t| !t.is_empty()).unwrap_or_else(|| otherwise.into())
        };
        json!({"PathOnHost": source, "PathInContainer": or("target", &source), "CgroupPermissions": or("permissions", "rwm")})
    };
    node.get("devices").map_or(&[][..], Node::list_items).iter().map(one).collect()
}

/// Converts `gpus` and `deploy.resources.reservations.devices` to device requests.
fn convert_device_requests(node: &Node) -> Result<Vec<Json>> {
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
            all.push(json!({"Count": ALL_DEVICES, "Capabilities": [["gpu"]]}));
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

fn convert_device_request(item: &Node, capabilities: &[&str]) -> Result<Json> {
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
    Ok(json!({
        "Driver": item.get_string_or_empty("driver"), "Count": count, "DeviceIDs": ids, "Capabilities": [wanted], "Options": options,
    }))
}
