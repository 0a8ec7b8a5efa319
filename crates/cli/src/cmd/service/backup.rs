//! `service backup`, which backs up a service's volumes now, and `service backups`, which lists those in a repository.

use crate::client::encode_path_segment;
use crate::cmd::print_warnings;
use crate::flags::service::{BackupFlags, BackupListFlags};
use crate::format::PrintableList;
use crate::{Client, CommandResult, humanize, list_format_templates};
use serde_json::{Value, json};
use skep_api_types::service::{BackupList, BackupListRequest, BackupResponse, RepositoryBackup};
use skep_model::Timestamp;
use skep_units::size;

/// Restic prints as many characters of an ID.
const SHORT_ID_LENGTH: usize = 8;

pub(super) async fn back_up_service(client: &Client, flags: &BackupFlags) -> CommandResult {
    let response: BackupResponse =
        client.post_decoded(&format!("/services/{}/backup", encode_path_segment(&flags.service)), Value::Null).await?;
    for written in &response.written {
        println!("{written}");
    }
    print_warnings(&response.warnings);
    Ok(())
}

pub(super) async fn list_backups(client: &Client, flags: &BackupListFlags) -> CommandResult {
    let repository = flags.secrets.to_repository(&flags.service, flags.node.as_deref().unwrap_or_default());
    let request = json!(BackupListRequest { repository, check: flags.check, backup: String::new() });
    let list: BackupList = client.post_decoded("/skep/repository/backups", request).await?;
    let columns = [
        ("ID", "ID"),
        ("Time", "TIME"),
        ("Replica", "REPLICA"),
        ("Volumes", "VOLUMES"),
        ("Size", "SIZE"),
        ("Added", "ADDED"),
    ];
    let rows = list.backups.iter().map(backup_row).collect();
    PrintableList { columns: &columns, rows, id: "ID", formats: list_format_templates::NONE }
        .print(&flags.format, flags.quiet)?;
    print_warnings(&list.warnings);
    if flags.check {
        eprintln!("All backups were read back, and are intact.");
    }
    Ok(())
}

fn backup_row(backup: &RepositoryBackup) -> Value {
    let (id, time) = short_id_and_time(backup);
    json!({
        "ID": id, "Time": time, "Replica": backup.replica, "Volumes": backup.volumes.join(","),
        "Size": size::format_decimal(backup.size_bytes as f64),
        "Added": size::format_decimal(backup.added_bytes as f64),
    })
}

/// Returns the two ways to name a backup in `volume restore --backup`.
pub(crate) fn short_id_and_time(backup: &RepositoryBackup) -> (&str, String) {
    let time = Timestamp::parse_rfc3339(&backup.time).map(|time| humanize::unix_seconds_to_rfc3339(time.as_secs()));
    (backup.id.get(..SHORT_ID_LENGTH).unwrap_or(&backup.id), time.unwrap_or_else(|| backup.time.clone()))
}
