//! Converts a compose service to the API's `ServiceSpec`.

use super::{
    IMAGE_LABEL, StackNamespace, StackService, deploy, list_to_strings, mapping_to_string_map, mounts, networks,
    secrets_and_configs, set_if_some,
};
use crate::error::Result;
use crate::project::Project;
use crate::units;
use crate::yaml_tree::Node;
use serde_json::{Map, Value as Json, json};

/// Converts the service `key` for a stack.
///
/// # Errors
/// A value is invalid or refers to something undefined.
pub(super) fn convert_service(project: &Project, key: &str, namespace: &StackNamespace<'_>) -> Result<StackService> {
    let Some(node) = project.find_definition("services", key) else {
        return Err(crate::error::Error::Whole(format!("undefined service \"{key}\"")));
    };
    let image = node.get_string_or_empty("image");
    let plan = node.get("deploy");

    let mut labels = namespace.labels_with_namespace(plan.and_then(|plan| plan.get("labels")));
    labels.extend(super::skep_extensions::convert_x_skep_to_labels(node)?);
    secrets_and_configs::resolve_names_in_labels(project, namespace, &mut labels)?;
    labels.insert(IMAGE_LABEL.into(), image.clone().into());

    let health = node.get("healthcheck").map(convert_health_check).transpose()?;
    let has_health_check = has_health_test(health.as_ref());
    let mut task = json!({
        "ContainerSpec": build_container_spec(project, node, namespace, health)?,
        "Resources": deploy::convert_resources(node)?,
        "Placement": deploy::convert_placement(node)?,
        "Networks": networks::convert_network_attachments(project, key, node, namespace)?,
    });
    set_if_some(&mut task, "RestartPolicy", deploy::convert_restart_policy(node)?);
    set_if_some(
        &mut task,
        "LogDriver",
        node.get("logging")
            .map(|logging| json!({"Name": logging.get_string_or_empty("driver"), "Options": mapping_to_string_map(logging.get("options"))})),
    );

    let mut spec = json!({
        "Name": namespace.prefixed_name(key),
        "Labels": labels,
        "TaskTemplate": task,
        "Mode": deploy::convert_service_mode(node)?,
        "EndpointSpec": {
            "Mode": plan.map(|plan| plan.get_string_or_empty("endpoint_mode").to_lowercase()).unwrap_or_default(),
            "Ports": convert_ports(node)?,
        },
    });
    for (name, field) in [("update_config", "UpdateConfig"), ("rollback_config", "RollbackConfig")] {
        let config = plan.and_then(|plan| plan.get(name));
        set_if_some(&mut spec, field, config.map(deploy::convert_update_config).transpose()?);
    }
    Ok(StackService {
        key: key.to_owned(),
        name: namespace.prefixed_name(key),
        image,
        spec,
        depends_on: project.dependencies(key)?,
        has_health_check,
        has_restart_no: deploy::has_restart_no(node),
    })
}

fn build_container_spec(
    project: &Project,
    node: &Node,
    namespace: &StackNamespace<'_>,
    health: Option<Json>,
) -> Result<Json> {
    let mut spec = json!({
        "Image": node.get_string_or_empty("image"),
        "Labels": namespace.labels_with_namespace(node.get("labels")),
        "Command": list_to_strings(node.get("entrypoint")),
        "Args": list_to_strings(node.get("command")),
        "Hostname": node.get_string_or_empty("hostname"),
        "Env": sorted_env_vars(node),
        "Dir": node.get_string_or_empty("working_dir"),
        "User": node.get_string_or_empty("user"),
        "Groups": list_to_strings(node.get("group_add")),
        "StopSignal": node.get_string_or_empty("stop_signal"),
        "TTY": node.get_bool_or_false("tty")?,
        "OpenStdin": node.get_bool_or_false("stdin_open")?,
        "ReadOnly": node.get_bool_or_false("read_only")?,
        "Mounts": mounts::convert_service_mounts(project, node, namespace)?,
        "Hosts": convert_extra_hosts(node),
        "Secrets": secrets_and_configs::convert_secret_or_config_refs(project, secrets_and_configs::SecretOrConfigKind::Secret, node, namespace)?,
        "Configs": secrets_and_configs::convert_secret_or_config_refs(project, secrets_and_configs::SecretOrConfigKind::Config, node, namespace)?,
        "Isolation": node.get_string_or_empty("isolation"),
        "Sysctls": mapping_to_string_map(node.get("sysctls")),
        "Ulimits": convert_ulimits(node)?,
    });
    let (add, drop) =
        normalize_capabilities(list_to_strings(node.get("cap_add")), list_to_strings(node.get("cap_drop")));
    set_if_some(&mut spec, "CapabilityAdd", Some(add.into()));
    set_if_some(&mut spec, "CapabilityDrop", Some(drop.into()));
    set_if_some(&mut spec, "Init", node.get("init").map(Node::as_bool).transpose()?.map(Json::from));
    set_if_some(&mut spec, "OomScoreAdj", node.get("oom_score_adj").map(Node::as_int).transpose()?.map(Json::from));
    set_if_some(
        &mut spec,
        "StopGracePeriod",
        node.get("stop_grace_period").map(units::parse_duration_ns).transpose()?.map(Json::from),
    );
    set_if_some(&mut spec, "Healthcheck", health);
    let dns = [("Nameservers", "dns"), ("Search", "dns_search"), ("Options", "dns_opt")];
    let dns: Map<String, Json> = dns
        .into_iter()
        .map(|(field, key)| (field.to_owned(), list_to_strings(node.get(key))))
        .filter(|(_, list)| !list.is_empty())
        .map(|(field, list)| (field, list.into()))
        .collect();
    set_if_some(&mut spec, "DNSConfig", (!dns.is_empty()).then_some(Json::Object(dns)));
    Ok(spec)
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
pub(super) fn has_health_test(health: Option<&Json>) -> bool {
    let test = health.and_then(|health| health["Test"].as_array());
    test.is_some_and(|test| test.first().is_some_and(|first| first != "NONE"))
}

pub(super) fn convert_health_check(node: &Node) -> Result<Json> {
    let test = list_to_strings(node.get("test"));
    if node.get_bool_or_false("disable")? {
        if !test.is_empty() {
            return Err(node.error_at_node("test and disable can't be set at the same time"));
        }
        return Ok(json!({"Test": ["NONE"]}));
    }
    let mut check = json!({ "Test": test });
    for (key, field) in [
        ("interval", "Interval"),
        ("timeout", "Timeout"),
        ("start_period", "StartPeriod"),
        ("start_interval", "StartInterval"),
    ] {
        set_if_some(&mut check, field, node.get(key).map(units::parse_duration_ns).transpose()?.map(Json::from));
    }
    set_if_some(&mut check, "Retries", node.get("retries").map(Node::as_unsigned).transpose()?.map(Json::from));
    Ok(check)
}

pub(super) fn convert_ulimits(node: &Node) -> Result<Vec<Json>> {
    let one = |(name, limit): (&String, &Node)| {
        let value = |key: &str| limit.get(key).map_or(Ok(0), Node::as_int);
        Ok(json!({"Name": name, "Soft": value("soft")?, "Hard": value("hard")?}))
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
fn convert_ports(node: &Node) -> Result<Vec<Json>> {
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
        if !matches!(port.get_string_or_empty("host_ip").as_str(), "" | "0.0.0.0" | "::") {
            let why = "a service is reached at every address of every node";
            let instead =
                "leave the address out, or the port: services of one network reach each other without published ports";
            return Err(port.error_at_node(&format!("hostip is not supported: {why}; {instead}")));
        }
        let mut one = json!({"Protocol": protocol, "TargetPort": target, "PublishMode": mode});
        set_if_some(&mut one, "PublishedPort", (published > 0).then(|| published.into()));
        set_if_some(&mut one, "Name", port.get("name").and_then(Node::as_text).map(Json::from));
        ports.push(one);
    }
    ports.sort_by_key(|port| {
        (port["PublishedPort"].as_u64(), port["TargetPort"].as_u64(), port["Protocol"].as_str().map(str::to_owned))
    });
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
