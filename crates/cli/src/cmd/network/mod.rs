//! The `network` subcommands.

pub(crate) mod links;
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
use serde_json::{Value, json};
use skep_api_types::network::{
    ConfigFrom, Ipam, IpamConfig, Network, NetworkCreateRequest, NetworkCreated, NetworkVerifyResponse,
};
use skep_api_types::network_endpoint::{EndpointIpam, EndpointSettings};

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
    let verification = client.get_lossless::<NetworkVerifyResponse>(&format!("/skep/networks/verify{options}")).await?;
    let lines = format_network_verify_report(&verification);
    if flags.format == "json" {
        println!("{}", verification.to_json());
    } else {
        lines.iter().for_each(|(line, _)| println!("{line}"));
        links::print_pairs(&verification, flags.links);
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
    for problem in node.tunnel_problems.iter().filter(|problem| !problem.unencrypted) {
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

fn build_create_body(flags: &NetworkCreateFlags) -> anyhow::Result<NetworkCreateRequest> {
    let ipam = Ipam {
        driver: flags.ipam_driver.clone(),
        options: Some(parse::parse_key_values(&flags.ipam_opt)),
        config: build_address_pools(flags)?,
    };
    Ok(NetworkCreateRequest {
        name: flags.name.clone(),
        check_duplicate: None,
        driver: flags.driver.clone(),
        scope: flags.scope.clone(),
        enable_ipv4: Some(flags.ipv4),
        enable_ipv6: Some(flags.ipv6),
        ipam: Some(ipam),
        internal: flags.internal,
        attachable: flags.attachable,
        ingress: flags.ingress,
        config_only: flags.config_only,
        config_from: (!flags.config_from.is_empty()).then(|| ConfigFrom { network: flags.config_from.clone() }),
        options: parse::parse_key_values(&flags.opt),
        labels: parse::parse_labels(&flags.label)?,
    })
}

/// Returns one pool for each subnet, with the range and the addresses that lie in it.
fn build_address_pools(flags: &NetworkCreateFlags) -> anyhow::Result<Vec<IpamConfig>> {
    if flags.subnet.is_empty() && (!flags.gateway.is_empty() || !flags.ip_range.is_empty()) {
        return Err(anyhow!("every ip-range or gateway must have a corresponding subnet"));
    }
    let mut pools = Vec::new();
    for subnet in &flags.subnet {
        pools.push(IpamConfig { subnet: subnet.clone(), ..IpamConfig::default() });
    }
    for range in &flags.ip_range {
        find_pool(&mut pools, "range", range)?.ip_range.clone_from(range);
    }
    for gateway in &flags.gateway {
        find_pool(&mut pools, "gateway", gateway)?.gateway.clone_from(gateway);
    }
    for text in &flags.aux_address {
        let (name, address) = text.split_once('=').ok_or_else(|| anyhow!("invalid aux-address: {text}"))?;
        find_pool(&mut pools, "aux-address", address)?.auxiliary.insert(name.into(), address.into());
    }
    Ok(pools)
}

/// Finds the pool whose subnet contains `address`. `kind` names the address in the error.
fn find_pool<'a>(pools: &'a mut [IpamConfig], kind: &str, address: &str) -> anyhow::Result<&'a mut IpamConfig> {
    if let Ok(ip) = address.split('/').next().unwrap_or_default().parse::<std::net::IpAddr>() {
        for pool in pools {
            if pool.subnet.parse::<ipnet::IpNet>().is_ok_and(|subnet| subnet.contains(&ip)) {
                return Ok(pool);
            }
        }
    }
    Err(anyhow!("no matching subnet for {kind} {address}"))
}

async fn connect_container(client: &Client, flags: &ConnectFlags) -> CommandResult {
    let ipam = EndpointIpam {
        ipv4_address: flags.ip.clone(),
        ipv6_address: flags.ip6.clone(),
        link_local_ips: flags.link_local_ip.clone(),
    };
    let endpoint = EndpointSettings {
        gw_priority: flags.gw_priority,
        aliases: Some(flags.alias.clone()),
        links: Some(flags.link.clone()),
        driver_opts: Some(parse::parse_key_values(&flags.driver_opt)),
        ipam_config: Some(ipam),
        ..EndpointSettings::default()
    };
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
