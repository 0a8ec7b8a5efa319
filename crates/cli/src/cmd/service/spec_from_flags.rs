//! Converts the flags of `service create` to a `ServiceSpec`, including the flags shared with `service update`.

use crate::Client;
use crate::client::encode_path_segment;
use crate::cmd::container::create_request::apply_health_flags;
use crate::flags::service::ServiceCreateFlags;
use crate::flags::service_settings::CommonServiceFlags;
use crate::{CommandResult, parse};
use anyhow::{Result, anyhow, bail};
use skep_api_types::mount::Driver;
use skep_api_types::secret::SecretOrConfig;
use skep_api_types::service::{
    ConfigReference, ContainerSpec, DnsConfig, EndpointSpec, FileTarget, GenericResource, Mode, NetworkAttachment,
    Placement, PlacementPreference, PortConfig, SecretReference, ServiceSpec, TaskSpec, UpdateConfig,
};

/// How long an update watches each new task unless a flag says otherwise.
const MONITOR_DEFAULT_NS: i64 = 5_000_000_000;

/// Builds the body of `POST /services/create`, without secrets and configs.
pub(crate) fn build_spec(flags: &ServiceCreateFlags) -> Result<ServiceSpec> {
    flags.constraint.iter().try_for_each(|text| parse::validate_placement_constraint(text))?;
    let mut spec = ServiceSpec {
        name: flags.name.clone(),
        labels: parse::parse_labels(&flags.label)?,
        task_template: TaskSpec {
            container_spec: Some(build_container_spec(flags)?),
            placement: Some(Placement {
                constraints: flags.constraint.clone(),
                preferences: parse_placement_preferences(&flags.placement_pref)?,
                ..Placement::default()
            }),
            networks: parse::parse_each(&flags.network, parse_network)?,
            ..TaskSpec::default()
        },
        mode: parse_service_mode(flags)?,
        endpoint_spec: Some(EndpointSpec { mode: "vip".into(), ports: parse_published_ports(&flags.publish)? }),
        ..ServiceSpec::default()
    };
    if !flags.generic_resource.is_empty() {
        spec.task_template.reservations_mut().generic_resources = parse_generic_resources(&flags.generic_resource)?;
    }
    apply_shared_create_update_flags(&mut spec, &flags.common)?;
    super::skep_label_flags::update_https_routes(&mut spec, &flags.publish, &[])?;
    // A schedule implies job mode.
    if spec.labels.contains_key(skep_settings::SCHEDULE)
        && let Some(replicated) = &spec.mode.replicated
    {
        spec.mode = Mode::replicated_job(replicated.replicas, replicated.replicas);
    }
    if flags.mode.ends_with("-job") && (spec.update_config.is_some() || spec.rollback_config.is_some()) {
        bail!("update and rollback configuration is not supported for jobs");
    }
    Ok(spec)
}

fn build_container_spec(flags: &ServiceCreateFlags) -> Result<ContainerSpec> {
    Ok(ContainerSpec {
        image: flags.words[0].clone(),
        args: flags.words[1..].to_vec(),
        labels: parse::parse_labels(&flags.container_label)?,
        env: parse::collect_env_vars(&flags.env, &flags.env_file)?,
        hosts: parse::parse_each(&flags.host, extra_host_to_hosts_line)?,
        groups: flags.group.clone(),
        mounts: parse::parse_each(&flags.mount, parse::parse_mount_flag)?,
        dns_config: Some(DnsConfig {
            nameservers: flags.dns.clone(),
            options: flags.dns_option.clone(),
            search: flags.dns_search.clone(),
        }),
        capability_add: flags.cap_add.clone(),
        capability_drop: flags.cap_drop.clone(),
        sysctls: parse::parse_sysctls(&flags.sysctl)?,
        ulimits: parse::parse_each(&flags.ulimit, parse::parse_ulimit)?,
        ..ContainerSpec::default()
    })
}

/// Parses generic resource reservations such as `gpu=2`.
pub(crate) fn parse_generic_resources(given: &[String]) -> Result<Vec<GenericResource>> {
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
        Ok(GenericResource::discrete(kind.into(), count.try_into()?))
    };
    given.iter().map(one).collect()
}

fn parse_service_mode(flags: &ServiceCreateFlags) -> Result<Mode> {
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
        "replicated" => Mode::replicated(replicas.or(Some(1))),
        "global" => Mode::global(),
        "replicated-job" => {
            let total = replicas.unwrap_or(1);
            Mode::replicated_job(Some(flags.max_concurrent.unwrap_or(total)), Some(total))
        }
        "global-job" => Mode::global_job(),
        other => bail!("Unknown mode: {other}, only replicated, global, replicated-job and global-job are supported"),
    })
}

/// Converts `name:ip` to the /etc/hosts format `ip name`.
pub(crate) fn extra_host_to_hosts_line(text: &str) -> Result<String> {
    parse::parse_extra_host(text).map(|(name, ip)| format!("{ip} {name}"))
}

pub(crate) fn parse_placement_preferences(given: &[String]) -> Result<Vec<PlacementPreference>> {
    given
        .iter()
        .map(|text| match text.split_once('=') {
            Some(("spread", label)) => Ok(PlacementPreference::spread(label.into())),
            _ => bail!(
                "placement preference must be of the format \"<strategy>=<arg>\" and only \"spread\" is known: {text}"
            ),
        })
        .collect()
}

/// Parses a `--network` value: `name`, or `name=x,alias=y,driver-opt=k=v`.
pub(crate) fn parse_network(text: &str) -> Result<NetworkAttachment> {
    if !text.contains('=') {
        return Ok(NetworkAttachment { target: text.into(), ..NetworkAttachment::default() });
    }
    let mut network = NetworkAttachment::default();
    for (key, value) in parse::split_key_value_fields(text)? {
        match key.as_str() {
            "name" => network.target = value,
            "alias" => network.aliases.push(value),
            "driver-opt" => network.driver_opts.extend(parse::parse_key_values(&[value])),
            _ => bail!("invalid field key {key}"),
        }
    }
    Ok(network)
}

pub(crate) fn parse_published_ports(given: &[String]) -> Result<Vec<PortConfig>> {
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
pub(crate) fn apply_shared_create_update_flags(spec: &mut ServiceSpec, flags: &CommonServiceFlags) -> Result<()> {
    super::skep_label_flags::apply_skep_label_flags(spec, &flags.own);
    if let Some(mode) = &flags.endpoint_mode {
        spec.endpoint_spec.get_or_insert_default().mode = mode.clone();
    }
    apply_container_flags(spec.container_mut(), flags)?;
    apply_resource_flags(&mut spec.task_template, flags)?;
    apply_restart_flags(&mut spec.task_template, flags)?;
    if let Some(limit) = flags.replicas_max_per_node {
        spec.placement_mut().max_replicas = limit;
    }
    apply_log_flags(&mut spec.task_template, flags);
    apply_update_config_flags(&mut spec.update_config, flags)?;
    apply_rollback_config_flags(&mut spec.rollback_config, flags)
}

fn apply_container_flags(container: &mut ContainerSpec, flags: &CommonServiceFlags) -> Result<()> {
    if let Some(entrypoint) = &flags.entrypoint {
        container.command = split_shell_words(entrypoint);
    }
    for (field, value) in [
        (&mut container.hostname, &flags.hostname),
        (&mut container.user, &flags.user),
        (&mut container.dir, &flags.workdir),
        (&mut container.stop_signal, &flags.stop_signal),
    ] {
        if let Some(value) = value {
            field.clone_from(value);
        }
    }
    container.init = flags.init.or(container.init);
    container.tty = flags.tty.unwrap_or(container.tty);
    container.read_only = flags.read_only.unwrap_or(container.read_only);
    container.oom_score_adj = flags.oom_score_adj.unwrap_or(container.oom_score_adj);
    if let Some(period) = &flags.stop_grace_period {
        container.stop_grace_period = Some(parse::parse_duration_ns(period)?);
    }
    if let Some(health) = apply_health_flags(&flags.health, container.healthcheck.clone())? {
        container.healthcheck = Some(health);
    }
    Ok(())
}

fn apply_resource_flags(task: &mut TaskSpec, flags: &CommonServiceFlags) -> Result<()> {
    if let Some(pids) = flags.limit_pids {
        task.limits_mut().pids = pids;
    }
    if let Some(cpus) = &flags.limit_cpu {
        task.limits_mut().nano_cpus = parse::parse_nano_cpus(cpus)?;
    }
    if let Some(memory) = &flags.limit_memory {
        task.limits_mut().memory_bytes = parse::parse_byte_size(memory)?;
    }
    if let Some(cpus) = &flags.reserve_cpu {
        task.reservations_mut().nano_cpus = parse::parse_nano_cpus(cpus)?;
    }
    if let Some(memory) = &flags.reserve_memory {
        task.reservations_mut().memory_bytes = parse::parse_byte_size(memory)?;
    }
    if let Some(swap) = &flags.memory_swap {
        task.resources.get_or_insert_default().swap_bytes = Some(parse::parse_swap_limit(swap)?);
    }
    if let Some(swappiness) = flags.memory_swappiness {
        task.resources.get_or_insert_default().memory_swappiness = Some(swappiness);
    }
    Ok(())
}

fn apply_restart_flags(task: &mut TaskSpec, flags: &CommonServiceFlags) -> Result<()> {
    if let Some(condition) = &flags.restart_condition {
        task.restart_policy.get_or_insert_default().condition = condition.clone();
    }
    if let Some(delay) = &flags.restart_delay {
        task.restart_policy.get_or_insert_default().delay = Some(parse::parse_duration_ns(delay)?);
    }
    if let Some(window) = &flags.restart_window {
        task.restart_policy.get_or_insert_default().window = Some(parse::parse_duration_ns(window)?);
    }
    if let Some(attempts) = flags.restart_max_attempts {
        task.restart_policy.get_or_insert_default().max_attempts = Some(attempts);
    }
    Ok(())
}

/// Applies `--log-driver` and `--log-opt` to a task spec. If a driver is given, the existing log options are discarded;
/// otherwise the new options are merged into them.
fn apply_log_flags(task: &mut TaskSpec, flags: &CommonServiceFlags) {
    if let Some(name) = &flags.log_driver {
        task.log_driver = Some(Driver::named(name));
    }
    if !flags.log_opt.is_empty() {
        let driver = task.log_driver.get_or_insert_with(|| Driver::named("json-file"));
        driver.options.extend(parse::parse_key_values(&flags.log_opt));
    }
}

fn apply_update_config_flags(config: &mut Option<UpdateConfig>, flags: &CommonServiceFlags) -> Result<()> {
    if let Some(count) = flags.update_parallelism {
        config_or_defaults(config).parallelism = count;
    }
    if let Some(delay) = &flags.update_delay {
        config_or_defaults(config).delay = parse::parse_duration_ns(delay)?;
    }
    if let Some(action) = &flags.update_failure_action {
        config_or_defaults(config).failure_action = action.clone();
    }
    if let Some(monitor) = &flags.update_monitor {
        config_or_defaults(config).monitor = parse::parse_duration_ns(monitor)?;
    }
    if let Some(ratio) = flags.update_max_failure_ratio {
        config_or_defaults(config).max_failure_ratio = ratio;
    }
    if let Some(order) = &flags.update_order {
        config_or_defaults(config).order = order.clone();
    }
    Ok(())
}

fn apply_rollback_config_flags(config: &mut Option<UpdateConfig>, flags: &CommonServiceFlags) -> Result<()> {
    if let Some(count) = flags.rollback_parallelism {
        config_or_defaults(config).parallelism = count;
    }
    if let Some(delay) = &flags.rollback_delay {
        config_or_defaults(config).delay = parse::parse_duration_ns(delay)?;
    }
    if let Some(action) = &flags.rollback_failure_action {
        config_or_defaults(config).failure_action = action.clone();
    }
    if let Some(monitor) = &flags.rollback_monitor {
        config_or_defaults(config).monitor = parse::parse_duration_ns(monitor)?;
    }
    if let Some(ratio) = flags.rollback_max_failure_ratio {
        config_or_defaults(config).max_failure_ratio = ratio;
    }
    if let Some(order) = &flags.rollback_order {
        config_or_defaults(config).order = order.clone();
    }
    Ok(())
}

fn config_or_defaults(config: &mut Option<UpdateConfig>) -> &mut UpdateConfig {
    config.get_or_insert_with(|| UpdateConfig {
        parallelism: 1,
        failure_action: "pause".into(),
        monitor: MONITOR_DEFAULT_NS,
        order: "stop-first".into(),
        ..UpdateConfig::default()
    })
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

/// Parses `--secret` values, and looks up the secrets.
pub(super) async fn resolve_secrets(client: &Client, given: &[String]) -> CommandResult<Vec<SecretReference>> {
    let mut references = Vec::new();
    for text in given {
        let (found, file) = resolve_secret_or_config(client, text, "secret").await?;
        references.push(SecretReference { secret_id: found.id, secret_name: found.spec.name, file: Some(file) });
    }
    Ok(references)
}

/// Parses `--config` values, and looks up the configs.
pub(super) async fn resolve_configs(client: &Client, given: &[String]) -> CommandResult<Vec<ConfigReference>> {
    let mut references = Vec::new();
    for text in given {
        let (found, file) = resolve_secret_or_config(client, text, "config").await?;
        references.push(ConfigReference {
            config_id: found.id,
            config_name: found.spec.name,
            file: Some(file),
            runtime: None,
        });
    }
    Ok(references)
}

/// Parses a secret or config reference (`name`, or `source=x,target=y,uid=..,gid=..,mode=..`) and looks up the object.
async fn resolve_secret_or_config(
    client: &Client,
    given: &str,
    kind: &str,
) -> CommandResult<(SecretOrConfig, FileTarget)> {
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
    if source.is_empty() {
        return Err(anyhow!("invalid {kind} request {given:?}: source is required").into());
    }
    if target.is_empty() {
        target = if kind == "config" { format!("/{source}") } else { source.clone() };
    }
    let object = client.get_decoded(&format!("/{kind}s/{}", encode_path_segment(&source))).await?;
    Ok((object, FileTarget { name: target, uid, gid, mode }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flags::service::ServiceCommand;
    use crate::flags::{SkepCli, TopLevelCommand};
    use crate::response::edit_test_json;
    use serde_json::{Value, json};

    #[test]
    fn words_split_like_a_shell() {
        assert_eq!(split_shell_words("sh -c 'echo  hi' \"\""), ["sh", "-c", "echo  hi", ""]);
        assert!(split_shell_words("  ").is_empty());
    }

    #[test]
    fn update_flags_fill_the_other_defaults_in() {
        let mut spec = ServiceSpec::default();
        apply_shared_create_update_flags(
            &mut spec,
            &CommonServiceFlags { update_delay: Some("10s".into()), ..CommonServiceFlags::default() },
        )
        .unwrap();
        let spec = json!(spec);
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
        edit_test_json(&mut spec, |spec| apply_shared_create_update_flags(spec, &flags.common)).unwrap();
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
        assert_eq!(json!(parse_network("app").unwrap()), json!({"Target": "app"}));
        assert_eq!(parse_network("name=app,alias=db").unwrap().aliases, ["db"]);
    }
}
