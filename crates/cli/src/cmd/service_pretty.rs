//! `service inspect --pretty`.

use super::service_response::mode;
use super::task::capitalize;
use crate::cell::text;
use crate::client::encode_segment;
use crate::format::format_pairs;
use crate::{Client, Outcome, humanize};
use chrono::Utc;
use serde_json::Value;
use skep_units::{duration, size};
use std::fmt::Write as _;

/// Prints a service in human-readable form.
///
/// # Errors
/// The service's networks cannot be looked up.
pub(crate) async fn print(client: &Client, service: &Value) -> Outcome {
    let mut networks = Vec::new();
    for network in array_items(&service["Spec"]["TaskTemplate"]["Networks"]) {
        let found = client.get(&format!("/networks/{}", encode_segment(&text(&network["Target"])))).await?;
        networks.push(text(&found["Name"]));
    }
    println!("{}", format_service(service, &networks));
    Ok(())
}

/// Formats a service in Docker's `--pretty` layout.
fn format_service(service: &Value, networks: &[String]) -> String {
    let spec = &service["Spec"];
    let task = &service["Spec"]["TaskTemplate"];
    let mut out = format!("\nID:\t\t{}\nName:\t\t{}\n", text(&service["ID"]), text(&spec["Name"]));
    write_list(&mut out, "Labels:\n", &format_pairs(&spec["Labels"]));
    let own = &service["Skep"];
    for (title, value) in [
        ("Image ID:", &own["ImageID"]),
        ("Next Run:", &own["Schedule"]["Next"]),
        ("Last Backup:", &own["Backup"]["SucceededAt"]),
    ] {
        out.extend(value.as_str().map(|value| format!("{title}\t{value}\n")));
    }
    write_list(&mut out, "Troubles:\n", &format_pairs(&own["Troubles"]));
    write_mode(&mut out, &spec["Mode"]);
    write_update_status(&mut out, &service["UpdateStatus"]);
    write_placement(&mut out, &task["Placement"]);
    write_update_config(&mut out, "Update", &spec["UpdateConfig"]);
    write_update_config(&mut out, "Rollback", &spec["RollbackConfig"]);
    write_container_spec(&mut out, &task["ContainerSpec"]);
    write_mounts(&mut out, &task["ContainerSpec"]);
    write_log_driver(&mut out, &task["LogDriver"]);
    write_resources(&mut out, &task["Resources"]);
    if !networks.is_empty() {
        let _ = writeln!(out, "Networks: {} ", networks.join(" "));
    }
    let _ = writeln!(out, "Endpoint Mode:\t{}", text(&spec["EndpointSpec"]["Mode"]));
    write_ports(&mut out, &service["Endpoint"]["Ports"]);
    write_health_check(&mut out, &task["ContainerSpec"]["Healthcheck"]);
    out
}

fn array_items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn string_list(value: &Value) -> Vec<String> {
    array_items(value).map(text).collect()
}

/// Writes a title and one line per entry. Writes nothing if there are no entries.
fn write_list(out: &mut String, title: &str, entries: &[String]) {
    if !entries.is_empty() {
        out.push_str(title);
    }
    for entry in entries {
        let _ = writeln!(out, " {entry}");
    }
}

/// Writes a title and words on one line. Writes nothing if there are no words.
fn line(out: &mut String, title: &str, words: &[String]) {
    if !words.is_empty() {
        let _ = writeln!(out, "{title}{}", words.join(" "));
    }
}

fn write_mode(out: &mut String, wanted: &Value) {
    let _ = writeln!(out, "Service Mode:\t{}", capitalize(mode(wanted)));
    if let Some(replicas) = wanted["Replicated"]["Replicas"].as_u64() {
        let _ = writeln!(out, " Replicas:\t{replicas}");
    }
    let job = &wanted["ReplicatedJob"];
    if !job.is_null() {
        let _ = writeln!(out, " Max Concurrent:\t{}", job["MaxConcurrent"]);
        let _ = writeln!(out, " Total Completions:\t{}", job["TotalCompletions"]);
    }
}

fn write_update_status(out: &mut String, status: &Value) {
    if status["State"].is_null() {
        return;
    }
    let _ = writeln!(out, "UpdateStatus:\n State:\t\t{}", text(&status["State"]));
    for (title, field) in [("Started", "StartedAt"), ("Completed", "CompletedAt")] {
        let ago = humanize::ago(&text(&status[field]), Utc::now());
        if !ago.is_empty() {
            let _ = writeln!(out, " {title}:\t{ago}");
        }
    }
    let _ = writeln!(out, " Message:\t{}", text(&status["Message"]));
}

fn write_placement(out: &mut String, placement: &Value) {
    out.push_str("Placement:\n");
    let preference = |entry: &Value| format!("spread={}", text(&entry["Spread"]["SpreadDescriptor"]));
    let preferences: Vec<String> = array_items(&placement["Preferences"]).map(preference).collect();
    for (title, words) in [("Constraints:\t", string_list(&placement["Constraints"])), ("Preferences:   ", preferences)]
    {
        if !words.is_empty() {
            let _ = writeln!(out, " {title}[{}]", words.join(" "));
        }
    }
    if let Some(limit) = placement["MaxReplicas"].as_u64().filter(|limit| *limit > 0) {
        let _ = writeln!(out, " Max Replicas Per Node:   {limit}");
    }
}

/// Writes the update or rollback config. `kind` is `Update` or `Rollback`.
fn write_update_config(out: &mut String, kind: &str, config: &Value) {
    if config.is_null() {
        return;
    }
    let _ = writeln!(out, "{kind}Config:\n Parallelism:\t{}", config["Parallelism"]);
    if let Some(delay) = config["Delay"].as_i64().filter(|delay| *delay > 0) {
        let _ = writeln!(out, " Delay:\t\t{}", duration::text(delay));
    }
    let _ = writeln!(out, " On failure:\t{}", text(&config["FailureAction"]));
    let _ = writeln!(out, " Monitoring Period: {}", duration::text(config["Monitor"].as_i64().unwrap_or(0)));
    let _ = writeln!(out, " Max failure ratio: {}", config["MaxFailureRatio"].as_f64().unwrap_or(0.0));
    let _ = writeln!(out, " {:<18} {}", format!("{kind} order:"), text(&config["Order"]));
}

fn write_container_spec(out: &mut String, spec: &Value) {
    let _ = writeln!(out, "ContainerSpec:\n Image:\t\t{}", text(&spec["Image"]));
    line(out, " Args:\t\t", &string_list(&spec["Args"]));
    line(out, " Env:\t\t", &string_list(&spec["Env"]));
    let one = |field: &str| spec[field].as_str().filter(|text| !text.is_empty()).map(str::to_owned);
    line(out, " Dir:\t\t", one("Dir").as_slice());
    let _ = writeln!(out, " Init:\t\t{}", spec["Init"] == true);
    line(out, " User: ", one("User").as_slice());
    let added = string_list(&spec["CapabilityAdd"]);
    let dropped = string_list(&spec["CapabilityDrop"]);
    if !(added.is_empty() && dropped.is_empty()) {
        out.push_str("Capabilities:\n");
    }
    line(out, " Add: ", &added);
    line(out, " Drop: ", &dropped);
    let settings = spec["Sysctls"].as_object().into_iter().flatten();
    let settings: Vec<String> = settings.map(|(name, value)| format!("{name}: {}", text(value))).collect();
    write_list(out, "SysCtls:\n", &settings);
    let limit = |limit: &Value| format!("{}: {}:{}", text(&limit["Name"]), limit["Soft"], limit["Hard"]);
    write_list(out, "Ulimits:\n", &array_items(&spec["Ulimits"]).map(limit).collect::<Vec<_>>());
}

/// Prints a service's mounts, configs and secrets.
fn write_mounts(out: &mut String, spec: &Value) {
    let mount = |mount: &Value| {
        let target = text(&mount["Target"]);
        let source = text(&mount["Source"]);
        let kind = text(&mount["Type"]);
        let read_only = mount["ReadOnly"] == true;
        format!("Target:\t{target}\n  Source:\t{source}\n  ReadOnly:\t{read_only}\n  Type:\t\t{kind}")
    };
    write_list(out, "Mounts:\n", &array_items(&spec["Mounts"]).map(mount).collect::<Vec<_>>());
    for (title, field, name) in [("Configs:\n", "Configs", "ConfigName"), ("Secrets:\n", "Secrets", "SecretName")] {
        let file =
            |entry: &Value| format!("Target:\t{}\n  Source:\t{}", text(&entry["File"]["Name"]), text(&entry[name]));
        write_list(out, title, &array_items(&spec[field]).map(file).collect::<Vec<_>>());
    }
}

fn write_log_driver(out: &mut String, driver: &Value) {
    let name = text(&driver["Name"]);
    if name.is_empty() {
        return;
    }
    let _ = writeln!(out, "Log Driver:\n Name:\t\t{name}");
    let options = driver["Options"].as_object().into_iter().flatten();
    let options: Vec<String> = options.map(|(key, value)| format!(" {key}:       {}", text(value))).collect();
    write_list(out, " LogOpts:\n", &options);
}

fn write_resources(out: &mut String, resources: &Value) {
    out.push_str("Resources:\n");
    for section in ["Reservations", "Limits"] {
        let amount = |field: &str| resources[section][field].as_f64().filter(|amount| *amount > 0.0);
        let cpus = amount("NanoCPUs").map(|nanos| format!("CPU:\t\t{}", nanos / 1e9));
        let memory = amount("MemoryBytes").map(|bytes| format!("Memory:\t{}", size::format_binary(bytes)));
        let pids = amount("Pids").map(|count| format!("PIDs:\t\t{count}"));
        let amounts: Vec<String> = [cpus, memory, pids].into_iter().flatten().map(|line| format!(" {line}")).collect();
        write_list(out, &format!(" {section}:\n"), &amounts);
    }
}

fn write_ports(out: &mut String, ports: &Value) {
    let port = |port: &Value| {
        let protocol = text(&port["Protocol"]);
        let mode = text(&port["PublishMode"]);
        let published = &port["PublishedPort"];
        let target = &port["TargetPort"];
        format!("PublishedPort = {published}\n  Protocol = {protocol}\n  TargetPort = {target}\n  PublishMode = {mode}")
    };
    write_list(out, "Ports:\n", &array_items(ports).map(port).collect::<Vec<_>>());
}

fn write_health_check(out: &mut String, check: &Value) {
    if check.is_null() {
        return;
    }
    let span = |field: &str| duration::text(check[field].as_i64().unwrap_or(0));
    let _ = writeln!(out, "Healthcheck:\n  Interval = {}", span("Interval"));
    let _ = writeln!(out, "  Retries = {}", check["Retries"].as_u64().unwrap_or(0));
    let _ = writeln!(out, "  StartPeriod =\t{}\n  Timeout =\t{}", span("StartPeriod"), span("Timeout"));
    let tests: Vec<String> = array_items(&check["Test"]).map(|word| format!("\t Test = {}", text(word))).collect();
    write_list(out, "  Tests:\n", &tests);
}

#[cfg(test)]
mod tests {
    use super::*;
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
        assert_eq!(format_service(&service, &["mynet".to_owned()]), expect);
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
        let shown = format_service(&json!({"Spec": {"TaskTemplate": task}}), &[]);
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
