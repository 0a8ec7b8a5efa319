//! Converts the flags of `run` and `create` to a create request. Does no I/O except for reading files named in flags.

use crate::flags::container::{ContainerConfigFlags, HealthFlags};
use crate::flags::container_limits::ResourceLimitFlags;
use crate::parse;
use anyhow::{Result, anyhow, bail};
use serde_json::{Map, Value, json};
use skep_api_types::container::Healthcheck;
use std::collections::BTreeMap;

/// Builds the body of `POST /containers/create`.
pub(crate) fn build_create_body(flags: &ContainerConfigFlags, attach: bool, auto_remove: bool) -> Result<Value> {
    let (exposed, bindings) = parse_ports(flags)?;
    let (network_mode, endpoints) = parse_networks(flags)?;
    let streams =
        |name: &str| attach && (flags.attach.is_empty() || flags.attach.iter().any(|a| a.eq_ignore_ascii_case(name)));
    let stdin = streams("stdin") && flags.interactive;
    parse::validate_mac_address(&flags.mac_address)?;
    parse::check_namespace_modes(&flags.pid, &flags.uts, &flags.cgroupns, &flags.userns)?;
    let mut config = json!({
        "Image": flags.words[0],
        "Hostname": flags.hostname,
        "Domainname": flags.domainname,
        "User": flags.user,
        "AttachStdin": stdin,
        "AttachStdout": streams("stdout"),
        "AttachStderr": streams("stderr"),
        "OpenStdin": flags.interactive,
        "StdinOnce": stdin,
        "Tty": flags.tty,
        "Env": collect_container_env(flags)?,
        "WorkingDir": flags.workdir,
        "Labels": parse::parse_labels(&parse::merge_file_and_flag_values(&flags.label, &flags.label_file)?)?,
        "ExposedPorts": exposed,
        "StopSignal": flags.stop_signal,
        "MacAddress": flags.mac_address,
        "HostConfig": build_host_config(flags, bindings, network_mode, auto_remove)?,
        "NetworkingConfig": {"EndpointsConfig": endpoints},
    });
    if flags.words.len() > 1 {
        config["Cmd"] = flags.words[1..].into();
    }
    if let Some(entrypoint) = &flags.entrypoint {
        // An empty entrypoint resets the image's entrypoint.
        config["Entrypoint"] = json!([entrypoint]);
    }
    if let Some(timeout) = flags.stop_timeout {
        config["StopTimeout"] = timeout.into();
    }
    let anonymous: Vec<&String> = flags.volume.iter().filter(|v| !v.contains(':')).collect();
    if !anonymous.is_empty() {
        config["Volumes"] = anonymous.into_iter().map(|v| (v.clone(), json!({}))).collect::<Map<_, _>>().into();
    }
    if let Some(health) = apply_health_flags(&flags.health, None)? {
        config["Healthcheck"] = json!(health);
    }
    Ok(config)
}

fn build_host_config(
    flags: &ContainerConfigFlags,
    bindings: Value,
    network_mode: String,
    auto_remove: bool,
) -> Result<Value> {
    let optional = |text: &Option<String>, parse: fn(&str) -> Result<i64>| text.as_deref().map_or(Ok(0), parse);
    let binds: Vec<String> = flags
        .volume
        .iter()
        .filter_map(|volume| volume.split_once(':'))
        .map(|(source, rest)| format!("{}:{rest}", parse::resolve_mount_source(source)))
        .collect();
    let tmpfs: Map<String, Value> = flags
        .tmpfs
        .iter()
        .map(|t| t.split_once(':').unwrap_or((t, "")))
        .map(|(k, v)| (k.to_owned(), v.into()))
        .collect();
    let mut host = json!({
        "Binds": binds,
        "Mounts": flags.mount.iter().map(|m| parse::parse_mount_flag(m)).collect::<Result<Vec<_>>>()?,
        "Tmpfs": tmpfs,
        "NetworkMode": network_mode,
        "PortBindings": bindings,
        "PublishAllPorts": flags.publish_all,
        "RestartPolicy": parse::parse_restart_policy(&flags.restart)?,
        "AutoRemove": auto_remove,
        "Privileged": flags.privileged,
        "ReadonlyRootfs": flags.read_only,
        "CapAdd": flags.cap_add,
        "CapDrop": flags.cap_drop,
        "GroupAdd": flags.group_add,
        "Dns": flags.dns,
        "DnsOptions": flags.dns_option,
        "DnsSearch": parse::validate_search_domains(&flags.dns_search)?,
        "ExtraHosts": parse_extra_hosts(&flags.add_host)?,
        "SecurityOpt": parse_security_options(&flags.security_opt)?,
        "ShmSize": optional(&flags.shm_size, parse::parse_byte_size)?,
        "Sysctls": parse::parse_sysctls(&flags.sysctl)?,
        "Ulimits": flags.limits.ulimit.iter().map(|u| parse::parse_ulimit(u)).collect::<Result<Vec<_>>>()?,
        "OomScoreAdj": flags.limits.oom_score_adj,
        "OomKillDisable": flags.limits.oom_kill_disable,
        "PidMode": flags.pid,
        "IpcMode": flags.ipc,
        "UTSMode": flags.uts,
        "CgroupnsMode": flags.cgroupns,
        "UsernsMode": flags.userns,
        "CgroupParent": flags.limits.cgroup_parent,
        "Runtime": flags.runtime,
        "VolumesFrom": flags.volumes_from,
        "Devices": flags.device.iter().map(|d| parse::parse_device_mapping(d)).collect::<Vec<_>>(),
        "DeviceCgroupRules": flags.device_cgroup_rule,
        "DeviceRequests": flags.gpus.iter().map(|g| parse::parse_gpu_request(g)).collect::<Result<Vec<_>>>()?,
        "Links": flags.link,
        "VolumeDriver": flags.volume_driver,
        "LogConfig": {"Type": flags.log_driver, "Config": parse::parse_key_values(&flags.log_opt)},
        "Annotations": parse::parse_key_values(&flags.annotation),
        "StorageOpt": parse_storage_options(&flags.rare.storage_opt)?,
        "Isolation": flags.rare.isolation,
    });
    if let (Value::Object(host), Value::Object(limits)) = (&mut host, parse_resource_limits(&flags.limits)?) {
        host.extend(limits);
    }
    if flags.security_opt.iter().any(|option| option == OPEN_SYSTEM_PATHS) {
        host["MaskedPaths"] = json!([]);
        host["ReadonlyPaths"] = json!([]);
    }
    if flags.init {
        host["Init"] = true.into();
    }
    if let Some((height, width)) = crate::terminal::size() {
        host["ConsoleSize"] = json!([height, width]);
    }
    Ok(host)
}

fn parse_resource_limits(flags: &ResourceLimitFlags) -> Result<Value> {
    let optional = |text: &Option<String>, parse: fn(&str) -> Result<i64>| text.as_deref().map_or(Ok(0), parse);
    let rates =
        |given: &[String]| given.iter().map(|limit| parse::parse_device_rate(limit)).collect::<Result<Vec<_>>>();
    Ok(json!({
        "BlkioDeviceReadBps": rates(&flags.device_read_bps)?,
        "BlkioDeviceReadIOps": rates(&flags.device_read_iops)?,
        "BlkioDeviceWriteBps": rates(&flags.device_write_bps)?,
        "BlkioDeviceWriteIOps": rates(&flags.device_write_iops)?,
        "BlkioWeight": flags.blkio_weight,
        "MemorySwappiness": flags.memory_swappiness,
        "Memory": optional(&flags.memory, parse::parse_byte_size)?,
        "MemoryReservation": optional(&flags.memory_reservation, parse::parse_byte_size)?,
        "MemorySwap": optional(&flags.memory_swap, parse::parse_swap_limit)?,
        "NanoCpus": optional(&flags.cpus, parse::parse_nano_cpus)?,
        "CpuShares": flags.cpu_shares,
        "CpuPeriod": flags.cpu_period,
        "CpuQuota": flags.cpu_quota,
        "CpusetCpus": flags.cpuset_cpus,
        "CpusetMems": flags.cpuset_mems,
        "PidsLimit": flags.pids_limit,
        "BlkioWeightDevice": flags.blkio_weight_device.iter().map(|w| parse::parse_device_weight(w)).collect::<Result<Vec<_>>>()?,
        "CpuRealtimePeriod": flags.cpu_rt_period,
        "CpuRealtimeRuntime": flags.cpu_rt_runtime,
        "KernelMemory": optional(&flags.kernel_memory, parse::parse_byte_size)?,
    }))
}

fn parse_storage_options(given: &[String]) -> Result<BTreeMap<String, String>> {
    if let Some(bad) = given.iter().find(|text| !text.contains('=')) {
        bail!("invalid storage option: {bad}: give NAME=VALUE");
    }
    Ok(parse::parse_key_values(given))
}

/// The security option that leaves `/proc` and `/sys` without masked or read-only paths.
const OPEN_SYSTEM_PATHS: &str = "systempaths=unconfined";

fn parse_extra_hosts(given: &[String]) -> Result<Vec<String>> {
    given.iter().map(|text| parse::parse_extra_host(text).map(|(name, address)| format!("{name}:{address}"))).collect()
}

/// Converts `--security-opt` values. A seccomp profile is read and sent inline, because the daemon may not have access
/// to local files.
fn parse_security_options(given: &[String]) -> Result<Vec<String>> {
    given
        .iter()
        .filter(|option| *option != OPEN_SYSTEM_PATHS)
        .map(|option| match option.split_once(['=', ':']) {
            Some(("seccomp", path)) if path != "unconfined" && path != "builtin" => {
                let text =
                    std::fs::read(path).map_err(|e| anyhow::anyhow!("opening seccomp profile ({path}) failed: {e}"))?;
                // Decode lossily, because comments may use a legacy encoding.
                let profile: Value = serde_json::from_str(&String::from_utf8_lossy(&text))
                    .map_err(|e| anyhow::anyhow!("seccomp profile ({path}): {e}"))?;
                Ok(format!("seccomp={profile}"))
            }
            _ => Ok(option.clone()),
        })
        .collect()
}

fn parse_ports(flags: &ContainerConfigFlags) -> Result<(Value, Value)> {
    let mut exposed = Map::new();
    let mut bindings: Map<String, Value> = Map::new();
    for text in &flags.publish {
        for port in parse::parse_port_mappings(text)? {
            exposed.insert(port.container.clone(), json!({}));
            let binding = json!({"HostIp": port.host_ip, "HostPort": port.host_port});
            let list = bindings.entry(port.container).or_insert_with(|| json!([]));
            if let Value::Array(list) = list {
                list.push(binding);
            }
        }
    }
    for text in &flags.expose {
        for port in parse::parse_port_mappings(text)? {
            exposed.insert(port.container, json!({}));
        }
    }
    Ok((exposed.into(), bindings.into()))
}

/// A bare name that is not set here is sent as it is, which removes the image's value.
fn collect_container_env(flags: &ContainerConfigFlags) -> Result<Vec<String>> {
    let mut env = parse::collect_env_vars(&[], &flags.env_file)?;
    for text in &flags.env {
        env.push(parse::collect_env_vars(std::slice::from_ref(text), &[])?.pop().unwrap_or_else(|| text.clone()));
    }
    Ok(env)
}

fn parse_networks(flags: &ContainerConfigFlags) -> Result<(String, Value)> {
    let mut endpoints = Map::new();
    let mut mode = String::new();
    for (number, text) in flags.network.iter().enumerate() {
        let (name, mut endpoint) = parse_network(text)?;
        if number == 0 {
            mode.clone_from(&name);
            let aliases = endpoint["Aliases"].as_array().cloned().unwrap_or_default();
            endpoint["Aliases"] =
                aliases.into_iter().chain(flags.network_alias.iter().map(|a| a.clone().into())).collect();
            if let Some(ip) = &flags.ip {
                endpoint["IPAMConfig"]["IPv4Address"] = ip.clone().into();
            }
            if let Some(ip) = &flags.ip6 {
                endpoint["IPAMConfig"]["IPv6Address"] = ip.clone().into();
            }
            if !flags.rare.link_local_ip.is_empty() {
                endpoint["IPAMConfig"]["LinkLocalIPs"] = flags.rare.link_local_ip.clone().into();
            }
        }
        let is_exclusive = matches!(name.as_str(), "host" | "none") || name.starts_with("container:");
        let has_others = flags.network.iter().any(|other| other != text);
        if is_exclusive && has_others {
            bail!("conflicting options: --network {name} cannot be combined with another network");
        }
        if !is_exclusive && (has_others || !matches!(name.as_str(), "bridge" | "default")) {
            endpoints.insert(name, endpoint);
        }
    }
    if flags.network.is_empty() && (!flags.network_alias.is_empty() || flags.ip.is_some() || flags.ip6.is_some()) {
        bail!("--network-alias, --ip and --ip6 need a --network of your own");
    }
    Ok((if mode.is_empty() { "default".into() } else { mode }, endpoints.into()))
}

fn parse_network(text: &str) -> Result<(String, Value)> {
    let mut endpoint = json!({"Aliases": [], "IPAMConfig": {}});
    if !text.contains('=') {
        return Ok((text.to_owned(), endpoint));
    }
    let mut name = String::new();
    for (key, value) in parse::split_key_value_fields(text)? {
        match key.as_str() {
            "name" => name = value,
            "alias" => {
                if let Value::Array(list) = &mut endpoint["Aliases"] {
                    list.push(value.into());
                }
            }
            "ip" => endpoint["IPAMConfig"]["IPv4Address"] = value.into(),
            "ip6" => endpoint["IPAMConfig"]["IPv6Address"] = value.into(),
            "mac-address" => endpoint["MacAddress"] = value.into(),
            "link-local-ip" => {
                let addresses = &mut endpoint["IPAMConfig"]["LinkLocalIPs"];
                let known = addresses.as_array().cloned().unwrap_or_default();
                *addresses = known.into_iter().chain([value.into()]).collect();
            }
            "gw-priority" => {
                let number = value.parse::<i64>();
                endpoint["GwPriority"] = number.map_err(|_| anyhow!("invalid gw-priority: {value}"))?.into();
            }
            "driver-opt" => {
                let (key, value) = value.split_once('=').unwrap_or((&value, ""));
                endpoint["DriverOpts"][key] = value.into();
            }
            _ => bail!("invalid field key {key}"),
        }
    }
    if name.is_empty() {
        bail!("network name/id is not specified");
    }
    Ok((name, endpoint))
}

/// Applies the `--health-*` and `--no-healthcheck` flags to the health check `current`, and returns the result. Returns
/// `None` if none of these flags was given.
pub(crate) fn apply_health_flags(flags: &HealthFlags, current: Option<Healthcheck>) -> Result<Option<Healthcheck>> {
    // Setting health options re-enables a disabled check, with the image's command unless one is given.
    let mut check = current.filter(|check| !check.is_disabled()).unwrap_or_default();
    let durations = [
        (&mut check.interval, &flags.health_interval),
        (&mut check.timeout, &flags.health_timeout),
        (&mut check.start_period, &flags.health_start_period),
        (&mut check.start_interval, &flags.health_start_interval),
    ];
    let others =
        flags.health_cmd.is_some() || flags.health_retries.is_some() || durations.iter().any(|(_, d)| d.is_some());
    if flags.no_healthcheck {
        if others {
            bail!("--no-healthcheck conflicts with --health-* options");
        }
        return Ok(Some(Healthcheck::disabled()));
    }
    if !others {
        return Ok(None);
    }
    if let Some(command) = &flags.health_cmd {
        check.test = if command.is_empty() { Vec::new() } else { vec!["CMD-SHELL".into(), command.clone()] };
    }
    if let Some(retries) = flags.health_retries {
        check.retries = retries.into();
    }
    for (field, duration) in durations {
        if let Some(text) = duration {
            *field = parse::parse_duration_ns(text)?;
        }
    }
    Ok(Some(check))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flags() -> ContainerConfigFlags {
        ContainerConfigFlags {
            words: vec!["busybox".into(), "echo".into(), "hi".into()],
            restart: "no".into(),
            ..ContainerConfigFlags::default()
        }
    }

    #[test]
    fn values_may_follow_short_flags_and_what_follows_the_image_is_the_containers() {
        let words = ["skep", "run", "-p8080:80", "-eA=1", "-it", "busybox", "-c", "-d"];
        let crate::flags::TopLevelCommand::Run(run) = crate::flags::SkepCli::parse_command_line(words).unwrap().verb
        else {
            panic!("run")
        };
        let flags = run.create;
        assert_eq!((flags.publish, flags.env), (vec!["8080:80".to_owned()], vec!["A=1".to_owned()]));
        assert_eq!((flags.words, flags.tty), (["busybox", "-c", "-d"].map(str::to_owned).to_vec(), true));
    }

    #[test]
    fn command_and_streams() {
        let body = build_create_body(&flags(), true, true).unwrap();
        assert_eq!(body["Cmd"], json!(["echo", "hi"]));
        assert_eq!((&body["AttachStdin"], &body["AttachStdout"]), (&json!(false), &json!(true)));
        assert_eq!(body["HostConfig"]["AutoRemove"], true);
    }

    #[test]
    fn ports_and_networks() {
        let flags = ContainerConfigFlags {
            publish: vec!["8080:80".into()],
            network: vec!["net1".into()],
            network_alias: vec!["www".into()],
            ..flags()
        };
        let body = build_create_body(&flags, false, false).unwrap();
        assert_eq!(body["HostConfig"]["PortBindings"]["80/tcp"][0]["HostPort"], "8080");
        assert_eq!(body["ExposedPorts"]["80/tcp"], json!({}));
        assert_eq!(body["NetworkingConfig"]["EndpointsConfig"]["net1"]["Aliases"], json!(["www"]));
        assert_eq!(body["HostConfig"]["NetworkMode"], "net1");
    }

    #[test]
    fn no_network_is_dropped_silently() {
        let body = |names: [&str; 2]| {
            build_create_body(&ContainerConfigFlags { network: names.map(Into::into).into(), ..flags() }, false, false)
        };
        assert!(body(["net1", "bridge"]).unwrap()["NetworkingConfig"]["EndpointsConfig"]["bridge"].is_object());
        assert!(body(["host", "net1"]).unwrap_err().to_string().contains("--network host cannot be combined"));
    }

    #[test]
    fn a_bare_name_that_is_not_set_is_sent() {
        let flags = ContainerConfigFlags { env: vec!["A=1".into(), "SKEP_NOT_SET".into()], ..flags() };
        assert_eq!(collect_container_env(&flags).unwrap(), ["A=1", "SKEP_NOT_SET"]);
    }

    #[test]
    fn volumes_with_and_without_a_source() {
        let flags = ContainerConfigFlags { volume: vec!["/data".into(), "v:/d:ro".into()], ..flags() };
        let body = build_create_body(&flags, false, false).unwrap();
        assert_eq!(body["Volumes"], json!({"/data": {}}));
        assert_eq!(body["HostConfig"]["Binds"], json!(["v:/d:ro"]));
    }
}
