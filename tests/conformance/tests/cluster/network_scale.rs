//! Many services at once: each is reached by its virtual address and by its port from
//! everywhere, and every machine's kernel holds exactly what the store says.

use crate::network_store::Store;
use crate::network_truth::agrees;
use crate::swarm::{create_patiently, formed, managers, on_all};
use crate::{Scenario, say};
use anyhow::{Context, Result, ensure};
use skep_conformance::{Lab, Options, wait};
use skep_lab::{OUTSIDE_ADDRESS, OUTSIDE_ADDRESS_IPV6};
use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario {
    name: "twenty_services_of_ten_tasks",
    options: || Options::for_test(5),
    run: twenty_services_of_ten_tasks,
    every_client: false,
}];

/// How many services, and the tasks of each.
const SIZE: (u16, usize) = (20, 10);
/// On an emulated machine, which starts one container in the time of twenty.
const SIZE_EMULATED: (u16, usize) = (10, 2);
/// Services are spread over so many networks.
const NETWORKS: usize = 4;
const FIRST_PORT: u16 = 8001;
const TIMEOUT: Duration = Duration::from_secs(5);
/// Time allowed for two hundred containers to start or stop on two CPUs.
const TASKS_TIMEOUT: Duration = Duration::from_secs(150);

fn twenty_services_of_ten_tasks(lab: &mut Lab) -> Result<()> {
    formed(lab, managers())?;
    on_all(lab, |node| node.build_whoami().map(drop))?;
    let manager = lab.node(1);
    let (services, replicas) = if wait::timeout_factor() == 1 { SIZE } else { SIZE_EMULATED };
    let begin = Instant::now();
    let networks: Vec<String> = (1..=NETWORKS).map(|number| format!("net{number}")).collect();
    for (network, families) in networks.iter().zip([["--ipv6"].as_slice(), &[], &[], &[]]) {
        manager.ok(&[["network", "create", "-d", "overlay"].as_slice(), families, &[network]].concat())?;
    }
    let mut client = vec!["--mode", "global"];
    client.extend(networks.iter().flat_map(|network| ["--network", network]));
    client.extend(["busybox", "sleep", "100000"]);
    create_patiently(manager, "client", &client)?;
    for (number, network) in (0..services).zip(networks.iter().cycle()) {
        let port = format!("{}:80", FIRST_PORT + number);
        let args = ["--network", network, "-p", &port, "--replicas", &replicas.to_string(), "whoami"];
        create_patiently(manager, &format!("web{number}"), &args)?;
    }
    let wanted = usize::from(services) * replicas + lab.nodes().len();
    wait::within(TASKS_TIMEOUT, "all tasks to run", || {
        let tasks = manager.get("/tasks?filters=%7B%22desired-state%22%3A%5B%22running%22%5D%7D")?;
        let running = tasks
            .as_array()
            .map_or(0, |tasks| tasks.iter().filter(|task| task["Status"]["State"] == "running").count());
        ensure!(running == wanted, "{running} of {wanted}");
        Ok(())
    })?;
    let started = begin.elapsed();
    let store = agrees(lab, "client")?;
    let agreed = begin.elapsed();
    ensure!(store.services.len() == usize::from(services) + 1, "{}", store.services.len());
    every_port_through_every_node(lab, services, replicas)?;
    say(&format!(
        "{wanted} tasks ran after {started:?}, all agreed after {agreed:?}, all ports after {:?}",
        begin.elapsed()
    ));
    gone_without_a_trace(lab, &store)
}

/// Checks that an outside client reaches every task of every service through every node, with its source address
/// preserved.
fn every_port_through_every_node(lab: &Lab, services: u16, replicas: usize) -> Result<()> {
    let ipv4 = lab.nodes().iter().map(|node| (node.address(), OUTSIDE_ADDRESS));
    let ipv6 = lab.nodes().iter().map(|node| (node.address_ipv6(), OUTSIDE_ADDRESS_IPV6));
    let ways: Vec<(String, &str)> = ipv4.chain(ipv6).collect();
    let thread = lab.thread_outside(move || {
        for (address, own) in &ways {
            for port in FIRST_PORT..FIRST_PORT + services {
                let target = SocketAddr::new(address.parse()?, port);
                let mut hosts = BTreeSet::new();
                // Tasks are picked round robin, but a retransmitted packet may skip a turn.
                for _ in 0..2 * replicas {
                    if hosts.len() == replicas {
                        break;
                    }
                    let page = page(target).with_context(|| target.to_string())?;
                    let client: SocketAddr = line(&page, "RemoteAddr: ")?.parse()?;
                    ensure!(client.ip() == own.parse::<IpAddr>()?, "{target}: the client became {client}");
                    hosts.insert(line(&page, "Hostname: ")?);
                }
                ensure!(hosts.len() == replicas, "{target}: only {hosts:?} answer");
            }
        }
        Ok(())
    })?;
    thread.join().unwrap()
}

fn line(page: &str, prefix: &str) -> Result<String> {
    let found = page.lines().find_map(|line| line.strip_prefix(prefix));
    Ok(found.with_context(|| page.to_owned())?.to_owned())
}

fn page(target: SocketAddr) -> Result<String> {
    let mut stream = TcpStream::connect_timeout(&target, TIMEOUT * wait::timeout_factor())?;
    stream.set_read_timeout(Some(TIMEOUT * wait::timeout_factor()))?;
    stream.write_all(b"GET / HTTP/1.0\r\nHost: web\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}

fn gone_without_a_trace(lab: &Lab, store: &Store) -> Result<()> {
    let manager = lab.node(1);
    // Two hundred tasks that end at once may cost a busy machine its leader for a moment.
    wait::within(TASKS_TIMEOUT, "the services to go", || {
        let left = manager.ok(&["service", "ls", "-q"])?;
        let left: Vec<&str> = left.lines().collect();
        if left.is_empty() { Ok(()) } else { manager.ok(&[&["service", "rm"], left.as_slice()].concat()).map(drop) }
    })?;
    wait::within(TASKS_TIMEOUT, "the networks to be free", || {
        for network in store.networks.values() {
            let left = manager.ok(&["network", "ls", "-q", "--filter", &format!("name={}", network.name)])?;
            if !left.is_empty() {
                manager.ok(&["network", "rm", &network.name])?;
            }
        }
        Ok(())
    })?;
    wait::within(TASKS_TIMEOUT, "nothing of the networks to be left", || {
        for node in lab.nodes() {
            let names = node.inside_ok(&["ls", "/run/skep/netd/netns", "/run/skep/netd/overlays"])?;
            ensure!(!names.contains("lb_") && store.networks.keys().all(|id| !names.contains(id)), "{names}");
            let links = node.inside_ok(&["ip", "-o", "link"])?;
            ensure!(!links.contains("veth"), "{}: {links}", node.name());
            let rules = node.inside_ok(&["nft", "list", "table", "inet", "skep"])?;
            ensure!(!rules.contains("ingress_tcp_"), "{}: {rules}", node.name());
        }
        Ok(())
    })
}
