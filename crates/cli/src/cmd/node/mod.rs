//! The `node` subcommands.

mod add;
mod doctor;
mod inspect_pretty;
mod install;
mod membership;
mod port_check;
mod port_probe;
mod release;
mod roles;
mod server;
mod swarm_context;
mod upgrade;

use super::conflict_retry::retry_on_conflict;
use super::inspect::{NODE, inspect_objects_of_kind};
use super::{run_for_each_name, task_table};
use crate::client::{build_query_string, encode_filters, encode_path_segment};
use crate::context::ConnectionSettings;
use crate::flags::ListFlags;
use crate::flags::swarm::{NodeCommand, NodePsFlags, NodeUpdateFlags};
use crate::format::{PrintableList, effective_format};
use crate::{Client, CommandResult, list_format_templates, parse};
use anyhow::{Result, anyhow};
use serde_json::{Value, json};
use skep_api_types::node::{Node, NodeSpec};
use skep_api_types::swarm::TlsInfo;

/// The default format of `node ls`, which marks the current node with `*`.
const TABLE: &str = "table {{.ID}} {{if .Self}}*{{else}} {{end}}\t{{.Hostname}}\t{{.Status}}\t{{.Availability}}\t\
                     {{.ManagerStatus}}\t{{.EngineVersion}}";
const TUNNEL_WARNINGS_MAX: usize = 10;

pub(crate) async fn dispatch(
    client: &Client,
    connection: &ConnectionSettings,
    verb: NodeCommand,
    edition: crate::Edition,
) -> CommandResult {
    match verb {
        NodeCommand::Add(flags) => Ok(Box::pin(add::add_servers(client, connection, &flags, edition)).await?),
        NodeCommand::Upgrade(flags) => Ok(Box::pin(upgrade::upgrade_swarm(client, connection, &flags, edition)).await?),
        NodeCommand::ProbePorts => Ok(port_probe::serve_probe().await?),
        NodeCommand::Demote(names) => roles::change_role(client, &names.names, "worker").await,
        NodeCommand::Promote(names) => roles::change_role(client, &names.names, "manager").await,
        NodeCommand::Inspect(flags) if flags.pretty => {
            for name in &resolve_self_to_node_id(client, flags.names).await? {
                print!("{}", inspect_pretty::format_node(&fetch_node(client, name).await?));
            }
            Ok(())
        }
        NodeCommand::Inspect(flags) => {
            inspect_objects_of_kind(client, &resolve_self_to_node_id(client, flags.names).await?, &flags.format, &NODE)
                .await
        }
        NodeCommand::Ls(flags) => list(client, &flags).await,
        NodeCommand::Ps(flags) => list_tasks(client, flags).await,
        NodeCommand::Rm(flags) => {
            super::volume::data_loss_warnings::confirm_node_removal(client, &flags.names, flags.force).await?;
            let force = build_query_string(&[("force", if flags.force { "1" } else { "" })]);
            let force = &force;
            run_for_each_name(&flags.names, |name| async move {
                client.delete(&format!("/nodes/{}{force}", encode_path_segment(name))).await?;
                Ok(Some(name.to_owned()))
            })
            .await
        }
        NodeCommand::Update(flags) => update(client, &flags).await,
    }
}

async fn fetch_node(client: &Client, name: &str) -> CommandResult<Node> {
    client.get_decoded(&format!("/nodes/{}", encode_path_segment(name))).await
}

async fn list(client: &Client, flags: &ListFlags) -> CommandResult {
    let mut nodes: Vec<Node> = client
        .get_decoded(&format!("/nodes{}", build_query_string(&[("filters", &encode_filters(&flags.filter)?)])))
        .await?;
    let swarm = client.fetch_system_info().await?.swarm;
    let swarm_tls = swarm.cluster.map(|cluster| cluster.tls_info).unwrap_or_default();
    nodes.sort_by(|a, b| task_table::natural_cmp(&a.description.hostname, &b.description.hostname));
    let rows = nodes.iter().map(|node| node_row(node, &swarm.node_id, &swarm_tls)).collect();
    let columns = [
        ("ID", "ID"),
        ("Hostname", "HOSTNAME"),
        ("Status", "STATUS"),
        ("Availability", "AVAILABILITY"),
        ("ManagerStatus", "MANAGER STATUS"),
        ("EngineVersion", "ENGINE VERSION"),
    ];
    let format = match effective_format(&flags.format, &list_format_templates::NODES, flags.quiet).as_str() {
        "" | "table" if !flags.quiet => TABLE.to_owned(),
        other => other.to_owned(),
    };
    PrintableList { columns: &columns, rows, id: "ID", formats: list_format_templates::NODES }
        .print(&format, flags.quiet)?;
    if format == TABLE {
        warn_of_tunnel_problems(&nodes);
        nodes.iter().for_each(roles::warn_if_promotion_is_pending);
    }
    Ok(())
}

/// Prints warnings about the overlay tunnel problems that `nodes` have reported. They go to standard error, so that the
/// table on standard output stays the same as Docker's.
fn warn_of_tunnel_problems(nodes: &[Node]) {
    let problems: Vec<_> = nodes.iter().flat_map(|node| &node.tunnel_problems).collect();
    for problem in problems.iter().take(TUNNEL_WARNINGS_MAX) {
        eprintln!("WARNING: {}", problem.description);
    }
    match problems.len() {
        0 => {}
        1..=TUNNEL_WARNINGS_MAX => eprintln!("`skep doctor` says how to repair the tunnels."),
        count => eprintln!("`skep doctor` lists all {count} problems and says how to repair the tunnels."),
    }
}

fn node_row(node: &Node, own_id: &str, swarm_tls: &TlsInfo) -> Value {
    let manager_status = match &node.manager_status {
        Some(status) if status.leader => "Leader".to_owned(),
        Some(status) => task_table::capitalize(&status.reachability),
        None => String::new(),
    };
    json!({
        "ID": node.id,
        "Self": node.id == own_id,
        "Hostname": node.description.hostname,
        "Status": task_table::capitalize(&node.status.state),
        "Availability": task_table::capitalize(&node.spec.availability),
        "ManagerStatus": manager_status,
        "EngineVersion": node.description.engine.engine_version,
        "TLSStatus": tls_status(&node.description.tls_info, swarm_tls),
    })
}

/// Returns a node's TLS status by comparing its `TLSInfo` with the swarm's.
fn tls_status(node: &TlsInfo, swarm: &TlsInfo) -> &'static str {
    if *node == TlsInfo::default() || *swarm == TlsInfo::default() {
        "Unknown"
    } else if node == swarm {
        "Ready"
    } else {
        "Needs Rotation"
    }
}

/// Replaces `self` in a list of node names with the current node's ID.
async fn resolve_self_to_node_id(client: &Client, mut names: Vec<String>) -> CommandResult<Vec<String>> {
    for name in names.iter_mut().filter(|name| *name == "self") {
        *name = client.fetch_system_info().await?.swarm.node_id;
    }
    Ok(names)
}

async fn list_tasks(client: &Client, flags: NodePsFlags) -> CommandResult {
    let names = if flags.nodes.is_empty() { vec!["self".to_owned()] } else { flags.nodes };
    task_table::print_service_or_node_tasks(
        client,
        &resolve_self_to_node_id(client, names).await?,
        "node",
        &flags.list,
        !flags.no_resolve,
    )
    .await
}

/// Updates a node's spec with a read-modify-write. Nothing is written if `edit` fails.
async fn update_spec(client: &Client, name: &str, edit: impl Fn(&mut NodeSpec) -> Result<()>) -> CommandResult {
    let edit = &edit;
    retry_on_conflict(|| async move {
        let node = client.get_lossless::<Node>(&format!("/nodes/{}", encode_path_segment(name))).await?;
        let mut spec = node.editable_spec();
        edit(&mut spec)?;
        let version = build_query_string(&[("version", &node.meta.version.index.to_string())]);
        client.post(&format!("/nodes/{}/update{version}", encode_path_segment(&node.id)), spec).await.map(drop)
    })
    .await
}

async fn update(client: &Client, flags: &NodeUpdateFlags) -> CommandResult {
    update_spec(client, &flags.node, |spec| apply_update_flags(spec, flags)).await?;
    if flags.availability.as_deref().is_some_and(|availability| availability.eq_ignore_ascii_case("drain")) {
        super::volume::swarm_volumes::warn_of_blocked_drain(client, &flags.node).await?;
        super::port_reports::warn_of_blocked_proxies(client).await;
    }
    if flags.role.as_deref().is_some_and(|role| role.eq_ignore_ascii_case("manager")) {
        roles::watch_promotion(client, &flags.node).await;
    }
    println!("{}", flags.node);
    Ok(())
}

fn apply_update_flags(spec: &mut NodeSpec, flags: &NodeUpdateFlags) -> Result<()> {
    if let Some(availability) = &flags.availability {
        spec.availability = availability.clone();
    }
    if let Some(role) = &flags.role {
        spec.role = role.clone();
    }
    spec.labels.extend(parse::parse_key_values(&flags.label_add));
    for key in &flags.label_rm {
        spec.labels.remove(key).ok_or_else(|| anyhow!("key {key} doesn't exist in node's labels"))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::{decode_test_json, edit_test_json};
    use std::sync::atomic::Ordering::Relaxed;

    #[tokio::test]
    async fn a_change_of_one_field_is_made_again_when_another_wrote() {
        let refusals = std::sync::atomic::AtomicUsize::new(2);
        let (client, seen) = crate::fake_daemon::start_fake_daemon(move |request| {
            let again = || refusals.try_update(Relaxed, Relaxed, |left| left.checked_sub(1)).is_ok();
            match request.starts_with("POST") && again() {
                true => (500, "", json!({"message": "rpc error: update out of sequence"}).to_string()),
                false => (200, "", json!({"ID": "n", "Version": {"Index": 1}, "Spec": {"Role": "worker"}}).to_string()),
            }
        });
        roles::change_role(&client, &["n".to_owned()], "manager").await.unwrap();
        let writes = seen.lock().unwrap().iter().filter(|request| request.starts_with("POST")).count();
        assert_eq!(writes, 3);
    }

    #[test]
    fn a_label_that_is_not_there_stops_the_whole_update() {
        let flags = |label: &str| NodeUpdateFlags {
            availability: Some("drain".into()),
            label_add: vec!["b=2".into()],
            label_rm: vec![label.into()],
            role: None,
            node: "n1".into(),
        };
        let mut spec = json!({"Labels": {"a": "1"}, "Future": 1, "Availability": "active"});
        assert!(apply_update_flags(&mut decode_test_json(spec.clone()), &flags("nosuch")).is_err());
        edit_test_json(&mut spec, |spec| apply_update_flags(spec, &flags("a"))).unwrap();
        assert_eq!(spec, json!({"Labels": {"b": "2"}, "Future": 1, "Availability": "drain"}));
    }
}
