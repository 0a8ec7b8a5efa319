//! `stack events`: prints the timeline of a stack.

use super::stack_name;
use crate::client::build_query_string;
use crate::cmd::service::logs::parse_time_span;
use crate::flags::stack::EventsFlags;
use crate::format::PrintableList;
use crate::{Client, CommandError, CommandResult, list_format_templates};
use anyhow::anyhow;
use chrono::{DateTime, Local};
use serde_json::json;
use skep_api_types::paths::stack_path;
use skep_api_types::timeline::{StackEvent, Timeline};

const COLUMNS: [(&str, &str); 3] = [("LocalTime", "TIME"), ("Kind", "KIND"), ("Message", "EVENT")];

pub(super) async fn print_events(client: &Client, flags: &EventsFlags) -> CommandResult {
    let stack = stack_name::given_or_of_project(flags.stack.as_deref())?;
    let (since, until) = parse_time_span(&flags.since, &flags.until)?;
    let query = build_query_string(&[("since", &since), ("until", &until)]);
    let Timeline { mut events, warnings } =
        match client.get_decoded(&format!("{}/events{query}", stack_path(&stack))).await {
            Err(CommandError::Api(error)) if error.status == 404 && !error.message.contains(&stack) => {
                return Err(anyhow!("stack events needs skep 0.5 on the manager: upgrade it").into());
            }
            timeline => timeline?,
        };
    events.retain(|event| event.is_problem || !flags.problems);
    let rows = events.iter().map(to_row).collect();
    PrintableList { columns: &COLUMNS, rows, id: "Time", formats: list_format_templates::NONE }
        .print(&flags.format, false)?;
    for warning in warnings {
        eprintln!("WARNING: events may be missing: {warning}");
    }
    Ok(())
}

fn to_row(event: &StackEvent) -> serde_json::Value {
    let local =
        DateTime::parse_from_rfc3339(&event.time).map(|at| at.with_timezone(&Local).format("%F %T").to_string());
    json!({
        "Time": event.time,
        "LocalTime": local.unwrap_or_else(|_| event.time.clone()),
        "Kind": event.kind,
        "Service": event.service,
        "IsProblem": event.is_problem,
        "Message": event.message,
    })
}
