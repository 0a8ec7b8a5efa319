//! The `system` subcommands.

mod disk_usage;

use super::ask_confirmation;
use crate::client::{build_query_string, encode_filters};
use crate::docker_link::client_version;
use crate::flags::PruneFlags;
use crate::flags::system::{EventsFlags, SystemCommand, SystemPruneFlags};
use crate::format::report_template_error;
use crate::response::decode;
use crate::template::FormatTemplate;
use crate::{Client, CommandResult, stream};
use anyhow::anyhow;
use chrono::{DateTime, Local, NaiveDateTime, SecondsFormat, Utc};
use serde_json::{Value, json};
use skep_api_types::image::ImageDeleteEntry;
use skep_api_types::node::Node;
use skep_api_types::system::{Event, Info, PruneReport, SwarmInfo, VersionInfo};
use skep_model::image::host_architecture;
use skep_units::size;

pub(crate) async fn dispatch(client: &Client, verb: SystemCommand) -> CommandResult {
    match verb {
        SystemCommand::DialStdio => client.dial_stdio().await,
        SystemCommand::Df(flags) => disk_usage::show_disk_usage(client, &flags).await,
        SystemCommand::Doctor(flags) => crate::doctor::run_doctor(client, &flags).await,
        SystemCommand::Events(flags) => stream_events(client, &flags).await,
        SystemCommand::Info(flags) => show_info(client, &flags.format).await,
        SystemCommand::Prune(flags) => prune(client, &flags).await,
    }
}

/// Prints an object according to `--format`. `kind` is its Go type name for templates.
fn print_with_format_template(kind: &str, value: &Value, format: &str) -> CommandResult {
    match format {
        "json" => println!("{value}"),
        template => {
            let template = FormatTemplate::parse(template).map_err(report_template_error)?;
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

pub(crate) async fn show_version(client: &Client, format: &str) -> CommandResult {
    let own = json!({
        "Version": client_version(), "ApiVersion": "1.50", "DefaultAPIVersion": "1.50",
        "GitCommit": concat!("skep-", env!("CARGO_PKG_VERSION")),
        "Os": std::env::consts::OS, "Arch": host_architecture(), "Context": "default",
    });
    let server = client.get("/version").await;
    if !format.is_empty() {
        return print_with_format_template("system.versionInfo", &json!({"Client": own, "Server": server?}), format);
    }
    println!("Client: skep\n Version:           {}\n API version:       1.50", client_version());
    println!(
        " OS/Arch:           {}/{}\n Host:              {}",
        std::env::consts::OS,
        host_architecture(),
        client.host()
    );
    let server: VersionInfo = decode(&server?)?;
    println!("\nServer: {}", server.platform.name);
    println!(" Engine:\n  Version:          {}", server.version);
    println!("  API version:      {} (minimum version {})", server.api_version, server.min_api_version);
    println!("  OS/Arch:          {}/{}", server.os, server.arch);
    println!("  Kernel:           {}", server.kernel_version);
    Ok(())
}

pub(crate) async fn show_info(client: &Client, format: &str) -> CommandResult {
    let info = client.get("/info").await?;
    if !format.is_empty() {
        return print_with_format_template("system.dockerInfo", &add_client_info(info), format);
    }
    print_info(&decode(&info)?);
    Ok(())
}

fn print_info(info: &Info) {
    println!("Server:");
    println!(" Containers: {}", info.containers);
    println!("  Running: {}", info.containers_running);
    println!("  Paused: {}", info.containers_paused);
    println!("  Stopped: {}", info.containers_stopped);
    println!(" Images: {}", info.images);
    println!(" Server Version: {}", info.server_version);
    println!(" Storage Driver: {}", info.driver);
    for (name, value) in &info.driver_status {
        println!("  {name}: {value}");
    }
    println!(" Logging Driver: {}", info.logging_driver);
    println!(" Cgroup Driver: {}", info.cgroup_driver);
    println!(" Cgroup Version: {}", info.cgroup_version);
    println!(" Plugins:");
    println!("  Volume: {}", info.plugins.volume.join(" "));
    println!("  Network: {}", info.plugins.network.join(" "));
    println!("  Log: {}", info.plugins.log.join(" "));
    print_swarm_section(&info.swarm);
    println!(" Kernel Version: {}", info.kernel_version);
    println!(" Operating System: {}", info.operating_system);
    println!(" OSType: {}", info.os_type);
    println!(" Architecture: {}", info.architecture);
    println!(" CPUs: {}", info.ncpu);
    println!(" Total Memory: {}", size::format_binary(info.mem_total as f64));
    println!(" Name: {}", info.name);
    println!(" ID: {}", info.id);
    println!(" Root Dir: {}", info.docker_root_dir);
    for (name, value) in [("HTTP", &info.http_proxy), ("HTTPS", &info.https_proxy), ("No", &info.no_proxy)] {
        if !value.is_empty() {
            println!(" {name} Proxy: {value}");
        }
    }
    println!(" Debug Mode: {}", info.debug);
    println!(" Live Restore Enabled: {}", info.live_restore_enabled);
    for (name, list) in
        [("Labels", &info.labels), ("Insecure Registries", &info.registry_config.insecure_registry_cidrs)]
    {
        println!(" {name}:");
        for entry in list {
            println!("  {entry}");
        }
    }
    for warning in info.warnings.iter().flatten() {
        eprintln!("{warning}");
    }
}

/// Adds the `ClientInfo` field to an `/info` response, for format templates.
fn add_client_info(mut info: Value) -> Value {
    info["ClientInfo"] = json!({
        "Debug": false, "Context": "default", "Version": client_version(), "Os": std::env::consts::OS,
        "Arch": host_architecture(), "Plugins": [], "Warnings": null,
    });
    info
}

fn print_swarm_section(swarm: &SwarmInfo) {
    println!(" Swarm: {}", swarm.local_node_state);
    if !swarm.error.is_empty() {
        println!("  Error: {}", swarm.error);
    }
    if swarm.local_node_state != "active" {
        return;
    }
    println!("  NodeID: {}\n  Is Manager: {}", swarm.node_id, swarm.control_available);
    if swarm.control_available {
        let cluster = swarm.cluster.clone().unwrap_or_default();
        println!("  ClusterID: {}\n  Managers: {}\n  Nodes: {}", cluster.id, swarm.managers, swarm.nodes);
        println!("  Data Path Port: {}", cluster.data_path_port);
        if let Some(level) = &swarm.feature_level {
            println!("  Feature Level: {level}");
        }
    }
    println!("  Node Address: {}\n  Manager Addresses:", swarm.node_addr);
    for manager in swarm.remote_managers.iter().flatten() {
        println!("   {}", manager.addr);
    }
}

/// Converts a time argument to the API's Unix timestamp format. Accepts a duration before `now`, Unix seconds, or a
/// date with an optional time and zone.
///
/// # Errors
/// The argument is neither a duration nor a time.
pub(crate) fn parse_time_argument(given: &str, now: DateTime<Utc>) -> anyhow::Result<String> {
    if given.is_empty() || given.parse::<f64>().is_ok() {
        return Ok(given.to_owned());
    }
    if let Some(span) = skep_units::duration::parse_ns_with_days(given) {
        let at = now - chrono::Duration::nanoseconds(span);
        return Ok(format!("{}.{:09}", at.timestamp(), at.timestamp_subsec_nanos()));
    }
    let at = parse_date_and_time(&given.replacen(' ', "T", 1))
        .ok_or_else(|| anyhow!("invalid time \"{given}\": use a span such as 10m, RFC 3339 or unix seconds"))?;
    Ok(format!("{}.{:09}", at.timestamp(), at.timestamp_subsec_nanos()))
}

/// Parses RFC 3339, in which the zone and trailing parts of the time may be missing. The default zone is the local one.
fn parse_date_and_time(given: &str) -> Option<DateTime<Utc>> {
    const DATE_CHARS: usize = "2006-01-02".len();
    const MIDNIGHT: &str = "T00:00:00";
    let (date, rest) = given.split_at_checked(DATE_CHARS)?;
    let (time, zone) = rest.split_at(rest.find(['Z', 'z', '+', '-']).unwrap_or(rest.len()));
    let complete = format!("{date}{time}{}{zone}", MIDNIGHT.get(time.len()..).unwrap_or_default());
    if zone.is_empty() {
        return Some(complete.parse::<NaiveDateTime>().ok()?.and_local_timezone(Local).earliest()?.to_utc());
    }
    Some(DateTime::parse_from_rfc3339(&complete).ok()?.to_utc())
}

pub(crate) async fn stream_events(client: &Client, flags: &EventsFlags) -> CommandResult {
    let now = Utc::now();
    let options = build_query_string(&[
        ("since", &parse_time_argument(&flags.since, now)?),
        ("until", &parse_time_argument(&flags.until, now)?),
        ("filters", &encode_filters(&flags.filter)?),
    ]);
    let format = match flags.format.as_str() {
        "" | "json" => None,
        template => {
            let format = FormatTemplate::parse(template).map_err(report_template_error)?;
            // Render an empty event, so that unknown fields fail now rather than at the first event. Ignore function
            // errors, which the empty event itself may cause.
            match format.render("events.Message", &json!({})) {
                Err(error) if !error.to_string().contains("error calling") => return Err(report_template_error(error)),
                _ => {}
            }
            Some(format)
        }
    };
    let as_json = flags.format == "json";
    let response = stream::get_streaming_response(client, &format!("/events{options}")).await?;
    stream::for_each_json_line(response, |event| {
        match &format {
            Some(format) => println!("{}", format.render("events.Message", &event)?),
            None if as_json => println!("{event}"),
            None => println!("{}", format_event(&decode(&event)?)),
        }
        Ok(())
    })
    .await
}

fn format_event(event: &Event) -> String {
    let at = DateTime::from_timestamp_nanos(event.time_nano).with_timezone(&Local);
    let at = at.to_rfc3339_opts(SecondsFormat::Nanos, true);
    let attributes: Vec<String> = event.actor.attributes.iter().map(|(key, value)| format!("{key}={value}")).collect();
    let tail = if attributes.is_empty() { String::new() } else { format!(" ({})", attributes.join(", ")) };
    format!("{at} {} {} {}{tail}", event.kind, event.action, event.actor.id)
}

/// Prunes one kind of object, after asking for confirmation.
pub(crate) async fn confirm_and_prune(client: &Client, kind: &str, flags: &PruneFlags, warning: &str) -> CommandResult {
    if !ask_confirmation(flags.force, warning) {
        return Ok(());
    }
    let mut given = flags.filter.clone();
    match kind {
        "images" => given.push(format!("dangling={}", !flags.all)),
        "volumes" if flags.all => given.push("all=true".into()),
        _ => {}
    }
    let report: PruneReport = client
        .post_decoded(
            &format!("/{kind}/prune{}", build_query_string(&[("filters", &encode_filters(&given)?)])),
            Value::Null,
        )
        .await?;
    print_prune_report(&report);
    println!("Total reclaimed space: {}", size::format_decimal(report.space_reclaimed));
    Ok(())
}

fn print_prune_report(report: &PruneReport) {
    let images: Vec<String> = report.images_deleted.iter().map(format_removed_image).collect();
    for (title, lines) in [
        ("Deleted Containers:", &report.containers_deleted),
        ("Deleted Networks:", &report.networks_deleted),
        ("Deleted Volumes:", &report.volumes_deleted),
        ("Deleted Images:", &images),
        ("Deleted build cache objects:", &report.caches_deleted),
    ] {
        if !lines.is_empty() {
            println!("{title}\n{}\n", lines.join("\n"));
        }
    }
}

fn format_removed_image(removal: &ImageDeleteEntry) -> String {
    let untagged = removal.untagged.iter().map(|name| format!("untagged: {name}"));
    let deleted = removal.deleted.iter().map(|id| format!("deleted: {id}"));
    untagged.chain(deleted).collect::<Vec<_>>().join("\n")
}

async fn prune(client: &Client, flags: &SystemPruneFlags) -> CommandResult {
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
    if !ask_confirmation(flags.force, &warning) {
        return Ok(());
    }
    let given = build_query_string(&[("filters", &encode_filters(&flags.filter)?)]);
    let mut for_images = flags.filter.clone();
    for_images.push(format!("dangling={}", !flags.all));
    let for_images = build_query_string(&[("filters", &encode_filters(&for_images)?)]);
    let mut kinds = vec![("containers", given.clone()), ("networks", given.clone()), ("images", for_images)];
    if flags.volumes {
        kinds.insert(2, ("volumes", given));
    }
    // Build caches have no labels, so prune them only if there is no label filter.
    let ages: Vec<String> = flags.filter.iter().filter(|filter| filter.starts_with("until=")).cloned().collect();
    if ages.len() == flags.filter.len() {
        let all = if flags.all { "1" } else { "" };
        kinds.push(("build", build_query_string(&[("all", all), ("filters", &encode_filters(&ages)?)])));
    }
    let (reclaimed, is_whole) = match flags.all_nodes {
        true => prune_on_all_nodes(client, &kinds).await?,
        false => (send_prune_requests(client, "", &kinds).await?, true),
    };
    println!("Total reclaimed space: {}", size::format_decimal(reclaimed));
    if is_whole { Ok(()) } else { Err(crate::CommandError::Code(1)) }
}

/// Sends one prune request for each entry of `kinds`, which pairs an object kind with its query string. `place` is the
/// API path prefix that selects the node. Returns the bytes freed.
async fn send_prune_requests(client: &Client, place: &str, kinds: &[(&str, String)]) -> CommandResult<f64> {
    let mut reclaimed = 0.0;
    for (kind, options) in kinds {
        let report: PruneReport = client.post_decoded(&format!("{place}/{kind}/prune{options}"), Value::Null).await?;
        print_prune_report(&report);
        reclaimed += report.space_reclaimed;
    }
    Ok(reclaimed)
}

/// Prunes all nodes in turn, continuing after errors. Returns the bytes freed, and whether every node succeeded.
async fn prune_on_all_nodes(client: &Client, kinds: &[(&str, String)]) -> CommandResult<(f64, bool)> {
    let mut nodes: Vec<Node> = client.get_decoded("/nodes").await?;
    nodes.sort_by(|a, b| a.description.hostname.cmp(&b.description.hostname));
    let mut reclaimed = 0.0;
    let mut is_whole = true;
    for node in nodes {
        println!("Node {}:", node.description.hostname);
        match send_prune_requests(client, &format!("/skep/nodes/{}", node.id), kinds).await {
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

    #[test]
    fn trailing_parts_of_a_time_may_be_missing() {
        let parse = |text| parse_date_and_time(text).map(|at| at.timestamp());
        assert_eq!(parse("1970-01-02Z"), Some(86_400));
        assert_eq!(parse("1970-01-01T03-01:00"), Some(4 * 3600));
        for text in ["2020-06-01", "2020-06-01T00", "2020-06-01T00:00", "2020-06-01T00:00:00.0"] {
            let local = parse_date_and_time(text).unwrap().with_timezone(&Local).naive_local();
            assert_eq!(local.to_string(), "2020-06-01 00:00:00");
        }
        assert_eq!(parse("2020-13-01"), None);
    }
}
