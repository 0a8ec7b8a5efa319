//! `service backup`, which backs up a service's volumes now, and `service backups`, which lists those in a repository.

use crate::client::{build_query_string, encode_path_segment};
use crate::cmd::print_warnings;
use crate::flags::backup_remedies::BackupRemedyFlags;
use crate::flags::service::{BackupFlags, BackupListFlags};
use crate::format::PrintableList;
use crate::{Client, CommandResult, humanize, list_format_templates};
use anyhow::anyhow;
use serde_json::{Value, json};
use skep_api_types::service::{BackupList, BackupListRequest, BackupResponse, RepositoryBackup};
use skep_model::Timestamp;
use skep_units::size;

pub(super) async fn back_up_service(client: &Client, flags: &BackupFlags) -> CommandResult {
    let path = format!("/services/{}/backup", encode_path_segment(&flags.service));
    request_backup(client, &path, &remedy_parameters(&flags.remedies)).await
}

/// Names the query parameters that the flags set.
pub(crate) fn remedy_parameters(flags: &BackupRemedyFlags) -> Vec<&'static str> {
    let all = [("acceptDestination", flags.accept_destination), ("unlock", flags.unlock), ("prune", flags.prune)];
    all.into_iter().filter(|(_, is_set)| *is_set).map(|(name, _)| name).collect()
}

/// Runs a backup plan with the given remedies, and prints the result.
pub(crate) async fn request_backup(client: &Client, path: &str, remedies: &[&str]) -> CommandResult {
    let query: Vec<(&str, &str)> = remedies.iter().map(|name| (*name, "1")).collect();
    let path = format!("{path}{}", build_query_string(&query));
    let response: BackupResponse = client.post_decoded(&path, Value::Null).await?;
    for done in &response.remedies {
        eprintln!("{done}");
    }
    for written in &response.written {
        println!("{written}");
    }
    print_warnings(&response.warnings);
    if !remedies.is_empty() && response.remedies.is_empty() {
        return Err(anyhow!("the daemon has made a backup, but ignored the flag: upgrade it to skep 0.5").into());
    }
    Ok(())
}

pub(super) async fn list_backups(client: &Client, flags: &BackupListFlags) -> CommandResult {
    let repository = flags.secrets.to_repository(&flags.service, flags.node.as_deref().unwrap_or_default());
    let request = json!(BackupListRequest { repository, check: flags.check, ..BackupListRequest::default() });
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
    (backup.short_id(), time.unwrap_or_else(|| backup.time.clone()))
}
