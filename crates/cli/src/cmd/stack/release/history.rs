//! `stack history`: lists the releases of a stack.

use super::records;
use crate::cmd::stack::{stack_name, validate_stack_name};
use crate::flags::stack::HistoryFlags;
use crate::format::PrintableList;
use crate::{Client, CommandResult, humanize, list_format_templates};
use anyhow::anyhow;
use chrono::Utc;
use serde_json::json;
use skep_api_types::release::Release;

const COLUMNS: [(&str, &str); 6] = [
    ("Release", "RELEASE"),
    ("Status", "STATUS"),
    ("CreatedSince", "CREATED"),
    ("Author", "BY"),
    ("Commit", "COMMIT"),
    ("Images", "IMAGES"),
];

pub(in crate::cmd::stack) async fn print_history(client: &Client, flags: &HistoryFlags) -> CommandResult {
    let history = fetch_nonempty_history(client, &stack_name::given_or_of_project(flags.stack.as_deref())?).await?;
    let running = records::running_release(&history).map(|release| release.number);
    let row = |release: &Release| {
        let status = if running == Some(release.number) {
            "current"
        } else if release.is_in_progress {
            "in progress"
        } else {
            &release.status
        };
        let origin = release.rollback_to.map(|number| format!(" (rollback to {number})")).unwrap_or_default();
        let images = release.services.iter().map(|service| service.image().split('@').next().unwrap_or_default());
        json!({
            "Release": release.number.to_string(),
            "Status": format!("{status}{origin}"),
            "CreatedAt": release.created_at,
            "CreatedSince": humanize::format_time_ago(&release.created_at, Utc::now()),
            "Author": release.author,
            "Cause": release.cause,
            "Commit": release.commit,
            "Images": images.collect::<Vec<_>>().join(", "),
        })
    };
    let rows = history.iter().rev().map(row).collect();
    PrintableList { columns: &COLUMNS, rows, id: "Release", formats: list_format_templates::NONE }
        .print(&flags.format, false)
}

/// Fetches the releases of `stack`, oldest first.
///
/// # Errors
/// The stack has none.
pub(super) async fn fetch_nonempty_history(client: &Client, stack: &str) -> CommandResult<Vec<Release>> {
    let history = records::fetch_releases(client, validate_stack_name(stack)?).await?;
    if history.is_empty() {
        return Err(
            anyhow!("stack {stack} has no releases: skep deploy creates them, and skep stack deploy does not").into()
        );
    }
    Ok(history)
}
