//! `skep network trace`: shows the path of a service's packets, for troubleshooting.

use crate::client::build_query_string;
use crate::client::error_hints::reword_daemon_error;
use crate::flags::network::PacketTraceFlags;
use crate::{Client, CommandResult};
use skep_api_types::packet_trace::{LinkCounters, NetworkTraceResponse, TracePath};
use std::fmt::Write as _;

pub(crate) async fn trace_service_packets(client: &Client, flags: &PacketTraceFlags) -> CommandResult {
    let all = if flags.all_nodes { "1" } else { "" };
    let options = build_query_string(&[("service", flags.service.as_str()), ("all", all)]);
    let trace = client.get_lossless::<NetworkTraceResponse>(&format!("/skep/networks/trace{options}")).await?;
    if flags.format == "json" {
        println!("{}", trace.to_json());
    } else {
        print!("{}", format_trace(&trace));
    }
    Ok(())
}

/// Formats a trace with one block per node and one line per hop.
fn format_trace(trace: &NetworkTraceResponse) -> String {
    let mut out = format!("service {} ({})\n", trace.name, trace.id);
    match &trace.nodes {
        Some(nodes) => nodes.iter().for_each(|node| write_node_trace(node, &mut out)),
        None => write_packet_paths(trace, &mut out),
    }
    out
}

/// `writeln!` that ignores the result, since writing to a `String` cannot fail.
macro_rules! line {
    ($out:expr, $($part:tt)*) => { let _ = writeln!($out, $($part)*); };
}

fn write_node_trace(node: &NetworkTraceResponse, out: &mut String) {
    match &node.error {
        Some(error) => {
            line!(out, "node {}: {}", node.hostname, reword_daemon_error(error));
        }
        None => {
            line!(out, "node {}", node.hostname);
            write_packet_paths(node, out);
        }
    }
}

fn write_packet_paths(node: &NetworkTraceResponse, out: &mut String) {
    if node.networks.is_empty() && node.ports.is_empty() {
        line!(out, "  no path here: neither its networks nor a port of it are on this node");
    }
    let balancer = &node.balancer;
    for network in &node.networks {
        let target = match &network.virtual_ip {
            Some(address) => format!("{address} balanced by {balancer}"),
            None => "DNS returns the task addresses".to_owned(),
        };
        line!(out, "  network {}: {target} in {}", network.name, network.namespace);
        if let Some(own) = &network.balancer_ip {
            line!(out, "    tasks see balanced connections come from {own}");
        }
        write_hops(network, out);
        if network.forged_frames > 0 {
            line!(out, "    {} frames of tasks here posed as another and were dropped", network.forged_frames);
        }
    }
    for port in &node.ports {
        let from = &port.published_port;
        let to = &port.target_port;
        line!(out, "  port {from}/{} to {to}: balanced by {balancer} on the host", port.protocol);
        write_hops(port, out);
    }
}

fn write_hops(path: &TracePath, out: &mut String) {
    for (name, counters) in &path.links {
        line!(out, "    link {name}: {}", format_counters(counters));
    }
    if path.tasks.is_empty() {
        line!(out, "    no task takes connections");
    }
    for task in &path.tasks {
        let name = if task.name.is_empty() { &task.id } else { &task.name };
        let route = &task.route;
        let route = match route.kind.as_str() {
            "here" => format!("local, via {}: {}", route.link, format_counters(&route.counters)),
            "tunnel" => format!("by the tunnel to {}", route.node),
            _ => "NOWHERE: this node does not know where it is".to_owned(),
        };
        let draining = if task.draining { ", draining" } else { "" };
        let tracked = &task.connections;
        line!(out, "    to {} ({name}) {route}, {tracked} tracked connections{draining}", task.target);
    }
    for problem in &path.problems {
        line!(out, "    PROBLEM: {problem}");
    }
}

fn format_counters(counters: &LinkCounters) -> String {
    format!(
        "{} packets in, {} out, {} dropped",
        counters.received_packets, counters.sent_packets, counters.dropped_packets
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::decode_test_json;
    use serde_json::{Value, json};

    fn counters(received: u64) -> Value {
        json!({"ReceivedPackets": received, "SentPackets": 2, "DroppedPackets": 0})
    }

    fn task(target: &str, route: Value) -> Value {
        json!({"ID": "t1", "Name": "web.1.t1", "Target": target, "Draining": false, "Way": route, "Connections": 3})
    }

    #[test]
    fn every_hop_and_every_problem_has_a_line() {
        let nodes = json!([
            {
                "Hostname": "a", "Balancer": "nftables",
                "Networks": [{
                    "Name": "back", "Namespace": "lb_0123", "VirtualIP": "10.0.1.5", "BalancerIP": "10.0.1.4",
                    "Links": {"vxlan0": counters(1)}, "ForgedFrames": 9,
                    "Tasks": [
                        task("10.0.1.6", json!({"Kind": "here", "Link": "veth1", "Counters": counters(7)})),
                        task("10.0.1.7", json!({"Kind": "nowhere"})),
                    ],
                    "Problems": ["overlay n: link vxlan0 differs"],
                }],
                "Ports": [{
                    "PublishedPort": 8080, "TargetPort": 80, "Protocol": "tcp", "Links": {},
                    "Tasks": [task("198.18.0.3:8080", json!({"Kind": "tunnel", "Node": "192.0.2.3"}))],
                    "Problems": [],
                }],
            },
            {"Hostname": "b", "Balancer": "nftables", "Networks": [], "Ports": []},
            {"Hostname": "c", "Error": "it did not answer in time"},
        ]);
        let expect = "service web (s1)
node a
  network back: 10.0.1.5 balanced by nftables in lb_0123
    tasks see balanced connections come from 10.0.1.4
    link vxlan0: 1 packets in, 2 out, 0 dropped
    to 10.0.1.6 (web.1.t1) local, via veth1: 7 packets in, 2 out, 0 dropped, 3 tracked connections
    to 10.0.1.7 (web.1.t1) NOWHERE: this node does not know where it is, 3 tracked connections
    PROBLEM: overlay n: link vxlan0 differs
    9 frames of tasks here posed as another and were dropped
  port 8080/tcp to 80: balanced by nftables on the host
    to 198.18.0.3:8080 (web.1.t1) by the tunnel to 192.0.2.3, 3 tracked connections
node b
  no path here: neither its networks nor a port of it are on this node
node c: it did not answer in time
";
        assert_eq!(format_trace(&decode_test_json(json!({"ID": "s1", "Name": "web", "Nodes": nodes}))), expect);
    }
}
