//! Converts `deploy` and its legacy equivalents: mode, resources, restart policy, update config and placement.

use super::list_to_strings;
use super::set_if_some;
use crate::error::Result;
use crate::units;
use crate::yaml_tree::Node;
use serde_json::Value as Json;
use serde_json::json;

/// Converts a service's mode and replica count.
///
/// # Errors
/// The mode is unknown, or a global mode has replicas.
pub(super) fn convert_service_mode(service: &Node) -> Result<Json> {
    let plan = service.get("deploy");
    let replicas = plan.and_then(|plan| plan.get("replicas")).or_else(|| service.get("scale"));
    let count = replicas.map(Node::as_unsigned).transpose()?;
    let mode = plan.map(|plan| plan.get_string_or_empty("mode")).unwrap_or_default();
    match (mode.as_str(), replicas) {
        ("global" | "global-job", Some(replicas)) => {
            Err(replicas.error_at_node("replicas can only be used with replicated or replicated-job mode"))
        }
        ("global", None) => Ok(json!({"Global": {}})),
        ("global-job", None) => Ok(json!({"GlobalJob": {}})),
        ("replicated-job", _) => Ok(json!({"ReplicatedJob": {"MaxConcurrent": count, "TotalCompletions": count}})),
        ("replicated" | "", _) => Ok(json!({"Replicated": {"Replicas": count}})),
        (other, _) => Err(plan.unwrap_or(service).error_at_node(&format!("Unknown mode: {other}"))),
    }
}

/// Converts a service's resource limits and reservations.
///
/// # Errors
/// A size or count is malformed.
pub(super) fn convert_resources(service: &Node) -> Result<Json> {
    let group = |name: &str| service.get("deploy").and_then(|plan| plan.get("resources")).and_then(|all| all.get(name));
    let limits = group("limits");
    let reservations = group("reservations");
    // The legacy key applies if `deploy` does not set the value.
    let pick = |group: Option<&Node>, key: &str, older: &str| {
        group.and_then(|group| group.get(key)).or_else(|| service.get(older).filter(|_| !older.is_empty())).cloned()
    };
    let mut limit = json!({});
    set_if_some(
        &mut limit,
        "NanoCPUs",
        pick(limits, "cpus", "cpus").as_ref().map(units::parse_nano_cpus).transpose()?.map(Json::from),
    );
    set_if_some(
        &mut limit,
        "MemoryBytes",
        pick(limits, "memory", "mem_limit").as_ref().map(units::parse_byte_size).transpose()?.map(Json::from),
    );
    let pids = pick(limits, "pids", "pids_limit").as_ref().map(Node::as_int).transpose()?;
    // Compose uses -1 for unlimited, and the swarm uses 0.
    set_if_some(&mut limit, "Pids", pids.map(|count| count.max(0).into()));
    let mut reservation = json!({});
    set_if_some(
        &mut reservation,
        "NanoCPUs",
        pick(reservations, "cpus", "").as_ref().map(units::parse_nano_cpus).transpose()?.map(Json::from),
    );
    set_if_some(
        &mut reservation,
        "MemoryBytes",
        pick(reservations, "memory", "mem_reservation")
            .as_ref()
            .map(units::parse_byte_size)
            .transpose()?
            .map(Json::from),
    );
    let mut generic = Vec::new();
    for item in reservations.and_then(|group| group.get("generic_resources")).map_or(&[][..], Node::list_items) {
        if let Some(spec) = item.get("discrete_resource_spec") {
            let value = spec.get("value").map_or(Ok(0), Node::as_int)?;
            generic.push(json!({"DiscreteResourceSpec": {"Kind": spec.get_string_or_empty("kind"), "Value": value}}));
        }
    }
    set_if_some(&mut reservation, "GenericResources", (!generic.is_empty()).then(|| generic.into()));
    let mut all = json!({});
    let given =
        |group: Option<&Node>, value: &Json| group.is_some() || value.as_object().is_some_and(|o| !o.is_empty());
    set_if_some(&mut all, "Limits", given(limits, &limit).then_some(limit));
    set_if_some(&mut all, "Reservations", given(reservations, &reservation).then_some(reservation));
    Ok(all)
}

/// Converts `deploy.restart_policy`, falling back to `restart`.
///
/// # Errors
/// A value is unknown or a duration is malformed.
pub(super) fn convert_restart_policy(service: &Node) -> Result<Option<Json>> {
    if let Some(policy) = service.get("deploy").and_then(|plan| plan.get("restart_policy")) {
        let condition = policy.get_string_or_empty("condition");
        if !matches!(condition.as_str(), "" | "none" | "on-failure" | "any") {
            return Err(policy
                .error_at_node(&format!("restart condition \"{condition}\" is not known: none, on-failure or any")));
        }
        let mut wire = json!({ "Condition": condition });
        set_if_some(&mut wire, "Delay", policy.get("delay").map(units::parse_duration_ns).transpose()?.map(Json::from));
        set_if_some(
            &mut wire,
            "MaxAttempts",
            policy.get("max_attempts").map(Node::as_unsigned).transpose()?.map(Json::from),
        );
        set_if_some(
            &mut wire,
            "Window",
            policy.get("window").map(units::parse_duration_ns).transpose()?.map(Json::from),
        );
        return Ok(Some(wire));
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
    let mut wire = json!({ "Condition": condition });
    set_if_some(&mut wire, "MaxAttempts", attempts.filter(|count| *count > 0).map(Json::from));
    Ok(Some(wire))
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
pub(super) fn convert_update_config(node: &Node) -> Result<Json> {
    let mut wire = json!({
        "Parallelism": node.get("parallelism").map_or(Ok(1), Node::as_unsigned)?,
        "FailureAction": node.get_string_or_empty("failure_action"),
        "Order": node.get_string_or_empty("order"),
        "MaxFailureRatio": node.get("max_failure_ratio").map_or(Ok(0.0), Node::as_float)?,
    });
    set_if_some(&mut wire, "Delay", node.get("delay").map(units::parse_duration_ns).transpose()?.map(Json::from));
    set_if_some(&mut wire, "Monitor", node.get("monitor").map(units::parse_duration_ns).transpose()?.map(Json::from));
    Ok(wire)
}

/// Converts `deploy.placement`.
///
/// # Errors
/// The replica limit is malformed.
pub(super) fn convert_placement(service: &Node) -> Result<Json> {
    let Some(node) = service.get("deploy").and_then(|plan| plan.get("placement")) else { return Ok(json!({})) };
    let preferences: Vec<Json> = node
        .get("preferences")
        .map_or(&[][..], Node::list_items)
        .iter()
        .map(|preference| json!({"Spread": {"SpreadDescriptor": preference.get_string_or_empty("spread")}}))
        .collect();
    Ok(json!({
        "Constraints": list_to_strings(node.get("constraints")),
        "Preferences": preferences,
        "MaxReplicas": node.get("max_replicas_per_node").map_or(Ok(0), Node::as_unsigned)?,
    }))
}
