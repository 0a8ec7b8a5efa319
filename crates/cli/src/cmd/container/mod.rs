//! Container subcommands that need no attached terminal.

mod cidfile;
pub(crate) mod copy;
mod copy_paths;
pub(crate) mod create_request;
pub(crate) mod filesystem_commands;
mod port_format;
pub(crate) mod run_and_attach;
pub(crate) mod stats_and_update;

use super::inspect::{CONTAINER, inspect_with_query_parameter};
use super::run_for_each_name;
use crate::client::{build_query_string, encode_filters, encode_path_segment};
use crate::flags::container::{
    ContainerCommand, KillFlags, LogsFlags, PortFlags, PsFlags, RenameFlags, RmFlags, StopFlags, TopFlags,
};
use crate::format::{PrintableList, effective_format, format_labels, render_table_with_min_width};
use crate::template::FormatTemplate;
use crate::{Client, CommandError, CommandResult, humanize, list_format_templates, stream};
use anyhow::anyhow;
use chrono::Utc;
use port_format::format_ports;
use serde_json::{Value, json};
use skep_api_types::container::{ContainerSummary, TopResponse, WaitResponse};
use skep_api_types::mount::MountPoint;
use skep_units::size;
use std::fmt::Write as _;

pub(crate) async fn dispatch(client: &Client, verb: ContainerCommand) -> CommandResult {
    match verb {
        ContainerCommand::Attach(flags) => run_and_attach::attach_to_container(client, &flags).await,
        ContainerCommand::Commit(flags) => filesystem_commands::commit_container(client, &flags).await,
        ContainerCommand::Cp(flags) => copy::copy_files(client, &flags).await,
        ContainerCommand::Diff(flags) => filesystem_commands::print_filesystem_changes(client, &flags).await,
        ContainerCommand::Export(flags) => filesystem_commands::export_filesystem(client, &flags).await,
        ContainerCommand::Stats(flags) => stats_and_update::show_stats(client, &flags).await,
        ContainerCommand::Update(flags) => stats_and_update::update_containers(client, &flags).await,
        ContainerCommand::Create(flags) => run_and_attach::create_and_print_id(client, *flags).await,
        ContainerCommand::Exec(flags) => run_and_attach::exec_in_container(client, flags).await,
        ContainerCommand::Inspect(flags) => {
            inspect_with_query_parameter(client, &flags.inspect, &CONTAINER, if flags.size { "size=1" } else { "" })
                .await
        }
        ContainerCommand::Kill(flags) => kill(client, &flags).await,
        ContainerCommand::Logs(flags) => show_logs(client, &flags).await,
        ContainerCommand::Ls(flags) => list(client, &flags).await,
        ContainerCommand::Pause(names) => post_action_to_containers(client, &names.names, "pause").await,
        ContainerCommand::Port(flags) => print_port_mappings(client, &flags).await,
        ContainerCommand::Prune(flags) => {
            super::system::confirm_and_prune(client, "containers", &flags, "This will remove all stopped containers.")
                .await
        }
        ContainerCommand::Rename(flags) => rename(client, &flags).await,
        ContainerCommand::Restart(flags) => stop_or_restart(client, &flags, "restart").await,
        ContainerCommand::Rm(flags) => remove(client, &flags).await,
        ContainerCommand::Run(flags) => run_and_attach::run_container(client, *flags).await,
        ContainerCommand::Start(flags) => run_and_attach::start_containers(client, &flags).await,
        ContainerCommand::Stop(flags) => stop_or_restart(client, &flags, "stop").await,
        ContainerCommand::Top(flags) => list_processes(client, &flags).await,
        ContainerCommand::Unpause(names) => post_action_to_containers(client, &names.names, "unpause").await,
        ContainerCommand::Wait(names) => wait(client, &names.names).await,
    }
}

const COLUMNS: [(&str, &str); 7] = [
    ("ID", "CONTAINER ID"),
    ("Image", "IMAGE"),
    ("Command", "COMMAND"),
    ("RunningFor", "CREATED"),
    ("Status", "STATUS"),
    ("Ports", "PORTS"),
    ("Names", "NAMES"),
];

pub(crate) async fn list(client: &Client, flags: &PsFlags) -> CommandResult {
    let formats =
        if flags.size { list_format_templates::CONTAINERS_WITH_SIZE } else { list_format_templates::CONTAINERS };
    let is_own = !matches!(flags.list.format.trim(), "" | "table" | "raw");
    let format = if flags.list.quiet && is_own {
        eprintln!("WARNING: Ignoring custom format, because both --format and --quiet are set.");
        String::new()
    } else {
        effective_format(&flags.list.format, &formats, flags.list.quiet)
    };
    // Only request sizes if they are shown, because the daemon must walk the files to compute them.
    let size = flags.size || template_uses_size(&format)?;
    let limit = if flags.latest { 1 } else { flags.last.max(0) };
    let path = build_query_string(&[
        ("all", if flags.all { "1" } else { "" }),
        ("limit", &if limit > 0 { limit.to_string() } else { String::new() }),
        ("size", if size { "1" } else { "" }),
        ("filters", &encode_filters(&flags.list.filter)?),
    ]);
    let containers: Vec<ContainerSummary> = client.get_decoded(&format!("/containers/json{path}")).await?;
    let rows = containers.iter().map(|container| container_row(container, flags.list.no_trunc)).collect();
    let mut columns = COLUMNS.to_vec();
    if flags.size {
        columns.push(("Size", "SIZE"));
    }
    PrintableList { columns: &columns, rows, id: "ID", formats }.print(&format, flags.list.quiet)
}

/// Whether a format template uses the `Size` field.
///
/// # Errors
/// The template is malformed.
fn template_uses_size(format: &str) -> anyhow::Result<bool> {
    match format {
        "" | "table" | "raw" | "json" => Ok(false),
        template => Ok(FormatTemplate::parse_for_list(template)?.uses_field("Size")),
    }
}

pub(crate) fn container_row(container: &ContainerSummary, no_trunc: bool) -> Value {
    let names: Vec<&str> = container.names.iter().map(|name| name.trim_start_matches('/')).collect();
    let command =
        if no_trunc { container.command.clone() } else { humanize::truncate_with_ellipsis(&container.command, 20) };
    let mount_name = |mount: &MountPoint| if mount.name.is_empty() { mount.source.clone() } else { mount.name.clone() };
    let mounts: Vec<String> = container.mounts.iter().map(mount_name).collect();
    let networks: Vec<&str> = container.network_settings.networks.keys().map(String::as_str).collect();
    let mut size = size::format_decimal(container.size_rw as f64);
    if container.size_root_fs > 0 {
        size = format!("{size} (virtual {})", size::format_decimal(container.size_root_fs as f64));
    }
    json!({
        "ID": if no_trunc { container.id.clone() } else { humanize::short_id(&container.id) },
        "Image": container.image,
        "Command": format!("\"{command}\""),
        "CreatedAt": humanize::unix_seconds_to_go_time(container.created),
        "RunningFor": humanize::format_unix_time_ago(container.created, Utc::now()),
        "Status": container.status,
        "State": container.state,
        "Ports": format_ports(&container.ports),
        "Names": names.join(","),
        "Labels": format_labels(&container.labels),
        "Label": container.labels,
        "Mounts": mounts.join(","),
        "LocalVolumes": container.mounts.iter().filter(|mount| mount.driver == "local").count().to_string(),
        "Networks": networks.join(","),
        "Size": size,
        "Platform": Value::Null,
    })
}

/// Applies a parameterless action, such as `pause`, to each named container.
pub(crate) async fn post_action_to_containers(client: &Client, names: &[String], verb: &str) -> CommandResult {
    run_for_each_name(names, |name| async move {
        client.post(&format!("/containers/{}/{verb}", encode_path_segment(name)), Value::Null).await?;
        Ok(Some(name.to_owned()))
    })
    .await
}

pub(crate) async fn stop_or_restart(client: &Client, flags: &StopFlags, verb: &str) -> CommandResult {
    let time = flags.time.map(|t| t.to_string()).unwrap_or_default();
    let options = build_query_string(&[("t", &time), ("signal", &flags.signal)]);
    let options = &options;
    run_for_each_name(&flags.names, |name| async move {
        client.post(&format!("/containers/{}/{verb}{options}", encode_path_segment(name)), Value::Null).await?;
        Ok(Some(name.to_owned()))
    })
    .await
}

pub(crate) async fn kill(client: &Client, flags: &KillFlags) -> CommandResult {
    run_for_each_name(&flags.names, |name| async move {
        client
            .post(
                &format!(
                    "/containers/{}/kill{}",
                    encode_path_segment(name),
                    build_query_string(&[("signal", &flags.signal)])
                ),
                Value::Null,
            )
            .await?;
        Ok(Some(name.to_owned()))
    })
    .await
}

pub(crate) async fn remove(client: &Client, flags: &RmFlags) -> CommandResult {
    if flags.link {
        return Err(anyhow!("--link: legacy links are not supported; use a network of your own").into());
    }
    let one = |on: bool| if on { "1" } else { "" };
    run_for_each_name(&flags.names, |name| async move {
        let options = build_query_string(&[("force", one(flags.force)), ("v", one(flags.volumes))]);
        match client.delete(&format!("/containers/{}{options}", encode_path_segment(name))).await {
            // As in Docker, `rm -f` of a missing container prints the error but succeeds.
            Err(CommandError::Api(error)) if flags.force && error.status == 404 => {
                eprintln!("{error}");
                Ok(None)
            }
            other => other.map(|_| Some(name.to_owned())),
        }
    })
    .await
}

pub(crate) async fn rename(client: &Client, flags: &RenameFlags) -> CommandResult {
    let path = format!(
        "/containers/{}/rename{}",
        encode_path_segment(&flags.container),
        build_query_string(&[("name", &flags.new_name)])
    );
    client.post(&path, Value::Null).await.map(drop)
}

pub(crate) async fn wait(client: &Client, names: &[String]) -> CommandResult {
    run_for_each_name(names, |name| async move {
        let response: WaitResponse =
            client.post_decoded(&format!("/containers/{}/wait", encode_path_segment(name)), Value::Null).await?;
        Ok(response.status_code.map(|code| code.to_string()))
    })
    .await
}

pub(crate) async fn show_logs(client: &Client, flags: &LogsFlags) -> CommandResult {
    let container = client.inspect_container(&flags.container).await?;
    let now = Utc::now();
    let one = |on: bool| if on { "1" } else { "" };
    let options = build_query_string(&[
        ("stdout", "1"),
        ("stderr", "1"),
        ("follow", one(flags.follow)),
        ("timestamps", one(flags.timestamps)),
        ("details", one(flags.details)),
        ("tail", &flags.tail),
        ("since", &super::system::parse_time_argument(&flags.since, now)?),
        ("until", &super::system::parse_time_argument(&flags.until, now)?),
    ]);
    let response = stream::get_streaming_response(
        client,
        &format!("/containers/{}/logs{options}", encode_path_segment(&flags.container)),
    )
    .await?;
    let multiplexed = !container.config.tty;
    stream::copy_output(stream::body_reader(response), multiplexed).await
}

pub(crate) async fn print_port_mappings(client: &Client, flags: &PortFlags) -> CommandResult {
    let container = client.inspect_container(&flags.container).await?;
    let wanted = flags.port.as_ref().map(|p| if p.contains('/') { p.clone() } else { format!("{p}/tcp") });
    let mut lines = String::new();
    for (port, bindings) in &container.network_settings.ports {
        if wanted.as_ref().is_some_and(|w| w != port) {
            continue;
        }
        for binding in bindings.iter().flatten() {
            let ip = &binding.host_ip;
            let host = &binding.host_port;
            let ip = if ip.contains(':') { format!("[{ip}]") } else { ip.clone() };
            let _ = match &wanted {
                Some(_) => writeln!(lines, "{ip}:{host}"),
                None => writeln!(lines, "{port} -> {ip}:{host}"),
            };
        }
    }
    if lines.is_empty()
        && let Some(wanted) = wanted
    {
        return Err(anyhow!("no public port '{wanted}' published for {}", flags.container).into());
    }
    print!("{lines}");
    Ok(())
}

/// Columns of `top` are at least this wide, as in docker.
const TOP_WIDTH_MIN: usize = 20;

pub(crate) async fn list_processes(client: &Client, flags: &TopFlags) -> CommandResult {
    let options = build_query_string(&[("ps_args", &flags.options.join(" "))]);
    let top: TopResponse =
        client.get_decoded(&format!("/containers/{}/top{options}", encode_path_segment(&flags.container))).await?;
    print!("{}", render_table_with_min_width(&top.titles, &top.processes, TOP_WIDTH_MIN));
    Ok(())
}
