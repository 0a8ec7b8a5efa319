//! `volume standby`: lists the standbys on one node's disk, and turns them into volumes. It needs no manager.

use super::failover::format_time;
use crate::client::encode_path_segment;
use crate::flags::volume::{StandbyExtractFlags, StandbyListFlags, VolumeStandbyCommand};
use crate::format::PrintableList;
use crate::{Client, CommandResult, list_format_templates};
use anyhow::anyhow;
use serde_json::{Value, json};
use skep_api_types::volume::LocalStandby;
use skep_units::size;

const PATH: &str = "/skep/local-standbys";

pub(super) async fn dispatch(client: &Client, verb: VolumeStandbyCommand) -> CommandResult {
    let standbys: Vec<LocalStandby> = client.get_decoded(PATH).await?;
    match verb {
        VolumeStandbyCommand::Ls(flags) => list(&standbys, &flags),
        VolumeStandbyCommand::Extract(flags) => extract(client, &standbys, &flags).await,
    }
}

fn list(standbys: &[LocalStandby], flags: &StandbyListFlags) -> CommandResult {
    let row = |standby: &LocalStandby| {
        json!({
            "ID": standby.id, "Volumes": standby.volumes.join(", "), "TakenAt": format_time(&standby.taken_at),
            "Size": size::format_decimal(standby.size as f64),
        })
    };
    let columns = [("ID", "ID"), ("Volumes", "VOLUMES"), ("TakenAt", "AS OF"), ("Size", "SIZE")];
    let rows = standbys.iter().map(row).collect();
    PrintableList { columns: &columns, rows, id: "ID", formats: list_format_templates::NONE }
        .print(&flags.format, flags.quiet)
}

async fn extract(client: &Client, standbys: &[LocalStandby], flags: &StandbyExtractFlags) -> CommandResult {
    let standby = find_standby(standbys, &flags.standby)?;
    let query = if flags.original_names { "?original-names=1" } else { "" };
    let path = format!("{PATH}/{}/extract{query}", encode_path_segment(&standby.id));
    for volume in client.post_decoded::<Vec<String>>(&path, Value::Null).await? {
        println!("{volume}");
    }
    Ok(())
}

fn find_standby<'a>(standbys: &'a [LocalStandby], name: &String) -> CommandResult<&'a LocalStandby> {
    let found: Vec<_> =
        standbys.iter().filter(|standby| standby.id == *name || standby.volumes.contains(name)).collect();
    match found[..] {
        [standby] => Ok(standby),
        [] => Err(anyhow!("this node has no complete standby {name}: see skep volume standby ls").into()),
        _ => Err(anyhow!("several standbys have a volume {name}: give an ID from skep volume standby ls").into()),
    }
}
