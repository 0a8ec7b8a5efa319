//! The `access` subcommands, for identities, ownership and the audit log.

mod create;
mod owners;

use super::run_for_each_name;
use crate::client::{build_query_string, encode_filters, encode_path_segment};
use crate::flags::ListFlags;
use crate::flags::access::{AccessCommand, AccessLogFlags};
use crate::format::PrintableList;
use crate::{Client, CommandResult, humanize, list_format_templates};
use chrono::Utc;
use serde_json::json;
use skep_api_types::access::{AuditEntry, IDENTITIES_PATH, Identity, LOG_PATH, SHARE_PATH, UNSHARE_PATH};

const IDENTITY_COLUMNS: [(&str, &str); 7] = [
    ("Name", "NAME"),
    ("Role", "ROLE"),
    ("Stacks", "STACKS"),
    ("Hosts", "HOSTS"),
    ("Ports", "PORTS"),
    ("Created", "CREATED"),
    ("Expires", "EXPIRES"),
];
const LOG_COLUMNS: [(&str, &str); 7] = [
    ("Time", "TIME"),
    ("Who", "WHO"),
    ("From", "FROM"),
    ("Action", "ACTION"),
    ("Subject", "SUBJECT"),
    ("Result", "RESULT"),
    ("Detail", "DETAIL"),
];

pub(crate) async fn dispatch(client: &Client, verb: AccessCommand) -> CommandResult {
    match verb {
        AccessCommand::Create(flags) => Box::pin(create::create_identity(client, &flags)).await,
        AccessCommand::Log(flags) => show_log(client, &flags).await,
        AccessCommand::Ls(flags) => list(client, &flags).await,
        AccessCommand::Owners(flags) => owners::list(client, &flags).await,
        AccessCommand::Give { object, stack } => owners::give(client, &object, &stack).await,
        AccessCommand::Take(object) => owners::take(client, &object).await,
        AccessCommand::Share(sharing) => owners::change_sharing(client, SHARE_PATH, &sharing).await,
        AccessCommand::Unshare(sharing) => owners::change_sharing(client, UNSHARE_PATH, &sharing).await,
        AccessCommand::Rm { names } => {
            run_for_each_name(&names, |name| async move {
                client.delete(&format!("{IDENTITIES_PATH}/{}", encode_path_segment(name))).await?;
                Ok(Some(name.to_owned()))
            })
            .await
        }
    }
}

async fn list(client: &Client, flags: &ListFlags) -> CommandResult {
    let query = build_query_string(&[("filters", &encode_filters(&flags.filter)?)]);
    let identities: Vec<Identity> = client.get_decoded(&format!("{IDENTITIES_PATH}{query}")).await?;
    let row = |identity: &Identity| {
        let expires = match identity.expires_at.as_str() {
            "" => "never".to_owned(),
            _ if identity.has_expired => "expired".to_owned(),
            at => whole_seconds(at),
        };
        let mut stacks = identity.stacks.clone();
        stacks.extend(identity.forks.iter().map(|source| format!("forks of {source}")));
        json!({
            "Name": identity.name, "Role": identity.role, "Hosts": identity.hosts.join(", "),
            "Stacks": if stacks.is_empty() { "all".to_owned() } else { stacks.join(", ") },
            "Ports": identity.ports.join(", "), "Expires": expires, "ExpiresAt": identity.expires_at,
            "Created": humanize::format_time_ago(&identity.created_at, Utc::now()), "Actor": identity.actor,
        })
    };
    let rows = identities.iter().map(row).collect();
    PrintableList { columns: &IDENTITY_COLUMNS, rows, id: "Name", formats: list_format_templates::NONE }
        .print(&flags.format, flags.quiet)
}

async fn show_log(client: &Client, AccessLogFlags { last, list }: &AccessLogFlags) -> CommandResult {
    let query = build_query_string(&[("filters", &encode_filters(&list.filter)?), ("last", &last.to_string())]);
    let entries: Vec<AuditEntry> = client.get_decoded(&format!("{LOG_PATH}{query}")).await?;
    let row = |entry: &AuditEntry| {
        let mut row = json!(entry);
        row["Time"] = whole_seconds(&entry.at).into();
        row
    };
    let rows = entries.iter().map(row).collect();
    PrintableList { columns: &LOG_COLUMNS, rows, id: "Subject", formats: list_format_templates::NONE }
        .print(&list.format, list.quiet)
}

/// Removes the fraction of a second from a time in UTC.
fn whole_seconds(time: &str) -> String {
    time.split_once('.').map_or_else(|| time.to_owned(), |(seconds, _)| format!("{seconds}Z"))
}
