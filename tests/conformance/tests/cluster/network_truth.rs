//! Checks that every node's kernel state, DNS and traffic agree with the managers' store. The kernel is queried with
//! standard tools.

use crate::balancing;
use crate::network_store::{Addresses, Service, Store, Task, addresses, bare};
use crate::say;
use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use skep_conformance::{Lab, Node, wait};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// Time allowed for an idle cluster to finish cleaning up.
const QUIET_TIMEOUT: Duration = Duration::from_secs(90);
/// Characters of a difference that are shown during a wait.
const REASON_LENGTH_MAX: usize = 500;
const SEPARATOR: &str = "#####";

/// Waits until every machine's netd finds no difference and nothing that fails.
pub(crate) fn verified(lab: &Lab) -> Result<()> {
    wait::until("the kernels to be as wanted", || no_difference(lab))
}

fn no_difference(lab: &Lab) -> Result<()> {
    let timeout = Duration::from_secs(20);
    let (status, body) = lab.node(1).request("GET", "/skep/networks/verify?all=1", None, timeout)?;
    let response: Value = serde_json::from_str(&body).with_context(|| body.clone())?;
    let nodes = response["Nodes"].as_array().with_context(|| body.clone())?;
    ensure!(status == 200 && nodes.len() == lab.nodes().len(), "{body}");
    for node in nodes {
        let is_empty = |field: &str| node[field].as_array().is_some_and(Vec::is_empty);
        ensure!(is_empty("Differences") && is_empty("Failing"), "{node}");
    }
    Ok(())
}

/// Waits until the cluster is stable, compares everything and returns the store. `client` is a service with one task on
/// each machine, attached to every network that is checked through it.
pub(crate) fn agrees(lab: &Lab, client: &str) -> Result<Store> {
    let mut last = Store::default();
    let begin = Instant::now();
    let mut shown = String::new();
    wait::within(QUIET_TIMEOUT, "kernels, names and traffic as the store has them", || {
        let outcome = agrees_now(lab, client);
        let shows = std::env::var_os("SKEP_TEST_SHOW_COMMANDS").is_some();
        if let Some(error) = outcome.as_ref().err().filter(|_| shows) {
            let reason: String = format!("{error:#}").chars().take(REASON_LENGTH_MAX).collect();
            if reason != shown {
                say(&format!("after {:?} not yet: {reason}", begin.elapsed()));
            }
            shown = reason;
        }
        last = outcome?;
        Ok(())
    })?;
    Ok(last)
}

fn agrees_now(lab: &Lab, client: &str) -> Result<Store> {
    let store = Store::read(lab.node(1))?;
    store.is_quiet()?;
    no_difference(lab)?;
    let own = balancer_addresses(lab, &store)?;
    no_address_twice(&store, &own)?;
    for node in lab.nodes() {
        host_agrees(&store, node).with_context(|| node.name().to_owned())?;
        for id in store.networks_of(node.name()) {
            overlay_agrees(lab, &store, &own, node, id)
                .with_context(|| format!("{} on {}", store.networks[id].name, node.name()))?;
        }
        names_and_traffic_agree(&store, node, client).with_context(|| format!("seen on {}", node.name()))?;
    }
    Ok(store)
}

/// Each machine's own addresses on each network, by the network's id and the machine's name.
type Own = BTreeMap<(String, String), Addresses>;

fn balancer_addresses(lab: &Lab, store: &Store) -> Result<Own> {
    let mut own = Own::new();
    for node in lab.nodes() {
        for id in store.networks_of(node.name()) {
            let name = &store.networks[id].name;
            let shown = node.get(&format!("/networks/{id}"))?;
            let endpoint = &shown["Containers"][format!("lb-{name}")];
            let endpoints = addresses([&endpoint["IPv4Address"], &endpoint["IPv6Address"]]);
            ensure!(!endpoints.is_empty(), "{} has no balancer on {name}: {shown}", node.name());
            own.insert((id.clone(), node.name().to_owned()), endpoints);
        }
    }
    Ok(own)
}

fn no_address_twice(store: &Store, own: &Own) -> Result<()> {
    let mut held: BTreeMap<(&String, IpAddr), String> = BTreeMap::new();
    let mut hold = |network, addresses: &Addresses, holder: String| {
        addresses.iter().try_for_each(|address| match held.insert((network, *address), holder.clone()) {
            Some(other) => bail!("{address} is held by {other} and by {holder}"),
            None => Ok(()),
        })
    };
    for (id, network) in &store.networks {
        hold(id, &network.gateways, "the gateway".into())?;
    }
    for service in &store.services {
        for (network, vips) in service.vips.iter().filter(|(network, _)| store.networks.contains_key(*network)) {
            hold(network, vips, format!("service {}", service.name))?;
        }
    }
    for task in &store.tasks {
        for (network, addresses) in &task.addresses {
            hold(network, addresses, format!("task {}", task.id))?;
        }
    }
    own.iter().try_for_each(|((network, host), addresses)| hold(network, addresses, format!("the balancer of {host}")))
}

/// The MAC address that belongs to an IPv4 address.
pub(crate) fn mac_of(address: &str) -> String {
    let octets = address.split('.').map(|part| part.parse().unwrap_or(0));
    octets.fold("02:42".to_owned(), |mac, octet: u8| format!("{mac}:{octet:02x}"))
}

/// Returns the MAC address of an endpoint with these addresses.
fn mac_of_all(addresses: &Addresses) -> String {
    // IPv4 sorts first.
    addresses.first().map(|address| mac_of(&address.to_string())).unwrap_or_default()
}

/// Returns the path of a network's namespace.
pub(crate) fn balancer_path(network: &str) -> String {
    format!("/run/skep/netd/netns/lb_{}", &network[..9])
}

/// Output of a line in a network's namespace on a machine.
pub(crate) fn in_overlay(node: &Node, network: &str, line: &str) -> Result<String> {
    node.inside_ok(&["nsenter", &format!("--net={}", balancer_path(network)), "sh", "-c", line])
}

/// Checks an overlay's namespace: addresses, tunnel entries, endpoints and load balancing.
fn overlay_agrees(lab: &Lab, store: &Store, own: &Own, node: &Node, id: &str) -> Result<()> {
    let line = format!(
        "ip -o address show dev br0 scope global; echo '{SEPARATOR}'; bridge fdb show dev vxlan0; \
         echo '{SEPARATOR}'; ip neigh show dev vxlan0 nud permanent; echo '{SEPARATOR}'; \
         ip -o link show master br0; echo '{SEPARATOR}'; {}",
        balancing::show_line()
    );
    let shown = in_overlay(node, id, &line)?;
    let parts: Vec<&str> = shown.split(SEPARATOR).collect();
    let [on_bridge, mac_entries, neighbours, endpoints, balancer] = parts[..] else { bail!("{shown}") };
    let on_bridge =
        on_bridge.lines().filter_map(|line| line.split_whitespace().nth(3)?.split('/').next()?.parse().ok());
    let vips = store.services.iter().filter_map(|service| service.vips.get(id));
    let own_addresses = &own[&(id.to_owned(), node.name().to_owned())];
    let expect = vips.chain([&store.networks[id].gateways, own_addresses]).flatten().copied();
    same::<IpAddr>("addresses of the balancer", &on_bridge.collect(), &expect.collect())?;
    tunnel_agrees(&elsewhere(lab, store, own, node, id)?, mac_entries, neighbours)?;
    let here = store.tasks.iter().filter(|task| task.host == node.name() && task.addresses.contains_key(id)).count();
    let endpoints = endpoints.lines().filter(|line| line.contains("veth")).count();
    ensure!(endpoints == here, "{endpoints} endpoints for {here} tasks");
    let mut expect = BTreeSet::new();
    for service in &store.services {
        for vip in service.vips.get(id).into_iter().flatten() {
            let tasks = store.backends(service, id, vip.is_ipv4());
            expect.extend(tasks.into_iter().map(|task| balancing::way(*vip, task)));
        }
    }
    same("who is led where", &balancing::ways(balancer)?, &expect)
}

/// Lists a network's endpoints on other machines, each with its machine's address inside the link.
fn elsewhere<'a>(
    lab: &Lab,
    store: &'a Store,
    own: &'a Own,
    node: &Node,
    id: &str,
) -> Result<Vec<(&'a Addresses, String)>> {
    let balancers =
        own.iter().filter(|((network, _), _)| network == id).map(|((_, host), endpoints)| (host, endpoints));
    let tasks = store.tasks.iter().filter_map(|task| Some((&task.host, task.addresses.get(id)?)));
    let others = balancers.chain(tasks).filter(|(host, _)| *host != node.name());
    let inner = lab.nodes().iter().map(|other| Ok((other.name(), direct_link_address(other)?)));
    let inner: BTreeMap<_, _> = inner.collect::<Result<_>>()?;
    Ok(others.map(|(host, addresses)| (addresses, inner[host.as_str()].clone())).collect())
}

fn direct_link_address(node: &Node) -> Result<String> {
    let shown = node.inside_ok(&["ip", "-o", "address", "show", "dev", "skep-link", "to", "198.19.0.0/20"])?;
    Ok(bare(shown.split_whitespace().nth(3).context("the link has no address")?).to_owned())
}

fn tunnel_agrees(elsewhere: &[(&Addresses, String)], mac_entries: &str, neighbours: &str) -> Result<()> {
    let behind = mac_entries.lines().filter_map(station_and_node).collect();
    let expect = elsewhere.iter().map(|(addresses, node)| format!("{} at {node}", mac_of_all(addresses)));
    same::<String>("mac_entries behind the tunnel", &behind, &expect.collect())?;
    let known = neighbours.lines().filter(|line| line.contains("lladdr")).map(|line| {
        let words: Vec<&str> = line.split_whitespace().collect();
        format!("{} {}", words.first().unwrap_or(&""), words.get(2).unwrap_or(&""))
    });
    let of_one = |(addresses, _): &(&Addresses, String)| {
        let mac = mac_of_all(addresses);
        addresses.iter().map(|address| format!("{address} {mac}")).collect::<Vec<_>>()
    };
    same::<String>("known neighbours", &known.collect(), &elsewhere.iter().flat_map(of_one).collect())
}

/// Parses a `bridge fdb` line about a remote endpoint into `MAC at NODE`.
fn station_and_node(line: &str) -> Option<String> {
    let mac = line.split_whitespace().next()?;
    let node = line.split_once(" dst ")?.1;
    Some(format!("{mac} at {}", node.split_whitespace().next()?))
}

/// Checks the host namespace: namespace names and published ports.
fn host_agrees(store: &Store, node: &Node) -> Result<()> {
    let names = node.inside_ok(&["ls", "/run/skep/netd/netns"])?;
    let balancers: BTreeSet<String> = names.lines().filter(|name| name.starts_with("lb_")).map(str::to_owned).collect();
    let expect = store.networks_of(node.name()).iter().map(|id| format!("lb_{}", &id[..9])).collect();
    same("named balancers", &balancers, &expect)?;
    let mut maps = BTreeMap::new();
    let mut services = BTreeMap::new();
    for service in &store.services {
        let tasks: Vec<&Task> = store.tasks_of(service).collect();
        let here = tasks.iter().filter(|task| task.host == node.name()).count();
        let elsewhere = tasks.len() - here;
        for (port, (is_ipv4, ending)) in
            service.ports.iter().flat_map(|port| [(port, (true, "")), (port, (false, "_ipv6"))])
        {
            let name = format!("ingress_{}_{}", port.protocol, port.published);
            if !tasks.is_empty() {
                maps.insert(format!("{name}_backends{ending}"), (here, elsewhere));
            }
            if here > 0 {
                maps.insert(format!("{name}_here_backends{ending}"), (here, 0));
            }
            services.insert(balancing::mesh_service(port, is_ipv4), (here, elsewhere));
        }
    }
    let rules = node.inside_ok(&["nft", "-j", "list", "table", "inet", "skep"])?;
    let seen = balancing::mesh_maps(&rules)?;
    ensure!(seen == maps, "published ports are {seen:?}, not {maps:?}");
    if balancing::is_by_ipvs() {
        let seen = balancing::mesh_services(&node.inside_ok(&["ipvsadm", "-L", "-n"])?);
        ensure!(seen == services, "published ports are {seen:?} in IPVS, not {services:?}");
    }
    Ok(())
}

/// Returns the network namespace path of a service's only task on a machine.
pub(crate) fn task_path(node: &Node, service: &str) -> Result<String> {
    // Use the API: this is called often, and the CLI takes seconds to start on an emulated machine.
    let containers = node.get(&format!("/containers/json?filters=%7B%22name%22%3A%5B%22{service}.%22%5D%7D"))?;
    let [container] = containers.as_array().map(Vec::as_slice).unwrap_or_default() else { bail!("{containers}") };
    let id = container["Id"].as_str().with_context(|| container.to_string())?;
    Ok(format!("/proc/{}/ns/net", node.get(&format!("/containers/{id}/json"))?["State"]["Pid"]))
}

/// Checks that a task resolves and reaches every service of its networks.
fn names_and_traffic_agree(store: &Store, node: &Node, client: &str) -> Result<()> {
    let Some(service) = store.services.iter().find(|service| service.name == client) else { bail!("no {client}") };
    let own = store.tasks_of(service).find(|task| task.host == node.name());
    let own = own.with_context(|| format!("no task of {client}"))?;
    let mut script = String::new();
    let mut expect = Vec::new();
    for network in own.addresses.keys() {
        for service in store.services.iter() {
            for vip in service.vips.get(network).into_iter().flatten() {
                let asked = Asked::new(store, network, service, *vip);
                script += &asked.script(store);
                expect.push(asked);
            }
        }
    }
    let shown = node.inside_ok(&["nsenter", &format!("--net={}", task_path(node, client)?), "sh", "-c", &script])?;
    let mut responses = shown.split(SEPARATOR);
    expect.iter().try_for_each(|asked| {
        let mut next = || responses.next().with_context(|| shown.clone());
        asked
            .is_answered([next()?, next()?, next()?])
            .with_context(|| format!("{} by {}", asked.service.name, asked.vip))
    })
}

/// A virtual IP to check, with its expected backends.
struct Asked<'a> {
    network: &'a str,
    service: &'a Service,
    vip: IpAddr,
    tasks: Addresses,
    requests: usize,
}

impl<'a> Asked<'a> {
    fn new(store: &Store, network: &'a str, service: &'a Service, vip: IpAddr) -> Self {
        let tasks = store.backends(service, network, vip.is_ipv4());
        // With round robin, this many requests reach each task once.
        let requests = if service.ports.is_empty() { 0 } else { tasks.len() };
        Self { network, service, vip, tasks, requests }
    }

    /// Returns a script that resolves the service's and tasks' names and fetches pages.
    fn script(&self, store: &Store) -> String {
        let name = format!("{}.{}", self.service.name, store.networks[self.network].name);
        let (record, host) = match self.vip {
            IpAddr::V4(vip) => ("a", vip.to_string()),
            IpAddr::V6(vip) => ("aaaa", format!("[{vip}]")),
        };
        format!(
            "busybox nslookup -type={record} {name} 127.0.0.11; echo '{SEPARATOR}'; \
             busybox nslookup -type={record} tasks.{name} 127.0.0.11; echo '{SEPARATOR}'; \
             for i in $(seq {}); do curl -sSf --max-time {} 'http://{host}/' 2>&1 || echo FAILED; done; \
             echo '{SEPARATOR}'; ",
            self.requests,
            3 * wait::timeout_factor()
        )
    }

    fn is_answered(&self, [name, tasks, pages]: [&str; 3]) -> Result<()> {
        same("its addresses", &resolved(name), &Addresses::from([self.vip]))?;
        same("addresses of its tasks", &resolved(tasks), &self.tasks)?;
        ensure!(!pages.contains("FAILED"), "no answer: {pages}");
        // A task has addresses of other networks, too.
        let all = pages.lines().filter_map(|line| line.strip_prefix("IP: ")?.parse().ok());
        let answered: Addresses = all.filter(|address| self.is_beside(*address)).collect();
        if self.requests > 0 {
            same("who answers", &answered, &self.tasks)?;
        }
        Ok(())
    }

    /// Returns whether an address is in the virtual IP's subnet, assuming the swarm's default prefix lengths.
    fn is_beside(&self, address: IpAddr) -> bool {
        match (self.vip, address) {
            (IpAddr::V4(vip), IpAddr::V4(address)) => vip.octets()[..3] == address.octets()[..3],
            (IpAddr::V6(vip), IpAddr::V6(address)) => vip.segments()[..4] == address.segments()[..4],
            _ => false,
        }
    }
}

/// The addresses in what `nslookup` prints.
fn resolved(text: &str) -> Addresses {
    let lines = text.lines().skip_while(|line| !line.starts_with("Name:"));
    lines.filter_map(|line| line.strip_prefix("Address: ")?.trim().parse().ok()).collect()
}

fn same<T: Ord + Display>(what: &str, seen: &BTreeSet<T>, expect: &BTreeSet<T>) -> Result<()> {
    let list = |items: &mut dyn Iterator<Item = &T>| items.map(T::to_string).collect::<Vec<_>>().join(", ");
    let extra = list(&mut seen.difference(expect));
    let missing = list(&mut expect.difference(seen));
    ensure!(extra.is_empty() && missing.is_empty(), "{what}: too much: {extra}; missing: {missing}");
    Ok(())
}
