//! Container subcommands that need no attached terminal.

mod cidfile;
pub(crate) mod copy;
mod copy_paths;
pub(crate) mod create;
pub(crate) mod files;
mod ports;
pub(crate) mod process;
pub(crate) mod resources;

use super::for_each;
use super::inspect::{CONTAINER, inspect_with_query};
use crate::client::{encode_filters, encode_segment, query};
use crate::flags::container::{Container, Kill, Logs, Port, Ps, Rename, Rm, Stop, Top};
use crate::format::{Listing, effective_format, format_labels, table_with_min_width};
use crate::template::Format;
use crate::{Client, Failure, Outcome, humanize, raw_format, stream};
use anyhow::anyhow;
use chrono::Utc;
use ports::ports;
use serde_json::{Value, json};
use skep_api_types::container::{ContainerSummary, Processes, WaitResponse};
use skep_api_types::mount::MountPoint;
use skep_units::size;
use std::fmt::Write as _;

pub(crate) async fn dispatch(client: &Client, verb: Container) -> Outcome {
    match verb {
        Container::Attach(flags) => process::attach(client, &flags).await,
        Container::Commit(flags) => files::commit(client, &flags).await,
        Container::Cp(flags) => copy::cp(client, &flags).await,
        Container::Diff(flags) => files::diff(client, &flags).await,
        Container::Export(flags) => files::export(client, &flags).await,
        Container::Stats(flags) => resources::stats(client, &flags).await,
        Container::Update(flags) => resources::update(client, &flags).await,
        Container::Create(flags) => process::create(client, *flags).await,
        Container::Exec(flags) => process::exec(client, flags).await,
        Container::Inspect(flags) => {
            inspect_with_query(client, &flags.inspect, &CONTAINER, if flags.size { "size=1" } else { "" }).await
        }
        Container::Kill(flags) => kill(client, &flags).await,
        Container::Logs(flags) => logs(client, &flags).await,
        Container::Ls(flags) => list(client, &flags).await,
        Container::Pause(names) => apply_to_each(client, &names.names, "pause").await,
        Container::Port(flags) => port(client, &flags).await,
        Container::Prune(flags) => {
            super::system::prune_kind(client, "containers", &flags, "This will remove all stopped containers.").await
        }
        Container::Rename(flags) => rename(client, &flags).await,
        Container::Restart(flags) => stop(client, &flags, "restart").await,
        Container::Rm(flags) => remove(client, &flags).await,
        Container::Run(flags) => process::run(client, *flags).await,
        Container::Start(flags) => process::start(client, &flags).await,
        Container::Stop(flags) => stop(client, &flags, "stop").await,
        Container::Top(flags) => top(client, &flags).await,
        Container::Unpause(names) => apply_to_each(client, &names.names, "unpause").await,
        Container::Wait(names) => wait(client, &names.names).await,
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

pub(crate) async fn list(client: &Client, flags: &Ps) -> Outcome {
    let formats = if flags.size { raw_format::CONTAINERS_WITH_SIZE } else { raw_format::CONTAINERS };
    let is_own = !matches!(flags.list.format.trim(), "" | "table" | "raw");
    let format = if flags.list.quiet && is_own {
        eprintln!("WARNING: Ignoring custom format, because both --format and --quiet are set.");
        String::new()
    } else {
        effective_format(&flags.list.format, &formats, flags.list.quiet)
    };
    // Only request sizes if they are shown, because the daemon must walk the files to compute them.
    let size = flags.size || shows_size(&format)?;
    let limit = if flags.latest { 1 } else { flags.last.max(0) };
    let path = query(&[
        ("all", if flags.all { "1" } else { "" }),
        ("limit", &if limit > 0 { limit.to_string() } else { String::new() }),
        ("size", if size { "1" } else { "" }),
        ("filters", &encode_filters(&flags.list.filter)?),
    ]);
    let containers: Vec<ContainerSummary> = client.get_as(&format!("/containers/json{path}")).await?;
    let rows = containers.iter().map(|container| row(container, flags.list.no_trunc)).collect();
    let mut columns = COLUMNS.to_vec();
    if flags.size {
        columns.push(("Size", "SIZE"));
    }
    Listing { columns: &columns, rows, id: "ID", formats }.print(&format, flags.list.quiet)
}

/// Whether a format template uses the `Size` field.
///
/// # Errors
/// The template is malformed.
fn shows_size(format: &str) -> anyhow::Result<bool> {
    match format {
        "" | "table" | "raw" | "json" => Ok(false),
        template => Ok(Format::of_list(template)?.shows("Size")),
    }
}

pub(crate) fn row(container: &ContainerSummary, no_trunc: bool) -> Value {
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
        "CreatedAt": humanize::go_time_of_seconds(container.created),
        "RunningFor": humanize::format_unix_time_ago(container.created, Utc::now()),
        "Status": container.status,
        "State": container.state,
        "Ports": ports(&container.ports),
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
pub(crate) async fn apply_to_each(client: &Client, names: &[String], verb: &str) -> Outcome {
    for_each(names, |name| async move {
        client.post(&format!("/containers/{}/{verb}", encode_segment(name)), Value::Null).await?;
        Ok(Some(name.to_owned()))
    })
    .await
}

pub(crate) async fn stop(client: &Client, flags: &Stop, verb: &str) -> Outcome {
    let time = flags.time.map(|t| t.to_string()).unwrap_or_default();
    let options = query(&[("t", &time), ("signal", &flags.signal)]);
    let options = &options;
    for_each(&flags.names, |name| async move {
        client.post(&format!("/containers/{}/{verb}{options}", encode_segment(name)), Value::Null).await?;
        Ok(Some(name.to_owned()))
    })
    .await
}

pub(crate) async fn kill(client: &Client, flags: &Kill) -> Outcome {
    for_each(&flags.names, |name| async move {
        client
            .post(
                &format!("/containers/{}/kill{}", encode_segment(name), query(&[("signal", &flags.signal)])),
                Value::Null,
            )
            .await?;
        Ok(Some(name.to_owned()))
    })
    .await
}

pub(crate) async fn remove(client: &Client, flags: &Rm) -> Outcome {
    if flags.link {
        return Err(anyhow!("--link: legacy links are not supported; use a network of your own").into());
    }
    let one = |on: bool| if on { "1" } else { "" };
    for_each(&flags.names, |name| async move {
        let options = query(&[("force", one(flags.force)), ("v", one(flags.volumes))]);
        match client.delete(&format!("/containers/{}{options}", encode_segment(name))).await {
            // As in Docker, `rm -f` of a missing container prints the error but succeeds.
            Err(Failure::Api(error)) if flags.force && error.status == 404 => {
                eprintln!("{error}");
                Ok(None)
            }
            other => other.map(|_| Some(name.to_owned())),
        }
    })
    .await
}

pub(crate) async fn rename(client: &Client, flags: &Rename) -> Outcome {
    let path =
        format!("/containers/{}/rename{}", encode_segment(&flags.container), query(&[("name", &flags.new_name)]));
    client.post(&path, Value::Null).await.map(drop)
}

pub(crate) async fn wait(client: &Client, names: &[String]) -> Outcome {
    for_each(names, |name| async move {
        let response: WaitResponse =
            client.post_as(&format!("/containers/{}/wait", encode_segment(name)), Value::Null).await?;
        Ok(response.status_code.map(|code| code.to_string()))
    })
    .await
}

pub(crate) async fn logs(client: &Client, flags: &Logs) -> Outcome {
    let container = client.container(&flags.container).await?;
    let now = Utc::now();
    let one = |on: bool| if on { "1" } else { "" };
    let options = query(&[
        ("stdout", "1"),
        ("stderr", "1"),
        ("follow", one(flags.follow)),
        ("timestamps", one(flags.timestamps)),
        ("details", one(flags.details)),
        ("tail", &flags.tail),
        ("since", &super::system::parse_time_argument(&flags.since, now)?),
        ("until", &super::system::parse_time_argument(&flags.until, now)?),
    ]);
    let response =
        stream::get_stream(client, &format!("/containers/{}/logs{options}", encode_segment(&flags.container))).await?;
    let multiplexed = !container.config.tty;
    stream::copy_output(stream::body_reader(response), multiplexed).await
}

pub(crate) async fn port(client: &Client, flags: &Port) -> Outcome {
    let container = client.container(&flags.container).await?;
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

pub(crate) async fn top(client: &Client, flags: &Top) -> Outcome {
    let options = query(&[("ps_args", &flags.options.join(" "))]);
    let top: Processes =
        client.get_as(&format!("/containers/{}/top{options}", encode_segment(&flags.container))).await?;
    print!("{}", table_with_min_width(&top.titles, &top.processes, TOP_WIDTH_MIN));
    Ok(())
}
