//! Converts the flags of `service create` to a `ServiceSpec`, including the flags shared with `service update`.

use crate::Client;
use crate::client::encode_path_segment;
use crate::cmd::container::create_request::apply_health_flags;
use crate::flags::service::ServiceCreateFlags;
use crate::flags::service_settings::CommonServiceFlags;
use crate::table_cell::format_cell;
use crate::{CommandResult, parse};
use anyhow::{Result, anyhow, bail};
use serde_json::{Value, json};

/// Builds the body of `POST /services/create`, without secrets and configs.
pub(crate) fn build_spec(flags: &ServiceCreateFlags) -> Result<Value> {
    flags.constraint.iter().try_for_each(|text| parse::validate_placement_constraint(text))?;
    let mut spec = json!({
        "Name": flags.name,
        "Labels": parse::parse_labels(&flags.label)?,
        "TaskTemplate": {
            "ContainerSpec": {
                "Image": flags.words[0],
                "Labels": parse::parse_labels(&flags.container_label)?,
                "Env": parse::collect_env_vars(&flags.env, &flags.env_file)?,
                "Hosts": flags.host.iter().map(|h| extra_host_to_hosts_line(h)).collect::<Result<Vec<_>>>()?,
                "Groups": flags.group,
                "Mounts": flags.mount.iter().map(|m| parse::parse_mount_flag(m)).collect::<Result<Vec<_>>>()?,
                "DNSConfig": {"Nameservers": flags.dns, "Options": flags.dns_option, "Search": flags.dns_search},
                "CapabilityAdd": flags.cap_add,
                "CapabilityDrop": flags.cap_drop,
                "Sysctls": parse::parse_sysctls(&flags.sysctl)?,
                "Ulimits": flags.ulimit.iter().map(|u| parse::parse_ulimit(u)).collect::<Result<Vec<_>>>()?,
            },
            "Placement": {"Constraints": flags.constraint, "Preferences": parse_placement_preferences(&flags.placement_pref)?},
            "Networks": flags.network.iter().map(|n| parse_network(n)).collect::<Result<Vec<_>>>()?,
            "ForceUpdate": 0,
        },
        "Mode": parse_service_mode(flags)?,
        "EndpointSpec": {"Mode": "vip", "Ports": parse_published_ports(&flags.publish)?},
    });
    if flags.words.len() > 1 {
        spec["TaskTemplate"]["ContainerSpec"]["Args"] = flags.words[1..].into();
    }
    let reserved = parse_generic_resources(&flags.generic_resource)?;
    if !reserved.is_empty() {
        spec["TaskTemplate"]["Resources"]["Reservations"]["GenericResources"] = reserved.into();
    }
    apply_shared_create_update_flags(&mut spec, &flags.common)?;
    super::skep_label_flags::update_https_routes(&mut spec, &flags.publish, &[])?;
    // A schedule implies job mode.
    if let (true, Some(replicas)) =
        (spec["Labels"][skep_settings::SCHEDULE].is_string(), spec["Mode"]["Replicated"].get("Replicas"))
    {
        spec["Mode"] = json!({"ReplicatedJob": {"TotalCompletions": replicas, "MaxConcurrent": replicas}});
    }
    if flags.mode.ends_with("-job") && !(spec["UpdateConfig"].is_null() && spec["RollbackConfig"].is_null()) {
        bail!("update and rollback configuration is not supported for jobs");
    }
    Ok(spec)
}

/// Parses generic resource reservations such as `gpu=2`.
pub(crate) fn parse_generic_resources(given: &[String]) -> Result<Vec<Value>> {
    let one = |text: &String| {
        let (kind, count) = text
            .split_once('=')
            .filter(|(kind, _)| !kind.is_empty())
            .ok_or_else(|| anyhow!("invalid generic-resource request `{text}`, expected kind=count"))?;
        let count: u64 = count.parse().map_err(|_| {
            anyhow!(
                "invalid generic-resource request `{text}`, Named Generic Resources is not supported for service create or update"
            )
        })?;
        Ok(json!({"DiscreteResourceSpec": {"Kind": kind, "Value": count}}))
    };
    given.iter().map(one).collect()
}

fn parse_service_mode(flags: &ServiceCreateFlags) -> Result<Value> {
    let replicas = flags.replicas;
    if replicas.is_some() && matches!(flags.mode.as_str(), "global" | "global-job") {
        bail!("replicas can only be used with replicated or replicated-job mode");
    }
    if flags.common.replicas_max_per_node.is_some_and(|n| n > 0)
        && matches!(flags.mode.as_str(), "global" | "global-job")
    {
        bail!("replicas-max-per-node can only be used with replicated or replicated-job mode");
    }
    if flags.max_concurrent.is_some() && flags.mode != "replicated-job" {
        bail!("max-concurrent can only be used with replicated-job mode");
    }
    Ok(match flags.mode.as_str() {
        "replicated" => json!({"Replicated": {"Replicas": replicas.unwrap_or(1)}}),
        "global" => json!({"Global": {}}),
        "replicated-job" => {
            let total = replicas.unwrap_or(1);
            json!({"ReplicatedJob": {"TotalCompletions": total, "MaxConcurrent": flags.max_concurrent.unwrap_or(total)}})
        }
        "global-job" => json!({"GlobalJob": {}}),
        other => bail!("Unknown mode: {other}, only replicated, global, replicated-job and global-job are supported"),
    })
}

/// Converts `name:ip` to the /etc/hosts format `ip name`.
pub(crate) fn extra_host_to_hosts_line(text: &str) -> Result<String> {
    parse::parse_extra_host(text).map(|(name, ip)| format!("{ip} {name}"))
}

pub(crate) fn parse_placement_preferences(given: &[String]) -> Result<Vec<Value>> {
    given
        .iter()
        .map(|text| match text.split_once('=') {
            Some(("spread", label)) => Ok(json!({"Spread": {"SpreadDescriptor": label}})),
            _ => bail!(
                "placement preference must be of the format \"<strategy>=<arg>\" and only \"spread\" is known: {text}"
            ),
        })
        .collect()
}

/// Parses a `--network` value: `name`, or `name=x,alias=y,driver-opt=k=v`.
pub(crate) fn parse_network(text: &str) -> Result<Value> {
    if !text.contains('=') {
        return Ok(json!({"Target": text}));
    }
    let mut network = json!({"Aliases": [], "DriverOpts": {}});
    for (key, value) in parse::split_key_value_fields(text)? {
        match key.as_str() {
            "name" => network["Target"] = value.into(),
            "alias" => {
                if let Value::Array(list) = &mut network["Aliases"] {
                    list.push(value.into());
                }
            }
            "driver-opt" => {
                let (key, value) = value.split_once('=').unwrap_or((&value, ""));
                network["DriverOpts"][key] = value.into();
            }
            _ => bail!("invalid field key {key}"),
        }
    }
    Ok(network)
}

pub(crate) fn parse_published_ports(given: &[String]) -> Result<Vec<Value>> {
    let mut all = Vec::new();
    for text in given.iter().filter(|text| !super::skep_label_flags::is_https_route(text)) {
        let has_host_name = text
            .split([':', '/', '='])
            .any(|part| part.contains('.') && part.ends_with(|last: char| last.is_ascii_alphabetic()));
        all.extend(parse::parse_service_ports(text).map_err(|error| match has_host_name {
            true => anyhow!("{error}: to publish a host name, write HOST[/PATH]:PORT/https"),
            false => error,
        })?);
    }
    Ok(all)
}

/// Applies the flags that `create` and `update` share.
pub(crate) fn apply_shared_create_update_flags(spec: &mut Value, flags: &CommonServiceFlags) -> Result<()> {
    super::skep_label_flags::apply_skep_label_flags(spec, &flags.own);
    if let Some(mode) = &flags.endpoint_mode {
        spec["EndpointSpec"]["Mode"] = mode.clone().into();
    }
    apply_container_flags(&mut spec["TaskTemplate"]["ContainerSpec"], flags)?;
    let task = &mut spec["TaskTemplate"];
    let cpus = |text: &Option<String>| text.as_deref().map(parse::parse_nano_cpus).transpose();
    let bytes = |text: &Option<String>| text.as_deref().map(parse::parse_byte_size).transpose();
    let span = |text: &Option<String>| text.as_deref().map(parse::parse_duration_ns).transpose();
    for (section, field, value) in [
        ("Limits", "NanoCPUs", cpus(&flags.limit_cpu)?),
        ("Limits", "MemoryBytes", bytes(&flags.limit_memory)?),
        ("Limits", "Pids", flags.limit_pids),
        ("Reservations", "NanoCPUs", cpus(&flags.reserve_cpu)?),
        ("Reservations", "MemoryBytes", bytes(&flags.reserve_memory)?),
    ] {
        if let Some(value) = value {
            task["Resources"][section][field] = value.into();
        }
    }
    if let Some(swap) = &flags.memory_swap {
        task["Resources"]["SwapBytes"] = parse::parse_swap_limit(swap)?.into();
    }
    if let Some(swappiness) = flags.memory_swappiness {
        task["Resources"]["MemorySwappiness"] = swappiness.into();
    }
    if let Some(condition) = &flags.restart_condition {
        task["RestartPolicy"]["Condition"] = condition.clone().into();
    }
    for (field, value) in [("Delay", span(&flags.restart_delay)?), ("Window", span(&flags.restart_window)?)] {
        if let Some(value) = value {
            task["RestartPolicy"][field] = value.into();
        }
    }
    if let Some(attempts) = flags.restart_max_attempts {
        task["RestartPolicy"]["MaxAttempts"] = attempts.into();
    }
    if let Some(limit) = flags.replicas_max_per_node {
        task["Placement"]["MaxReplicas"] = limit.into();
    }
    apply_log_flags(task, flags);
    set_rollout_config_fields(
        spec,
        "UpdateConfig",
        &[
            ("Parallelism", flags.update_parallelism.map(Value::from)),
            ("Delay", span(&flags.update_delay)?.map(Value::from)),
            ("FailureAction", flags.update_failure_action.clone().map(Value::from)),
            ("Monitor", span(&flags.update_monitor)?.map(Value::from)),
            ("MaxFailureRatio", flags.update_max_failure_ratio.map(Value::from)),
            ("Order", flags.update_order.clone().map(Value::from)),
        ],
    );
    set_rollout_config_fields(
        spec,
        "RollbackConfig",
        &[
            ("Parallelism", flags.rollback_parallelism.map(Value::from)),
            ("Delay", span(&flags.rollback_delay)?.map(Value::from)),
            ("FailureAction", flags.rollback_failure_action.clone().map(Value::from)),
            ("Monitor", span(&flags.rollback_monitor)?.map(Value::from)),
            ("MaxFailureRatio", flags.rollback_max_failure_ratio.map(Value::from)),
            ("Order", flags.rollback_order.clone().map(Value::from)),
        ],
    );
    Ok(())
}

/// Applies `--log-driver` and `--log-opt` to a task spec. If a driver is given, the existing log options are discarded;
/// otherwise the new options are merged into them.
fn apply_log_flags(task: &mut Value, flags: &CommonServiceFlags) {
    match &flags.log_driver {
        Some(driver) => task["LogDriver"] = json!({"Name": driver, "Options": {}}),
        None if flags.log_opt.is_empty() => return,
        None if task["LogDriver"].is_null() => task["LogDriver"] = json!({"Name": "json-file", "Options": {}}),
        None => {}
    }
    edit_json_map(&mut task["LogDriver"]["Options"], &flags.log_opt, &[]);
}

fn set_rollout_config_fields(spec: &mut Value, name: &str, fields: &[(&str, Option<Value>)]) {
    if fields.iter().all(|(_, value)| value.is_none()) {
        return;
    }
    if spec[name].is_null() {
        spec[name] = json!({"Parallelism": 1, "FailureAction": "pause", "Monitor": 5_000_000_000_i64, "MaxFailureRatio": 0, "Order": "stop-first"});
    }
    for (field, value) in fields {
        if let Some(value) = value {
            spec[name][*field] = value.clone();
        }
    }
}

fn apply_container_flags(container: &mut Value, flags: &CommonServiceFlags) -> Result<()> {
    if let Some(entrypoint) = &flags.entrypoint {
        container["Command"] = split_shell_words(entrypoint).into();
    }
    for (field, value) in [
        ("Hostname", &flags.hostname),
        ("User", &flags.user),
        ("Dir", &flags.workdir),
        ("StopSignal", &flags.stop_signal),
    ] {
        if let Some(value) = value {
            container[field] = value.clone().into();
        }
    }
    for (field, value) in [("Init", flags.init), ("TTY", flags.tty), ("ReadOnly", flags.read_only)] {
        if let Some(value) = value {
            container[field] = value.into();
        }
    }
    if let Some(score) = flags.oom_score_adj {
        container["OomScoreAdj"] = score.into();
    }
    if let Some(period) = &flags.stop_grace_period {
        container["StopGracePeriod"] = parse::parse_duration_ns(period)?.into();
    }
    if let Some(health) = apply_health_flags(&flags.health, container["Healthcheck"].clone())? {
        container["Healthcheck"] = health;
    }
    Ok(())
}

/// Splits text into words like a shell, honouring quotes but without expansion.
pub(crate) fn split_shell_words(text: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word = String::new();
    let mut quote = None;
    let mut inside = false;
    for c in text.chars() {
        match (quote, c) {
            (Some(q), _) if q == c => quote = None,
            (None, '"' | '\'') => (quote, inside) = (Some(c), true),
            (None, _) if c.is_whitespace() => {
                if inside {
                    words.push(std::mem::take(&mut word));
                }
                inside = false;
            }
            _ => {
                word.push(c);
                inside = true;
            }
        }
    }
    if inside {
        words.push(word);
    }
    words
}

/// Parses a secret or config reference (`name`, or `source=x,target=y,uid=..,gid=..,mode=..`) and looks up the object's
/// ID.
pub(crate) async fn resolve_secret_or_config(client: &Client, given: &str, kind: &str) -> CommandResult<Value> {
    let mut source = given.to_owned();
    let mut target = String::new();
    let mut uid = "0".to_owned();
    let mut gid = "0".to_owned();
    let mut mode = 0o444;
    if given.contains('=') {
        for (key, value) in parse::split_key_value_fields(given)? {
            match key.as_str() {
                "source" | "src" => source = value,
                "target" => target = value,
                "uid" => uid = value,
                "gid" => gid = value,
                "mode" => {
                    mode = u32::from_str_radix(&value, 8).map_err(|_| anyhow!("invalid mode specified: {value}"))?
                }
                _ => return Err(anyhow!("invalid field in {kind} request: {key}").into()),
            }
        }
    }
    if target.is_empty() {
        target = if kind == "config" { format!("/{source}") } else { source.clone() };
    }
    let object = client.get(&format!("/{kind}s/{}", encode_path_segment(&source))).await?;
    let (id_field, name_field) = if kind == "config" { ("ConfigID", "ConfigName") } else { ("SecretID", "SecretName") };
    Ok(json!({
        id_field: format_cell(&object["ID"]), name_field: format_cell(&object["Spec"]["Name"]),
        "File": {"Name": target, "UID": uid, "GID": gid, "Mode": mode},
    }))
}

/// Removes the `remove` keys from a JSON map, then inserts the `KEY=value` pairs in `add`.
pub(super) fn edit_json_map(map: &mut Value, add: &[String], remove: &[String]) {
    if add.is_empty() && remove.is_empty() {
        return;
    }
    if !map.is_object() {
        *map = json!({});
    }
    if let Value::Object(map) = map {
        for key in remove {
            map.remove(key);
        }
        for text in add {
            let (key, value) = text.split_once('=').unwrap_or((text, ""));
            map.insert(key.to_owned(), value.into());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flags::service::ServiceCommand;
    use crate::flags::{SkepCli, TopLevelCommand};

    #[test]
    fn words_split_like_a_shell() {
        assert_eq!(split_shell_words("sh -c 'echo  hi' \"\""), ["sh", "-c", "echo  hi", ""]);
        assert!(split_shell_words("  ").is_empty());
    }

    #[test]
    fn update_flags_fill_the_other_defaults_in() {
        let mut spec = json!({});
        apply_shared_create_update_flags(
            &mut spec,
            &CommonServiceFlags { update_delay: Some("10s".into()), ..CommonServiceFlags::default() },
        )
        .unwrap();
        assert_eq!(spec["UpdateConfig"]["Delay"], 10_000_000_000_i64);
        assert_eq!(spec["UpdateConfig"]["Parallelism"], 1);
        assert!(spec["RollbackConfig"].is_null());
    }

    /// Checks how flags of `service update` change an existing task template.
    fn check(flags: &[&str], task: &Value, expect: &Value) {
        let words = ["skep", "service", "update"].iter().chain(flags).chain(&["web"]);
        let TopLevelCommand::Service(ServiceCommand::Update(flags)) = SkepCli::parse_command_line(words).unwrap().verb
        else {
            panic!("{flags:?}")
        };
        let mut spec = json!({ "TaskTemplate": task });
        apply_shared_create_update_flags(&mut spec, &flags.common).unwrap();
        assert_eq!(&spec["TaskTemplate"], expect);
    }

    #[test]
    fn a_flag_changes_its_own_field_and_leaves_the_others() {
        let health = |check: Value| json!({"ContainerSpec": {"Healthcheck": check}});
        let command = ["CMD-SHELL", "curl localhost"];
        check(
            &["--health-interval=5s"],
            &health(json!({"Test": command, "Retries": 3})),
            &health(json!({"Test": command, "Retries": 3, "Interval": 5_000_000_000_i64})),
        );
        check(&["--health-retries=2"], &health(json!({"Test": ["NONE"]})), &health(json!({"Retries": 2})));
        check(&["--no-healthcheck"], &health(json!({"Test": command})), &health(json!({"Test": ["NONE"]})));
        let log =
            |name: &str, options: Value| json!({"ContainerSpec": {}, "LogDriver": {"Name": name, "Options": options}});
        let syslog = log("syslog", json!({"tag": "a"}));
        check(&["--log-opt=x=y"], &syslog, &log("syslog", json!({"tag": "a", "x": "y"})));
        check(&["--log-driver=local", "--log-opt=x=y"], &syslog, &log("local", json!({"x": "y"})));
        check(&["--log-opt=x=y"], &json!({"ContainerSpec": {}}), &log("json-file", json!({"x": "y"})));
    }

    #[test]
    fn networks_with_aliases() {
        assert_eq!(parse_network("app").unwrap(), json!({"Target": "app"}));
        assert_eq!(parse_network("name=app,alias=db").unwrap()["Aliases"], json!(["db"]));
    }
}
