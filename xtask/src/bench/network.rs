//! Compares swarm networking with an equivalent manual setup, on the same hosts in the same run.
//!
//! For a virtual address, the baseline has its DNAT rule in the client's own namespace. That is the shortest possible
//! path, but it would need a rule for every service in every task, and connection tracking for all of a task's traffic.
//! skep does both once per node, in the overlay's namespace, which costs one more routing step per packet.
//!
//! The time until the first answer runs from a task's report that it is running to a response that an outside client
//! gets, through a node that is neither the leader nor runs the task.

use super::machines::until_every;
use super::table::{Measured, number, plain};
use crate::sh::{say, target};
use crate::{images, setup};
use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use skep_lab::{Client, Disk, KillOnDrop, Lab, Node, Options, wait};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const MACHINES: usize = 5;
const TOOLS: [(&str, &str); 2] = [("iperf3", "/usr/bin/iperf3"), ("wrk", "/usr/bin/wrk")];
/// Number of rounds. Each round measures both sides of a comparison in turn.
const ROUNDS: usize = 5;
const SECONDS: &str = "2";
const FIRST_ANSWERS: u16 = 50;
const DEADLINE: Duration = Duration::from_secs(60);

/// Compares skep's network with an equivalent manual setup.
pub(crate) fn measure(skep: &Path) -> Result<String> {
    setup::install(&TOOLS)?;
    let lab = lab(skep, MACHINES)?;
    lab.form_swarm(1, &["--encryption", "off"])?;
    let whoami = images::whoami_context()?;
    for node in lab.nodes() {
        node.ok(&["build", "-q", "-t", "whoami", &whoami.to_string_lossy()])?;
    }
    lab.node(1).ok(&["network", "create", "-d", "overlay", "bench"])?;
    let tasks = Tasks::start(&lab)?;
    let mut rows: Vec<Vec<String>> = Vec::new();
    let mut row = |title: &str, (ours, other): (Vec<f64>, Vec<f64>), unit: &'static str| -> Result<()> {
        let ratio = Measured::median(ours.iter().zip(&other).map(|(ours, other)| ours / other).collect(), "")?;
        let ours = Measured::median(ours, unit)?;
        let other = Measured::median(other, unit)?;
        rows.push(vec![title.to_owned(), ours.show(), other.show(), number(ratio.value)]);
        Ok(())
    };
    say("TCP between tasks on two machines");
    row("TCP between machines: overlay, VXLAN made by hand", throughput(&lab, &tasks)?, "Gbit/s")?;
    row("TCP between machines: overlay, no tunnel at all", beside_no_tunnel(&lab, &tasks)?, "Gbit/s")?;
    say("requests to a published port");
    forward_by_hand(&lab, &tasks)?;
    let port = |port: u16| format!("{}:{port}", lab.node(2).address());
    for (title, header) in KINDS {
        let pair = measure_alternately(|| outside(&lab, &port(8080), header), || outside(&lab, &port(8081), header))?;
        row(&format!("{title}: mesh, DNAT made by hand"), pair, "/s")?;
    }
    say("requests to a virtual address");
    let by_hand = tasks.address_by_hand(&lab)?;
    for (title, header) in KINDS {
        let ours = || Tasks::ask(&lab, &tasks.client, &tasks.vip, header);
        let pair = measure_alternately(ours, || Tasks::ask(&lab, &tasks.client_by_hand, &by_hand, header))?;
        row(&format!("{title}: virtual address, DNAT made by hand"), pair, "/s")?;
    }
    say("from running to the first answer through another machine");
    let (median, worst) = first_response_times(&lab)?;
    let title = "running until the first answer through another machine: median, 99th of 100";
    rows.push([title, &median, &worst, "-"].map(str::to_owned).into());
    Ok(plain(&["scenario", "skep", "beside it", "ratio"].map(str::to_owned), &rows))
}

/// Starts a lab with the given number of hosts on one switch.
pub(crate) fn lab(skep: &Path, machines: usize) -> Result<Lab> {
    Lab::up(&lab_options(skep, machines))
}

/// Returns the options of [`lab`], whose name is unique to this process.
pub(super) fn lab_options(skep: &Path, machines: usize) -> Options {
    Options {
        name: format!("skl-n{}", std::process::id()),
        hosts: (1..=machines).map(|number| format!("h{number}")).collect(),
        disk: Disk::Directory,
        client: Client { label: "skep", program: skep.to_owned() },
        program: skep.to_owned(),
        home: std::env::var_os("SKEP_TEST_SCRATCH").map_or_else(target, PathBuf::from),
        daemon_options: Vec::new(),
        ends_with_process: true,
    }
}

/// The request modes: keep-alive connections, or a new connection per request.
const KINDS: [(&str, &str); 2] = [("requests", "Connection: keep-alive"), ("new connections", "Connection: close")];

/// The containers that generate and serve the load.
struct Tasks {
    /// Pid of a client container on the first host, in the service's network.
    client: String,
    /// Pid of a second client container on that host, with manual DNAT rules. The rules make conntrack track all its
    /// traffic, which would penalize the virtual IP if both used the same client.
    client_by_hand: String,
    /// Pid of a container on the second host, next to the service's only task.
    serving: String,
    vip: String,
    server: String,
}

impl Tasks {
    fn start(lab: &Lab) -> Result<Self> {
        let manager = lab.node(1);
        let worker = lab.node(2);
        let create = ["service", "create", "--network", "bench", "--name"];
        for client in ["client", "by-hand"] {
            let client = [client, "--constraint", "node.hostname==h1", "whoami"];
            manager.ok(&[&create[..], &client].concat())?;
        }
        let web = ["web", "--constraint", "node.hostname==h2", "-p", "8080:80", "whoami"];
        manager.ok(&[&create[..], &web].concat())?;
        // The baseline gets its own server: a shared one would still remember the other side's connections by client
        // port.
        manager.ok(&[&create[..], &["direct", "--constraint", "node.hostname==h2", "whoami"]].concat())?;
        let container = |node: &Node, name: &str| {
            wait::until("the task", || {
                let task = node.ok(&["ps", "-q", "--filter", &format!("name=^{name}.1")])?;
                ensure!(!task.is_empty(), "no container");
                Ok(task)
            })
        };
        let process = |name: &str| manager.ok(&["inspect", "--format", "{{.State.Pid}}", &container(manager, name)?]);
        let client = process("client")?;
        let client_by_hand = process("by-hand")?;
        container(worker, "web")?;
        let task = container(worker, "direct")?;
        let format = "{{.State.Pid}} {{(index .NetworkSettings.Networks \"bench\").IPAddress}}";
        let task = worker.ok(&["inspect", "--format", format, &task])?;
        let (serving, server) = task.split_once(' ').context("a process and an address")?;
        let service = &manager.inspect(&["service", "inspect", "web"])?["Endpoint"]["VirtualIPs"];
        let subnet = server.rsplit_once('.').context("an address")?.0;
        let mut vips =
            service.as_array().into_iter().flatten().filter_map(|vip| vip["Addr"].as_str()?.split('/').next());
        let vip = vips.find(|vip| vip.starts_with(subnet)).context("no virtual address on the network")?;
        let vip = format!("{vip}:80");
        let server = format!("{server}:80");
        Ok(Self { client, client_by_hand, serving: serving.to_owned(), vip, server })
    }

    /// Sets up DNAT from an unused address to the server in the client's namespace, and returns that address.
    fn address_by_hand(&self, lab: &Lab) -> Result<String> {
        let free = format!("{}.250", self.vip.rsplit_once('.').context("an address")?.0);
        let rules = format!(
            "table ip byhand {{ chain output {{ type nat hook output priority -100; ip daddr {free} dnat to {}; }}; }}",
            self.server.trim_end_matches(":80")
        );
        lab.node(1).inside_ok(&["nsenter", "-t", &self.client_by_hand, "-n", "nft", &rules])?;
        Ok(format!("{free}:80"))
    }

    /// Measures requests per second from a client's network namespace.
    fn ask(lab: &Lab, client: &str, target: &str, header: &str) -> Result<f64> {
        let inside = ["nsenter", "-t", client, "-n"].map(str::to_owned);
        let command: Vec<String> = inside.into_iter().chain(wrk(target, header)).collect();
        rate(&lab.node(1).inside_ok(&command.iter().map(String::as_str).collect::<Vec<_>>())?)
    }
}

/// Measures skep and the baseline alternately in each round.
pub(super) fn measure_alternately(
    ours: impl Fn() -> Result<f64>,
    other: impl Fn() -> Result<f64>,
) -> Result<(Vec<f64>, Vec<f64>)> {
    let rounds = (0..ROUNDS).map(|_| Ok((ours()?, other()?))).collect::<Result<Vec<_>>>()?;
    Ok(rounds.into_iter().unzip())
}

/// Measures Gbit/s through the overlay and through an equivalent manual bridge and tunnel. Like the overlay's, that
/// bridge has its own namespace; in the host's, its frames would pass through the host's packet filter.
fn throughput(lab: &Lab, tasks: &Tasks) -> Result<(Vec<f64>, Vec<f64>)> {
    let client = lab.node(1);
    let server = lab.node(2);
    make_overlay_by_hand([client, server], Node::address, 1450)?;
    let hand = "--net=/run/netns/hand";
    measure_alternately(
        || overlay_throughput(lab, tasks),
        || iperf([server, client], [&[hand], &[hand]], &format!("10.96.0.{}", server.number())),
    )
}

/// Gives each node a namespace `hand` with the address 10.96.0.NUMBER, and tunnels between their `address`es.
pub(super) fn make_overlay_by_hand([client, server]: [&Node; 2], address: fn(&Node) -> String, mtu: u32) -> Result<()> {
    for (node, other) in [(client, server), (server, client)] {
        let own = address(node);
        let remote = address(other);
        let number = node.number();
        node.inside_ok(&[
            "sh",
            "-euc",
            &format!(
                "ip netns add hand; ip netns add switch; ip -n switch link add handbr type bridge
                 ip link add hand0 type vxlan id 7777 dstport 4799 local {own} remote {remote}
                 ip link set hand0 netns switch; ip -n switch link add hand1 type veth peer name eth0 netns hand
                 for link in hand0 hand1; do ip -n switch link set $link master handbr mtu {mtu} up; done
                 ip -n switch link set handbr up; ip -n hand link set eth0 mtu {mtu} up
                 ip -n hand addr add 10.96.0.{number}/24 dev eth0"
            ),
        ])?;
    }
    Ok(())
}

/// Measures Gbit/s through the overlay and over the hosts' direct link.
fn beside_no_tunnel(lab: &Lab, tasks: &Tasks) -> Result<(Vec<f64>, Vec<f64>)> {
    let client = lab.node(1);
    let server = lab.node(2);
    let own = "--net=/proc/self/ns/net";
    measure_alternately(
        || overlay_throughput(lab, tasks),
        || iperf([server, client], [&[own], &[own]], &server.address()),
    )
}

fn overlay_throughput(lab: &Lab, tasks: &Tasks) -> Result<f64> {
    let inside: [&[&str]; 2] = [&["-t", &tasks.serving, "-n"], &["-t", &tasks.client, "-n"]];
    iperf([lab.node(2), lab.node(1)], inside, tasks.server.trim_end_matches(":80"))
}

/// Measures Gbit/s from the second host to the first. `to` and `from` are the nsenter arguments that select the network
/// namespaces.
pub(super) fn iperf([server, client]: [&Node; 2], [to, from]: [&[&str]; 2], address: &str) -> Result<f64> {
    let listen = ["iperf3", "--server", "--one-off"];
    let _server = KillOnDrop(server.spawn_inside(&[&["nsenter"], to, &listen].concat())?);
    let send = ["iperf3", "--json", "--time", SECONDS, "--client", address];
    // If the server is not listening yet, iperf3 exits successfully with an error in its report.
    wait::until("iperf3 to answer", || {
        let report: Value = serde_json::from_str(&client.inside_ok(&[&["nsenter"], from, &send].concat())?)?;
        let rate = report["end"]["sum_received"]["bits_per_second"].as_f64();
        Ok(rate.with_context(|| report["error"].to_string())? / 1e9)
    })
}

/// Forwards a port to the task manually, with DNAT only.
fn forward_by_hand(lab: &Lab, tasks: &Tasks) -> Result<()> {
    let node = lab.node(2);
    let endpoints = node.inside_ok(&["nsenter", "-t", &tasks.serving, "-n", "ip", "-4", "-o", "address"])?;
    let mut addresses = endpoints.lines().filter_map(|line| line.split_whitespace().nth(3)?.split('/').next());
    let gateway_address =
        addresses.find(|address| address.starts_with("172.")).context("no endpoint to the outside")?;
    let rules = format!(
        "table ip byhand {{ chain prerouting {{ type nat hook prerouting priority -100; \
         tcp dport 8081 dnat to {gateway_address}:80; }}; }}"
    );
    node.inside_ok(&["nft", &rules]).map(drop)
}

fn wrk(target: &str, header: &str) -> Vec<String> {
    let seconds = format!("{SECONDS}s");
    let url = format!("http://{target}/bench");
    let words = ["wrk", "--threads", "2", "--connections", "32", "--duration", &seconds, "--header", header, &url];
    words.map(str::to_owned).into()
}

/// Measures requests per second from the external host.
fn outside(lab: &Lab, target: &str, header: &str) -> Result<f64> {
    let command = wrk(target, header);
    rate(&lab.outside_ok(&command.iter().map(String::as_str).collect::<Vec<_>>())?)
}

fn rate(report: &str) -> Result<f64> {
    ensure!(!report.contains("Non-2xx"), "{report}");
    let rate = report.lines().find_map(|line| line.strip_prefix("Requests/sec:"));
    Ok(rate.with_context(|| report.to_owned())?.trim().parse()?)
}

/// Measures the time to a new service's first response. Returns the median and the 99th percentile.
fn first_response_times(lab: &Lab) -> Result<(String, String)> {
    let manager = lab.node(1);
    let mut values = Vec::new();
    for port in 9000..9000 + FIRST_ANSWERS {
        let name = format!("first{port}");
        let spec = json!({
            "Name": name,
            "TaskTemplate": {
                "ContainerSpec": { "Image": "whoami" },
                "Placement": { "Constraints": ["node.hostname==h2"] },
            },
            "EndpointSpec": { "Ports": [{ "PublishedPort": port, "TargetPort": 80 }] },
        });
        let (status, body) = manager.request("POST", "/services/create", Some(&spec), DEADLINE)?;
        ensure!(status == 201, "{body}");
        // Go through a host that is not the leader and does not run the task.
        let asked = lab.node(3 + usize::from(port) % (MACHINES - 2));
        let target: SocketAddr = format!("{}:{port}", asked.address()).parse()?;
        let answered = match lab.thread_outside(move || first_response_at(target))?.join() {
            Ok(answered) => answered?,
            Err(panic) => std::panic::resume_unwind(panic),
        };
        let tasks = manager.get(&format!("/tasks?filters=%7B%22service%22:%5B%22{name}%22%5D%7D"))?;
        let running = tasks[0]["Status"]["Timestamp"].as_str().context("no time")?;
        let running = chrono::DateTime::parse_from_rfc3339(running)?.timestamp_micros();
        values.push((answered.as_micros() as f64 - running as f64).max(0.0) / 1000.0);
        manager.ok(&["service", "rm", &name])?;
    }
    values.sort_by(f64::total_cmp);
    let worst = values[(values.len() * 99).div_ceil(100) - 1];
    Ok((Measured::median(values, "ms")?.show(), format!("{} ms", number(worst))))
}

/// Returns the time of the first complete response from `target`, since the Unix epoch.
fn first_response_at(target: SocketAddr) -> Result<Duration> {
    let ask = || -> Result<bool> {
        let mut stream = TcpStream::connect_timeout(&target, Duration::from_millis(50))?;
        stream.set_read_timeout(Some(Duration::from_secs(1)))?;
        stream.write_all(b"GET /bench HTTP/1.0\r\n\r\n")?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        Ok(response.starts_with("HTTP/1.1 200"))
    };
    let mut at = Duration::ZERO;
    until_every(Duration::from_millis(1), DEADLINE, "no answer", || {
        let answered = ask().unwrap_or(false);
        at = SystemTime::now().duration_since(UNIX_EPOCH)?;
        Ok(answered)
    })?;
    Ok(at)
}
