//! `access owners`, `give`, `take`, `share` and `unshare`.

use crate::client::{build_query_string, encode_filters};
use crate::cmd::print_warnings;
use crate::flags::ListFlags;
use crate::flags::access::{NetworkSharing, OwnableObject};
use crate::format::PrintableList;
use crate::{Client, CommandError, CommandResult, list_format_templates};
use anyhow::anyhow;
use serde_json::{Value, json};
use skep_api_types::access::{GIVE_PATH, OWNERS_PATH, OwnedObject, OwnershipChange, TAKE_PATH};

const COLUMNS: [(&str, &str); 4] =
    [("Owner", "OWNER"), ("Kind", "KIND"), ("Name", "NAME"), ("SharedWith", "SHARED WITH")];

pub(super) async fn list(client: &Client, flags: &ListFlags) -> CommandResult {
    let query = build_query_string(&[("filters", &encode_filters(&flags.filter)?)]);
    let objects: Vec<OwnedObject> =
        client.get_decoded(&format!("{OWNERS_PATH}{query}")).await.map_err(explain_old_manager)?;
    let row = |object: &OwnedObject| {
        let mut row = json!(object);
        row["SharedWith"] = object.shared_with.join(", ").into();
        row
    };
    let rows = objects.iter().map(row).collect();
    PrintableList { columns: &COLUMNS, rows, id: "Name", formats: list_format_templates::NONE }
        .print(&flags.format, flags.quiet)
}

pub(super) async fn give(client: &Client, object: &OwnableObject, stack: &str) -> CommandResult {
    send_change(client, GIVE_PATH, &object.kind, &object.name, stack).await
}

pub(super) async fn take(client: &Client, object: &OwnableObject) -> CommandResult {
    send_change(client, TAKE_PATH, &object.kind, &object.name, "").await
}

pub(super) async fn change_sharing(client: &Client, path: &str, sharing: &NetworkSharing) -> CommandResult {
    send_change(client, path, "network", &sharing.network, &sharing.stack).await
}

async fn send_change(client: &Client, path: &str, kind: &str, name: &str, stack: &str) -> CommandResult {
    let query = build_query_string(&[("kind", kind), ("name", name), ("stack", stack)]);
    let change: OwnershipChange =
        client.post_decoded(&format!("{path}{query}"), Value::Null).await.map_err(explain_old_manager)?;
    print_warnings(&change.warnings);
    println!("{name}");
    Ok(())
}

fn explain_old_manager(error: CommandError) -> CommandError {
    match &error {
        CommandError::Api(refusal) if refusal.message == "page not found" => {
            anyhow!("this command needs skep 0.5 on the manager: upgrade it").into()
        }
        _ => error,
    }
}
