//! The read-only compose subcommands: images, top, port, events, stats, volumes and version. Also holds cp, commit and
//! export, which look up a service's container and then run the ordinary container command.

use super::observed_containers::ProjectContainer;
use super::{ProjectContext, labels};
use crate::client::{build_query_string, encode_path_segment};
use crate::cmd::container::{copy, stats_and_update};
use crate::cmd::system::parse_time_argument;
use crate::cmd::{self, container};
use crate::flags::compose::{
    CommitFlags, CpFlags, EventsFlags, ExportFlags, ImagesFlags, PortFlags, StatsFlags, VersionFlags, VolumesFlags,
};
use crate::flags::{container as container_flags, container_files, container_stats_and_update as tune_flags};
use crate::format::{PrintableList, render_table};
use crate::table_cell::format_cell;
use crate::{CommandResult, humanize, list_format_templates, stream};
use anyhow::anyhow;
use chrono::{DateTime, Local, SecondsFormat, Utc};
use serde_json::{Map, Value, json};
use skep_api_types::container::TopResponse;
use skep_api_types::volume::VolumeList;
use skep_units::size;
use std::collections::BTreeSet;

/// The reported compose version. It starts with the docker compose version that skep matches, because scripts check it.
const VERSION: &str = concat!("5.6.1+skep-", env!("CARGO_PKG_VERSION"));

pub(super) async fn list_images(context: &ProjectContext<'_>, flags: &ImagesFlags) -> CommandResult {
    let containers = context.selected_containers(&flags.services).await?;
    let mut rows = Vec::new();
    let mut ids = BTreeSet::new();
    for one in &containers {
        let image = context.client.get(&format!("/images/{}/json", encode_path_segment(&one.image_id))).await?;
        ids.insert(humanize::short_id(&one.image_id));
        rows.push(image_row(&one.name, &image));
    }
    if flags.quiet {
        for id in ids {
            println!("{id}");
        }
        return Ok(());
    }
    if flags.format == "json" {
        println!("{}", Value::from(rows));
        return Ok(());
    }
    for row in &mut rows {
        row["ID"] = humanize::short_id(&format_cell(&row["ID"])).into();
        row["Size"] = size::format_decimal(row["Size"].as_f64().unwrap_or(0.0)).into();
        row["Created"] = humanize::format_time_ago(&format_cell(&row["Created"]), Utc::now()).into();
    }
    let columns = [
        ("ContainerName", "CONTAINER"),
        ("Repository", "REPOSITORY"),
        ("Tag", "TAG"),
        ("Platform", "PLATFORM"),
        ("ID", "IMAGE ID"),
        ("Size", "SIZE"),
        ("Created", "CREATED"),
    ];
    PrintableList { columns: &columns, rows, id: "ID", formats: list_format_templates::NONE }
        .print(&flags.format, false)
}

/// Builds the unformatted `compose images` row for a container's image.
fn image_row(container: &str, image: &Value) -> Value {
    let named = image["RepoTags"].as_array().into_iter().flatten().map(format_cell).next().unwrap_or_default();
    let (repository, tag) = named.rsplit_once(':').unwrap_or(("<none>", "<none>"));
    let parts = ["Os", "Architecture", "Variant"].map(|field| format_cell(&image[field]));
    let platform: Vec<&str> = parts.iter().map(String::as_str).filter(|part| !part.is_empty()).collect();
    json!({
        "ContainerName": container, "Repository": repository, "Tag": tag, "ID": image["Id"], "Size": image["Size"],
        "Platform": platform.join("/"), "Created": image["Created"], "LastTagTime": image["Metadata"]["LastTagTime"],
    })
}

/// `compose top`: prints the processes of all containers in one table. The table has every column that any of the
/// containers reports.
pub(super) async fn list_processes(context: &ProjectContext<'_>, named: &[String]) -> CommandResult {
    let containers = context.selected_containers(named).await?;
    let mut responses = Vec::new();
    for one in containers.into_iter().filter(ProjectContainer::is_running) {
        let response = context.client.get_decoded(&format!("/containers/{}/top", one.id)).await?;
        responses.push((one, response));
    }
    let (titles, rows) = build_process_table(&responses);
    if !rows.is_empty() {
        print!("{}", render_table(&titles, &rows));
    }
    Ok(())
}

fn build_process_table(responses: &[(ProjectContainer, TopResponse)]) -> (Vec<String>, Vec<Vec<String>>) {
    let mut titles = vec!["SERVICE".to_owned(), "#".to_owned()];
    for (_, response) in responses {
        for title in &response.titles {
            if !titles.contains(title) {
                titles.push(title.clone());
            }
        }
    }
    let mut rows = Vec::new();
    for (one, response) in responses {
        let own = &response.titles;
        for process in &response.processes {
            let cell = |title: &String| {
                let place = own.iter().position(|known| known == title);
                place.and_then(|place| process.get(place)).cloned().unwrap_or_else(|| "-".to_owned())
            };
            let first = [one.service.clone(), one.number.to_string()];
            rows.push(first.into_iter().chain(titles.iter().skip(2).map(cell)).collect());
        }
    }
    (titles, rows)
}

pub(super) async fn print_published_port(context: &ProjectContext<'_>, flags: &PortFlags) -> CommandResult {
    if !matches!(flags.protocol.as_str(), "tcp" | "udp" | "sctp") {
        return Err(anyhow!("--protocol \"{}\" is not known: tcp or udp", flags.protocol).into());
    }
    let one = context.find_service_container(&flags.service, flags.index).await?;
    let port = Some(format!("{}/{}", flags.private_port, flags.protocol));
    container::print_port_mappings(context.client, &container_flags::PortFlags { container: one.name, port }).await
}

pub(super) async fn stream_events(context: &ProjectContext<'_>, flags: EventsFlags) -> CommandResult {
    let filters = json!({"type": ["container"], "label": [format!("{}={}", labels::PROJECT, context.project_name())]});
    let now = Utc::now();
    let options = build_query_string(&[
        ("since", &parse_time_argument(&flags.since, now)?),
        ("until", &parse_time_argument(&flags.until, now)?),
        ("filters", &filters.to_string()),
    ]);
    let response = stream::get_streaming_response(context.client, &format!("/events{options}")).await?;
    stream::for_each_json_line(response, |event| {
        let shown = to_compose_event(&event);
        if !flags.services.is_empty() && !flags.services.iter().any(|service| shown["service"] == service.as_str()) {
            return Ok(());
        }
        if flags.json {
            println!("{shown}")
        } else {
            println!("{}", format_event(&shown))
        }
        Ok(())
    })
    .await
}

/// Converts an event to docker compose's format: adds the service and drops the compose labels.
fn to_compose_event(event: &Value) -> Value {
    let all = event["Actor"]["Attributes"].as_object().into_iter().flatten();
    let own: Map<String, Value> = all
        .filter(|(name, _)| !name.starts_with("com.docker.compose."))
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect();
    let at = DateTime::from_timestamp_nanos(event["timeNano"].as_i64().unwrap_or(0)).with_timezone(&Local);
    json!({
        "time": at.to_rfc3339_opts(SecondsFormat::Nanos, true), "type": event["Type"], "action": event["Action"],
        "id": event["Actor"]["ID"], "service": event["Actor"]["Attributes"][labels::SERVICE], "attributes": own,
    })
}

fn format_event(shown: &Value) -> String {
    let attributes = shown["attributes"].as_object().into_iter().flatten();
    let attributes: Vec<String> = attributes.map(|(name, value)| format!("{name}={}", format_cell(value))).collect();
    let word = |field: &str| format_cell(&shown[field]);
    let time = DateTime::parse_from_rfc3339(&word("time")).map(|at| at.format("%Y-%m-%d %H:%M:%S%.6f").to_string());
    let time = time.unwrap_or_default();
    format!("{time} {} {} {} ({})", word("type"), word("action"), word("id"), attributes.join(", "))
}

pub(super) async fn show_stats(context: &ProjectContext<'_>, flags: StatsFlags) -> CommandResult {
    let containers = context.selected_containers(&flags.services).await?;
    let shown = containers.into_iter().filter(|one| flags.all || one.is_running());
    let running: Vec<String> = shown.map(|one| one.name).collect();
    if running.is_empty() {
        return Err(anyhow!("no running containers for project \"{}\"", context.project_name()).into());
    }
    let flags = tune_flags::StatsFlags {
        all: false,
        format: flags.format,
        no_stream: flags.no_stream,
        no_trunc: flags.no_trunc,
        containers: running,
    };
    stats_and_update::show_stats(context.client, &flags).await
}

pub(super) async fn commit_container(context: &ProjectContext<'_>, flags: CommitFlags) -> CommandResult {
    let flags = container_files::CommitFlags {
        author: flags.author,
        change: flags.change,
        message: flags.message,
        pause: flags.pause,
        container: context.find_service_container(&flags.service, flags.index).await?.id,
        reference: flags.reference,
    };
    cmd::container::filesystem_commands::commit_container(context.client, &flags).await
}

pub(super) async fn export_container(context: &ProjectContext<'_>, flags: ExportFlags) -> CommandResult {
    let container = context.find_service_container(&flags.service, flags.index).await?.id;
    cmd::container::filesystem_commands::export_filesystem(
        context.client,
        &container_files::ExportFlags { output: flags.output, container },
    )
    .await
}

/// `compose volumes`: lists the project's volumes, or only those mounted by the given services.
pub(super) async fn list_volumes(context: &ProjectContext<'_>, flags: &VolumesFlags) -> CommandResult {
    let filters = json!({"label": [format!("{}={}", labels::PROJECT, context.project_name())]}).to_string();
    let mut list: VolumeList =
        context.client.get_decoded(&format!("/volumes{}", build_query_string(&[("filters", &filters)]))).await?;
    let mounted: Option<BTreeSet<String>> = match flags.services.as_slice() {
        [] => None,
        named => Some(
            context
                .selected_containers(named)
                .await?
                .into_iter()
                .flat_map(|one| one.volumes)
                .map(|(name, _)| name)
                .collect(),
        ),
    };
    list.volumes.retain(|volume| mounted.as_ref().is_none_or(|names| names.contains(&volume.name)));
    cmd::volume::show_volumes(list.volumes, &flags.format, flags.quiet)
}

pub(super) fn print_version(flags: &VersionFlags) -> CommandResult {
    let number = VERSION;
    match flags.format.as_str() {
        _ if flags.short => println!("{number}"),
        "json" => println!("{}", json!({"version": format!("v{number}")})),
        "" | "pretty" => println!("Docker Compose version v{number}"),
        other => return Err(anyhow!("unsupported format \"{other}\": pretty or json").into()),
    }
    Ok(())
}

/// `compose cp`: copies from one container of a service, or to all of them.
pub(super) async fn copy_files(context: &ProjectContext<'_>, flags: CpFlags) -> CommandResult {
    let service = |place: &str| match place.split_once(':') {
        Some((service, path)) if !service.contains('/') && !service.starts_with('.') => {
            Some((service.to_owned(), path.to_owned()))
        }
        _ => None,
    };
    let source = match service(&flags.source) {
        Some((key, path)) => format!("{}:{path}", context.find_service_container(&key, flags.index).await?.id),
        None => flags.source.clone(),
    };
    let destinations = match service(&flags.destination) {
        None => vec![flags.destination.clone()],
        Some((key, path)) if flags.index > 0 => {
            vec![format!("{}:{path}", context.find_service_container(&key, flags.index).await?.id)]
        }
        Some((key, path)) => {
            context.find_service_container(&key, 0).await?;
            let all = context.list_containers().await?.into_iter();
            let ours = all.filter(|one| one.service == key && (flags.all || !one.one_off));
            ours.map(|one| format!("{}:{path}", one.id)).collect()
        }
    };
    for destination in destinations {
        let flags = container_files::CpFlags {
            archive: flags.archive,
            follow_link: flags.follow_link,
            quiet: true,
            source: source.clone(),
            destination,
        };
        copy::copy_files(context.client, &flags).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::decode_test_json;

    #[test]
    fn events_are_of_services_and_without_the_projects_labels() {
        let event = json!({"Type": "container", "Action": "start", "timeNano": 1_000_000_000_i64, "Actor": {"ID": "77",
            "Attributes": {"image": "busybox", labels::SERVICE: "web", labels::PROJECT: "shop"}}});
        let shown = to_compose_event(&event);
        assert_eq!(
            (&shown["service"], &shown["id"], &shown["type"]),
            (&json!("web"), &json!("77"), &json!("container"))
        );
        assert_eq!(shown["attributes"], json!({"image": "busybox"}));
        let line = format_event(&shown);
        assert!(line.ends_with(":01.000000 container start 77 (image=busybox)"), "{line}");
    }

    #[test]
    fn processes_of_all_containers_share_a_table() {
        let one =
            |service: &str| ProjectContainer { service: service.into(), number: 1, ..ProjectContainer::default() };
        let responses = [
            (one("a"), decode_test_json(json!({"Titles": ["UID", "CMD"], "Processes": [["root", "sleep"]]}))),
            (one("b"), decode_test_json(json!({"Titles": ["UID", "PID"], "Processes": [["app", "7"]]}))),
        ];
        let (titles, rows) = build_process_table(&responses);
        assert_eq!(titles, ["SERVICE", "#", "UID", "CMD", "PID"]);
        assert_eq!(rows, [["a", "1", "root", "sleep", "-"], ["b", "1", "app", "-", "7"]]);
    }
}
