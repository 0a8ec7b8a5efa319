//! The `network` subcommands.

mod packet_trace;

use super::inspect::{NETWORK, inspect_with_query_parameter};
use super::remove_named_objects;
use crate::client::error_hints::reword_daemon_error;
use crate::client::{build_query_string, encode_filters, encode_path_segment};
use crate::flags::ListFlags;
use crate::flags::network::{ConnectFlags, NetworkCommand, NetworkCreateFlags, NetworkVerifyFlags};
use crate::format::{PrintableList, format_labels};
use crate::{Client, CommandResult, humanize, list_format_templates, parse};
use anyhow::anyhow;
use serde_json::{Map, Value, json};
use skep_api_types::network::{Network, NetworkCreated, NetworkVerifyResponse};

pub(crate) async fn dispatch(client: &Client, verb: NetworkCommand) -> CommandResult {
    match verb {
        NetworkCommand::Connect(flags) => connect_container(client, &flags).await,
        NetworkCommand::Create(flags) => create_network(client, &flags).await,
        NetworkCommand::Disconnect(flags) => {
            let body = json!({"Container": flags.container, "Force": flags.force});
            client.post(&format!("/networks/{}/disconnect", encode_path_segment(&flags.network)), body).await.map(drop)
        }
        NetworkCommand::Inspect(flags) => {
            let options = if flags.verbose { "verbose=true" } else { "" };
            inspect_with_query_parameter(client, &flags.inspect, &NETWORK, options).await
        }
        NetworkCommand::Ls(flags) => list_networks(client, &flags).await,
        NetworkCommand::Prune(flags) => {
            super::system::confirm_and_prune(
                client,
                "networks",
                &flags,
                "This will remove all custom networks not used by at least one container.",
            )
            .await
        }
        NetworkCommand::Rm(flags) => remove_named_objects(client, &flags, "networks").await,
        NetworkCommand::Trace(flags) => packet_trace::trace_service_packets(client, &flags).await,
        NetworkCommand::Verify(flags) => verify_network_state(client, &flags).await,
    }
}

/// `network verify`: prints each difference between the kernel's network state and the desired state, and fails if
/// there are any.
async fn verify_network_state(client: &Client, flags: &NetworkVerifyFlags) -> CommandResult {
    let options = build_query_string(&[("all", if flags.all_nodes { "1" } else { "" })]);
    let verification =
        client.get_decoded_with_raw_json::<NetworkVerifyResponse>(&format!("/skep/networks/verify{options}")).await?;
    let lines = format_network_verify_report(&verification);
    if flags.format == "json" {
        println!("{}", verification.json());
    } else {
        lines.iter().for_each(|(line, _)| println!("{line}"));
    }
    match lines.iter().filter(|(_, is_fine)| !is_fine).count() {
        0 => Ok(()),
        1 => Err(anyhow!("1 difference").into()),
        count => Err(anyhow!("{count} differences").into()),
    }
}

/// Formats the result of `network verify` for one node or all nodes. Each line is paired with `false` if it reports a
/// problem, and with `true` otherwise.
fn format_network_verify_report(verification: &NetworkVerifyResponse) -> Vec<(String, bool)> {
    let Some(nodes) = &verification.nodes else { return format_verify_report_for_node(verification, "") };
    nodes.iter().flat_map(|node| format_verify_report_for_node(node, &format!("{}: ", node.hostname))).collect()
}

fn format_verify_report_for_node(node: &NetworkVerifyResponse, prefix: &str) -> Vec<(String, bool)> {
    if let Some(error) = &node.error {
        return vec![(format!("{prefix}{}", reword_daemon_error(error)), false)];
    }
    let mut lines: Vec<(String, bool)> =
        node.differences.iter().map(|line| (format!("{prefix}{line}"), false)).collect();
    lines.extend(node.failing.iter().map(|line| (format!("{prefix}failing: {line}"), false)));
    for problem in &node.tunnel_problems {
        lines.push((format!("{prefix}{}\n  to fix it: {}", problem.description, problem.remedy), false));
    }
    if lines.is_empty() {
        let NetworkVerifyResponse { generation, repairs, .. } = node;
        lines.push((format!("{prefix}as wanted (generation {generation}, {repairs} repairs)"), true));
    }
    lines
}

async fn list_networks(client: &Client, flags: &ListFlags) -> CommandResult {
    let mut networks: Vec<Network> = client
        .get_decoded(&format!("/networks{}", build_query_string(&[("filters", &encode_filters(&flags.filter)?)])))
        .await?;
    networks.sort_by(|a, b| a.name.cmp(&b.name));
    let rows = networks.iter().map(|network| network_row(network, flags.no_trunc)).collect();
    let columns = [("ID", "NETWORK ID"), ("Name", "NAME"), ("Driver", "DRIVER"), ("Scope", "SCOPE")];
    PrintableList { columns: &columns, rows, id: "ID", formats: list_format_templates::NETWORKS }
        .print(&flags.format, flags.quiet)
}

fn network_row(network: &Network, no_trunc: bool) -> Value {
    json!({
        "ID": if no_trunc { network.id.clone() } else { humanize::short_id(&network.id) },
        "Name": network.name, "Driver": network.driver, "Scope": network.scope,
        "Internal": network.internal.to_string(),
        "IPv4": network.enable_ipv4.unwrap_or(true).to_string(), "IPv6": network.enable_ipv6.to_string(),
        "CreatedAt": humanize::format_go_time(&network.created),
        "Labels": format_labels(network.labels.iter().flatten()), "Label": network.labels,
    })
}

async fn create_network(client: &Client, flags: &NetworkCreateFlags) -> CommandResult {
    let body = build_create_body(flags)?;
    let created: NetworkCreated = client.post_decoded("/networks/create", body).await?;
    if !created.warning.is_empty() {
        eprintln!("WARNING: {}", created.warning);
    }
    println!("{}", created.id);
    Ok(())
}

fn build_create_body(flags: &NetworkCreateFlags) -> anyhow::Result<Value> {
    let contains = |subnet: &str, address: &str| {
        let address = address.split('/').next().unwrap_or_default();
        match (subnet.parse::<ipnet::IpNet>(), address.parse::<std::net::IpAddr>()) {
            (Ok(net), Ok(address)) => net.contains(&address),
            _ => false,
        }
    };
    let mut config: Vec<Map<String, Value>> =
        flags.subnet.iter().map(|s| Map::from_iter([("Subnet".to_owned(), s.clone().into())])).collect();
    if config.is_empty() && (!flags.gateway.is_empty() || !flags.ip_range.is_empty()) {
        return Err(anyhow!("every ip-range or gateway must have a corresponding subnet"));
    }
    for (field, values) in [("IPRange", &flags.ip_range), ("Gateway", &flags.gateway)] {
        for value in values {
            let fits = |entry: &&mut Map<String, Value>| contains(entry["Subnet"].as_str().unwrap_or_default(), value);
            let entry = config.iter_mut().find(fits).ok_or_else(|| {
                anyhow!("no matching subnet for {} {value}", if field == "Gateway" { "gateway" } else { "range" })
            })?;
            entry.insert(field.into(), value.clone().into());
        }
    }
    for text in &flags.aux_address {
        let (name, address) = text.split_once('=').ok_or_else(|| anyhow!("invalid aux-address: {text}"))?;
        let entry = config
            .iter_mut()
            .find(|e| contains(e["Subnet"].as_str().unwrap_or_default(), address))
            .ok_or_else(|| anyhow!("no matching subnet for aux-address {address}"))?;
        entry.entry("AuxiliaryAddresses").or_insert_with(|| json!({}))[name] = address.into();
    }
    let mut body = json!({
        "Name": flags.name, "Driver": flags.driver, "Internal": flags.internal, "Attachable": flags.attachable,
        "Ingress": flags.ingress, "EnableIPv4": flags.ipv4, "EnableIPv6": flags.ipv6, "Labels": parse::parse_labels(&flags.label)?, "Options": parse::key_values_to_json(&flags.opt),
        "IPAM": {"Driver": flags.ipam_driver, "Options": parse::key_values_to_json(&flags.ipam_opt), "Config": config},
    });
    if flags.config_only {
        body["ConfigOnly"] = true.into();
    }
    if !flags.config_from.is_empty() {
        body["ConfigFrom"] = json!({"Network": flags.config_from});
    }
    if !flags.scope.is_empty() {
        body["Scope"] = flags.scope.clone().into();
    }
    Ok(body)
}

async fn connect_container(client: &Client, flags: &ConnectFlags) -> CommandResult {
    let mut ipam = json!({});
    if !flags.ip.is_empty() {
        ipam["IPv4Address"] = flags.ip.clone().into();
    }
    if !flags.ip6.is_empty() {
        ipam["IPv6Address"] = flags.ip6.clone().into();
    }
    if !flags.link_local_ip.is_empty() {
        ipam["LinkLocalIPs"] = flags.link_local_ip.clone().into();
    }
    let endpoint = json!({
        "GwPriority": flags.gw_priority,
        "Aliases": flags.alias, "Links": flags.link, "DriverOpts": parse::key_values_to_json(&flags.driver_opt), "IPAMConfig": ipam,
    });
    let body = json!({"Container": flags.container, "EndpointConfig": endpoint});
    client.post(&format!("/networks/{}/connect", encode_path_segment(&flags.network)), body).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::decode_test_json;

    fn check(response: &Value, expect: &[(&str, bool)]) {
        let lines = format_network_verify_report(&decode_test_json(response.clone()));
        let lines: Vec<(&str, bool)> = lines.iter().map(|(line, fine)| (line.as_str(), *fine)).collect();
        assert_eq!(lines, expect);
    }

    #[test]
    fn every_node_says_what_differs_or_that_nothing_does() {
        let fine = json!({"Generation": 7, "Repairs": 1, "Differences": [], "Failing": []});
        check(&fine, &[("as wanted (generation 7, 1 repairs)", true)]);
        let nodes = json!({"Nodes": [
            {"Hostname": "a", "Generation": 7, "Repairs": 0, "Differences": ["host: link br0 is missing"], "Failing": []},
            {"Hostname": "b", "Error": "it did not answer in time"},
        ]});
        check(&nodes, &[("a: host: link br0 is missing", false), ("b: it did not answer in time", false)]);
    }
}
