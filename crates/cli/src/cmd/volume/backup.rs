//! The `volume backup` and `volume restore` subcommands, which save a volume's content as a tar archive and load it
//! back from there or from a restic repository.

use super::swarm_volumes::{
    VolumeCopyRow, current_volume_copies, list_volume_copies, missing_copy_error, resolve_volume_copy,
    try_list_volume_copies,
};
use crate::client::{RequestPayload, build_query_string, encode_path_segment};
use crate::cmd::service::backup::short_id_and_time;
use crate::flags::volume::{VolumeBackupFlags, VolumeRestoreFlags};
use crate::output_file::AtomicOutputFile;
use crate::{Client, CommandError, CommandResult, stream, terminal};
use anyhow::{Context, anyhow};
use hyper::Method;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::{Value, json};
use skep_api_types::object_metadata::ObjectId;
use skep_api_types::service::{BackupRestoreRequest, BackupRestoreResponse};
use skep_api_types::volume::Volume;
use skep_rollout::restore::with_progress;
use tokio::io::AsyncRead;

/// The response header of a restore that names the volume in which the previous content was saved.
const REPLACED_HEADER: &str = "Skep-Replaced-Volume";

/// Identifies which node's copy of a volume a backup reads or a restore writes.
struct VolumeLocation {
    /// The API path for the volume's content.
    path: String,
    node_id: String,
    /// The named volumes on all nodes of the swarm, or `None` if this node is not a manager.
    swarm: Option<Vec<VolumeCopyRow>>,
    /// Whether this node is a worker, and therefore cannot look up which nodes hold the volume.
    is_worker: bool,
    is_on_other_node: bool,
}

impl VolumeLocation {
    /// Selects which node's copy of a volume to back up or restore. In order of preference: the copy on the user's
    /// `--node` (`node`), the copy that services use, the copy on the node that the CLI is connected to, or the only
    /// copy in the swarm.
    async fn find(client: &Client, volume: &str, node: Option<&String>) -> CommandResult<Self> {
        let own_id = client.fetch_system_info().await?.swarm.node_id;
        let swarm = try_list_volume_copies(client).await?;
        let node_id = match (node, &swarm) {
            (Some(node), _) => {
                client.get_decoded::<ObjectId>(&format!("/nodes/{}", encode_path_segment(node))).await?.id
            }
            (None, None) => own_id.clone(),
            (None, Some(all)) => choose_default_node_for_volume(client, all, volume, &own_id).await?,
        };
        let there =
            if node_id == own_id { String::new() } else { format!("/skep/nodes/{}", encode_path_segment(&node_id)) };
        let is_worker = swarm.is_none() && !own_id.is_empty();
        Ok(Self {
            path: format!("{there}/skep/volumes/{}/backup", encode_path_segment(volume)),
            is_on_other_node: node_id != own_id,
            node_id,
            swarm,
            is_worker,
        })
    }

    fn find_volume_copy(&self, volume: &str) -> Option<&VolumeCopyRow> {
        self.swarm
            .iter()
            .flatten()
            .find(|copy| copy.name() == volume && copy.node_id() == self.node_id && copy.exists())
    }
}

async fn choose_default_node_for_volume(
    client: &Client,
    all: &[VolumeCopyRow],
    volume: &str,
    own_id: &str,
) -> CommandResult<String> {
    let current_copies = current_volume_copies(all, volume);
    let is_here = match current_copies.is_empty() {
        true => client.get(&format!("/volumes/{}", encode_path_segment(volume))).await.is_ok(),
        false => current_copies.iter().any(|copy| copy.is_current() && copy.node_id() == own_id),
    };
    if is_here && current_copies.len() > 1 {
        let nodes: Vec<String> = current_copies.iter().map(|copy| copy.node_name()).collect();
        eprintln!(
            "WARNING: the nodes {} each have a volume {volume} of their own. This node's is taken; --node names another.",
            nodes.join(", ")
        );
    }
    if is_here {
        return Ok(own_id.to_owned());
    }
    match resolve_volume_copy(all, volume, "--node")? {
        None => Ok(own_id.to_owned()),
        Some(copy) if copy.is_reachable() => Ok(copy.node_id()),
        Some(copy) => Err(anyhow!(
            "volume {volume} is on node {}, which is down or has left the swarm: name another node with --node",
            copy.node_name()
        )
        .into()),
    }
}

/// Refuses to back up a node's copy of a volume if services use a different copy, unless the user chose that node with
/// `--node`.
async fn check_source_is_current_copy(
    client: &Client,
    place: &VolumeLocation,
    flags: &VolumeBackupFlags,
) -> CommandResult {
    let volume = &flags.volume;
    if place.is_worker {
        let status = client.get_decoded::<Volume>(&format!("/volumes/{}", encode_path_segment(volume))).await?.status;
        if status.stale_since.is_some() {
            return Err(anyhow!(
                "this node's copy of volume {volume} is stale: on a manager, skep volume backup takes the current \
                 copy, or this one with --node"
            )
            .into());
        }
        if status.used_by.is_none() {
            eprintln!(
                "WARNING: no task has used this node's volume {volume}. To back up the copy that a service uses, run \
                 the command on a manager."
            );
        }
        return Ok(());
    }
    let all = place.swarm.as_deref().unwrap_or_default();
    let lost = all.iter().find(|copy| copy.name() == *volume && copy.is_missing() && copy.node_id() == place.node_id);
    if let Some(lost) = lost.filter(|_| flags.node.is_none()) {
        return Err(missing_copy_error(lost));
    }
    let Some(copy) = place.find_volume_copy(volume) else { return Ok(()) };
    if copy.is_stale() && flags.node.is_none() {
        let node = copy.node_name();
        return Err(
            anyhow!("the copy of volume {volume} on node {node} is stale: to back it up, give --node {node}").into()
        );
    }
    if copy.is_stale() {
        eprintln!(
            "WARNING: the copy of volume {volume} on node {} is stale: services do not use it.",
            copy.node_name()
        );
    }
    if let Some(other) = find_other_volume_of_same_service(all, copy) {
        eprintln!(
            "WARNING: {} also uses volume {}, which is not in this backup. skep service backup saves all volumes of a \
             service at one instant.",
            copy.format_used_by_services(),
            other.name()
        );
    }
    Ok(())
}

/// Finds another volume that is on the same node as the volume `copy` and is used by one of the same services.
fn find_other_volume_of_same_service<'a>(all: &'a [VolumeCopyRow], copy: &VolumeCopyRow) -> Option<&'a VolumeCopyRow> {
    let services = copy.services();
    all.iter().find(|other| {
        other.name() != copy.name()
            && other.node_id() == copy.node_id()
            && other.services().iter().any(|user| services.contains(user))
    })
}

/// Creates a byte counter that is shown on stderr if that is a terminal.
fn byte_progress_bar() -> ProgressBar {
    let style =
        ProgressStyle::with_template("{bytes} in {elapsed}").unwrap_or_else(|_| ProgressStyle::default_spinner());
    ProgressBar::no_length().with_style(style)
}

pub(super) async fn backup(client: &Client, flags: &VolumeBackupFlags) -> CommandResult {
    let place = VolumeLocation::find(client, &flags.volume, flags.node.as_ref()).await?;
    check_source_is_current_copy(client, &place, flags).await?;
    let remote = if place.is_on_other_node || !client.endpoint().is_local() { "1" } else { "" };
    let query = build_query_string(&[("command", &flags.command), ("pause", &flags.pause), ("remote", remote)]);
    download_backup(client, &format!("{}{query}", place.path), flags).await?;
    if let Some(id) = place.find_volume_copy(&flags.volume).and_then(VolumeCopyRow::record_id) {
        let path = format!(
            "/skep/volumes/{}/backed-up{}",
            encode_path_segment(&flags.volume),
            build_query_string(&[("id", id)])
        );
        if let Err(failure) = client.post(&path, Value::Null).await {
            eprintln!("WARNING: the backup is complete, but the swarm has not noted its time: {failure}");
        }
    }
    Ok(())
}

async fn download_backup(client: &Client, path: &str, flags: &VolumeBackupFlags) -> CommandResult {
    if flags.file == "-" {
        if terminal::output_is_terminal() {
            return Err(anyhow!("refusing to write a backup to a terminal: name a file, or redirect").into());
        }
        return stream::print_body(stream::get_streaming_response(client, path).await?).await;
    }
    let mut output = AtomicOutputFile::create(&flags.file, 0o600).await?;
    stream::copy_body_to_writer(
        stream::get_streaming_response(client, path).await?,
        byte_progress_bar().wrap_async_write(&mut output.file),
    )
    .await
    .map_err(|error| anyhow!("the backup of volume {} was interrupted, so run it again: {error}", flags.volume))?;
    Ok(output.finish(true).await?)
}

pub(super) async fn restore(client: &Client, flags: &VolumeRestoreFlags) -> CommandResult {
    let (place, kept) = match &flags.backup {
        Some(backup) => restore_from_repository(client, flags, backup).await?,
        None => restore_from_tar(client, flags).await?,
    };
    if let Some(kept) = kept {
        eprintln!("The previous content is kept as volume {kept} on the same node, until you remove it.");
    }
    // `--force` implies that the user expected an existing volume, so the name may be mistyped.
    let is_named = |copy: &VolumeCopyRow| copy.name() == flags.volume;
    if flags.force && place.swarm.as_ref().is_some_and(|all| !all.iter().any(is_named)) {
        eprintln!("WARNING: there was no volume {}, so it was created.", flags.volume);
    }
    if let Some(all) = &place.swarm {
        make_restored_copy_current(client, &place, flags).await?;
        let mut replaced = current_volume_copies(all, &flags.volume).into_iter();
        if let Some(other) = replaced.find_map(|copy| find_other_volume_of_same_service(all, copy)) {
            eprintln!(
                "WARNING: {} also uses volume {}. If their data must match, restore both from the same backup.",
                other.format_used_by_services(),
                other.name()
            );
        }
    }
    println!("{}", flags.volume);
    Ok(())
}

/// Returns where the volume was restored, and the volume that keeps the previous content.
async fn restore_from_tar(
    client: &Client,
    flags: &VolumeRestoreFlags,
) -> CommandResult<(VolumeLocation, Option<String>)> {
    if flags.secrets.backup_password_secret.is_some() || flags.secrets.backup_secret.is_some() {
        return Err(anyhow!("secrets are used only for a repository: give --backup latest, an ID or a time").into());
    }
    let reader: Box<dyn AsyncRead + Send + Sync + Unpin> = match flags.file.as_str() {
        "-" if terminal::input_is_terminal() => {
            return Err(anyhow!("standard input is a terminal: name a file, or redirect").into());
        }
        "-" => Box::new(byte_progress_bar().wrap_async_read(tokio::io::stdin())),
        path => Box::new(
            byte_progress_bar()
                .wrap_async_read(tokio::fs::File::open(path).await.with_context(|| format!("open {path}"))?),
        ),
    };
    let place = VolumeLocation::find(client, &flags.volume, flags.node.as_ref()).await?;
    let path = format!("{}{}", place.path, build_query_string(&[("force", if flags.force { "1" } else { "" })]));
    let response = client
        .send(Method::PUT, &path, &[], RequestPayload::Stream { reader, content_type: "application/x-tar" })
        .await?;
    let kept = response.headers().get(REPLACED_HEADER).and_then(|name| name.to_str().ok());
    Ok((place, kept.map(str::to_owned)))
}

/// Returns the same as [`restore_from_tar`].
async fn restore_from_repository(
    client: &Client,
    flags: &VolumeRestoreFlags,
    backup: &str,
) -> CommandResult<(VolumeLocation, Option<String>)> {
    let place = VolumeLocation::find(client, &flags.volume, flags.node.as_ref()).await?;
    if let (Some(all), Some(replica)) = (&place.swarm, &flags.replica) {
        if let Some(from) = &flags.from {
            check_copy_belongs_to_replica(all, &flags.volume, ("--from", from), replica)?;
        }
        if flags.node.is_none() {
            check_copy_belongs_to_replica(all, &flags.volume, ("--node", &place.node_id), replica)?;
        }
    }
    let request = BackupRestoreRequest {
        repository: flags.secrets.to_repository(&flags.file, &place.node_id),
        backup: backup.to_owned(),
        replica: flags.replica.clone().unwrap_or_default(),
        source_volume: flags.source_volume.clone().unwrap_or_default(),
        volume: flags.volume.clone(),
        force: flags.force,
    };
    let request = client.post_decoded("/skep/repository/restore", json!(request));
    let response: BackupRestoreResponse = with_progress(client, &place.node_id, &flags.volume, request).await?;
    let (id, time) = short_id_and_time(&response.backup);
    eprintln!("Restored backup {id} of {}, from {time}.", response.backup.replica);
    Ok((place, Some(response.replaced_volume).filter(|name| !name.is_empty())))
}

/// Refuses to give one replica the data of another, which would leave two replicas with the same identity.
/// `node` has the copy that would be replaced, and `flag` chooses it.
fn check_copy_belongs_to_replica(
    all: &[VolumeCopyRow],
    volume: &str,
    (flag, node): (&str, &str),
    replica: &str,
) -> CommandResult {
    let in_use = current_volume_copies(all, volume);
    let replaced = in_use.iter().find(|copy| copy.node_name() == node || copy.node_id() == node);
    let own = in_use.iter().find(|copy| copy.last_user() == replica);
    match replaced.zip(own) {
        Some((replaced, own)) if replaced.last_user() != replica => Err(anyhow!(
            "volume {volume} on node {} belongs to {}, and that of {replica} is on node {}: give that node with \
             {flag}, or correct --replica",
            replaced.node_name(),
            replaced.last_user(),
            own.node_name()
        )
        .into()),
        _ => Ok(()),
    }
}

/// After a restore, makes services use the restored copy of a volume if the copy that they used before is lost
/// (missing, unreachable or abandoned). If they still use an intact copy on another node, only prints a warning.
async fn make_restored_copy_current(
    client: &Client,
    place: &VolumeLocation,
    flags: &VolumeRestoreFlags,
) -> CommandResult {
    let volume = &flags.volume;
    let all = list_volume_copies(client).await?;
    let named: Vec<&VolumeCopyRow> = all.iter().filter(|copy| copy.name() == *volume).collect();
    let in_use = current_volume_copies(&all, volume);
    if in_use.iter().any(|copy| copy.is_current() && copy.node_id() == place.node_id) {
        return Ok(());
    }
    // `--replica` says which of several volumes of this name is meant.
    let is_of_replica = |copy: &&&VolumeCopyRow| flags.replica.as_deref() == Some(copy.last_user());
    let of_replica = in_use.iter().find(is_of_replica).filter(|_| in_use.len() > 1).map(|copy| copy.node_id());
    let from = flags.from.clone().or(of_replica);
    let is_lost = named.iter().any(|copy| copy.is_abandoned())
        || in_use.iter().any(|copy| copy.is_missing() || !copy.is_reachable());
    let is_marked = named.iter().any(|copy| copy.is_stale() && copy.node_id() == place.node_id);
    match (is_lost, in_use.first()) {
        (false, Some(current)) if flags.from.is_none() => eprintln!(
            "WARNING: services go on using the copy of volume {volume} on node {}. To change that, stop them and run \
             skep volume use {volume} {}",
            current.node_name(),
            flags.node.as_deref().unwrap_or("NODE")
        ),
        (false, None) if !is_marked => {}
        _ => {
            let not_chosen = |failure: CommandError| {
                anyhow!("volume {volume} is restored, but services do not use it yet: {failure}")
            };
            client.set_current_volume_copy(volume, &place.node_id, from.as_deref()).await.map_err(not_chosen)?;
            eprintln!("The restored copy of volume {volume} is now the current one.");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_does_not_replace_the_volume_of_another_replica() {
        let copy = |node: &str, user: &str| {
            let row = json!({"Name": "pg", "Node": node, "Copy": "current", "Services": ["db"], "LastUser": user});
            VolumeCopyRow(serde_json::from_value(row).unwrap())
        };
        let all = [copy("one", "db.1"), copy("two", "db.2")];
        assert!(check_copy_belongs_to_replica(&all, "pg", ("--from", "two"), "db.2").is_ok());
        assert!(check_copy_belongs_to_replica(&all, "pg", ("--from", "two"), "renamed.1").is_ok());
        let refused = check_copy_belongs_to_replica(&all, "pg", ("--from", "one"), "db.2").unwrap_err().to_string();
        assert!(refused.contains("belongs to db.1, and that of db.2 is on node two"), "{refused}");
    }
}
