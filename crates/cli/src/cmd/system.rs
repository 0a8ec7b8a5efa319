//! The `system` subcommands.

use super::confirm;
use crate::cell::text;
use crate::client::{encode_filters, query};
use crate::flags::PruneFlags;
use crate::flags::system::{Events, System, SystemPrune};
use crate::format::template_failure;
use crate::template::Format;
use crate::{Client, Outcome, parse, stream};
use anyhow::anyhow;
use chrono::{DateTime, Local, SecondsFormat, Utc};
use serde_json::{Value, json};
use skep_model::image::host_architecture;
use skep_units::size;

pub(crate) async fn dispatch(client: &Client, verb: System) -> Outcome {
    match verb {
        System::DialStdio => client.dial_stdio().await,
        System::Df(flags) => super::disk::usage(client, &flags).await,
        System::Doctor(flags) => crate::doctor::run(client, &flags).await,
        System::Events(flags) => events(client, &flags).await,
        System::Info(flags) => info(client, &flags.format).await,
        System::Prune(flags) => prune(client, &flags).await,
    }
}

/// Prints an object according to `--format`. `kind` is its Go type name for templates.
fn print_formatted(kind: &str, value: &Value, format: &str) -> Outcome {
    match format {
        "json" => println!("{value}"),
        template => {
            let template = Format::parse(template).map_err(template_failure)?;
            match template.render(kind, value) {
                Ok(text) => println!("{text}"),
                Err(error) => {
                    println!();
                    return Err(error.into());
                }
            }
        }
    }
    Ok(())
}

pub(crate) async fn version(client: &Client, format: &str) -> Outcome {
    let own = json!({
        "Version": env!("CARGO_PKG_VERSION"), "ApiVersion": "1.50", "DefaultAPIVersion": "1.50",
        "Os": std::env::consts::OS, "Arch": host_architecture(), "Context": "default",
    });
    let server = client.get("/version").await;
    if !format.is_empty() {
        return print_formatted("system.versionInfo", &json!({"Client": own, "Server": server?}), format);
    }
    println!("Client: skep\n Version:           {}\n API version:       1.50", env!("CARGO_PKG_VERSION"));
    println!(
        " OS/Arch:           {}/{}\n Host:              {}",
        std::env::consts::OS,
        host_architecture(),
        client.host()
    );
    let server = server?;
    println!("\nServer: {}", text(&server["Platform"]["Name"]));
    println!(" Engine:\n  Version:          {}", text(&server["Version"]));
    println!(
        "  API version:      {} (minimum version {})",
        text(&server["ApiVersion"]),
        text(&server["MinAPIVersion"])
    );
    println!("  OS/Arch:          {}/{}", text(&server["Os"]), text(&server["Arch"]));
    println!("  Kernel:           {}", text(&server["KernelVersion"]));
    Ok(())
}

pub(crate) async fn info(client: &Client, format: &str) -> Outcome {
    let info = client.get("/info").await?;
    if !format.is_empty() {
        return print_formatted("system.dockerInfo", &with_client_info(info), format);
    }
    let line = |indent: usize, name: &str, value: String| println!("{}{name}: {value}", " ".repeat(indent));
    println!("Server:");
    for (name, field) in [
        ("Containers", "Containers"),
        (" Running", "ContainersRunning"),
        (" Paused", "ContainersPaused"),
        (" Stopped", "ContainersStopped"),
        ("Images", "Images"),
        ("Server Version", "ServerVersion"),
        ("Storage Driver", "Driver"),
    ] {
        line(1, name, text(&info[field]));
    }
    for pair in info["DriverStatus"].as_array().into_iter().flatten() {
        line(2, &text(&pair[0]), text(&pair[1]));
    }
    for (name, field) in
        [("Logging Driver", "LoggingDriver"), ("Cgroup Driver", "CgroupDriver"), ("Cgroup Version", "CgroupVersion")]
    {
        line(1, name, text(&info[field]));
    }
    println!(" Plugins:");
    for kind in ["Volume", "Network", "Log"] {
        let names: Vec<String> = info["Plugins"][kind].as_array().into_iter().flatten().map(text).collect();
        line(2, kind, names.join(" "));
    }
    print_swarm_section(&info["Swarm"]);
    for (name, field) in [
        ("Kernel Version", "KernelVersion"),
        ("Operating System", "OperatingSystem"),
        ("OSType", "OSType"),
        ("Architecture", "Architecture"),
        ("CPUs", "NCPU"),
    ] {
        line(1, name, text(&info[field]));
    }
    line(1, "Total Memory", size::format_binary(info["MemTotal"].as_f64().unwrap_or(0.0)));
    for (name, field) in [
        ("Name", "Name"),
        ("ID", "ID"),
        ("Root Dir", "DockerRootDir"),
        ("Debug Mode", "Debug"),
        ("Live Restore Enabled", "LiveRestoreEnabled"),
    ] {
        line(1, name, text(&info[field]));
    }
    for (name, list) in
        [("Labels", &info["Labels"]), ("Insecure Registries", &info["RegistryConfig"]["InsecureRegistryCIDRs"])]
    {
        println!(" {name}:");
        for entry in list.as_array().into_iter().flatten() {
            println!("  {}", text(entry));
        }
    }
    for warning in info["Warnings"].as_array().into_iter().flatten() {
        eprintln!("{}", text(warning));
    }
    Ok(())
}

/// Adds the `ClientInfo` field to an `/info` response, for format templates.
fn with_client_info(mut info: Value) -> Value {
    info["ClientInfo"] = json!({
        "Debug": false, "Context": "default", "Version": env!("CARGO_PKG_VERSION"), "Os": std::env::consts::OS,
        "Arch": host_architecture(), "Plugins": [], "Warnings": null,
    });
    info
}

fn print_swarm_section(swarm: &Value) {
    println!(" Swarm: {}", text(&swarm["LocalNodeState"]));
    if swarm["LocalNodeState"] != "active" {
        return;
    }
    println!("  NodeID: {}\n  Is Manager: {}", text(&swarm["NodeID"]), swarm["ControlAvailable"]);
    if swarm["ControlAvailable"] == true {
        println!(
            "  ClusterID: {}\n  Managers: {}\n  Nodes: {}",
            text(&swarm["Cluster"]["ID"]),
            swarm["Managers"],
            swarm["Nodes"]
        );
        println!("  Data Path Port: {}", swarm["Cluster"]["DataPathPort"]);
        if let Some(level) = swarm["FeatureLevel"].as_str() {
            println!("  Feature Level: {level}");
        }
    }
    println!("  Node Address: {}\n  Manager Addresses:", text(&swarm["NodeAddr"]));
    for manager in swarm["RemoteManagers"].as_array().into_iter().flatten() {
        println!("   {}", text(&manager["Addr"]));
    }
}

/// Converts a time argument to the API's Unix timestamp format. Accepts a duration before `now`, RFC 3339 or Unix
/// seconds.
///
/// # Errors
/// The argument is neither a duration nor a time.
pub(crate) fn parse_time_argument(given: &str, now: DateTime<Utc>) -> anyhow::Result<String> {
    if given.is_empty() || given.parse::<f64>().is_ok() {
        return Ok(given.to_owned());
    }
    if let Ok(span) = parse::duration_ns(given) {
        let at = now - chrono::Duration::nanoseconds(span);
        return Ok(format!("{}.{:09}", at.timestamp(), at.timestamp_subsec_nanos()));
    }
    let at = DateTime::parse_from_rfc3339(given)
        .map_err(|_| anyhow!("invalid time \"{given}\": use a span such as 10m, RFC 3339 or unix seconds"))?;
    Ok(format!("{}.{:09}", at.timestamp(), at.timestamp_subsec_nanos()))
}

pub(crate) async fn events(client: &Client, flags: &Events) -> Outcome {
    let now = Utc::now();
    let options = query(&[
        ("since", &parse_time_argument(&flags.since, now)?),
        ("until", &parse_time_argument(&flags.until, now)?),
        ("filters", &encode_filters(&flags.filter)?),
    ]);
    let format = match flags.format.as_str() {
        "" | "json" => None,
        template => {
            let format = Format::parse(template).map_err(template_failure)?;
            // Render an empty event, so that unknown fields fail now rather than at the first event. Ignore function
            // errors, which the empty event itself may cause.
            match format.render("events.Message", &json!({})) {
                Err(error) if !error.to_string().contains("error calling") => return Err(template_failure(error)),
                _ => {}
            }
            Some(format)
        }
    };
    let as_json = flags.format == "json";
    let answer = stream::get_stream(client, &format!("/events{options}")).await?;
    stream::for_each_json_line(answer, |event| {
        match &format {
            Some(format) => println!("{}", format.render("events.Message", &event)?),
            None if as_json => println!("{event}"),
            None => println!("{}", format_event(&event)),
        }
        Ok(())
    })
    .await
}

fn format_event(event: &Value) -> String {
    let at = DateTime::from_timestamp_nanos(event["timeNano"].as_i64().unwrap_or(0)).with_timezone(&Local);
    let at = at.to_rfc3339_opts(SecondsFormat::Nanos, true);
    let attributes: Vec<String> = event["Actor"]["Attributes"]
        .as_object()
        .into_iter()
        .flatten()
        .map(|(k, v)| format!("{k}={}", text(v)))
        .collect();
    let tail = if attributes.is_empty() { String::new() } else { format!(" ({})", attributes.join(", ")) };
    format!("{at} {} {} {}{tail}", text(&event["Type"]), text(&event["Action"]), text(&event["Actor"]["ID"]))
}

/// Prunes one kind of object, after asking for confirmation.
pub(crate) async fn prune_kind(client: &Client, kind: &str, flags: &PruneFlags, warning: &str) -> Outcome {
    if !confirm(flags.force, warning) {
        return Ok(());
    }
    let mut given = flags.filter.clone();
    match kind {
        "images" => given.push(format!("dangling={}", !flags.all)),
        "volumes" if flags.all => given.push("all=true".into()),
        _ => {}
    }
    let answer =
        client.post(&format!("/{kind}/prune{}", query(&[("filters", &encode_filters(&given)?)])), Value::Null).await?;
    print_prune_report(&answer);
    println!("Total reclaimed space: {}", size::format_decimal(answer["SpaceReclaimed"].as_f64().unwrap_or(0.0)));
    Ok(())
}

fn print_prune_report(answer: &Value) {
    for (field, title) in [
        ("ContainersDeleted", "Deleted Containers:"),
        ("NetworksDeleted", "Deleted Networks:"),
        ("VolumesDeleted", "Deleted Volumes:"),
        ("ImagesDeleted", "Deleted Images:"),
        ("CachesDeleted", "Deleted build cache objects:"),
    ] {
        let lines: Vec<String> = answer[field]
            .as_array()
            .into_iter()
            .flatten()
            .map(|entry| match entry.as_str() {
                Some(text) => text.to_owned(),
                None => ["Untagged", "Deleted"]
                    .iter()
                    .filter_map(|kind| entry[*kind].as_str().map(|what| format!("{}: {what}", kind.to_lowercase())))
                    .collect::<Vec<_>>()
                    .join("\n"),
            })
            .collect();
        if !lines.is_empty() {
            println!("{title}\n{}\n", lines.join("\n"));
        }
    }
}

async fn prune(client: &Client, flags: &SystemPrune) -> Outcome {
    if flags.volumes && flags.filter.iter().any(|filter| filter.starts_with("until=")) {
        return Err(anyhow!("The \"until\" filter is not supported with \"--volumes\"").into());
    }
    let images =
        if flags.all { "all images without at least one container associated to them" } else { "all dangling images" };
    let volumes = if flags.volumes { "\n  - all anonymous volumes not used by at least one container" } else { "" };
    let place = if flags.all_nodes { " on every node" } else { "" };
    let warning = format!(
        "This will remove{place}:\n  - all stopped containers\n  - all networks not used by at least one container{volumes}\n  - {images}\n  - unused build cache\n"
    );
    if !confirm(flags.force, &warning) {
        return Ok(());
    }
    let given = query(&[("filters", &encode_filters(&flags.filter)?)]);
    let mut for_images = flags.filter.clone();
    for_images.push(format!("dangling={}", !flags.all));
    let for_images = query(&[("filters", &encode_filters(&for_images)?)]);
    let mut kinds = vec![("containers", given.clone()), ("networks", given.clone()), ("images", for_images)];
    if flags.volumes {
        kinds.insert(2, ("volumes", given));
    }
    // Build caches have no labels, so prune them only if there is no label filter.
    let ages: Vec<String> = flags.filter.iter().filter(|filter| filter.starts_with("until=")).cloned().collect();
    if ages.len() == flags.filter.len() {
        let all = if flags.all { "1" } else { "" };
        kinds.push(("build", query(&[("all", all), ("filters", &encode_filters(&ages)?)])));
    }
    let (reclaimed, is_whole) = match flags.all_nodes {
        true => prune_nodes(client, &kinds).await?,
        false => (prune_kinds(client, "", &kinds).await?, true),
    };
    println!("Total reclaimed space: {}", size::format_decimal(reclaimed));
    if is_whole { Ok(()) } else { Err(crate::Failure::Code(1)) }
}

/// Prunes each kind with its query options under the API path prefix `place`. Returns the bytes freed.
async fn prune_kinds(client: &Client, place: &str, kinds: &[(&str, String)]) -> Outcome<f64> {
    let mut reclaimed = 0.0;
    for (kind, options) in kinds {
        let answer = client.post(&format!("{place}/{kind}/prune{options}"), Value::Null).await?;
        print_prune_report(&answer);
        reclaimed += answer["SpaceReclaimed"].as_f64().unwrap_or(0.0);
    }
    Ok(reclaimed)
}

/// Prunes all nodes in turn, continuing after errors. Returns the bytes freed, and whether every node succeeded.
async fn prune_nodes(client: &Client, kinds: &[(&str, String)]) -> Outcome<(f64, bool)> {
    let mut nodes = client.get("/nodes").await?.as_array().cloned().unwrap_or_default();
    nodes.sort_by_key(|node| text(&node["Description"]["Hostname"]));
    let mut reclaimed = 0.0;
    let mut is_whole = true;
    for node in nodes {
        println!("Node {}:", text(&node["Description"]["Hostname"]));
        match prune_kinds(client, &format!("/skep/nodes/{}", text(&node["ID"])), kinds).await {
            Ok(bytes) => reclaimed += bytes,
            Err(failure) => {
                eprintln!("{failure}");
                is_whole = false;
            }
        }
    }
    Ok((reclaimed, is_whole))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spans_count_back_from_now() {
        let now = DateTime::from_timestamp(1_000_000, 0).unwrap();
        assert_eq!(parse_time_argument("10m", now).unwrap(), "999400.000000000");
        assert_eq!(parse_time_argument("1234.5", now).unwrap(), "1234.5");
        assert_eq!(parse_time_argument("1970-01-01T00:00:01Z", now).unwrap(), "1.000000000");
        assert!(parse_time_argument("yesterday", now).is_err());
    }
}
