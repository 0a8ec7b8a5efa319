//! `node add`: turns servers that the user reaches by SSH into nodes of a swarm.
//!
//! Every step starts from what the servers report, so the command can be run again after any interruption.

use super::install::StagedRelease;
use super::membership::{self, check_membership, fetch_cluster, fetch_nodes};
use super::port_check::PossibleManager;
use super::release::{Release, skep_version};
use super::server::{Server, parse_hosts};
use super::swarm_context::SwarmContext;
use super::{doctor, port_check, upgrade};
use crate::cmd::network::links::SwarmLinks;
use crate::context::{ConnectionSettings, SwarmServer};
use crate::flags::swarm::NodeAddFlags;
use crate::{Client, CommandError};
use anyhow::{Context, Result, bail, ensure};
use futures_util::future::{join_all, try_join_all};
use skep_api_types::node::Node;
use skep_api_types::system::Info;
use skep_model::node_link::LINK_PORT;
use std::net::IpAddr;

/// A server from the command line, as it was found.
struct Candidate {
    server: Server,
    /// `None` if no daemon runs there.
    info: Option<Box<Info>>,
}

pub(super) async fn add_servers(
    client: &Client,
    connection: &ConnectionSettings,
    flags: &NodeAddFlags,
    edition: crate::Edition,
) -> Result<()> {
    let hosts = parse_hosts(&flags.hosts)?;
    let advertise_address = flags.advertise_addr.as_deref().unwrap_or_default();
    ensure!(
        hosts.len() == 1 || advertise_address.parse::<IpAddr>().is_err(),
        "--advertise-addr: several servers cannot share {advertise_address}; name an interface, such as eth1"
    );
    let release = Release::open(flags.release.location.as_deref(), flags.release.key.as_deref(), edition).await?;
    let mut context = SwarmContext::select(client, connection, flags.name.as_deref(), &hosts).await?;
    let mut candidates: Vec<Candidate> = Vec::new();
    // One login at a time, because each may prompt.
    for host in &hosts {
        let new = inspect_server(host).await?;
        if let Some(same) = candidates.iter().find(|other| other.server.facts.identity == new.server.facts.identity) {
            bail!("{} and {} are the same server: name it only once", same.server, new.server);
        }
        candidates.push(new);
    }
    let manager = context.manager.clone().or_else(|| find_manager(&candidates, &context.known.swarm_id));
    if let Some(manager) = &manager {
        println!("Using the swarm of {}", manager.host());
    }
    install_on_servers(&candidates, manager.as_ref(), &release, flags.ignore_doctor).await?;

    let manager = match manager {
        Some(manager) => manager,
        None => {
            let first = &candidates[0].server;
            membership::create_swarm(first, advertise_address).await?;
            println!("{first}: created the swarm");
            first.client.clone()
        }
    };
    let cluster = fetch_cluster(&manager).await?;
    let mut servers = Vec::new();
    for Candidate { server, .. } in &candidates {
        servers.push((server, server.info().await?.swarm.node_id));
    }
    let others = log_in_to_other_servers(&context.known.servers, &servers).await;
    servers.extend(others.iter().map(|(server, id)| (server, id.clone())));
    let mut entries = Vec::new();
    for (index, Candidate { server, .. }) in candidates.iter().enumerate() {
        let node = ensure_joined(server, &manager, &servers, advertise_address).await?;
        entries.push(server.to_context_entry(&node.id));
        servers[index].1 = node.id;
    }
    context.save(&cluster.id, &entries, &fetch_nodes(&manager).await?)?;

    let links = SwarmLinks::wait_until_settled(&manager, false).await.map_err(CommandError::into_anyhow)?;
    let nodes = fetch_nodes(&manager).await?;
    doctor::warn_of_closed_ports(&manager).await;
    let checked = check_ports(&servers, &nodes, cluster.data_path_port, &links).await?;
    let promoted = promote_workers(&manager, &checked, &nodes, flags.managers.into()).await;
    let nodes = fetch_nodes(&manager).await?;
    context.save(&cluster.id, &entries, &nodes)?;
    promoted?;
    if nodes.len() > 1 {
        report_encryption(&links);
    }
    print_summary(&nodes, context.name(), connection);
    let is_listed = |node: &&Node| entries.iter().any(|entry| entry.node_id == node.id);
    let lost = host_names(nodes.iter().filter(is_listed).filter(|node| node.status.state != "ready"));
    ensure!(lost.is_empty(), "not ready any more: {lost}. Run 'skep doctor' there, then run this again");
    Ok(())
}

async fn inspect_server(host: &str) -> Result<Candidate> {
    let server = Server::log_in(host).await?;
    let mut info = server.daemon_info().await?;
    // Only its daemon can say whether the server is in a swarm. If it does not start, skep is installed again.
    if info.is_none() && server.output(&["systemctl", "start", "skep.service"]).await?.status.success() {
        println!("{server}: started the daemon");
        info = server.daemon_info().await?;
    }
    Ok(Candidate { server, info })
}

/// Picks the swarm when no context leads to a manager: the one that the context had, or else that of the first server.
fn find_manager(candidates: &[Candidate], swarm_id: &str) -> Option<Client> {
    let swarm_managed_by = |candidate: &Candidate| Some(candidate.info.as_ref()?.swarm.cluster.as_ref()?.id.clone());
    let known = candidates.iter().find(|candidate| swarm_managed_by(candidate).is_some_and(|id| id == swarm_id));
    let first = candidates.first().filter(|candidate| swarm_managed_by(candidate).is_some());
    Some(known.or(first)?.server.client.clone())
}

/// Installs or upgrades skep wherever it is missing or older than `release`. Nothing is installed unless all servers
/// are free to join, can run the release, and pass the doctor.
async fn install_on_servers(
    candidates: &[Candidate],
    manager: Option<&Client>,
    release: &Release,
    ignore_doctor: bool,
) -> Result<()> {
    let nodes = match manager {
        Some(manager) => fetch_nodes(manager).await?,
        None => Vec::new(),
    };
    let mut newcomers = Vec::new();
    let mut outdated_members = Vec::new();
    for Candidate { server, info } in candidates {
        let is_outdated = info.as_ref().is_none_or(|info| release.is_newer_than(&info.server_version));
        match info {
            Some(info) if check_membership(server, &info.swarm, &nodes)? => {
                println!("{server}: is already a node, with skep {}", skep_version(&info.server_version));
                outdated_members.extend(is_outdated.then_some((server, &info.swarm.node_id)));
            }
            _ => newcomers.push((server, is_outdated)),
        }
    }
    let staged = try_join_all(newcomers.iter().map(async |(server, is_outdated)| {
        if !is_outdated {
            return anyhow::Ok(None);
        }
        let staged = StagedRelease::upload(server, release).await?;
        if !ignore_doctor {
            doctor::require_no_problem(server, &doctor::examine(server, &staged.program()).await?)?;
        }
        Ok(Some(staged))
    }))
    .await?;
    // A failure on one server must not interrupt the installation on another.
    let installed = join_all(newcomers.iter().zip(staged).map(async |((server, _), staged)| {
        if let Some(staged) = staged {
            staged.install().await?;
            println!("{server}: installed skep {}", release.version);
        }
        // With a running daemon, the doctor also checks the firewall and the network.
        let findings = doctor::examine(server, "skep").await?;
        if !ignore_doctor {
            doctor::require_no_problem(server, &findings)?;
        }
        findings.iter().for_each(|finding| eprintln!("WARNING: {server}: {finding}"));
        anyhow::Ok(())
    }))
    .await;
    installed.into_iter().collect::<Result<()>>()?;
    let Some(manager) = manager else { return Ok(()) };
    for (server, node_id) in outdated_members {
        upgrade::upgrade_node(server, node_id, manager, release).await?;
    }
    Ok(())
}

async fn ensure_joined(
    server: &Server,
    manager: &Client,
    members: &[(&Server, String)],
    advertise_address: &str,
) -> Result<Node> {
    let mut swarm = server.info().await?.swarm;
    let is_member = check_membership(server, &swarm, &fetch_nodes(manager).await?)?;
    if !is_member {
        membership::join_swarm(server, manager, members, advertise_address).await?;
        swarm = server.info().await?.swarm;
    }
    let ready = membership::wait_until_ready(manager, &swarm.node_id).await;
    let node = ready.with_context(|| format!("{server}: is not a working node; run 'skep doctor' there"))?;
    if !is_member {
        println!("{server}: joined the swarm as {}", node.description.hostname);
    }
    Ok(node)
}

/// Logs in to the context's servers that are not on the command line, and returns them with their node IDs.
async fn log_in_to_other_servers(known: &[SwarmServer], listed: &[(&Server, String)]) -> Vec<(Server, String)> {
    let is_other =
        |entry: &&SwarmServer| listed.iter().all(|(server, id)| *id != entry.node_id && server.host != entry.host);
    let mut servers = Vec::new();
    for entry in known.iter().filter(is_other).filter(|entry| entry.host.starts_with("ssh://")) {
        match Server::log_in(&entry.host).await {
            Ok(server) => servers.push((server, entry.node_id.clone())),
            Err(error) => eprintln!("WARNING: {error:#}"),
        }
    }
    servers
}

/// Checks the ports between those of `servers` that can take part, and returns those that can be managers. Names the
/// nodes that are left out.
async fn check_ports<'a>(
    servers: &[(&'a Server, String)],
    nodes: &'a [Node],
    vxlan_port: u16,
    links: &SwarmLinks,
) -> Result<Vec<PossibleManager<'a>>> {
    let mut members: Vec<(&Server, &Node)> = Vec::new();
    for (server, node_id) in servers {
        let Some(node) = nodes.iter().find(|node| node.id == *node_id && node.status.state == "ready") else {
            continue;
        };
        if members.iter().all(|(_, member)| member.id != node.id) && port_check::can_probe(server).await? {
            members.push((server, node));
        }
    }
    let mut eligible = Vec::new();
    if let [(server, node)] = members[..] {
        eligible.push(PossibleManager { server, node, translated_address: None });
    } else if !members.is_empty() {
        eligible = port_check::check_ports(&members, vxlan_port, links).await?;
        println!("Traffic passes between {}", host_names(members.iter().map(|(_, node)| *node)));
    }
    let skipped = host_names(nodes.iter().filter(|node| members.iter().all(|(_, member)| member.id != node.id)));
    if nodes.len() > 1 && !skipped.is_empty() {
        eprintln!(
            "WARNING: the ports of {skipped} were not checked. That needs a node that is ready, runs this version, and \
             is in the context or on the command line."
        );
    }
    Ok(eligible)
}

fn report_encryption(links: &SwarmLinks) {
    if links.all_work() {
        let relayed = if links.has_relayed_pair() { "; some of it passes through a manager" } else { "" };
        println!("Traffic between the nodes is encrypted, on {LINK_PORT}/udp{relayed}");
        if !links.is_required() {
            println!("To rule out a fallback to plain traffic, run: skep swarm update --encryption required");
        }
    } else if links.is_on() {
        eprintln!(
            "WARNING: not all traffic between the nodes is encrypted, which needs {LINK_PORT}/udp: see 'skep network \
             verify --all-nodes'"
        );
    }
}

/// Promotes workers among `checked`, since a manager that the others cannot reach would endanger the quorum.
async fn promote_workers(
    manager: &Client,
    checked: &[PossibleManager<'_>],
    nodes: &[Node],
    wanted: usize,
) -> Result<()> {
    let workers: Vec<_> = checked.iter().filter(|worker| worker.node.spec.role != "manager").collect();
    let managers = nodes.iter().filter(|node| node.spec.role == "manager").count();
    let count = membership::promotion_count(managers, workers.len(), wanted);
    for PossibleManager { server, node, translated_address } in workers.into_iter().take(count) {
        if let Some(address) = translated_address {
            membership::advertise_nat_address(server, &node.id, *address, manager).await?;
        }
        membership::promote(manager, &node.id).await.with_context(|| format!("{server}: cannot become a manager"))?;
        println!("{server}: is now a manager");
    }
    Ok(())
}

fn print_summary(nodes: &[Node], context_name: Option<&str>, connection: &ConnectionSettings) {
    let managers = || nodes.iter().filter(|node| node.spec.role == "manager");
    let lost = host_names(managers().filter(|node| !membership::is_reachable_manager(node)));
    if !lost.is_empty() {
        eprintln!(
            "WARNING: unreachable managers: {lost}. If they are gone for good, remove them with 'skep node demote' and \
             'skep node rm', and run this again."
        );
    }
    super::warn_of_tunnel_problems(nodes);
    let ready = nodes.iter().filter(|node| node.status.state == "ready").count();
    println!("Nodes ready: {ready} of {}. Managers: {}.", nodes.len(), host_names(managers()));
    let Some(name) = context_name else { return };
    println!("Current context is now \"{name}\"");
    if !connection.host_variable.is_empty() || ![name, ""].contains(&connection.context_variable.as_str()) {
        eprintln!("WARNING: SKEP_HOST, DOCKER_HOST or SKEP_CONTEXT overrides the context; unset it to use \"{name}\"");
    }
}

fn host_names<'a>(nodes: impl Iterator<Item = &'a Node>) -> String {
    let mut names: Vec<&str> = nodes.map(|node| node.description.hostname.as_str()).collect();
    names.sort_unstable();
    names.join(", ")
}
