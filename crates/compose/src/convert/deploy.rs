//! Converts `deploy` and its legacy equivalents: mode, resources, restart policy, update config and placement.

use super::list_to_strings;
use crate::error::Result;
use crate::units;
use crate::yaml_tree::Node;
use skep_api_types::service::{
    GenericResource, Limits, Mode, Placement, PlacementPreference, Reservations, Resources, RestartPolicy, UpdateConfig,
};

/// Converts a service's mode and replica count.
///
/// # Errors
/// The mode is unknown, or a global mode has replicas.
pub(super) fn convert_service_mode(service: &Node) -> Result<Mode> {
    let plan = service.get("deploy");
    let replicas = plan.and_then(|plan| plan.get("replicas")).or_else(|| service.get("scale"));
    let count = replicas.map(Node::as_unsigned).transpose()?;
    let mode = plan.map(|plan| plan.get_string_or_empty("mode")).unwrap_or_default();
    match (mode.as_str(), replicas) {
        ("global" | "global-job", Some(replicas)) => {
            Err(replicas.error_at_node("replicas can only be used with replicated or replicated-job mode"))
        }
        ("global", None) => Ok(Mode::global()),
        ("global-job", None) => Ok(Mode::global_job()),
        ("replicated-job", _) => Ok(Mode::replicated_job(count, count)),
        ("replicated" | "", _) => Ok(Mode::replicated(count)),
        (other, _) => Err(plan.unwrap_or(service).error_at_node(&format!("Unknown mode: {other}"))),
    }
}

/// Converts a service's resource limits and reservations.
///
/// # Errors
/// A size or count is malformed.
pub(super) fn convert_resources(service: &Node) -> Result<Resources> {
    let resources = child(service.get("deploy"), "resources");
    Ok(Resources {
        limits: convert_limits(service, child(resources, "limits"))?,
        reservations: convert_reservations(service, child(resources, "reservations"))?,
        ..Resources::default()
    })
}

fn convert_limits(service: &Node, limits: Option<&Node>) -> Result<Option<Limits>> {
    // The legacy key applies if `deploy` does not set the value.
    let cpus = child(limits, "cpus").or_else(|| service.get("cpus"));
    let memory = child(limits, "memory").or_else(|| service.get("mem_limit"));
    let pids = child(limits, "pids").or_else(|| service.get("pids_limit"));
    if [limits, cpus, memory, pids].iter().all(Option::is_none) {
        return Ok(None);
    }
    Ok(Some(Limits {
        nano_cpus: cpus.map_or(Ok(0), units::parse_nano_cpus)?,
        memory_bytes: memory.map_or(Ok(0), units::parse_byte_size)?,
        // Compose uses -1 for unlimited, and the swarm uses 0.
        pids: pids.map_or(Ok(0), Node::as_int)?.max(0),
    }))
}

fn convert_reservations(service: &Node, reservations: Option<&Node>) -> Result<Option<Reservations>> {
    let memory = child(reservations, "memory").or_else(|| service.get("mem_reservation"));
    if reservations.is_none() && memory.is_none() {
        return Ok(None);
    }
    let nano_cpus = child(reservations, "cpus").map_or(Ok(0), units::parse_nano_cpus)?;
    let memory_bytes = memory.map_or(Ok(0), units::parse_byte_size)?;
    let mut generic_resources = Vec::new();
    for item in child(reservations, "generic_resources").map_or(&[][..], Node::list_items) {
        if let Some(spec) = item.get("discrete_resource_spec") {
            let value = spec.get("value").map_or(Ok(0), Node::as_int)?;
            generic_resources.push(GenericResource::discrete(spec.get_string_or_empty("kind"), value));
        }
    }
    Ok(Some(Reservations { nano_cpus, memory_bytes, generic_resources }))
}

fn child<'a>(parent: Option<&'a Node>, key: &str) -> Option<&'a Node> {
    parent?.get(key)
}

/// Converts `deploy.restart_policy`, falling back to `restart`.
///
/// # Errors
/// A value is unknown or a duration is malformed.
pub(super) fn convert_restart_policy(service: &Node) -> Result<Option<RestartPolicy>> {
    if let Some(policy) = service.get("deploy").and_then(|plan| plan.get("restart_policy")) {
        let condition = policy.get_string_or_empty("condition");
        if !matches!(condition.as_str(), "" | "none" | "on-failure" | "any") {
            return Err(policy
                .error_at_node(&format!("restart condition \"{condition}\" is not known: none, on-failure or any")));
        }
        return Ok(Some(RestartPolicy {
            condition,
            delay: policy.get("delay").map(units::parse_duration_ns).transpose()?,
            max_attempts: policy.get("max_attempts").map(Node::as_unsigned).transpose()?,
            window: policy.get("window").map(units::parse_duration_ns).transpose()?,
        }));
    }
    let Some(node) = service.get("restart") else { return Ok(None) };
    // Some YAML tools turn an unquoted `no` into `false`, so accept both.
    let word = node.as_text().filter(|word| word != "false").unwrap_or_else(|| "no".into());
    let (name, attempts) = word.split_once(':').unwrap_or((&word, ""));
    let attempts = match attempts {
        "" => None,
        count => Some(count.parse::<u64>().map_err(|_| node.error_at_node("maximum retry count must be an integer"))?),
    };
    let condition = match name {
        "no" | "" => return Ok(None),
        "always" | "unless-stopped" => "any",
        "on-failure" => "on-failure",
        other => return Err(node.error_at_node(&format!("unknown restart policy: {other}"))),
    };
    let max_attempts = attempts.filter(|count| *count > 0);
    Ok(Some(RestartPolicy { condition: condition.into(), max_attempts, ..RestartPolicy::default() }))
}

/// Whether a service says `restart: "no"`, and no `deploy.restart_policy` overrides it.
pub(super) fn has_restart_no(service: &Node) -> bool {
    let word = service.get("restart").and_then(Node::as_text);
    service.get("deploy").and_then(|plan| plan.get("restart_policy")).is_none()
        && word.is_some_and(|word| matches!(word.as_str(), "no" | "false"))
}

/// Converts a service's `deploy.update_config` or `deploy.rollback_config`.
///
/// # Errors
/// A count, duration or ratio is malformed.
pub(super) fn convert_update_config(node: &Node) -> Result<UpdateConfig> {
    Ok(UpdateConfig {
        parallelism: node.get("parallelism").map_or(Ok(1), Node::as_unsigned)?,
        failure_action: node.get_string_or_empty("failure_action"),
        order: node.get_string_or_empty("order"),
        max_failure_ratio: node.get("max_failure_ratio").map_or(Ok(0.0), Node::as_float)? as f32,
        delay: node.get("delay").map_or(Ok(0), units::parse_duration_ns)?,
        monitor: node.get("monitor").map_or(Ok(0), units::parse_duration_ns)?,
    })
}

/// Converts `deploy.placement`.
///
/// # Errors
/// The replica limit is malformed.
pub(super) fn convert_placement(service: &Node) -> Result<Placement> {
    let Some(node) = service.get("deploy").and_then(|plan| plan.get("placement")) else {
        return Ok(Placement::default());
    };
    let preferences = node
        .get("preferences")
        .map_or(&[][..], Node::list_items)
        .iter()
        .map(|preference| PlacementPreference::spread(preference.get_string_or_empty("spread")))
        .collect();
    Ok(Placement {
        constraints: list_to_strings(node.get("constraints")),
        preferences,
        max_replicas: node.get("max_replicas_per_node").map_or(Ok(0), Node::as_unsigned)?,
        platforms: Vec::new(),
    })
}
