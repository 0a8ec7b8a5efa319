//! Converts a swarm task to the engine's container spec. Does no I/O.

use crate::template::{NodeTemplateFields, expand_spec_template};
use skep_model::container::{
    ContainerConfig, ContainerSpec, DeviceRequest, EndpointConfig, HealthConfig, HostConfig, InjectedFile, LogConfig,
    Mount, Resources,
};
use skep_model::feature_level::FeatureLevel;
use skep_model::host_privileges::GPU_RESOURCE;
use skep_model::network::{PortAndProtocol, PortBinding};
use skep_model::network_state::OPTION_IN_HOSTS;
use skep_model::service::{PublishMode, TaskContainerSpec, TaskResources};
use skep_model::stored::Stored;
use skep_model::stored::UnknownFields;
use skep_model::task::{
    AssignedGenericResource, JOB_RUN_LABEL, SERVICE_ID_LABEL, SERVICE_NAME_LABEL, TASK_NAME_LABEL, Task,
};
use skep_model::{Error, Result};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

/// How often a new task of an autoscaled service is checked, until it is healthy.
const AUTOSCALED_START_INTERVAL: Duration = Duration::from_millis(250);
/// The label that marks a container as a swarm task. Its value is empty.
pub const TASK_LABEL: &str = "com.docker.swarm.task";
/// The label that holds the id of the task that a container belongs to.
pub const TASK_ID_LABEL: &str = "com.docker.swarm.task.id";

/// Whether the task must be connected to `docker_gwbridge`. That bridge carries the outbound traffic of tasks on
/// overlays, and incoming traffic for published ports and HTTPS routes. A task whose networks are all internal is
/// connected too, but the firewall lets only its replies out through the bridge.
pub(crate) fn needs_gateway_bridge(task: &Task) -> bool {
    if node_local_network_name(task).is_some() || task.spec.container.host_access.has_no_network {
        return false;
    }
    task.is_isolated
        || !task.attachments.is_empty()
        || task.endpoint.ports.iter().any(|port| port.publish_mode == PublishMode::Ingress)
}

/// Returns the node-local network (`host`, `bridge`, `none`) that the task uses, if any.
pub(crate) fn node_local_network_name(task: &Task) -> Option<&str> {
    let local =
        task.attachments.iter().find(|interface| interface.addresses.is_empty() && !interface.network_name.is_empty());
    local.map(|interface| interface.network_name.as_str())
}

/// Builds the container spec for `task`. `gateway` is the name of the gateway network, if the task needs it.
///
/// # Errors
/// The task's spec is malformed.
pub(crate) fn build_container_spec(
    task: &Task,
    node: &NodeTemplateFields,
    gateway: Option<&str>,
    files: Vec<InjectedFile>,
) -> Result<ContainerSpec> {
    if let Some(field) = task.unknown_variant() {
        return Err(Error::invalid(format!(
            "skep {} does not know the task's {field}: upgrade this node",
            FeatureLevel::OWN
        )));
    }
    let networks = build_endpoint_configs(task, node, gateway)?;
    let network_mode = match node_local_network_name(task) {
        Some(name) => name.to_owned(),
        None if task.spec.container.host_access.has_no_network => "none".to_owned(),
        None => networks.keys().next().cloned().unwrap_or_else(|| "default".to_owned()),
    };
    Ok(ContainerSpec {
        name: task.container_name(),
        config: build_container_config(task, node)?,
        host: HostConfig { network_mode, ..build_host_config(task, node)? },
        networks,
        files,
        is_replaceable: true,
        ..ContainerSpec::default()
    })
}

/// Builds the container's endpoint settings: one for each of the task's networks, with the addresses that the managers
/// allocated, and one for the `gateway` network if that is given.
fn build_endpoint_configs(
    task: &Task,
    node: &NodeTemplateFields,
    gateway: Option<&str>,
) -> Result<BTreeMap<String, EndpointConfig>> {
    let mut endpoints = BTreeMap::new();
    for attachment in task.attachments.iter().filter(|interface| !interface.addresses.is_empty()) {
        let address = |v4: bool| attachment.addresses.iter().map(ipnet::IpNet::addr).find(|ip| ip.is_ipv4() == v4);
        let interface = EndpointConfig {
            ipv4_address: address(true),
            ipv6_address: address(false),
            driver_opts: endpoint_driver_options(task, node, attachment.network.as_str())?,
            ..EndpointConfig::default()
        };
        endpoints.insert(attachment.network.to_string(), interface);
    }
    if let Some(gateway) = gateway {
        // A server may listen only on the first address of its host name, or announce that to its peers.
        let has_outside_clients =
            !task.endpoint.ports.is_empty() || task.service_labels.contains_key(skep_settings::HTTPS);
        let in_hosts = if has_outside_clients || endpoints.is_empty() { "first" } else { "no" };
        let mut config = EndpointConfig::default();
        if task.service_labels.contains_key(skep_settings::COMPOSE_READING_LABEL) {
            config.driver_opts.insert(OPTION_IN_HOSTS.into(), in_hosts.into());
        }
        endpoints.insert(gateway.to_owned(), config);
    }
    Ok(endpoints)
}

fn endpoint_driver_options(task: &Task, node: &NodeTemplateFields, network: &str) -> Result<BTreeMap<String, String>> {
    let Some(wanted) = task.spec.networks.iter().find(|wanted| wanted.target == network) else {
        return Ok(BTreeMap::new());
    };
    let text =
        |text: &str| expand_spec_template(text, task, node).map_err(|e| e.context("expanding driver options failed"));
    expand_templates_in_map(&wanted.driver_opts, text)
}

fn build_container_config(task: &Task, node: &NodeTemplateFields) -> Result<ContainerConfig> {
    let container_spec = &task.spec.container;
    let env = container_spec
        .env
        .iter()
        .map(|pair| expand_spec_template(pair, task, node).map_err(|e| e.context("expanding env failed")));
    let (entrypoint, cmd) = entrypoint_and_command(container_spec);
    Ok(ContainerConfig {
        hostname: expand_spec_template(&container_spec.hostname, task, node)
            .map_err(|e| e.context("expanding hostname failed"))?,
        domainname: container_spec.host_access.domainname.clone(),
        user: container_spec.user.clone(),
        tty: container_spec.tty,
        open_stdin: container_spec.open_stdin,
        stdin_once: container_spec.open_stdin && container_spec.labels.contains_key(skep_model::task::ONE_OFF_LABEL),
        env: env.chain(generic_resource_env_vars(task).map(Ok)).collect::<Result<_>>()?,
        entrypoint,
        cmd,
        image: container_spec.image.clone(),
        working_dir: container_spec.dir.clone(),
        labels: container_labels(task, node),
        stop_signal: container_spec.stop_signal.clone(),
        stop_timeout_s: container_spec.stop_grace_period.map(duration_to_whole_seconds),
        healthcheck: build_health_check(task),
        exposed_ports: host_port_bindings(task).map(|(key, _)| key).collect(),
        ..ContainerConfig::default()
    })
}

/// Builds the environment variables that list the task's generic resources, such as `DOCKER_RESOURCE_GPU=u1,u2`.
fn generic_resource_env_vars(task: &Task) -> impl Iterator<Item = String> + '_ {
    task.resources.iter().map(|(kind, given)| {
        let value = match given {
            AssignedGenericResource::Count(count) => count.to_string(),
            AssignedGenericResource::Named(names) => names.iter().map(String::as_str).collect::<Vec<_>>().join(","),
        };
        format!("DOCKER_RESOURCE_{}={value}", kind.to_uppercase())
    })
}

/// Returns the container's entrypoint and command for a task spec. If the spec has a `command`, it replaces the image's
/// `ENTRYPOINT`. If the spec has only `args`, they replace the image's `CMD`.
fn entrypoint_and_command(container_spec: &TaskContainerSpec) -> (Option<Vec<String>>, Option<Vec<String>>) {
    // One empty word removes the image's entrypoint. An empty list makes the engine keep the image's command.
    if container_spec.command == [""] && container_spec.args.is_empty() {
        return (Some(Vec::new()), None);
    }
    let given = |words: &Vec<String>| (!words.is_empty()).then(|| words.clone());
    (given(&container_spec.command), given(&container_spec.args))
}

fn duration_to_whole_seconds(time: Duration) -> i64 {
    let rounded_up = time.as_secs() + u64::from(time.subsec_nanos() > 0);
    i64::try_from(rounded_up).unwrap_or(i64::MAX)
}

/// Merges the service's container labels with the swarm's own labels, which take precedence.
fn container_labels(task: &Task, node: &NodeTemplateFields) -> BTreeMap<String, String> {
    let mut labels = task.spec.container.labels.clone();
    let own = [
        (TASK_LABEL, String::new()),
        (TASK_ID_LABEL, task.id.to_string()),
        (TASK_NAME_LABEL, task.container_name()),
        ("com.docker.swarm.node.id", node.id.to_string()),
        (SERVICE_ID_LABEL, task.service_id.to_string()),
        (SERVICE_NAME_LABEL, task.service_name.clone()),
    ];
    labels.extend(own.map(|(key, value)| (key.to_owned(), value)));
    labels.extend(task.job_iteration.map(|run| (JOB_RUN_LABEL.to_owned(), run.to_string())));
    labels
}

fn build_host_config(task: &Task, node: &NodeTemplateFields) -> Result<HostConfig> {
    let container_spec = &task.spec.container;
    let access = &container_spec.host_access;
    let mut port_bindings: BTreeMap<PortAndProtocol, Vec<PortBinding>> = BTreeMap::new();
    for (key, binding) in host_port_bindings(task) {
        port_bindings.entry(key).or_default().push(binding);
    }
    Ok(HostConfig {
        mounts: container_spec
            .mounts
            .iter()
            .map(|mount| expand_mount_templates(mount, task, node))
            .collect::<Result<_>>()?,
        port_bindings,
        readonly_rootfs: container_spec.read_only,
        cap_add: container_spec.capability_add.clone(),
        cap_drop: container_spec.capability_drop.clone(),
        group_add: container_spec.groups.clone(),
        dns: container_spec.dns_nameservers.iter().map(|text| parse_name_server(text)).collect::<Result<_>>()?,
        dns_search: container_spec.dns_search.clone(),
        dns_options: container_spec.dns_options.clone(),
        extra_hosts: container_spec.hosts.iter().flat_map(|line| hosts_line_to_extra_hosts(line)).collect(),
        sysctls: container_spec.sysctls.clone(),
        ulimits: container_spec.ulimits.clone(),
        init: container_spec.init,
        resources: Resources {
            cpu_shares: access.cpu_shares,
            cpuset_cpus: access.cpuset.clone(),
            ..resource_limits(&task.spec.resources)
        },
        oom_score_adj: container_spec.oom_score_adj,
        security_opt: [container_spec.security_opt.as_slice(), &access.security_opt].concat(),
        privileged: access.privileged,
        devices: access.devices.clone(),
        device_requests: gpu_device_request(task).into_iter().collect(),
        shm_size: access.shm_size,
        ipc_mode: access.ipc_mode.clone(),
        pid_mode: access.pid_mode.clone(),
        log_config: build_log_config(task),
        ..HostConfig::default()
    })
}

/// Builds the device request for the GPUs that the scheduler assigned to the task, or for all GPUs.
fn gpu_device_request(task: &Task) -> Option<DeviceRequest> {
    match task.resources.get(GPU_RESOURCE) {
        Some(AssignedGenericResource::Named(names)) => Some(DeviceRequest {
            driver: "cdi".into(),
            device_ids: names.iter().cloned().collect(),
            ..DeviceRequest::default()
        }),
        _ if task.spec.container.host_access.gpus < 0 => {
            Some(DeviceRequest { count: -1, capabilities: vec![vec!["gpu".into()]], ..DeviceRequest::default() })
        }
        _ => None,
    }
}

fn host_port_bindings(task: &Task) -> impl Iterator<Item = (PortAndProtocol, PortBinding)> + '_ {
    let published = task.endpoint.ports.iter().filter(|port| port.publish_mode == PublishMode::Host);
    published.map(|port| {
        let key = PortAndProtocol { port: port.target_port, protocol: port.protocol };
        (
            key,
            PortBinding {
                host_ip: port.is_loopback.then_some(std::net::Ipv4Addr::LOCALHOST.into()),
                host_port: port.published_port,
                host_port_end: 0,
                unknown: UnknownFields::NONE,
            },
        )
    })
}

fn expand_mount_templates(mount: &Mount, task: &Task, node: &NodeTemplateFields) -> Result<Mount> {
    let text = |text: &str| expand_spec_template(text, task, node).map_err(|e| e.context("expanding mount failed"));
    Ok(Mount {
        source: text(&mount.source)?,
        target: text(&mount.target)?,
        volume_labels: expand_templates_in_map(&mount.volume_labels, text)?,
        volume_options: expand_templates_in_map(&mount.volume_options, text)?,
        ..mount.clone()
    })
}

fn expand_templates_in_map(
    map: &BTreeMap<String, String>,
    text: impl Fn(&str) -> Result<String>,
) -> Result<BTreeMap<String, String>> {
    map.iter().map(|(key, value)| Ok((key.clone(), text(value)?))).collect()
}

fn parse_name_server(text: &str) -> Result<IpAddr> {
    text.parse().map_err(|_| Error::invalid(format!("{text} is not an IP address")))
}

/// Converts a hosts file line, `ip name...`, to one `name:ip` entry per name.
fn hosts_line_to_extra_hosts(line: &str) -> Vec<String> {
    let mut words = line.split_whitespace();
    let Some(address) = words.next() else { return Vec::new() };
    words.map(|name| format!("{name}:{address}")).collect()
}

/// Converts task resources to container limits. Reservations only affect scheduling, except that the memory reservation
/// becomes the soft limit.
fn resource_limits(resources: &TaskResources) -> Resources {
    Resources {
        memory_bytes: resources.limit_memory_bytes,
        memory_reservation_bytes: resources.reserve_memory_bytes,
        nano_cpus: resources.limit_nano_cpus,
        pids_limit: resources.limit_pids,
        memory_swap_bytes: match resources.swap_bytes {
            None => 0,
            Some(..0) => -1,
            Some(swap_bytes) => resources.limit_memory_bytes.saturating_add(swap_bytes),
        },
        memory_swappiness: resources.memory_swappiness,
        ..Resources::default()
    }
}

fn build_log_config(task: &Task) -> LogConfig {
    match &task.spec.log_driver {
        Some((driver, options)) if !driver.is_empty() => {
            LogConfig { driver: driver.clone(), options: options.clone(), unknown: UnknownFields::NONE }
        }
        Some((_, options)) => LogConfig { options: options.clone(), ..LogConfig::default() },
        None => LogConfig::default(),
    }
}

/// Requests wait for a task that load has started, so its first check must not take a whole interval.
fn build_health_check(task: &Task) -> Option<HealthConfig> {
    let mut check = task.spec.container.healthcheck.clone();
    let is_set = |label: &&str| task.service_labels.get(*label).is_some_and(|value| !value.is_empty());
    let starts_on_demand =
        [skep_settings::AUTOSCALE_MIN, skep_settings::AUTOSCALE_MAX, skep_settings::FORK_ORDER].iter().any(is_set);
    if starts_on_demand && check.as_ref().is_none_or(|check| check.start_interval.is_zero()) {
        check.get_or_insert_default().start_interval = AUTOSCALED_START_INTERVAL;
    }
    check
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::container::MountKind;
    use skep_model::service::{NetworkAttachmentConfig, PortConfig};
    use skep_model::task::TaskNetworkAttachment;
    use std::sync::Arc;

    fn task() -> Task {
        Task { id: "t1".into(), service_name: "web".into(), service_id: "s1".into(), slot: 1, ..Task::default() }
    }

    fn node() -> NodeTemplateFields {
        NodeTemplateFields { id: "n1".into(), hostname: "node1".into(), ..NodeTemplateFields::default() }
    }

    fn check(task: &Task) -> ContainerSpec {
        build_container_spec(task, &node(), needs_gateway_bridge(task).then_some("docker_gwbridge"), Vec::new())
            .unwrap()
    }

    fn port(published_port: u16, publish_mode: PublishMode) -> PortConfig {
        PortConfig { target_port: 80, published_port, publish_mode, ..PortConfig::default() }
    }

    #[test]
    fn is_named_and_labelled_as_clients_expect() {
        let mut task = task();
        Arc::make_mut(&mut task.spec).container.labels =
            [(TASK_ID_LABEL.to_owned(), "forged".to_owned()), ("a".into(), "b".into())].into();
        let spec = check(&task);
        assert_eq!(spec.name, "web.1.t1");
        assert_eq!(spec.config.labels[TASK_ID_LABEL], "t1");
        assert_eq!(spec.config.labels["com.docker.swarm.task.name"], "web.1.t1");
        assert_eq!(spec.config.labels["com.docker.swarm.node.id"], "n1");
        assert_eq!(spec.config.labels["com.docker.swarm.service.name"], "web");
        assert_eq!(spec.config.labels["com.docker.swarm.task"], "");
        assert_eq!(spec.config.labels["a"], "b");
    }

    #[test]
    fn a_command_replaces_the_entrypoint_and_arguments_the_command() {
        let mut task = task();
        Arc::make_mut(&mut task.spec).container.args = vec!["top".into()];
        let spec = check(&task);
        assert_eq!((spec.config.entrypoint, spec.config.cmd), (None, Some(vec!["top".to_owned()])));
        Arc::make_mut(&mut task.spec).container.command = vec!["sh".into(), "-c".into()];
        assert_eq!(check(&task).config.entrypoint, Some(vec!["sh".to_owned(), "-c".to_owned()]));
    }

    #[test]
    fn an_overlay_endpoint_or_an_ingress_port_needs_the_gateway() {
        let plain = check(&task());
        assert_eq!((plain.host.network_mode.as_str(), plain.networks.len()), ("default", 0));

        let mut overlay = task();
        let address = "10.0.1.5/24".parse().unwrap();
        overlay.attachments = vec![TaskNetworkAttachment {
            network: "net1".into(),
            addresses: vec![address],
            ..TaskNetworkAttachment::default()
        }];
        let spec = check(&overlay);
        assert_eq!(spec.networks["net1"].ipv4_address, Some("10.0.1.5".parse().unwrap()));
        assert!(spec.networks.contains_key("docker_gwbridge"));

        let mut ingress = task();
        ingress.endpoint.ports = vec![port(8080, PublishMode::Ingress)];
        let spec = check(&ingress);
        assert_eq!(spec.host.network_mode, "docker_gwbridge");
        assert!(spec.host.port_bindings.is_empty(), "the mesh publishes it, not the engine");
    }

    #[test]
    fn host_ports_are_bound_by_the_engine() {
        let mut task = task();
        task.endpoint.ports = vec![port(8080, PublishMode::Host), port(0, PublishMode::Host)];
        let spec = check(&task);
        let bound: Vec<u16> =
            spec.host.port_bindings[&"80/tcp".parse().unwrap()].iter().map(|binding| binding.host_port).collect();
        assert_eq!(bound, [8080, 0]);
        assert_eq!(spec.host.network_mode, "default");
    }

    #[test]
    fn a_local_network_replaces_all_endpoints() {
        let mut task = task();
        task.attachments = vec![TaskNetworkAttachment {
            network: "n1".into(),
            network_name: "host".into(),
            ..TaskNetworkAttachment::default()
        }];
        task.endpoint.ports = vec![port(8080, PublishMode::Ingress)];
        let spec = check(&task);
        assert_eq!((spec.host.network_mode.as_str(), spec.networks.len()), ("host", 0));
    }

    #[test]
    fn templates_reach_host_name_environment_mounts_and_driver_options() {
        let mut task = task();
        Arc::make_mut(&mut task.spec).container.hostname = "{{.Node.Hostname}}-{{.Task.Slot}}".into();
        Arc::make_mut(&mut task.spec).container.env = vec!["N={{.Service.Name}}".into()];
        Arc::make_mut(&mut task.spec).container.mounts = vec![Mount {
            kind: MountKind::Volume,
            source: "data-{{.Task.Slot}}".into(),
            target: "/data".into(),
            volume_labels: [("slot".to_owned(), "{{.Task.Slot}}".to_owned())].into(),
            volume_options: [("device".to_owned(), ":/data/{{.Task.Slot}}".to_owned())].into(),
            ..Mount::default()
        }];
        let driver_opts = [("host".to_owned(), "{{.Node.Hostname}}".to_owned())].into();
        Arc::make_mut(&mut task.spec).networks =
            vec![NetworkAttachmentConfig { target: "net1".into(), driver_opts, ..NetworkAttachmentConfig::default() }];
        let addresses = vec!["10.0.1.5/24".parse().unwrap()];
        task.attachments =
            vec![TaskNetworkAttachment { network: "net1".into(), addresses, ..TaskNetworkAttachment::default() }];
        let spec = check(&task);
        assert_eq!(spec.config.hostname, "node1-1");
        assert_eq!(spec.config.env, ["N=web"]);
        let mount = &spec.host.mounts[0];
        assert_eq!((mount.source.as_str(), mount.volume_labels["slot"].as_str()), ("data-1", "1"));
        assert_eq!(mount.volume_options["device"], ":/data/1");
        assert_eq!(spec.networks["net1"].driver_opts["host"], "node1");
        Arc::make_mut(&mut task.spec).container.env = vec!["N={{.Nope}}".into()];
        let error = build_container_spec(&task, &node(), None, Vec::new()).unwrap_err();
        assert!(error.message.starts_with("expanding env failed"), "{error}");
    }

    #[test]
    fn assigned_resources_are_passed_in_the_environment() {
        let mut task = task();
        task.resources.insert("gpu".into(), AssignedGenericResource::Named(["u1".to_owned(), "u2".to_owned()].into()));
        task.resources.insert("ssd".into(), AssignedGenericResource::Count(3));
        let env = check(&task).config.env;
        assert!(
            env.ends_with(&["DOCKER_RESOURCE_GPU=u1,u2".to_owned(), "DOCKER_RESOURCE_SSD=3".to_owned()]),
            "{env:?}"
        );
    }

    #[test]
    fn limits_and_times_are_mapped() {
        let mut task = task();
        Arc::make_mut(&mut task.spec).resources =
            TaskResources { limit_nano_cpus: 5, limit_memory_bytes: 6, limit_pids: 7, ..TaskResources::default() };
        Arc::make_mut(&mut task.spec).container.stop_grace_period = Some(Duration::from_millis(1500));
        Arc::make_mut(&mut task.spec).container.hosts = vec!["1.2.3.4 a b".into()];
        let spec = check(&task);
        let resources = &spec.host.resources;
        assert_eq!((resources.nano_cpus, resources.memory_bytes, resources.pids_limit), (5, 6, 7));
        assert_eq!(spec.config.stop_timeout_s, Some(2));
        assert_eq!(spec.host.extra_hosts, ["a:1.2.3.4", "b:1.2.3.4"]);
        Arc::make_mut(&mut task.spec).container.dns_nameservers = vec!["dns.example".into()];
        assert!(build_container_spec(&task, &node(), None, Vec::new()).is_err());
    }
}
