//! The `stack` subcommands. A stack is only a label on services, networks, secrets and configs: the daemon has no stack
//! object.

pub(crate) mod compare;
mod converge;
mod dependencies;
mod deploy;
mod diff;
pub(crate) mod files;
pub(crate) mod json_diff;
mod objects;
mod remove;
mod resolve;
mod volume_conflicts;

use super::{service, task};
use crate::client::{encode_filters, query};
use crate::flags::stack::{Config, Ls, Ps, Services, Stack};
use crate::format::Listing;
use crate::{Client, Outcome, raw_format};
use anyhow::anyhow;
use serde_json::json;
use skep_api_types::service::Service;
use skep_compose::NAMESPACE_LABEL;
use std::collections::BTreeMap;

pub(crate) async fn dispatch(client: &Client, verb: Stack) -> Outcome {
    match verb {
        Stack::Config(flags) => config(&flags),
        Stack::Deploy(flags) => deploy::deploy(client, &flags).await,
        Stack::Ls(flags) => list(client, &flags).await,
        Stack::Ps(flags) => list_tasks(client, &flags).await,
        Stack::Rm(flags) => remove::remove(client, &flags).await,
        Stack::Services(flags) => list_services(client, &flags).await,
    }
}

fn config(flags: &Config) -> Outcome {
    let project = files::load(&flags.files, !flags.skip_interpolation)?;
    print!("{}", project.to_yaml());
    Ok(())
}

async fn list(client: &Client, flags: &Ls) -> Outcome {
    let given = [format!("label={NAMESPACE_LABEL}")];
    let services: Vec<Service> =
        client.get_as(&format!("/services{}", query(&[("filters", &encode_filters(&given)?)]))).await?;
    let mut counts: BTreeMap<String, u64> = BTreeMap::new();
    for service in &services {
        *counts.entry(service.spec.labels.get(NAMESPACE_LABEL).cloned().unwrap_or_default()).or_default() += 1;
    }
    let mut names: Vec<(String, u64)> = counts.into_iter().collect();
    names.sort_by(|a, b| task::natural_cmp(&a.0, &b.0));
    let row =
        |(name, count): (String, u64)| json!({"Name": name, "Services": count.to_string(), "Orchestrator": "Swarm"});
    let rows = names.into_iter().map(row).collect();
    let columns = [("Name", "NAME"), ("Services", "SERVICES")];
    Listing { columns: &columns, rows, id: "Name", formats: raw_format::NONE }.print(&flags.format, false)
}

async fn list_tasks(client: &Client, flags: &Ps) -> Outcome {
    let stack = validate_stack_name(&flags.stack)?;
    let found = objects::list(client, "tasks", stack, &flags.list.filter).await?;
    if found.is_empty() {
        return Err(anyhow!("nothing found in stack: {stack}").into());
    }
    task::print(client, found, &flags.list, !flags.no_resolve).await
}

async fn list_services(client: &Client, flags: &Services) -> Outcome {
    let stack = validate_stack_name(&flags.stack)?;
    let found = objects::list(client, "services", stack, &flags.list.filter).await?;
    if found.is_empty() {
        eprintln!("Nothing found in stack: {stack}");
        return Ok(());
    }
    service::print(found, &flags.list)
}

/// Validates a stack name.
///
/// # Errors
/// The name is empty or blank.
fn validate_stack_name(name: &str) -> anyhow::Result<&str> {
    if name.trim_matches(['\'', '"', ' ', '\t']).is_empty() {
        return Err(anyhow!("invalid stack name: \"{name}\""));
    }
    Ok(name)
}
