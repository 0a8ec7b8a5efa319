//! Clients that take as much of a lab machine's HTTPS proxy as they can, and the memory that this costs it.
//!
//! They run in Node.js on the outside machine, from [`GREEDY_ADDRESS`]. All other requests of that machine come from
//! another address.

use crate::{KillOnDrop, Lab, Node};
use anyhow::{Context, Result, ensure};
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

pub const GREEDY_ADDRESS: &str = "10.99.0.253";
const SCRIPT: &str = include_str!("greedy_clients.js");

/// Requests `url` on `count` HTTP/2 streams that accept zstd and read nothing, until the result is dropped.
///
/// # Errors
/// The clients cannot connect.
pub fn stall_streams(lab: &Lab, node: &Node, url: &str, count: usize) -> Result<KillOnDrop> {
    start(lab, node, "stall", url, count)
}

/// Opens `count` connections that send nothing, until the result is dropped.
///
/// # Errors
/// The clients cannot connect.
pub fn open_silent_connections(lab: &Lab, node: &Node, port: u16, count: usize) -> Result<KillOnDrop> {
    start(lab, node, "silent", &format!("http://any.test:{port}"), count)
}

/// Keeps `count` requests for `url` with wrong passwords in flight, until the result is dropped.
///
/// # Errors
/// The clients cannot connect.
pub fn guess_passwords(lab: &Lab, node: &Node, url: &str, count: usize) -> Result<KillOnDrop> {
    start(lab, node, "guess", url, count)
}

fn start(lab: &Lab, node: &Node, kind: &str, url: &str, count: usize) -> Result<KillOnDrop> {
    lab.outside_ok(&["ip", "address", "replace", &format!("{GREEDY_ADDRESS}/24"), "dev", "br0"])?;
    // With the default range, the kernel searches long for each of the last free ports.
    lab.outside_ok(&["sh", "-c", "echo 20000 65000 >/proc/sys/net/ipv4/ip_local_port_range"])?;
    let mut command = Command::new("node");
    command.args(["-e", SCRIPT, kind, &count.to_string(), GREEDY_ADDRESS, &node.address(), url]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut clients = KillOnDrop(lab.spawn_outside(command)?);
    let mut line = String::new();
    BufReader::new(clients.0.stdout.as_mut().context("no output")?).read_line(&mut line)?;
    ensure!(line.trim() == "started", "the clients of the kind {kind} have not started");
    Ok(clients)
}

/// Returns the highest resident memory that the node's proxy has had since its start.
///
/// # Errors
/// No proxy runs.
pub fn proxy_peak_mib(node: &Node) -> Result<f64> {
    proxy_memory_mib(node, "VmHWM:")
}

/// Returns how much of the proxy's resident memory is its code, which is several times larger in a debug build.
///
/// # Errors
/// No proxy runs.
pub fn proxy_code_mib(node: &Node) -> Result<f64> {
    proxy_memory_mib(node, "RssFile:")
}

fn proxy_memory_mib(node: &Node, field: &str) -> Result<f64> {
    let pid = *node.role_pids("proxy")?.first().context("no proxy runs")?;
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let size = status.lines().find_map(|line| line.strip_prefix(field)).context("the proxy has ended")?;
    Ok(size.trim_end_matches("kB").trim().parse::<f64>()? / 1024.0)
}

/// Returns the memory in the receive and send queues of the node's TCP sockets, without those of its containers.
///
/// # Errors
/// The machine is off.
pub fn socket_queues_mib(node: &Node) -> Result<f64> {
    let mut bytes = 0.0;
    for socket in node.inside_ok(&["ss", "-Htnm"])?.split("skmem:(").skip(1) {
        let queues = socket.split(',').filter_map(|field| field.strip_prefix(['r', 'w'])?.parse::<f64>().ok());
        bytes += queues.sum::<f64>();
    }
    Ok(bytes / 1024.0 / 1024.0)
}
