//! The `volume` subcommands.

mod backup;
pub(crate) mod copies;
pub(crate) mod data_loss;

use super::inspect::{VOLUME, inspect_kind};
use super::remove_each;
use crate::client::{encode_filters, query};
use crate::flags::ListFlags;
use crate::flags::network::{Volume as Verb, VolumeCreate};
use crate::format::{Listing, format_labels};
use crate::{Client, Outcome, parse, raw_format};
use anyhow::anyhow;
use serde_json::{Value, json};
use skep_api_types::volume::{Volume, VolumeList};
use skep_units::size;

pub(crate) async fn dispatch(client: &Client, verb: Verb) -> Outcome {
    match verb {
        Verb::Create(flags) => create_volume(client, &flags).await,
        Verb::Inspect(flags) => inspect_kind(client, &flags.names, &flags.format, &VOLUME).await,
        Verb::Ls(flags) if flags.swarm => copies::list(client, &flags.list).await,
        Verb::Ls(flags) => list_volumes(client, &flags.list).await,
        Verb::Backup(flags) => backup::backup(client, &flags).await,
        Verb::Restore(flags) => backup::restore(client, &flags).await,
        Verb::Move(flags) => copies::move_volume(client, &flags).await,
        Verb::Use(flags) => copies::use_copy(client, &flags).await,
        Verb::Abandon(flags) => copies::abandon(client, &flags).await,
        Verb::Prune(flags) => {
            let warning = data_loss::prune_warning(client, &flags).await?;
            super::system::prune_kind(client, "volumes", &flags, &warning).await
        }
        Verb::Rm(flags) => {
            data_loss::confirm_volume_removal(client, &flags).await?;
            remove_each(client, &flags, "volumes").await
        }
        Verb::Update(flags) => {
            let to = flags.availability.map(|availability| format!(" to {availability}")).unwrap_or_default();
            Err(anyhow!("cannot change {}{to}: only cluster volumes (CSI) can change, and there are none", flags.name)
                .into())
        }
    }
}

async fn create_volume(client: &Client, flags: &VolumeCreate) -> Outcome {
    let body = json!({"Name": flags.name, "Driver": flags.driver, "DriverOpts": parse::options(&flags.opt), "Labels": parse::labels(&flags.label)?});
    println!("{}", client.post_as::<Volume>("/volumes/create", body).await?.name);
    Ok(())
}

async fn list_volumes(client: &Client, flags: &ListFlags) -> Outcome {
    let list: VolumeList =
        client.get_as(&format!("/volumes{}", query(&[("filters", &encode_filters(&flags.filter)?)]))).await?;
    show_volumes(list.volumes, &flags.format, flags.quiet)
}

/// Prints a list of volumes from the API.
///
/// # Errors
/// The format template is malformed.
pub(crate) fn show_volumes(mut volumes: Vec<Volume>, format: &str, quiet: bool) -> Outcome {
    volumes.sort_by(|a, b| a.name.cmp(&b.name));
    let rows = volumes.iter().map(volume_row).collect();
    let columns = [("Driver", "DRIVER"), ("Name", "VOLUME NAME")];
    Listing { columns: &columns, rows, id: "Name", formats: raw_format::VOLUMES }.print(format, quiet)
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
