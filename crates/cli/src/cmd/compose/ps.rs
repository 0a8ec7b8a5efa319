//! `compose ps` and `compose ls`: list a project's containers, and all projects.

use super::ProjectContext;
use super::labels;
use super::observed_containers::ProjectContainer;
use crate::client::build_query_string;
use crate::cmd::container;
use crate::flags::compose::{LsFlags, PsFlags};
use crate::format::PrintableList;
use crate::table_cell::format_cell;
use crate::{Client, CommandResult, list_format_templates};
use anyhow::anyhow;
use serde_json::{Value, json};
use skep_api_types::container::{ContainerSummary, PortSummary};
use std::collections::{BTreeMap, BTreeSet};

pub(super) async fn list_containers(context: &ProjectContext<'_>, flags: &PsFlags) -> CommandResult {
    let mut wanted = flags.status.clone();
    if let Some(filter) = &flags.filter {
        match filter.split_once('=') {
            Some(("status", state)) => wanted.push(state.to_owned()),
            _ => return Err(anyhow!("unknown filter {filter}: only status=STATE").into()),
        }
    }
    let mut containers = if flags.names.is_empty() && flags.orphans {
        let mut all = context.list_containers().await?;
        all.retain(|one| !one.one_off);
        all
    } else {
        context.selected_containers(&flags.names).await?
    };
    if flags.all {
        let ours =
            |one: &ProjectContainer| one.one_off && (flags.names.is_empty() || flags.names.contains(&one.service));
        containers.extend(context.list_containers().await?.into_iter().filter(ours));
    }
    containers.retain(|one| match wanted.as_slice() {
        [] => flags.all || one.is_running(),
        wanted => wanted.contains(&one.state),
    });
    if flags.services {
        let keys: BTreeSet<&String> = containers.iter().map(|one| &one.service).collect();
        for key in keys {
            println!("{key}");
        }
        return Ok(());
    }
    if flags.quiet {
        for one in &containers {
            println!("{}", one.id);
        }
        return Ok(());
    }
    let rows = containers.iter().map(|one| container_row(context.project_name(), one, flags.no_trunc)).collect();
    let columns = [
        ("Name", "NAME"),
        ("Image", "IMAGE"),
        ("Command", "COMMAND"),
        ("Service", "SERVICE"),
        ("RunningFor", "CREATED"),
        ("Status", "STATUS"),
        ("Ports", "PORTS"),
    ];
    PrintableList { columns: &columns, rows, id: "ID", formats: list_format_templates::NONE }
        .print(&flags.format, false)
}

/// Builds a container's row for `compose ps`: the columns of `skep ps` plus the compose-specific ones. If `whole` is
/// set, values are not truncated.
fn container_row(project: &str, one: &ProjectContainer, whole: bool) -> Value {
    let status = &one.row.status;
    let health = ["healthy", "unhealthy", "starting"]
        .into_iter()
        .find(|word| status.ends_with(&format!("({word})")) || status.ends_with(&format!("(health: {word})")));
    let code = status.strip_prefix("Exited (").and_then(|rest| rest.split(')').next()?.parse::<i64>().ok());
    let publisher = |port: &PortSummary| json!({"URL": port.ip, "TargetPort": port.private_port, "Protocol": port.kind, "PublishedPort": port.public_port});
    let publishers: Vec<Value> = one.row.ports.iter().map(publisher).collect();
    let mut row = container::container_row(&one.row, whole);
    for (field, value) in [
        ("Name", one.name.clone().into()),
        ("Project", project.into()),
        ("Service", one.service.clone().into()),
        ("Health", health.unwrap_or_default().into()),
        ("ExitCode", code.unwrap_or(0).into()),
        ("Publishers", publishers.into()),
    ] {
        row[field] = value;
    }
    // docker compose does not show this field.
    row.as_object_mut().map(|fields| fields.remove("Platform"));
    row
}

/// `compose ls`: lists all projects that have containers.
pub(super) async fn list_projects(client: &Client, flags: &LsFlags) -> CommandResult {
    let mut names = Vec::new();
    for filter in &flags.filter {
        match filter.split_once('=') {
            Some(("name", name)) => names.push(name),
            _ => return Err(anyhow!("unknown filter {filter}: only name=TEXT").into()),
        }
    }
    let filters = json!({"label": [labels::PROJECT]}).to_string();
    let containers: Vec<ContainerSummary> = client
        .get_decoded(&format!("/containers/json{}", build_query_string(&[("all", "1"), ("filters", &filters)])))
        .await?;
    let mut rows = project_rows(&containers, flags.all);
    rows.retain(|row| names.is_empty() || names.iter().any(|name| format_cell(&row["Name"]).contains(name)));
    if flags.format == "json" && !flags.quiet {
        println!("{}", Value::from(rows));
        return Ok(());
    }
    let columns = [("Name", "NAME"), ("Status", "STATUS"), ("ConfigFiles", "CONFIG FILES")];
    PrintableList { columns: &columns, rows, id: "Name", formats: list_format_templates::NONE }
        .print(&flags.format, flags.quiet)
}

fn project_rows(containers: &[ContainerSummary], all: bool) -> Vec<Value> {
    let mut projects: BTreeMap<String, (BTreeMap<String, usize>, String)> = BTreeMap::new();
    for container in containers {
        let label = |name: &str| container.labels.get(name).cloned().unwrap_or_default();
        let state = container.state.clone();
        if label(labels::ONE_OFF).eq_ignore_ascii_case("true") || !all && state != "running" {
            continue;
        }
        let (states, files) = projects.entry(label(labels::PROJECT)).or_default();
        *states.entry(state).or_default() += 1;
        if files.is_empty() {
            *files = label(labels::CONFIG_FILES);
        }
    }
    let row = |(name, (states, files)): (String, (BTreeMap<String, usize>, String))| {
        let states: Vec<String> = states.iter().map(|(state, count)| format!("{state}({count})")).collect();
        json!({"Name": name, "Status": states.join(", "), "ConfigFiles": files})
    };
    projects.into_iter().map(row).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::decode_test_json;

    #[test]
    fn projects_are_counted_by_state() {
        let one = |project: &str, state: &str, one_off: &str| json!({"State": state, "Labels": {labels::PROJECT: project, labels::ONE_OFF: one_off, labels::CONFIG_FILES: "/c"}});
        let containers: Vec<ContainerSummary> = decode_test_json(json!([
            one("a", "running", "False"),
            one("a", "exited", "False"),
            one("b", "exited", "False"),
            one("a", "running", "True")
        ]));
        let row = |name: &str, status: &str| json!({"Name": name, "Status": status, "ConfigFiles": "/c"});
        assert_eq!(project_rows(&containers, false), [row("a", "running(1)")]);
        assert_eq!(project_rows(&containers, true), [row("a", "exited(1), running(1)"), row("b", "exited(1)")]);
    }

    #[test]
    fn rows_show_health_and_exit_codes() {
        let seen = |status: &str| ProjectContainer {
            row: decode_test_json(json!({ "Status": status })),
            ..ProjectContainer::default()
        };
        let check = |status: &str, health: &str, code: i64| {
            let row = container_row("p", &seen(status), false);
            assert_eq!((&row["Health"], &row["ExitCode"]), (&json!(health), &json!(code)), "{status}");
        };
        check("Up 2 seconds (healthy)", "healthy", 0);
        check("Up 2 seconds (health: starting)", "starting", 0);
        check("Up 2 seconds (unhealthy)", "unhealthy", 0);
        check("Exited (3) 1 second ago", "", 3);
    }
}
