//! Copies data from this machine into a new volume. The daemon creates the volume only from a complete archive.

use super::layout::{Form, PathVolume, Placed};
use super::project_path::strictly_inside;
use super::survey::last_change;
use super::{fetch_volumes, is_confirmed};
use crate::client::{RequestPayload, encode_path_segment};
use crate::flags::stack::ProjectDeployFlags;
use crate::tar_packer::TarSource;
use crate::{Client, CommandError, CommandResult};
use anyhow::{Context, anyhow};
use http::Method;
use skep_api_types::container::ContainerSummary;
use skep_model::dockerignore::DockerignoreRules;
use skep_model::project_paths::{CONTENT, PathKind};
use std::collections::BTreeSet;
use std::path::Path;
use std::{fs, io};
use tokio::io::AsyncReadExt;
use tokio_util::io::StreamReader;

/// Returns the volumes to fill, after asking the user. Those that exist, or are `carried` over on a node, are left alone.
pub(super) async fn choose_volumes(
    client: &Client,
    placed: &[Placed],
    existing: &BTreeSet<String>,
    in_use: &BTreeSet<String>,
    carried: &BTreeSet<&str>,
    flags: &ProjectDeployFlags,
) -> CommandResult<BTreeSet<String>> {
    let mut chosen = BTreeSet::new();
    let mut keys = Vec::new();
    // An earlier deploy may have been interrupted between two copies.
    let mut with_data = placed.iter().filter(|one| has_local_data(one)).filter_map(|one| one.volume.as_ref());
    let has_more_to_copy = with_data.any(|volume| !existing.contains(&volume.name));
    for one in placed.iter().filter(|one| has_local_data(one) && !flags.no_copy_data) {
        let Some(volume) = one.volume.as_ref().filter(|volume| !carried.contains(volume.name.as_str())) else {
            continue;
        };
        let key = &one.path.key;
        let name = &volume.name;
        if !existing.contains(name) {
            if !flags.rollout.diff {
                require_unused(client, volume).await?;
            }
            println!("The data in {key} on this machine is to be copied to volume {name}, once");
            if let Some(database) = &one.path.found.database {
                println!("It includes the database {key}/{}", database.display());
            }
            chosen.insert(name.clone());
            keys.push(key.as_str());
        } else if flags.copy_data && !in_use.contains(name) && !has_more_to_copy {
            return Err(anyhow!(
                "nothing is deployed, because volume {name} has earlier data of {key}. To use that, leave out --copy-data. \
                 To copy again, first run skep volume rm {name} on its node"
            ).into());
        } else if flags.copy_data {
            eprintln!("WARNING: the data in {key} on this machine is not copied, because volume {name} exists");
        } else if one.kind == PathKind::Data
            && one.path.chosen.is_none()
            && (one.path.found.is_source || !one.path.found.is_data)
        {
            eprintln!(
                "WARNING: the files in {key} are not sent. To send them, write x-skep: {{paths: {{{key}: merged}}}}"
            );
        } else {
            println!(
                "The data in {key} on this machine is not copied, because volume {name} exists. If it is the output of \
                 a build, write x-skep: {{paths: {{{key}: merged}}}}"
            );
        }
    }
    let Some(first) = keys.first() else { return Ok(chosen) };
    let keys = keys.join(", ");
    if flags.copy_data
        || flags.rollout.diff
        || is_confirmed(&format!("The stack starts with a copy of the data in {keys}."))
    {
        return Ok(chosen);
    }
    Err(anyhow!(
        "nothing is deployed, because there is data in {keys}. Add --copy-data to copy it once, or --no-copy-data to \
         start without it. For files that each release should bring, write x-skep: {{paths: {{{first}: merged}}}}"
    )
    .into())
}

pub(super) fn has_local_data(placed: &Placed) -> bool {
    let found = &placed.path.found;
    found.has_database || (placed.kind == PathKind::Data && found.has_content)
}

async fn require_unused(client: &Client, volume: &PathVolume) -> CommandResult {
    let mut user = None;
    if client.endpoint().is_local() {
        let running: Vec<ContainerSummary> = client.get_decoded("/containers/json").await?;
        let writes_there = |container: &&ContainerSummary| {
            container.mounts.iter().any(|mount| mount.rw && Path::new(&mount.source).starts_with(&volume.local))
        };
        user = running.iter().find(writes_there).map(|container| format!("container {}", container.name()));
    }
    match user.or_else(|| find_process_with_mount(&volume.local)) {
        None => Ok(()),
        Some(user) => {
            Err(anyhow!("cannot copy {} while {user} uses it: stop that first, as with compose down", volume.key)
                .into())
        }
    }
}

/// Finds a container of any engine that mounts `path` or something in it. That works only on Linux.
fn find_process_with_mount(path: &Path) -> Option<String> {
    let path = path.canonicalize().ok()?;
    let own = read_mounts(Path::new("/proc/self"));
    let holder = own.iter().filter(|mount| path.starts_with(&mount.point)).max_by_key(|mount| mount.point.len())?;
    let in_file_system = Path::new(&holder.root).join(path.strip_prefix(&holder.point).ok()?);
    let is_use = |mount: &ProcessMount| {
        mount.is_writable
            && mount.device == holder.device
            && Path::new(&mount.root).starts_with(&in_file_system)
            && !own.contains(mount)
    };
    let mut processes = fs::read_dir("/proc").ok()?.flatten();
    let user = processes.find(|process| read_mounts(&process.path()).iter().any(is_use))?;
    Some(format!("the container of process {}", user.file_name().display()))
}

/// A line of `/proc/PID/mountinfo`.
#[derive(PartialEq)]
struct ProcessMount {
    device: String,
    root: String,
    point: String,
    is_writable: bool,
}

fn read_mounts(process: &Path) -> Vec<ProcessMount> {
    let mut mounts = Vec::new();
    for line in fs::read_to_string(process.join("mountinfo")).unwrap_or_default().lines() {
        if let [_, _, device, root, point, options, ..] = line.split(' ').collect::<Vec<_>>()[..] {
            let [device, root, point] = [device, root, point].map(|field| field.replace("\\040", " "));
            mounts.push(ProcessMount { device, root, point, is_writable: options.starts_with("rw") });
        }
    }
    mounts
}

/// Fills the `chosen` volumes on the connected node. The swarm moves them if their services must run elsewhere.
pub(super) async fn copy_to_volumes(client: &Client, placed: &[Placed], chosen: &BTreeSet<String>) -> CommandResult {
    let volumes: Vec<&PathVolume> = placed.iter().filter_map(Placed::own_volume).collect();
    if volumes.is_empty() {
        return Ok(());
    }
    let copies = fetch_volumes(client).await?;
    for volume in volumes {
        let PathVolume { name, key, .. } = volume;
        let known: Vec<_> = copies.iter().filter(|copy| copy.name == *name).collect();
        match known[..] {
            [] if chosen.contains(name) => {
                require_unused(client, volume).await?;
                println!("Copying {key} to volume {name}");
                upload(client, volume, placed).await.map_err(|error| explain_failure(key, &error))?;
                let node = client.fetch_system_info().await?.swarm.node_id;
                client.set_current_volume_copy(name, &node, None).await?;
            }
            _ if chosen.contains(name) => {
                return Err(
                    anyhow!("{key} is not copied, because volume {name} has just appeared: deploy again").into()
                );
            }
            // An earlier deploy was interrupted right after its copy.
            [copy] if copy.record_id.is_none() => match client.set_current_volume_copy(name, &copy.node_id, None).await
            {
                Err(CommandError::Api(error)) if error.status == 403 => {}
                recorded => recorded?,
            },
            _ => {}
        }
    }
    Ok(())
}

fn explain_failure(key: &str, error: &CommandError) -> anyhow::Error {
    let advice = match error {
        CommandError::Api(error) if error.status == 403 => {
            "Leave the first deploy to an administrator, or add --no-copy-data"
        }
        _ => "Deploy again, as a user who can read it and while nothing writes to it",
    };
    anyhow!("nothing is deployed, because {key} could not be copied: {error}. {advice}")
}

async fn upload(client: &Client, volume: &PathVolume, placed: &[Placed]) -> CommandResult {
    let source = volume.local.canonicalize().with_context(|| format!("open {}", volume.local.display()))?;
    let mut left_out = vec![if volume.form == Form::Directory { ".git" } else { "" }.to_owned()];
    for inner in placed.iter().filter(|inner| inner.volume.as_ref() != Some(volume)) {
        left_out.extend(strictly_inside(&inner.path.local, &volume.local).map(|inside| inside.display().to_string()));
    }
    let ignore = DockerignoreRules::parse(&left_out.join("\n")).map_err(anyhow::Error::msg)?;
    let name = Some(if volume.form == Form::Data { "." } else { CONTENT }.into());
    let before = last_change(&source);
    let (archive, progress) =
        TarSource { source: source.clone(), name, ignore, ..TarSource::default() }.start_packing();
    // A stream that ends with an error makes the daemon discard what it has received.
    let verdict = std::iter::once_with(move || match last_change(&source) == before {
        true => Ok(bytes::Bytes::new()),
        false => Err(io::Error::other("it changed during the copy")),
    });
    let reader = Box::new(archive.chain(StreamReader::new(futures_util::stream::iter(verdict))));
    let path = format!("/skep/volumes/{}/backup", encode_path_segment(&volume.name));
    let payload = RequestPayload::Stream { reader, content_type: "application/x-tar" };
    progress.replace_error_if_packing_failed(client.send(Method::PUT, &path, &[], payload).await).map(drop)
}
