//! Converts a compose service to the API's `ServiceSpec`.

use super::secrets_and_configs::{SecretOrConfigKind, convert_secret_or_config_refs};
use super::{
    IMAGE_LABEL, StackNamespace, StackService, convert_driver, deploy, list_to_strings, mapping_to_string_map, mounts,
    networks, secrets_and_configs,
};
use crate::error::Result;
use crate::project::Project;
use crate::refusals::Refusals;
use crate::short_syntax::build_yaml_mapping;
use crate::units;
use crate::yaml_tree::{Node, Value};
use skep_api_types::container::{Healthcheck, Ulimit};
use skep_api_types::service::{
    ConfigReference, ContainerSpec, DnsConfig, EndpointSpec, PortConfig, SecretReference, ServiceSpec, TaskSpec,
};

/// Converts the service `key` for a stack.
///
/// # Errors
/// A value is invalid or refers to something undefined.
pub(super) fn convert_service(project: &Project, key: &str, namespace: &StackNamespace<'_>) -> Result<StackService> {
    let Some(node) = project.find_definition("services", key) else {
        return Err(crate::error::Error::Whole(format!("undefined service \"{key}\"")));
    };
    convert_definition(project, key, node, namespace)
}

/// Finds all errors of a service, by converting each of its keys, and each item of a list, alone.
pub(super) fn refuse_each_part(
    project: &Project,
    key: &str,
    node: &Node,
    namespace: &StackNamespace<'_>,
    refusals: &mut Refusals,
) {
    for (name, entry) in node.as_map().into_iter().flatten() {
        let mut parts = vec![Node::new(&node.at, Value::Map([(name.clone(), entry.clone())].into()))];
        for item in entry.node.list_items() {
            parts.push(build_yaml_mapping(&node.at, vec![(name, Value::List(vec![item.clone()]))]));
        }
        for part in parts {
            refusals.keep(convert_definition(project, key, &part, namespace));
        }
    }
}

fn convert_definition(
    project: &Project,
    key: &str,
    node: &Node,
    namespace: &StackNamespace<'_>,
) -> Result<StackService> {
    let image = node.get_string_or_empty("image");
    let plan = node.get("deploy");

    let mut labels = namespace.labels_with_namespace(plan.and_then(|plan| plan.get("labels")));
    labels.extend(super::skep_extensions::convert_x_skep_to_labels(node)?);
    secrets_and_configs::resolve_names_in_labels(project, namespace, &mut labels)?;
    labels.insert(IMAGE_LABEL.into(), image.clone());

    let health = node.get("healthcheck").map(convert_health_check).transpose()?;
    let has_health_check = has_health_test(health.as_ref());
    let task_template = TaskSpec {
        container_spec: Some(build_container_spec(project, node, namespace, health)?),
        resources: Some(deploy::convert_resources(node)?),
        placement: Some(deploy::convert_placement(node)?),
        networks: networks::convert_network_attachments(project, key, node, namespace)?,
        restart_policy: deploy::convert_restart_policy(node)?,
        log_driver: node.get("logging").map(|logging| convert_driver(logging, "options")),
        ..TaskSpec::default()
    };
    let update_config = |key: &str| plan.and_then(|plan| plan.get(key)).map(deploy::convert_update_config).transpose();
    let spec = ServiceSpec {
        name: namespace.prefixed_name(key),
        labels,
        task_template,
        mode: deploy::convert_service_mode(node)?,
        endpoint_spec: Some(EndpointSpec {
            mode: plan.map(|plan| plan.get_string_or_empty("endpoint_mode").to_lowercase()).unwrap_or_default(),
            ports: convert_ports(node, project.reading())?,
        }),
        update_config: update_config("update_config")?,
        rollback_config: update_config("rollback_config")?,
        networks: Vec::new(),
    };
    Ok(StackService {
        key: key.to_owned(),
        name: namespace.prefixed_name(key),
        image,
        spec: spec.into(),
        depends_on: project.valid_service_dependencies(key),
        has_health_check,
        has_start_interval: node.get("healthcheck").is_some_and(|check| check.get("start_interval").is_some()),
        has_restart_no: deploy::has_restart_no(node),
        always_pulls: false,
    })
}

fn build_container_spec(
    project: &Project,
    node: &Node,
    namespace: &StackNamespace<'_>,
    healthcheck: Option<Healthcheck>,
) -> Result<ContainerSpec> {
    let (capability_add, capability_drop) =
        normalize_capabilities(list_to_strings(node.get("cap_add")), list_to_strings(node.get("cap_drop")));
    let mut spec = ContainerSpec {
        image: node.get_string_or_empty("image"),
        labels: namespace.labels_with_namespace(node.get("labels")),
        command: list_to_strings(node.get("entrypoint")),
        args: list_to_strings(node.get("command")),
        hostname: node.get_string_or_empty("hostname"),
        env: sorted_env_vars(node),
        dir: node.get_string_or_empty("working_dir"),
        user: node.get_string_or_empty("user"),
        groups: list_to_strings(node.get("group_add")),
        stop_signal: node.get_string_or_empty("stop_signal"),
        tty: node.get_bool_or_false("tty")?,
        open_stdin: node.get_bool_or_false("stdin_open")?,
        read_only: node.get_bool_or_false("read_only")?,
        mounts: mounts::convert_service_mounts(project, node, namespace)?,
        hosts: convert_extra_hosts(node),
        isolation: node.get_string_or_empty("isolation"),
        sysctls: mapping_to_string_map(node.get("sysctls")),
        ulimits: convert_ulimits(node)?,
        capability_add,
        capability_drop,
        init: node.get("init").map(Node::as_bool).transpose()?,
        oom_score_adj: node.get("oom_score_adj").map_or(Ok(0), parse_oom_score)?,
        stop_grace_period: node.get("stop_grace_period").map(units::parse_duration_ns).transpose()?,
        healthcheck,
        dns_config: convert_dns(node),
        ..ContainerSpec::default()
    };
    for (secret_name, file) in convert_secret_or_config_refs(project, SecretOrConfigKind::Secret, node, namespace)? {
        spec.secrets.push(SecretReference { secret_name, file: Some(file), ..SecretReference::default() });
    }
    for (config_name, file) in convert_secret_or_config_refs(project, SecretOrConfigKind::Config, node, namespace)? {
        spec.configs.push(ConfigReference { config_name, file: Some(file), ..ConfigReference::default() });
    }
    Ok(spec)
}

pub(super) fn parse_oom_score(node: &Node) -> Result<i32> {
    i32::try_from(node.as_int()?).map_err(|_| node.error_at_node("oom_score_adj is out of range"))
}

fn convert_dns(node: &Node) -> Option<DnsConfig> {
    let dns = DnsConfig {
        nameservers: list_to_strings(node.get("dns")),
        search: list_to_strings(node.get("dns_search")),
        options: list_to_strings(node.get("dns_opt")),
    };
    (dns != DnsConfig::default()).then_some(dns)
}

/// Returns a service's environment, sorted so that reordering it in the file causes no restart.
pub(super) fn sorted_env_vars(node: &Node) -> Vec<String> {
    let line = |(name, value): (&String, &Node)| match value.as_text() {
        Some(text) => format!("{name}={text}"),
        None => name.clone(),
    };
    let mut lines: Vec<String> = node.get("environment").into_iter().flat_map(Node::entries).map(line).collect();
    lines.sort();
    lines
}

/// Converts `extra_hosts` from `name:address` to the API's `address name`.
fn convert_extra_hosts(node: &Node) -> Vec<String> {
    let swap = |line: String| line.split_once(':').map(|(name, address)| format!("{address} {name}"));
    list_to_strings(node.get("extra_hosts")).into_iter().filter_map(swap).collect()
}

/// Whether a health check has a test to run.
pub(super) fn has_health_test(health: Option<&Healthcheck>) -> bool {
    health.is_some_and(|health| !health.test.is_empty() && !health.is_disabled())
}

pub(super) fn convert_health_check(node: &Node) -> Result<Healthcheck> {
    let test = list_to_strings(node.get("test"));
    if node.get_bool_or_false("disable")? {
        if !test.is_empty() {
            return Err(node.error_at_node("test and disable can't be set at the same time"));
        }
        return Ok(Healthcheck::disabled());
    }
    let duration = |key: &str| node.get(key).map_or(Ok(0), units::parse_duration_ns);
    Ok(Healthcheck {
        test,
        interval: duration("interval")?,
        timeout: duration("timeout")?,
        start_period: duration("start_period")?,
        start_interval: duration("start_interval")?,
        retries: node.get("retries").map_or(Ok(0), Node::as_unsigned)?.try_into().unwrap_or(i64::MAX),
    })
}

pub(super) fn convert_ulimits(node: &Node) -> Result<Vec<Ulimit>> {
    let one = |(name, limit): (&String, &Node)| {
        let value = |key: &str| limit.get(key).map_or(Ok(0), Node::as_int);
        Ok(Ulimit { name: name.clone(), soft: value("soft")?, hard: value("hard")? })
    };
    node.get("ulimits").into_iter().flat_map(Node::entries).map(one).collect()
}

/// Normalizes `cap_add` and `cap_drop` to upper-case names with a `CAP_` prefix. A capability that is in both lists
/// stays only in `add`. A list that contains `ALL` is reduced to that one entry.
fn normalize_capabilities(add: Vec<String>, drop: Vec<String>) -> (Vec<String>, Vec<String>) {
    let normal = |list: Vec<String>| {
        let one = |name: String| {
            let upper = name.trim().to_uppercase();
            if upper == "ALL" || upper.starts_with("CAP_") { upper } else { format!("CAP_{upper}") }
        };
        let mut list: Vec<String> = list.into_iter().map(one).collect();
        list.sort();
        list.dedup();
        if list.iter().any(|name| name == "ALL") { vec!["ALL".to_owned()] } else { list }
    };
    let add = normal(add);
    let mut drop = normal(drop);
    if add != ["ALL"] {
        drop.retain(|name| !add.contains(name));
    }
    (add, drop)
}

/// Converts a service's ports, sorted by published port as Docker does.
fn convert_ports(node: &Node, reading: crate::Reading) -> Result<Vec<PortConfig>> {
    let mut ports = Vec::new();
    for port in node
        .get("ports")
        .map_or(&[][..], Node::list_items)
        .iter()
        .filter(|port| !super::skep_extensions::is_https_route(port))
    {
        let Some(target) = port.get("target") else {
            return Err(port.error_at_node("a port needs a target"));
        };
        let target = to_port_number(target, target.as_int()?)?;
        let published = parse_published_port(port)?;
        let protocol = match port.get_string_or_empty("protocol").to_lowercase().as_str() {
            "" => "tcp".to_owned(),
            known @ ("tcp" | "udp" | "sctp") => known.to_owned(),
            other => return Err(port.error_at_node(&format!("protocol \"{other}\" is not known"))),
        };
        let mode = port.get_string_or_empty("mode");
        if !matches!(mode.as_str(), "" | "ingress" | "host") {
            return Err(port.error_at_node(&format!("port mode \"{mode}\" is not known: use ingress or host")));
        }
        ports.push(PortConfig {
            name: port.get_string_or_empty("name"),
            protocol,
            target_port: target.into(),
            published_port: published.into(),
            publish_mode: super::port_addresses::publish_mode(port, mode, reading)?,
        });
    }
    ports.sort_by_key(|port| (port.published_port, port.target_port, port.protocol.clone()));
    // A file may list a port once for IPv4 and once for IPv6.
    ports.dedup_by(|port, previous| reading == crate::Reading::Compose && port == previous);
    Ok(ports)
}

/// Returns the published port, or 0 to let the swarm choose.
fn parse_published_port(port: &Node) -> Result<u16> {
    match port.get("published") {
        None => Ok(0),
        Some(node) if node.as_text().is_some_and(|text| matches!(text.as_str(), "" | "0")) => Ok(0),
        Some(node) => to_port_number(node, node.as_int()?),
    }
}

pub(super) fn to_port_number(node: &Node, port: i64) -> Result<u16> {
    u16::try_from(port)
        .ok()
        .filter(|port| *port > 0)
        .ok_or_else(|| node.error_at_node(&format!("{port} is not a port")))
}
