//! The `volume` subcommands.

mod backup;
pub(crate) mod data_loss_warnings;
mod failover;
mod local_standbys;
pub(crate) mod swarm_volumes;

use super::inspect::{VOLUME, inspect_objects_of_kind};
use super::run_for_each_name;
use crate::client::{build_query_string, encode_filters, encode_path_segment};
use crate::flags::ListFlags;
use crate::flags::volume::{VolumeCommand, VolumeCreateFlags};
use crate::format::{PrintableList, format_labels};
use crate::{Client, CommandResult, list_format_templates, parse};
use anyhow::anyhow;
use serde_json::{Value, json};
use skep_api_types::volume::{Volume, VolumeCreateRequest, VolumeList};
use skep_units::size;

pub(crate) async fn dispatch(client: &Client, verb: VolumeCommand) -> CommandResult {
    match verb {
        VolumeCommand::Create(flags) => create_volume(client, &flags).await,
        VolumeCommand::Failover(flags) => failover::fail_over(client, &flags).await,
        VolumeCommand::Inspect(flags) => inspect_objects_of_kind(client, &flags.names, &flags.format, &VOLUME).await,
        VolumeCommand::Ls(flags) if flags.swarm => swarm_volumes::list_swarm_volumes(client, &flags.list).await,
        VolumeCommand::Ls(flags) => list_volumes(client, &flags.list).await,
        VolumeCommand::Backup(flags) => backup::backup(client, &flags).await,
        VolumeCommand::Restore(flags) => backup::restore(client, &flags).await,
        VolumeCommand::Move(flags) => swarm_volumes::move_volume(client, &flags).await,
        VolumeCommand::Use(flags) => swarm_volumes::run_volume_use_command(client, &flags).await,
        VolumeCommand::Abandon(flags) => swarm_volumes::abandon_volumes(client, &flags).await,
        VolumeCommand::Prune(flags) => {
            let warning = data_loss_warnings::build_prune_warning(client, &flags).await?;
            super::system::confirm_and_prune(client, "volumes", &flags, &warning).await
        }
        VolumeCommand::Rm(flags) => {
            data_loss_warnings::confirm_volume_removal(client, &flags).await?;
            run_for_each_name(&flags.names, |name| remove_volume(client, name, flags.force)).await
        }
        VolumeCommand::Standby(verb) => local_standbys::dispatch(client, verb).await,
        VolumeCommand::Update(flags) => {
            let to = flags.availability.map(|availability| format!(" to {availability}")).unwrap_or_default();
            Err(anyhow!("cannot change {}{to}: only cluster volumes (CSI) can change, and there are none", flags.name)
                .into())
        }
    }
}

async fn create_volume(client: &Client, flags: &VolumeCreateFlags) -> CommandResult {
    let body = VolumeCreateRequest {
        name: flags.name.clone(),
        driver: flags.driver.clone(),
        driver_opts: parse::parse_key_values(&flags.opt),
        labels: parse::parse_labels(&flags.label)?,
        cluster_volume_spec: None,
    };
    println!("{}", client.post_decoded::<Volume>("/volumes/create", body).await?.name);
    Ok(())
}

/// Returns the name to print, if this host had the volume.
async fn remove_volume(client: &Client, name: &str, force: bool) -> CommandResult<Option<String>> {
    let options = build_query_string(&[("force", if force { "1" } else { "" })]);
    match client.delete(&format!("/volumes/{}{options}", encode_path_segment(name))).await {
        Err(error) if error.is_not_found() => {
            swarm_volumes::name_nodes_that_have(client, name).await;
            if force { Ok(None) } else { Err(error) }
        }
        outcome => outcome.map(|_| Some(name.to_owned())),
    }
}

async fn list_volumes(client: &Client, flags: &ListFlags) -> CommandResult {
    let list: VolumeList = client
        .get_decoded(&format!("/volumes{}", build_query_string(&[("filters", &encode_filters(&flags.filter)?)])))
        .await?;
    show_volumes(list.volumes, &flags.format, flags.quiet)
}

/// Prints a list of volumes from the API.
///
/// # Errors
/// The format template is malformed.
pub(crate) fn show_volumes(mut volumes: Vec<Volume>, format: &str, quiet: bool) -> CommandResult {
    volumes.sort_by(|a, b| a.name.cmp(&b.name));
    let rows = volumes.iter().map(volume_row).collect();
    let columns = [("Driver", "DRIVER"), ("Name", "VOLUME NAME")];
    PrintableList { columns: &columns, rows, id: "Name", formats: list_format_templates::VOLUMES }.print(format, quiet)
}

fn volume_row(volume: &Volume) -> Value {
    let links = volume.usage_data.as_ref().map(|usage| usage.ref_count).filter(|count| *count >= 0);
    let bytes = volume.usage_data.as_ref().map(|usage| usage.size).filter(|bytes| *bytes >= 0);
    json!({
        "Driver": volume.driver, "Name": volume.name, "Mountpoint": volume.mountpoint, "Scope": volume.scope,
        "Labels": format_labels(volume.labels.iter().flatten()), "Label": volume.labels,
        "Links": links.map_or_else(|| "N/A".to_owned(), |links| links.to_string()),
        "Size": bytes.map_or_else(|| "N/A".to_owned(), |bytes| size::format_decimal(bytes as f64)),
        "Availability": "N/A", "Group": "N/A", "Status": "N/A",
    })
}
