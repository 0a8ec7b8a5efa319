//! The `network` and `volume` subcommands.

use super::for_each;
use super::inspect::{NETWORK, VOLUME, inspect_kind, inspect_with_query};
use crate::client::error_hints::reword_message;
use crate::client::{encode_filters, encode_segment, query};
use crate::flags::network::{Connect, Network, NetworkCreate, VerifyFlags, Volume, VolumeCreate};
use crate::flags::{ListFlags, RemoveFlags};
use crate::format::{Listing, format_labels};
use crate::{Client, Outcome, humanize, parse, raw_format};
use anyhow::anyhow;
use serde_json::{Map, Value, json};
use skep_api_types::network::{Network as ApiNetwork, NetworkCreated, Verification};
use skep_api_types::volume::{Volume as ApiVolume, VolumeList};
use skep_units::size;

pub(crate) async fn dispatch_network(client: &Client, verb: Network) -> Outcome {
    match verb {
        Network::Connect(flags) => connect(client, &flags).await,
        Network::Create(flags) => create_network(client, &flags).await,
        Network::Disconnect(flags) => {
            let body = json!({"Container": flags.container, "Force": flags.force});
            client.post(&format!("/networks/{}/disconnect", encode_segment(&flags.network)), body).await.map(drop)
        }
        Network::Inspect(flags) => {
            let options = if flags.verbose { "verbose=true" } else { "" };
            inspect_with_query(client, &flags.inspect, &NETWORK, options).await
        }
        Network::Ls(flags) => list_networks(client, &flags).await,
        Network::Prune(flags) => {
            super::system::prune_kind(
                client,
                "networks",
                &flags,
                "This will remove all custom networks not used by at least one container.",
            )
            .await
        }
        Network::Rm(flags) => remove(client, &flags, "networks").await,
        Network::Trace(flags) => super::network_trace::trace(client, &flags).await,
        Network::Verify(flags) => verify(client, &flags).await,
    }
}

/// `network verify`: prints each difference on its own line, and succeeds if there are none.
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

/// Returns the lines to print for one node or all nodes, each with a flag that is `false` if it reports a problem.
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
    let mut networks: Vec<ApiNetwork> =
        client.get_as(&format!("/networks{}", query(&[("filters", &encode_filters(&flags.filter)?)]))).await?;
    networks.sort_by(|a, b| a.name.cmp(&b.name));
    let rows = networks.iter().map(|network| network_row(network, flags.no_trunc)).collect();
    let columns = [("ID", "NETWORK ID"), ("Name", "NAME"), ("Driver", "DRIVER"), ("Scope", "SCOPE")];
    Listing { columns: &columns, rows, id: "ID", formats: raw_format::NETWORKS }.print(&flags.format, flags.quiet)
}

fn network_row(network: &ApiNetwork, no_trunc: bool) -> Value {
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

async fn remove(client: &Client, flags: &RemoveFlags, kind: &str) -> Outcome {
    let options = query(&[("force", if flags.force { "1" } else { "" })]);
    let options = &options;
    for_each(&flags.names, |name| async move {
        client.delete(&format!("/{kind}/{}{options}", encode_segment(name))).await?;
        Ok(Some(name.to_owned()))
    })
    .await
}

pub(crate) async fn volumes(client: &Client, verb: Volume) -> Outcome {
    match verb {
        Volume::Create(flags) => create_volume(client, &flags).await,
        Volume::Inspect(flags) => inspect_kind(client, &flags.names, &flags.format, &VOLUME).await,
        Volume::Ls(flags) if flags.swarm => super::volume_swarm::list(client, &flags.list).await,
        Volume::Ls(flags) => list_volumes(client, &flags.list).await,
        Volume::Backup(flags) => super::volume_copies::backup(client, &flags).await,
        Volume::Restore(flags) => super::volume_copies::restore(client, &flags).await,
        Volume::Move(flags) => super::volume_swarm::move_volume(client, &flags).await,
        Volume::Use(flags) => super::volume_swarm::use_copy(client, &flags).await,
        Volume::Abandon(flags) => super::volume_swarm::abandon(client, &flags).await,
        Volume::Prune(flags) => {
            let warning = super::volume_loss::prune_warning(client, &flags).await?;
            super::system::prune_kind(client, "volumes", &flags, &warning).await
        }
        Volume::Rm(flags) => {
            super::volume_loss::confirm_volume_removal(client, &flags).await?;
            remove(client, &flags, "volumes").await
        }
        Volume::Update(flags) => {
            let to = flags.availability.map(|availability| format!(" to {availability}")).unwrap_or_default();
            Err(anyhow!("cannot change {}{to}: only cluster volumes (CSI) can change, and there are none", flags.name)
                .into())
        }
    }
}

async fn create_volume(client: &Client, flags: &VolumeCreate) -> Outcome {
    let body = json!({"Name": flags.name, "Driver": flags.driver, "DriverOpts": parse::options(&flags.opt), "Labels": parse::labels(&flags.label)?});
    println!("{}", client.post_as::<ApiVolume>("/volumes/create", body).await?.name);
    Ok(())
}

async fn list_volumes(client: &Client, flags: &ListFlags) -> Outcome {
    let list: VolumeList =
        client.get_as(&format!("/volumes{}", query(&[("filters", &encode_filters(&flags.filter)?)]))).await?;
    show_volumes(list.volumes, &flags.format, flags.quiet)
}

/// Prints a list of volumes from the API.
///
/// # Errors
/// The format template is malformed.
pub(crate) fn show_volumes(mut volumes: Vec<ApiVolume>, format: &str, quiet: bool) -> Outcome {
    volumes.sort_by(|a, b| a.name.cmp(&b.name));
    let rows = volumes.iter().map(volume_row).collect();
    let columns = [("Driver", "DRIVER"), ("Name", "VOLUME NAME")];
    Listing { columns: &columns, rows, id: "Name", formats: raw_format::VOLUMES }.print(format, quiet)
}

fn volume_row(volume: &ApiVolume) -> Value {
    let links = volume.usage_data.as_ref().map(|usage| usage.ref_count).filter(|count| *count >= 0);
    let bytes = volume.usage_data.as_ref().map(|usage| usage.size).filter(|bytes| *bytes >= 0);
    json!({
        "Driver": volume.driver, "Name": volume.name, "Mountpoint": volume.mountpoint, "Scope": volume.scope,
        "Labels": format_labels(volume.labels.iter().flatten()), "Label": volume.labels,
        "Links": links.map_or_else(|| "N/A".to_owned(), |links| links.to_string()),
        "Size": bytes.map_or_else(|| "N/A".to_owned(), |bytes| size::format_decimal(bytes as f64)),
        "Availability": "N/A", "Group": "N/A", "Status": "N/A",
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::typed;

    fn check(answer: &Value, expect: &[(&str, bool)]) {
        let lines = format_verification(&typed(answer.clone()));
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
