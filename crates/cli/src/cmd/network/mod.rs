//! The `network` subcommands.

mod trace;

use super::inspect::{NETWORK, inspect_with_query};
use super::remove_each;
use crate::client::error_hints::reword_message;
use crate::client::{encode_filters, encode_segment, query};
use crate::flags::ListFlags;
use crate::flags::network::{Connect, Network as Verb, NetworkCreate, VerifyFlags};
use crate::format::{Listing, format_labels};
use crate::{Client, Outcome, humanize, parse, raw_format};
use anyhow::anyhow;
use serde_json::{Map, Value, json};
use skep_api_types::network::{Network, NetworkCreated, Verification};

pub(crate) async fn dispatch(client: &Client, verb: Verb) -> Outcome {
    match verb {
        Verb::Connect(flags) => connect(client, &flags).await,
        Verb::Create(flags) => create_network(client, &flags).await,
        Verb::Disconnect(flags) => {
            let body = json!({"Container": flags.container, "Force": flags.force});
            client.post(&format!("/networks/{}/disconnect", encode_segment(&flags.network)), body).await.map(drop)
        }
        Verb::Inspect(flags) => {
            let options = if flags.verbose { "verbose=true" } else { "" };
            inspect_with_query(client, &flags.inspect, &NETWORK, options).await
        }
        Verb::Ls(flags) => list_networks(client, &flags).await,
        Verb::Prune(flags) => {
            super::system::prune_kind(
                client,
                "networks",
                &flags,
                "This will remove all custom networks not used by at least one container.",
            )
            .await
        }
        Verb::Rm(flags) => remove_each(client, &flags, "networks").await,
        Verb::Trace(flags) => trace::trace(client, &flags).await,
        Verb::Verify(flags) => verify(client, &flags).await,
    }
}

/// `network verify`: prints each difference between the kernel's network state and the desired state, and fails if
/// there are any.
async fn verify(client: &Client, flags: &VerifyFlags) -> Outcome {
    let options = query(&[("all", if flags.all_nodes { "1" } else { "" })]);
    let verification = client.get_with_json::<Verification>(&format!("/skep/networks/verify{options}")).await?;
    let lines = format_verification(&verification);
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
fn format_verification(verification: &Verification) -> Vec<(String, bool)> {
    let Some(nodes) = &verification.nodes else { return format_node_verification(verification, "") };
    nodes.iter().flat_map(|node| format_node_verification(node, &format!("{}: ", node.hostname))).collect()
}

fn format_node_verification(node: &Verification, prefix: &str) -> Vec<(String, bool)> {
    if let Some(error) = &node.error {
        return vec![(format!("{prefix}{}", reword_message(error)), false)];
    }
    let mut lines: Vec<(String, bool)> =
        node.differences.iter().map(|line| (format!("{prefix}{line}"), false)).collect();
    lines.extend(node.failing.iter().map(|line| (format!("{prefix}failing: {line}"), false)));
    if lines.is_empty() {
        let Verification { generation, repairs, .. } = node;
        lines.push((format!("{prefix}as wanted (generation {generation}, {repairs} repairs)"), true));
    }
    lines
}

async fn list_networks(client: &Client, flags: &ListFlags) -> Outcome {
    let mut networks: Vec<Network> =
        client.get_as(&format!("/networks{}", query(&[("filters", &encode_filters(&flags.filter)?)]))).await?;
    networks.sort_by(|a, b| a.name.cmp(&b.name));
    let rows = networks.iter().map(|network| network_row(network, flags.no_trunc)).collect();
    let columns = [("ID", "NETWORK ID"), ("Name", "NAME"), ("Driver", "DRIVER"), ("Scope", "SCOPE")];
    Listing { columns: &columns, rows, id: "ID", formats: raw_format::NETWORKS }.print(&flags.format, flags.quiet)
}

fn network_row(network: &Network, no_trunc: bool) -> Value {
    json!({
        "ID": if no_trunc { network.id.clone() } else { humanize::short_id(&network.id) },
        "Name": network.name, "Driver": network.driver, "Scope": network.scope,
        "Internal": network.internal.to_string(),
        "IPv4": network.enable_ipv4.unwrap_or(true).to_string(), "IPv6": network.enable_ipv6.to_string(),
        "CreatedAt": humanize::go_time(&network.created),
        "Labels": format_labels(network.labels.iter().flatten()), "Label": network.labels,
    })
}

async fn create_network(client: &Client, flags: &NetworkCreate) -> Outcome {
    let body = network_body(flags)?;
    let created: NetworkCreated = client.post_as("/networks/create", body).await?;
    if !created.warning.is_empty() {
        eprintln!("WARNING: {}", created.warning);
    }
    println!("{}", created.id);
    Ok(())
}

fn network_body(flags: &NetworkCreate) -> anyhow::Result<Value> {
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
        "Ingress": flags.ingress, "EnableIPv4": flags.ipv4, "EnableIPv6": flags.ipv6, "Labels": parse::labels(&flags.label)?, "Options": parse::options(&flags.opt),
        "IPAM": {"Driver": flags.ipam_driver, "Options": parse::options(&flags.ipam_opt), "Config": config},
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

async fn connect(client: &Client, flags: &Connect) -> Outcome {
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
        "Aliases": flags.alias, "Links": flags.link, "DriverOpts": parse::options(&flags.driver_opt), "IPAMConfig": ipam,
    });
    let body = json!({"Container": flags.container, "EndpointConfig": endpoint});
    client.post(&format!("/networks/{}/connect", encode_segment(&flags.network)), body).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::typed;

    fn check(response: &Value, expect: &[(&str, bool)]) {
        let lines = format_verification(&typed(response.clone()));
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
