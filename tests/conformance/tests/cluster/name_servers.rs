//! Tests of DNS from inside containers: the host's name servers and the swarm's resolver.

use crate::Scenario;
use crate::swarm::{create, formed, tasks};
use anyhow::{Context, Result, anyhow, ensure};
use skep_conformance::{Lab, Options, wait};
use std::io::Write;
use std::net::{Ipv6Addr, UdpSocket};
use std::sync::mpsc;
use std::time::{Duration, Instant};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "starting_tasks_find_each_other",
        options: || Options::for_test(2),
        run: starting_tasks_find_each_other,
        every_client: false,
    },
    Scenario {
        name: "a_slow_name_server_with_a_link_local_address",
        options: || Options::for_test(1),
        run: a_slow_name_server_with_a_link_local_address,
        every_client: false,
    },
];

const DELAY: Duration = Duration::from_secs(3);
const ANSWER: [u8; 4] = [192, 0, 2, 7];

/// The tasks never listen on their published port, like programs that look for their cluster first.
fn starting_tasks_find_each_other(lab: &mut Lab) -> Result<()> {
    formed(lab, 1)?;
    let manager = lab.node(1);
    manager.ok(&["network", "create", "-d", "overlay", "net"])?;
    create(manager, "agent", &["--mode", "global", "--network", "net", "-p", "9001:9001", "busybox", "sleep", "1000"])?;
    wait::until("both tasks in the DNS of both", || {
        lab.nodes().iter().try_for_each(|node| {
            let found = node.ok(&["exec", &node.ok(&["ps", "-q"])?, "nslookup", "-type=a", "tasks.agent."])?;
            ensure!(found.matches("Name:").count() == 2, "{found}");
            Ok(())
        })
    })?;
    let all = tasks(manager, "agent")?;
    ensure!(all.iter().any(|task| task.current.starts_with("Starting")), "the names waited for the ports: {all:?}");
    Ok(())
}

/// Uses a slow name server with a link-local address, as routers advertise them.
fn a_slow_name_server_with_a_link_local_address(lab: &mut Lab) -> Result<()> {
    let node = lab.node(1);
    node.import_busybox()?;
    let look = ["ip", "-6", "address", "show", "tentative"];
    wait::until("link-local addresses that may be used", || {
        let fresh = node.inside_ok(&look)? + &lab.outside_ok(&look)?;
        ensure!(fresh.is_empty(), "{fresh}");
        Ok(())
    })?;
    let addresses = lab.outside_ok(&["ip", "-6", "-o", "address", "show", "dev", "br0", "scope", "link"])?;
    let words = addresses.split_whitespace();
    let address = words.skip_while(|word| *word != "inet6").nth(1).with_context(|| addresses.clone())?;
    let (address, _) = address.split_once('/').with_context(|| addresses.clone())?;
    let (stop, is_stopped) = mpsc::channel();
    let server = lab.thread_outside(move || serve(&UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 53))?, &is_stopped))?;
    let file = format!("echo nameserver {address}%eth0 > /etc/resolv.conf");
    node.inside_ok(&["sh", "-c", &file])?;

    node.ok(&["network", "create", "own"])?;
    let begin = Instant::now();
    let found = node.ok(&["run", "--rm", "--network", "own", "busybox", "nslookup", "-type=a", "example.com"])?;
    ensure!(found.contains("192.0.2.7"), "{found}");
    ensure!(begin.elapsed() >= DELAY, "answered before the server did");
    // The container cannot reach a link-local server, so its `resolv.conf` must not list it.
    let file = node.ok(&["run", "--rm", "busybox", "cat", "/etc/resolv.conf"])?;
    ensure!(file.contains("nameserver ") && !file.contains("fe80"), "{file}");
    drop(stop);
    server.join().map_err(|_| anyhow!("the name server died"))?
}

/// Resolves every name to one address, until the channel's sender is dropped.
fn serve(socket: &UdpSocket, is_stopped: &mpsc::Receiver<()>) -> Result<()> {
    socket.set_read_timeout(Some(Duration::from_millis(100)))?;
    let mut query = [0; 512];
    while is_stopped.try_recv() != Err(mpsc::TryRecvError::Disconnected) {
        let Ok((length, client)) = socket.recv_from(&mut query) else { continue };
        let name = query[12..length].iter().position(|byte| *byte == 0).context("a name without an end")?;
        let mut reply = query[..12 + name + 5].to_vec();
        // An answer with one record and no additional ones.
        reply[2..12].copy_from_slice(&[0x81, 0x80, 0, 1, 0, 1, 0, 0, 0, 0]);
        reply.write_all(&[0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4])?;
        reply.write_all(&ANSWER)?;
        std::thread::sleep(DELAY);
        // The client may be gone.
        let _ = socket.send_to(&reply, client);
    }
    Ok(())
}
