//! Converts the flags of `run` and `create` to a create request. Does no I/O except for reading files named in flags.

use crate::flags::container::{ContainerConfigFlags, HealthFlags};
use crate::flags::container_limits::ResourceLimitFlags;
use crate::parse;
use anyhow::{Result, anyhow, bail};
use serde_json::Value;
use skep_api_types::EmptyJsonObject;
use skep_api_types::container::{Healthcheck, PortBinding};
use skep_api_types::container_config::{Config, ContainerCreateRequest, Endpoints, NetworkingConfig, StringOrList};
use skep_api_types::host_config::{HostConfig, LogConfig};
use skep_api_types::network_endpoint::{EndpointIpam, EndpointSettings};
use std::collections::BTreeMap;

/// Builds the body of `POST /containers/create`.
pub(crate) fn build_create_body(
    flags: &ContainerConfigFlags,
    attach: bool,
    auto_remove: bool,
) -> Result<Box<ContainerCreateRequest>> {
    let (network_mode, endpoints) = parse_networks(flags)?;
    let streams =
        |name: &str| attach && (flags.attach.is_empty() || flags.attach.iter().any(|a| a.eq_ignore_ascii_case(name)));
    let stdin = streams("stdin") && flags.interactive;
    parse::validate_mac_address(&flags.mac_address)?;
    parse::check_namespace_modes(&flags.pid, &flags.uts, &flags.cgroupns, &flags.userns)?;
    let mut config = Config {
        image: flags.words[0].clone(),
        hostname: flags.hostname.clone(),
        domainname: flags.domainname.clone(),
        user: flags.user.clone(),
        attach_stdin: stdin,
        attach_stdout: streams("stdout"),
        attach_stderr: streams("stderr"),
        open_stdin: flags.interactive,
        stdin_once: stdin,
        tty: flags.tty,
        env: Some(collect_container_env(flags)?),
        working_dir: flags.workdir.clone(),
        labels: Some(parse::parse_labels(&parse::merge_file_and_flag_values(&flags.label, &flags.label_file)?)?),
        stop_signal: flags.stop_signal.clone(),
        mac_address: flags.mac_address.clone(),
        cmd: (flags.words.len() > 1).then(|| StringOrList(flags.words[1..].to_vec())),
        // An empty entrypoint resets the image's entrypoint.
        entrypoint: flags.entrypoint.clone().map(|entrypoint| StringOrList(vec![entrypoint])),
        stop_timeout: flags.stop_timeout,
        healthcheck: apply_health_flags(&flags.health, None)?,
        ..Config::default()
    };
    for anonymous in flags.volume.iter().filter(|volume| !volume.contains(':')) {
        config.volumes.get_or_insert_default().insert(anonymous.clone(), EmptyJsonObject);
    }
    let mut body = Box::new(ContainerCreateRequest {
        config,
        host_config: build_host_config(flags, network_mode, auto_remove)?,
        networking: NetworkingConfig { endpoints_config: endpoints },
    });
    add_ports(&mut body, flags)?;
    Ok(body)
}

fn build_host_config(flags: &ContainerConfigFlags, network_mode: String, auto_remove: bool) -> Result<HostConfig> {
    let optional = |text: &Option<String>, parse: fn(&str) -> Result<i64>| text.as_deref().map_or(Ok(0), parse);
    let binds: Vec<String> = flags
        .volume
        .iter()
        .filter_map(|volume| volume.split_once(':'))
        .map(|(source, rest)| format!("{}:{rest}", parse::resolve_mount_source(source)))
        .collect();
    let tmpfs = flags
        .tmpfs
        .iter()
        .map(|t| t.split_once(':').unwrap_or((t, "")))
        .map(|(k, v)| (k.to_owned(), v.into()))
        .collect();
    let opens_system_paths = flags.security_opt.iter().any(|option| option == OPEN_SYSTEM_PATHS);
    Ok(HostConfig {
        binds: Some(binds),
        mounts: parse::parse_each(&flags.mount, parse::parse_mount_flag)?,
        tmpfs,
        network_mode,
        publish_all_ports: flags.publish_all,
        restart_policy: parse::parse_restart_policy(&flags.restart)?,
        auto_remove,
        privileged: flags.privileged,
        readonly_rootfs: flags.read_only,
        cap_add: Some(flags.cap_add.clone()),
        cap_drop: Some(flags.cap_drop.clone()),
        group_add: Some(flags.group_add.clone()),
        dns: flags.dns.clone(),
        dns_options: flags.dns_option.clone(),
        dns_search: parse::validate_search_domains(&flags.dns_search)?,
        extra_hosts: Some(parse_extra_hosts(&flags.add_host)?),
        security_opt: Some(parse_security_options(&flags.security_opt)?),
        shm_size: optional(&flags.shm_size, parse::parse_byte_size)?,
        sysctls: parse::parse_sysctls(&flags.sysctl)?,
        ulimits: parse::parse_each(&flags.limits.ulimit, parse::parse_ulimit)?,
        oom_score_adj: flags.limits.oom_score_adj,
        oom_kill_disable: Some(flags.limits.oom_kill_disable),
        pid_mode: flags.pid.clone(),
        ipc_mode: flags.ipc.clone(),
        uts_mode: flags.uts.clone(),
        cgroupns_mode: flags.cgroupns.clone(),
        userns_mode: flags.userns.clone(),
        cgroup_parent: flags.limits.cgroup_parent.clone(),
        runtime: flags.runtime.clone(),
        volumes_from: Some(flags.volumes_from.clone()),
        devices: flags.device.iter().map(|d| parse::parse_device_mapping(d)).collect::<Vec<_>>(),
        device_cgroup_rules: Some(flags.device_cgroup_rule.clone()),
        device_requests: Some(parse::parse_each(&flags.gpus, parse::parse_gpu_request)?),
        links: Some(flags.link.clone()),
        volume_driver: flags.volume_driver.clone(),
        log_config: LogConfig { kind: flags.log_driver.clone(), config: parse::parse_key_values(&flags.log_opt) },
        annotations: parse::parse_key_values(&flags.annotation),
        storage_opt: parse_storage_options(&flags.rare.storage_opt)?,
        isolation: flags.rare.isolation.clone(),
        masked_paths: opens_system_paths.then(Vec::new),
        readonly_paths: opens_system_paths.then(Vec::new),
        init: flags.init.then_some(true),
        console_size: crate::terminal::size(),
        ..parse_resource_limits(&flags.limits)?
    })
}

fn parse_resource_limits(flags: &ResourceLimitFlags) -> Result<HostConfig> {
    let optional = |text: &Option<String>, parse: fn(&str) -> Result<i64>| text.as_deref().map_or(Ok(0), parse);
    let rates = |given: &[String]| parse::parse_each(given, parse::parse_device_rate);
    Ok(HostConfig {
        blkio_device_read_bps: Some(rates(&flags.device_read_bps)?),
        blkio_device_read_iops: Some(rates(&flags.device_read_iops)?),
        blkio_device_write_bps: Some(rates(&flags.device_write_bps)?),
        blkio_device_write_iops: Some(rates(&flags.device_write_iops)?),
        blkio_weight: flags.blkio_weight,
        memory_swappiness: flags.memory_swappiness,
        memory: optional(&flags.memory, parse::parse_byte_size)?,
        memory_reservation: optional(&flags.memory_reservation, parse::parse_byte_size)?,
        memory_swap: optional(&flags.memory_swap, parse::parse_swap_limit)?,
        nano_cpus: optional(&flags.cpus, parse::parse_nano_cpus)?,
        cpu_shares: flags.cpu_shares,
        cpu_period: flags.cpu_period,
        cpu_quota: flags.cpu_quota,
        cpuset_cpus: flags.cpuset_cpus.clone(),
        cpuset_mems: flags.cpuset_mems.clone(),
        pids_limit: Some(flags.pids_limit),
        blkio_weight_device: Some(parse::parse_each(&flags.blkio_weight_device, parse::parse_device_weight)?),
        cpu_realtime_period: flags.cpu_rt_period,
        cpu_realtime_runtime: flags.cpu_rt_runtime,
        kernel_memory: optional(&flags.kernel_memory, parse::parse_byte_size)?,
        ..HostConfig::default()
    })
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

fn add_ports(body: &mut ContainerCreateRequest, flags: &ContainerConfigFlags) -> Result<()> {
    publish_ports(body, &flags.publish)?;
    for text in &flags.expose {
        for port in parse::parse_port_mappings(text)? {
            body.config.exposed_ports.insert(port.container, EmptyJsonObject);
        }
    }
    Ok(())
}

/// Adds the values of `--publish` to a create request.
pub(crate) fn publish_ports(body: &mut ContainerCreateRequest, given: &[String]) -> Result<()> {
    for text in given {
        for port in parse::parse_port_mappings(text)? {
            body.publish(port.container, PortBinding { host_ip: port.host_ip, host_port: port.host_port });
        }
    }
    Ok(())
}

/// A bare name that is not set here is sent as it is, which removes the image's value.
fn collect_container_env(flags: &ContainerConfigFlags) -> Result<Vec<String>> {
    let mut env = parse::collect_env_vars(&[], &flags.env_file)?;
    for text in &flags.env {
        env.push(parse::collect_env_vars(std::slice::from_ref(text), &[])?.pop().unwrap_or_else(|| text.clone()));
    }
    Ok(env)
}

fn parse_networks(flags: &ContainerConfigFlags) -> Result<(String, Endpoints)> {
    let mut endpoints = Endpoints::new();
    let mut mode = String::new();
    for (number, text) in flags.network.iter().enumerate() {
        let (name, mut endpoint) = parse_network(text)?;
        if number == 0 {
            mode.clone_from(&name);
            endpoint.aliases.get_or_insert_default().extend_from_slice(&flags.network_alias);
            if let Some(ip) = &flags.ip {
                endpoint.ipam_config.get_or_insert_default().ipv4_address = ip.clone();
            }
            if let Some(ip) = &flags.ip6 {
                endpoint.ipam_config.get_or_insert_default().ipv6_address = ip.clone();
            }
            if !flags.rare.link_local_ip.is_empty() {
                endpoint.ipam_config.get_or_insert_default().link_local_ips = flags.rare.link_local_ip.clone();
            }
        }
        let is_exclusive = matches!(name.as_str(), "host" | "none") || name.starts_with("container:");
        let has_others = flags.network.iter().any(|other| other != text);
        if is_exclusive && has_others {
            bail!("conflicting options: --network {name} cannot be combined with another network");
        }
        if !is_exclusive && (has_others || !matches!(name.as_str(), "bridge" | "default")) {
            endpoints.insert(name, Some(endpoint));
        }
    }
    if flags.network.is_empty() && (!flags.network_alias.is_empty() || flags.ip.is_some() || flags.ip6.is_some()) {
        bail!("--network-alias, --ip and --ip6 need a --network of your own");
    }
    Ok((if mode.is_empty() { "default".into() } else { mode }, endpoints))
}

fn parse_network(text: &str) -> Result<(String, EndpointSettings)> {
    let mut endpoint = EndpointSettings { ipam_config: Some(EndpointIpam::default()), ..EndpointSettings::default() };
    if !text.contains('=') {
        return Ok((text.to_owned(), endpoint));
    }
    let mut name = String::new();
    for (key, value) in parse::split_key_value_fields(text)? {
        match key.as_str() {
            "name" => name = value,
            "alias" => endpoint.aliases.get_or_insert_default().push(value),
            "ip" => endpoint.ipam_config.get_or_insert_default().ipv4_address = value,
            "ip6" => endpoint.ipam_config.get_or_insert_default().ipv6_address = value,
            "mac-address" => endpoint.mac_address = value,
            "link-local-ip" => endpoint.ipam_config.get_or_insert_default().link_local_ips.push(value),
            "gw-priority" => {
                let number = value.parse::<i64>();
                endpoint.gw_priority = number.map_err(|_| anyhow!("invalid gw-priority: {value}"))?;
            }
            "driver-opt" => endpoint.driver_opts.get_or_insert_default().extend(parse::parse_key_values(&[value])),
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
    use serde_json::json;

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
        let body = json!(build_create_body(&flags(), true, true).unwrap());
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
        let body = json!(build_create_body(&flags, false, false).unwrap());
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
        assert!(json!(body(["net1", "bridge"]).unwrap())["NetworkingConfig"]["EndpointsConfig"]["bridge"].is_object());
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
        let body = json!(build_create_body(&flags, false, false).unwrap());
        assert_eq!(body["Volumes"], json!({"/data": {}}));
        assert_eq!(body["HostConfig"]["Binds"], json!(["v:/d:ro"]));
    }

    #[test]
    fn an_empty_or_zero_value_differs_from_an_absent_one() {
        let sent = |flags| {
            let body = json!(build_create_body(&flags, false, false).unwrap());
            json!([body["Entrypoint"], body["StopTimeout"], body["HostConfig"]["MaskedPaths"]])
        };
        assert_eq!(sent(flags()), json!([null, null, null]));
        let security_opt = vec![OPEN_SYSTEM_PATHS.into()];
        let emptied =
            ContainerConfigFlags { entrypoint: Some(String::new()), stop_timeout: Some(0), security_opt, ..flags() };
        assert_eq!(sent(emptied), json!([[""], 0, []]));
    }
}
