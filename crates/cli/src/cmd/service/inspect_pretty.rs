//! Formats a service for `service inspect --pretty`.

use super::api_requests::service_mode_name;
use crate::client::encode_path_segment;
use crate::cmd::task_table::capitalize;
use crate::format::format_key_value_pairs;
use crate::{Client, CommandResult, humanize};
use chrono::Utc;
use skep_api_types::container::{Healthcheck, Ulimit};
use skep_api_types::mount::{Driver, Mount};
use skep_api_types::network::Network;
use skep_api_types::service::{
    ContainerSpec, FileTarget, Mode, Placement, PlacementPreference, PortConfig, Resources, Service, ServiceExtensions,
    UpdateConfig, UpdateStatus,
};
use skep_units::{duration, size};
use std::fmt::Write as _;

/// Prints a service in human-readable form.
///
/// # Errors
/// The service's networks cannot be looked up.
pub(crate) async fn print_service(client: &Client, service: &Service) -> CommandResult {
    let mut networks = Vec::new();
    for attachment in &service.spec.task_template.networks {
        let network: Network =
            client.get_decoded(&format!("/networks/{}", encode_path_segment(&attachment.target))).await?;
        networks.push(network.name);
    }
    println!("{}", format_service(service, &networks));
    Ok(())
}

/// Formats a service in Docker's `--pretty` layout.
fn format_service(service: &Service, networks: &[String]) -> String {
    let spec = &service.spec;
    let task = &spec.task_template;
    let container = task.container_spec.clone().unwrap_or_default();
    let mut out = format!("\nID:\t\t{}\nName:\t\t{}\n", service.id, spec.name);
    write_titled_list(&mut out, "Labels:\n", &format_key_value_pairs(&spec.labels));
    if let Some(extensions) = &service.extensions {
        write_skep_settings(&mut out, extensions);
    }
    write_service_mode(&mut out, &spec.mode);
    if let Some(status) = service.update_status.as_ref().filter(|status| !status.state.is_empty()) {
        write_update_status(&mut out, status);
    }
    write_placement(&mut out, &task.placement.clone().unwrap_or_default());
    if let Some(config) = &spec.update_config {
        write_update_config(&mut out, "Update", config);
    }
    if let Some(config) = &spec.rollback_config {
        write_update_config(&mut out, "Rollback", config);
    }
    write_container_spec(&mut out, &container);
    write_mounts_configs_secrets(&mut out, &container);
    if let Some(driver) = task.log_driver.as_ref().filter(|driver| !driver.name.is_empty()) {
        write_log_driver(&mut out, driver);
    }
    write_resources(&mut out, task.resources.clone().unwrap_or_default());
    if !networks.is_empty() {
        let _ = writeln!(out, "Networks: {} ", networks.join(" "));
    }
    let _ = writeln!(out, "Endpoint Mode:\t{}", spec.endpoint_spec.as_ref().map_or("", |endpoint| &endpoint.mode));
    write_ports(&mut out, &service.endpoint.ports);
    if let Some(check) = &container.healthcheck {
        write_health_check(&mut out, check);
    }
    out
}

/// Writes a title and one line per entry. Writes nothing if there are no entries.
fn write_titled_list(out: &mut String, title: &str, entries: &[String]) {
    if !entries.is_empty() {
        out.push_str(title);
    }
    for entry in entries {
        let _ = writeln!(out, " {entry}");
    }
}

/// Writes a title and words on one line. Writes nothing if there are no words.
fn write_titled_line(out: &mut String, title: &str, words: &[String]) {
    if !words.is_empty() {
        let _ = writeln!(out, "{title}{}", words.join(" "));
    }
}

fn write_skep_settings(out: &mut String, extensions: &ServiceExtensions) {
    let next_run = extensions.schedule.as_ref().and_then(|schedule| schedule.next.as_ref());
    let last_backup = extensions.backup.as_ref().and_then(|backup| backup.succeeded_at.as_ref());
    for (title, value) in
        [("Image ID:", extensions.image_id.as_ref()), ("Next Run:", next_run), ("Last Backup:", last_backup)]
    {
        out.extend(value.map(|value| format!("{title}\t{value}\n")));
    }
    write_titled_list(out, "Troubles:\n", &format_key_value_pairs(&extensions.troubles));
}

fn write_service_mode(out: &mut String, service_mode: &Mode) {
    let _ = writeln!(out, "Service Mode:\t{}", capitalize(service_mode_name(service_mode)));
    if let Some(replicas) = service_mode.replicated.as_ref().and_then(|replicated| replicated.replicas) {
        let _ = writeln!(out, " Replicas:\t{replicas}");
    }
    if let Some(job) = &service_mode.replicated_job {
        let _ = writeln!(out, " Max Concurrent:\t{}", job.max_concurrent.unwrap_or(0));
        let _ = writeln!(out, " Total Completions:\t{}", job.total_completions.unwrap_or(0));
    }
}

fn write_update_status(out: &mut String, status: &UpdateStatus) {
    let _ = writeln!(out, "UpdateStatus:\n State:\t\t{}", status.state);
    for (title, time) in [("Started", &status.started_at), ("Completed", &status.completed_at)] {
        let ago = humanize::format_time_ago(time.as_deref().unwrap_or_default(), Utc::now());
        if !ago.is_empty() {
            let _ = writeln!(out, " {title}:\t{ago}");
        }
    }
    let _ = writeln!(out, " Message:\t{}", status.message);
}

fn write_placement(out: &mut String, placement: &Placement) {
    out.push_str("Placement:\n");
    let format_preference = |preference: &PlacementPreference| {
        format!("spread={}", preference.spread.as_ref().map_or("", |spread| &spread.spread_descriptor))
    };
    let preferences: Vec<String> = placement.preferences.iter().map(format_preference).collect();
    for (title, words) in [("Constraints:\t", &placement.constraints), ("Preferences:   ", &preferences)] {
        if !words.is_empty() {
            let _ = writeln!(out, " {title}[{}]", words.join(" "));
        }
    }
    if placement.max_replicas > 0 {
        let _ = writeln!(out, " Max Replicas Per Node:   {}", placement.max_replicas);
    }
}

/// Writes the update or rollback config. `kind` is `Update` or `Rollback`.
fn write_update_config(out: &mut String, kind: &str, config: &UpdateConfig) {
    let _ = writeln!(out, "{kind}Config:\n Parallelism:\t{}", config.parallelism);
    if config.delay > 0 {
        let _ = writeln!(out, " Delay:\t\t{}", duration::format_go_duration(config.delay));
    }
    let _ = writeln!(out, " On failure:\t{}", config.failure_action);
    let _ = writeln!(out, " Monitoring Period: {}", duration::format_go_duration(config.monitor));
    let _ = writeln!(out, " Max failure ratio: {}", config.max_failure_ratio);
    let _ = writeln!(out, " {:<18} {}", format!("{kind} order:"), config.order);
}

fn write_container_spec(out: &mut String, spec: &ContainerSpec) {
    let _ = writeln!(out, "ContainerSpec:\n Image:\t\t{}", spec.image);
    write_titled_line(out, " Args:\t\t", &spec.args);
    write_titled_line(out, " Env:\t\t", &spec.env);
    if !spec.dir.is_empty() {
        let _ = writeln!(out, " Dir:\t\t{}", spec.dir);
    }
    let _ = writeln!(out, " Init:\t\t{}", spec.init == Some(true));
    if !spec.user.is_empty() {
        let _ = writeln!(out, " User: {}", spec.user);
    }
    if !(spec.capability_add.is_empty() && spec.capability_drop.is_empty()) {
        out.push_str("Capabilities:\n");
    }
    write_titled_line(out, " Add: ", &spec.capability_add);
    write_titled_line(out, " Drop: ", &spec.capability_drop);
    let sysctls: Vec<String> = spec.sysctls.iter().map(|(name, value)| format!("{name}: {value}")).collect();
    write_titled_list(out, "SysCtls:\n", &sysctls);
    let format_limit = |Ulimit { name, soft, hard }: &Ulimit| format!("{name}: {soft}:{hard}");
    write_titled_list(out, "Ulimits:\n", &spec.ulimits.iter().map(format_limit).collect::<Vec<_>>());
}

/// Writes a service's mounts, configs and secrets.
fn write_mounts_configs_secrets(out: &mut String, spec: &ContainerSpec) {
    let format_mount = |Mount { target, source, read_only, kind, .. }: &Mount| {
        format!("Target:\t{target}\n  Source:\t{source}\n  ReadOnly:\t{read_only}\n  Type:\t\t{kind}")
    };
    write_titled_list(out, "Mounts:\n", &spec.mounts.iter().map(format_mount).collect::<Vec<_>>());
    let configs = spec.configs.iter().map(|config| format_file_reference(config.file.as_ref(), &config.config_name));
    write_titled_list(out, "Configs:\n", &configs.collect::<Vec<_>>());
    let secrets = spec.secrets.iter().map(|secret| format_file_reference(secret.file.as_ref(), &secret.secret_name));
    write_titled_list(out, "Secrets:\n", &secrets.collect::<Vec<_>>());
}

fn format_file_reference(target: Option<&FileTarget>, source: &str) -> String {
    format!("Target:\t{}\n  Source:\t{source}", target.map_or("", |target| &target.name))
}

fn write_log_driver(out: &mut String, driver: &Driver) {
    let _ = writeln!(out, "Log Driver:\n Name:\t\t{}", driver.name);
    let options: Vec<String> = driver.options.iter().map(|(key, value)| format!(" {key}:       {value}")).collect();
    write_titled_list(out, " LogOpts:\n", &options);
}

fn write_resources(out: &mut String, resources: Resources) {
    out.push_str("Resources:\n");
    let reserved = resources.reservations.unwrap_or_default();
    write_titled_list(out, " Reservations:\n", &format_resource_amounts(reserved.nano_cpus, reserved.memory_bytes, 0));
    let limits = resources.limits.unwrap_or_default();
    write_titled_list(out, " Limits:\n", &format_resource_amounts(limits.nano_cpus, limits.memory_bytes, limits.pids));
}

/// Formats the CPU, memory and PID amounts of a limit or reservation, one line for each that is set.
fn format_resource_amounts(nano_cpus: i64, memory_bytes: i64, pids: i64) -> Vec<String> {
    let cpus = (nano_cpus > 0).then(|| format!(" CPU:\t\t{}", nano_cpus as f64 / 1e9));
    let memory = (memory_bytes > 0).then(|| format!(" Memory:\t{}", size::format_binary(memory_bytes as f64)));
    let pids = (pids > 0).then(|| format!(" PIDs:\t\t{pids}"));
    [cpus, memory, pids].into_iter().flatten().collect()
}

fn write_ports(out: &mut String, ports: &[PortConfig]) {
    let format_port = |port: &PortConfig| {
        format!(
            "PublishedPort = {}\n  Protocol = {}\n  TargetPort = {}\n  PublishMode = {}",
            port.published_port, port.protocol, port.target_port, port.publish_mode
        )
    };
    write_titled_list(out, "Ports:\n", &ports.iter().map(format_port).collect::<Vec<_>>());
}

fn write_health_check(out: &mut String, check: &Healthcheck) {
    let _ = writeln!(out, "Healthcheck:\n  Interval = {}", duration::format_go_duration(check.interval));
    let _ = writeln!(out, "  Retries = {}", check.retries);
    let _ = writeln!(out, "  StartPeriod =\t{}", duration::format_go_duration(check.start_period));
    let _ = writeln!(out, "  Timeout =\t{}", duration::format_go_duration(check.timeout));
    let tests: Vec<String> = check.test.iter().map(|word| format!("\t Test = {word}")).collect();
    write_titled_list(out, "  Tests:\n", &tests);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::decode_test_json;
    use serde_json::json;

    #[test]
    fn people_see_what_docker_shows() {
        let config = json!({"Parallelism": 1, "FailureAction": "pause", "Monitor": 5_000_000_000_i64, "MaxFailureRatio": 0, "Order": "stop-first"});
        let service = json!({
            "ID": "mzpxnz", "Endpoint": {"Ports": [{"Protocol": "tcp", "TargetPort": 80, "PublishedPort": 8080, "PublishMode": "ingress"}]},
            "Spec": {
                "Name": "web", "Mode": {"Replicated": {"Replicas": 2}}, "UpdateConfig": config, "RollbackConfig": config,
                "EndpointSpec": {"Mode": "vip"},
                "TaskTemplate": {"ContainerSpec": {"Image": "containous/whoami:latest", "Init": false}},
            },
        });
        let expect = "
ID:\t\tmzpxnz
Name:\t\tweb
Service Mode:\tReplicated
 Replicas:\t2
Placement:
UpdateConfig:
 Parallelism:\t1
 On failure:\tpause
 Monitoring Period: 5s
 Max failure ratio: 0
 Update order:      stop-first
RollbackConfig:
 Parallelism:\t1
 On failure:\tpause
 Monitoring Period: 5s
 Max failure ratio: 0
 Rollback order:    stop-first
ContainerSpec:
 Image:\t\tcontainous/whoami:latest
 Init:\t\tfalse
Resources:
Networks: mynet 
Endpoint Mode:\tvip
Ports:
 PublishedPort = 8080
  Protocol = tcp
  TargetPort = 80
  PublishMode = ingress
";
        assert_eq!(format_service(&decode_test_json(service), &["mynet".to_owned()]), expect);
    }

    #[test]
    fn people_see_files_logs_and_the_health_check() {
        let task = json!({
            "ContainerSpec": {
                "Mounts": [{"Type": "bind", "Source": "/a", "Target": "/b", "ReadOnly": true}],
                "Secrets": [{"File": {"Name": "password"}, "SecretName": "db"}],
                "Configs": [{"File": {"Name": "/etc/x"}, "ConfigName": "x"}],
                "Healthcheck": {"Test": ["CMD-SHELL", "true"], "Interval": 90_000_000_000_i64},
            },
            "LogDriver": {"Name": "syslog", "Options": {"tag": "web"}},
            "Resources": {"Limits": {"Pids": 9}},
        });
        let shown = format_service(&decode_test_json(json!({"Spec": {"TaskTemplate": task}})), &[]);
        for expect in [
            "Mounts:\n Target:\t/b\n  Source:\t/a\n  ReadOnly:\ttrue\n  Type:\t\tbind\n",
            "Secrets:\n Target:\tpassword\n  Source:\tdb\n",
            "Configs:\n Target:\t/etc/x\n  Source:\tx\n",
            "Log Driver:\n Name:\t\tsyslog\n LogOpts:\n  tag:       web\n",
            " Limits:\n  PIDs:\t\t9\n",
            "Healthcheck:\n  Interval = 1m30s\n  Retries = 0\n",
            "  Tests:\n \t Test = CMD-SHELL\n",
        ] {
            assert!(shown.contains(expect), "{expect:?} is not in {shown}");
        }
    }
}
