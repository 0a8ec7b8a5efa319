//! `skep forward` from the outside machine to a task on a worker.

use super::User;
use crate::everyday::common::{becomes, form, holds, own, run};
use anyhow::{Context, Result, ensure};
use skep_conformance::{KillOnDrop, Lab, wait};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

/// The server greets with a newline, and responds only after the client's half-close.
const COMPOSE: &str = "name: shop
services:
  counter:
    image: busybox
    command: nc -ll -p 7000 -e sh -c 'echo; exec wc -c'
    healthcheck: {test: 'nc 127.0.0.1 7000 -e true', interval: 500ms}
    stop_grace_period: 100ms
    deploy: {update_config: {monitor: 100ms}, placement: {constraints: [node.hostname==h2]}}
";
/// More than the tunnels that a node accepts.
const CONNECTIONS: usize = 150;

pub(super) fn with_a_key(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let root = own(lab.node(1));
    let ci = User::with_key(lab, "ci", "--role deploy --stack shop")?;
    ci.write("compose.yaml", COMPOSE)?;
    ci.ok("deploy")?;
    User::with_key(lab, "viewer", "--role view")?.refused("forward shop_counter 7000", "may not")?;
    User::with_key(lab, "other", "--role deploy --stack blog")?.refused("forward shop_counter 7000", "not found")?;

    let mut forward = start(&ci, "forward counter 7000")?;
    ci.refused("forward counter 7000", "cannot listen on port 7000")?;
    count_bytes(lab, CONNECTIONS, 1000)?;
    count_bytes(lab, 1, 20 << 20)?;
    becomes("container forward", || run(&root, "access log"))?;
    run(&root, "service update --force shop_counter")?;
    count_bytes(lab, 1, 1)?;
    lab.node(2).kill_daemon()?;
    lab.node(2).start_daemon()?;
    count_bytes(lab, 1, 1)?;

    let mut closed = start(&ci, "forward counter 7001")?;
    ensure!(lab.outside_ok(&["curl", "-sS", "-m", "30", "127.0.0.1:7001"]).is_err());
    let warning = first_line(closed.0.stderr.as_mut())?;
    ensure!(warning.contains("nothing listens on port 7001"), "{warning}");

    run(&root, "access rm ci")?;
    wait::until("the command to end", || holds(count_bytes(lab, 1, 1).is_err() && forward.0.try_wait()?.is_some()))
}

fn start(user: &User<'_>, line: &str) -> Result<KillOnDrop> {
    let mut forward = KillOnDrop(user.lab.spawn_outside(user.command(line))?);
    ensure!(
        first_line(forward.0.stdout.as_mut())?.starts_with("Forwarding"),
        "{}",
        first_line(forward.0.stderr.as_mut())?
    );
    Ok(forward)
}

fn first_line(output: Option<impl Read>) -> Result<String> {
    let mut line = String::new();
    BufReader::new(output.context("the output is not captured")?).read_line(&mut line)?;
    Ok(line)
}

/// Sends `bytes` on each of several connections that are open at once.
fn count_bytes(lab: &Lab, connections: usize, bytes: usize) -> Result<()> {
    let client = lab.thread_outside(move || {
        let mut streams = Vec::new();
        for _ in 0..connections {
            let mut stream = TcpStream::connect("127.0.0.1:7000")?;
            stream.set_read_timeout(Some(Duration::from_secs(90)))?;
            // Waiting for the greeting keeps the server's short queue from overflowing.
            stream.read_exact(&mut [0])?;
            streams.push(stream);
        }
        for mut stream in streams {
            stream.write_all(&vec![7; bytes])?;
            stream.shutdown(Shutdown::Write)?;
            let response = std::io::read_to_string(stream)?;
            ensure!(response.trim() == bytes.to_string(), "{response:?}");
        }
        Ok(())
    });
    client?.join().unwrap()
}
