//! Checks that servers reach each other on the swarm's ports, by running [`port_probe`](super::port_probe) on all of
//! them at once.

use super::port_probe::{LISTENING, ProbeReport, ProbeRequest};
use super::server::Server;
use crate::client::ssh::SshSession;
use crate::cmd::network::links::{SwarmLinks, describe_problem};
use anyhow::{Context, Result, bail, ensure};
use futures_util::future::try_join_all;
use skep_api_types::node::Node;
use skep_model::node_link::LINK_PORT;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

const PROBE_COMMAND: [&str; 5] = ["skep", "--context", "default", "node", "probe-ports"];
const DEFAULT_SWARM_PORT: u16 = 2377;
const PROBLEMS_SHOWN_MAX: usize = 5;
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);

/// A worker that the other nodes would reach as a manager.
pub(super) struct PossibleManager<'a> {
    pub(super) server: &'a Server,
    pub(super) node: &'a Node,
    /// The address of its NAT, if it must first advertise that.
    pub(super) translated_address: Option<SocketAddr>,
}

/// Whether the server's version of skep can take part in the check.
///
/// # Errors
/// The connection to the server is lost.
pub(super) async fn can_probe(server: &Server) -> Result<bool> {
    Ok(server.output(&[&PROBE_COMMAND[..], &["--help"]].concat()).await?.status.success())
}

/// Tests the swarm's TCP port and `vxlan_port` between all of `members`, in both directions. A pair with a link
/// needs neither. Returns the workers that can be managers together.
///
/// # Errors
/// A port is closed, or the test cannot be run. The error names each port to open.
pub(super) async fn check_ports<'a>(
    members: &[(&'a Server, &'a Node)],
    vxlan_port: u16,
    links: &SwarmLinks,
) -> Result<Vec<PossibleManager<'a>>> {
    let addresses = try_join_all(members.iter().map(|(server, node)| swarm_address(server, node))).await?;
    let mut reports = probe(members, &addresses, vxlan_port).await?;
    let names: Vec<&str> = members.iter().map(|(_, node)| node.description.hostname.as_str()).collect();
    let eligible = select_possible_managers(members, &addresses, &reports, vxlan_port).await?;
    for (own, (source, report)) in names.iter().zip(&mut reports).enumerate() {
        let is_plain = |other: &usize| names.get(*other).is_some_and(|other| !links.links(source, other));
        if links.is_required() {
            report.unheard.extend((0..names.len()).filter(|other| *other != own));
        }
        for closed in [&mut report.unreachable, &mut report.unheard, &mut report.without_https] {
            closed.retain(is_plain);
        }
        for target in report.without_https.iter().filter_map(|index| names.get(*index)) {
            eprintln!(
                "WARNING: {source} cannot reach 443/tcp on {target}: open it, or HTTPS routes to tasks there get 502"
            );
        }
    }
    let udp_port = if links.is_on() { LINK_PORT } else { vxlan_port };
    let closed = describe_closed_ports(&names, &addresses, udp_port, &reports);
    if !closed.is_empty() {
        // The nodes may know a cause other than a firewall, such as a port that is taken.
        let known = BTreeSet::from_iter(links.problems().map(describe_problem));
        known.iter().take(PROBLEMS_SHOWN_MAX).for_each(|problem| eprintln!("WARNING: {problem}"));
        bail!(
            "the servers have joined, but cannot all reach each other:\n  {}\nCheck their own firewalls and the \
             provider's, then run this again.",
            closed.join("\n  ")
        );
    }
    Ok(eligible)
}

/// `reports` are about the `advertised` addresses. A worker that is cut off there is tried again through its NAT.
async fn select_possible_managers<'a>(
    members: &[(&'a Server, &'a Node)],
    advertised: &[SocketAddr],
    reports: &[ProbeReport],
    vxlan_port: u16,
) -> Result<Vec<PossibleManager<'a>>> {
    let workers = || members.iter().enumerate().filter(|(_, (_, node))| node.manager_status.is_none());
    let mut addresses = advertised.to_vec();
    for (index, (server, _)) in workers() {
        if find_obstacle_to_leading(members, advertised, reports, index).is_some()
            && let Some(translated) = server.translated_address().await
        {
            addresses[index].set_ip(translated);
        }
    }
    let reports = if addresses == advertised { reports } else { &probe(members, &addresses, vxlan_port).await? };
    let mut by_family = find_family_obstacles(members, &addresses, reports, vxlan_port).await?;
    let mut possible = Vec::new();
    for (index, (server, node)) in workers() {
        let address = addresses[index];
        if let Some(obstacle) =
            find_obstacle_to_leading(members, &addresses, reports, index).or_else(|| by_family.remove(&index))
        {
            println!("{server}: stays a worker, because {obstacle}");
        } else {
            let translated_address = (address != advertised[index]).then_some(address);
            possible.push(PossibleManager { server, node, translated_address });
        }
    }
    Ok(possible)
}

/// Says why some node could not work with `members[target]` as its leader. A manager must have an address of its own,
/// which every other node of its IP family and every manager reaches.
fn find_obstacle_to_leading(
    members: &[(&Server, &Node)],
    addresses: &[SocketAddr],
    reports: &[ProbeReport],
    target: usize,
) -> Option<String> {
    let address = addresses[target];
    members.iter().enumerate().filter(|(source, _)| *source != target).find_map(|(source, (_, node))| {
        let other = &node.description.hostname;
        let is_manager = node.manager_status.is_some();
        let is_same_family = addresses[source].is_ipv4() == address.is_ipv4();
        let is_unreachable = reports[source].unreachable.contains(&target);
        if addresses[source] == address {
            Some(format!("it shares the address {} with {other}", address.ip()))
        } else if is_unreachable && (is_same_family || is_manager)
            || is_manager && reports[target].unreachable.contains(&source)
        {
            Some(format!("{}/tcp is not open between it and {other}", address.port()))
        } else {
            None
        }
    })
}

/// Tries each member's address of its other IP family, for the nodes that need it. Returns why that fails, by index.
async fn find_family_obstacles(
    members: &[(&Server, &Node)],
    addresses: &[SocketAddr],
    reports: &[ProbeReport],
    vxlan_port: u16,
) -> Result<BTreeMap<usize, String>> {
    let mut obstacles = BTreeMap::new();
    if addresses.iter().all(SocketAddr::is_ipv4) || addresses.iter().all(SocketAddr::is_ipv6) {
        return Ok(obstacles);
    }
    // The bridges of several servers have the same address.
    let is_unique =
        |ip: &&IpAddr| members.iter().filter(|(server, _)| server.facts.addresses.contains(ip)).count() == 1;
    let mut others = addresses.to_vec();
    for (address, (server, _)) in others.iter_mut().zip(members) {
        if let Some(ip) = server.facts.addresses.iter().filter(is_unique).find(|ip| ip.is_ipv4() != address.is_ipv4()) {
            address.set_ip(*ip);
        }
    }
    for (source, report) in probe(members, &others, vxlan_port).await?.iter().enumerate() {
        let name = &members[source].1.description.hostname;
        let family = if addresses[source].is_ipv4() { "IPv4" } else { "IPv6" };
        for target in report.unreachable.intersection(&reports[source].unreachable) {
            obstacles.insert(*target, format!("{name} cannot reach it over {family}"));
        }
    }
    Ok(obstacles)
}

/// Returns the address that a node advertises, with the port on which it listens as a manager.
async fn swarm_address(server: &Server, node: &Node) -> Result<SocketAddr> {
    if let Some(address) = node.manager_status.as_ref().and_then(|status| status.addr.parse().ok()) {
        return Ok(address);
    }
    let advertised = server.info().await?.swarm.node_addr;
    let address: IpAddr = advertised.parse().with_context(|| format!("{server}: advertises \"{advertised}\""))?;
    Ok(SocketAddr::new(address, DEFAULT_SWARM_PORT))
}

async fn probe(members: &[(&Server, &Node)], addresses: &[SocketAddr], vxlan_port: u16) -> Result<Vec<ProbeReport>> {
    let servers: Vec<&Server> = members.iter().map(|(server, _)| *server).collect();
    let probed = tokio::time::timeout(CHECK_TIMEOUT, run_probes(&servers, addresses, vxlan_port)).await;
    probed.ok().context("the servers did not finish the check of their ports")?
}

async fn run_probes(servers: &[&Server], addresses: &[SocketAddr], vxlan_port: u16) -> Result<Vec<ProbeReport>> {
    let nonce = chrono::Utc::now().timestamp_micros().to_string();
    let listening = servers.iter().enumerate().map(|(own, server)| {
        let request = ProbeRequest { nonce: nonce.clone(), servers: addresses.to_vec(), own, vxlan_port };
        async move {
            let mut session = BufReader::new(server.ssh.spawn(&PROBE_COMMAND, Stdio::inherit()).await?);
            let response = exchange_line(&mut session, &serde_json::to_string(&request)?).await;
            ensure!(response.is_ok_and(|line| line.trim() == LISTENING), "{server}: cannot check its ports");
            Ok(session)
        }
    });
    let mut sessions = try_join_all(listening).await?;
    let reports = try_join_all(sessions.iter_mut().zip(servers).map(async |(session, server)| {
        let line = exchange_line(session, "start").await?;
        serde_json::from_str(&line).with_context(|| format!("{server}: the check of its ports ended early"))
    }))
    .await?;
    // Each probe must have released the swarm's port before its node is promoted and listens there.
    try_join_all(sessions.iter_mut().map(async |session| {
        session.shutdown().await?;
        tokio::io::copy(session, &mut tokio::io::sink()).await
    }))
    .await?;
    Ok(reports)
}

async fn exchange_line(session: &mut BufReader<SshSession>, line: &str) -> Result<String> {
    session.write_all(format!("{line}\n").as_bytes()).await?;
    let mut response = String::new();
    session.read_line(&mut response).await?;
    Ok(response)
}

/// Returns one line for each closed port of each server. All slices have one entry per server.
fn describe_closed_ports(
    names: &[&str],
    addresses: &[SocketAddr],
    udp_port: u16,
    reports: &[ProbeReport],
) -> Vec<String> {
    let describe = |index: usize| format!("{} ({})", names[index], addresses[index].ip());
    let mut lines = Vec::new();
    for target in 0..reports.len() {
        let mut add_line = |port: String, is_blocked: &dyn Fn(usize) -> bool| {
            let sources: Vec<_> = (0..reports.len()).filter(|source| is_blocked(*source)).map(describe).collect();
            if !sources.is_empty() {
                lines.push(format!("open {port} on {} for {}", describe(target), sources.join(", ")));
            }
        };
        add_line(format!("{}/tcp", addresses[target].port()), &|source| reports[source].unreachable.contains(&target));
        add_line(format!("{udp_port}/udp"), &|source| reports[target].unheard.contains(&source));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_closed_port_is_named_with_the_server_that_must_open_it() {
        let addresses = ["10.0.0.1:2377", "10.0.0.2:2377", "10.0.0.3:2400"].map(|text| text.parse().unwrap());
        let reports = [
            ProbeReport { unreachable: [2].into(), ..ProbeReport::default() },
            ProbeReport { unheard: [0, 2].into(), ..ProbeReport::default() },
            ProbeReport::default(),
        ];
        assert_eq!(
            describe_closed_ports(&["one", "two", "three"], &addresses, 4789, &reports),
            [
                "open 4789/udp on two (10.0.0.2) for one (10.0.0.1), three (10.0.0.3)",
                "open 2400/tcp on three (10.0.0.3) for one (10.0.0.1)",
            ]
        );
    }
}
