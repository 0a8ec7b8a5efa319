//! Compares `skep forward` over SSH with `ssh -L` to a loopback port of the same service, through the same manager.

use super::network::lab;
use super::table::{Measured, plain};
use crate::images;
use crate::sh::say;
use anyhow::{Result, anyhow};
use skep_lab::{KillOnDrop, Lab, Node, wait};
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::time::{Duration, Instant};

const ROUNDS: usize = 5;
const ROUND_TRIPS: u32 = 500;
const DOWNLOAD_TIME: Duration = Duration::from_secs(2);
const LAPTOP: usize = 3;
const SKEP_PORT: u16 = 9001;
const SSH_PORT: u16 = 9002;
/// Sends zeros or echoes, as the client's first line says.
const SERVER: &str = "read mode; [ $mode = zeros ] && exec dd if=/dev/zero bs=128k; exec cat";

type Probe = fn(TcpStream) -> Result<f64>;
const PROBES: [(&str, Probe, &str); 2] =
    [("round trip", round_trip_ms, "ms"), ("download", megabytes_per_second, "MB/s")];

pub(super) fn measure(skep: &Path) -> Result<String> {
    let lab = lab(skep, LAPTOP)?;
    lab.form_swarm(1, &[])?;
    let manager = lab.node(1);
    let laptop = lab.node(LAPTOP);
    let _sshd = start_sshd(&lab, skep)?;
    let path = format!("PATH={}:/usr/bin:/bin", manager.scratch().display());
    let login = format!("root@{}", manager.address());
    wait::until("sshd", || laptop.inside_ok(&["env", &path, "ssh", &login, "true"]))?;
    let mut rows = Vec::new();
    for (number, place) in [(1, "the manager"), (2, "a worker")] {
        say(&format!("forwarding to a task on {place}"));
        lab.node(number).ok(&["import", &images::busybox_tar()?.to_string_lossy(), &format!("busybox{number}")])?;
        let create = format!(
            "service create --name s{number} --constraint node.hostname==h{number} --no-resolve-image \
             -p mode=loopback,published=700{number},target=7000 busybox{number} nc -ll -p 7000 -e sh -c"
        );
        manager.ok(&create.split(' ').chain([SERVER]).collect::<Vec<_>>())?;
        let start = |line: String| laptop.spawn_inside(&["env", &path, "sh", "-c", &line]).map(KillOnDrop);
        let _ours = start(format!("exec skep -H ssh://{login} forward s{number} {SKEP_PORT}:7000"))?;
        let _theirs = start(format!("exec ssh -N -L {SSH_PORT}:127.0.0.1:700{number} {login}"))?;
        for port in [SKEP_PORT, SSH_PORT] {
            wait::until("the forwarded port", || run_probe(laptop, port, round_trip_ms))?;
        }
        for (title, probe, unit) in PROBES {
            let mut ours = Vec::new();
            let mut theirs = Vec::new();
            for _ in 0..ROUNDS {
                ours.push(run_probe(laptop, SKEP_PORT, probe)?);
                theirs.push(run_probe(laptop, SSH_PORT, probe)?);
            }
            let title = format!("{title}, task on {place}");
            rows.push(vec![title, Measured::median(ours, unit)?.show(), Measured::median(theirs, unit)?.show()]);
        }
    }
    Ok(plain(&["one connection", "`skep forward`", "`ssh -L`"].map(str::to_owned), &rows))
}

/// Starts sshd on the manager, and puts `skep` and an `ssh` with the key into its scratch directory.
fn start_sshd(lab: &Lab, skep: &Path) -> Result<KillOnDrop> {
    let manager = lab.node(1);
    let directory = manager.scratch().display();
    std::os::unix::fs::symlink(skep, manager.scratch().join("skep"))?;
    let options =
        "-F none -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o LogLevel=ERROR -o BatchMode=yes";
    fs::write(
        manager.scratch().join("ssh"),
        format!("#!/bin/sh\nexec /usr/bin/ssh {options} -i {directory}/key \"$@\"\n"),
    )?;
    let config = format!(
        "ListenAddress {}\nHostKey {directory}/key\nAuthorizedKeysFile {directory}/key.pub\nPidFile none\nUsePAM no\n\
         StrictModes no\nPasswordAuthentication no\nSetEnv PATH={directory}:/usr/bin:/bin\n",
        manager.address()
    );
    fs::write(manager.scratch().join("sshd_config"), config)?;
    let prepare = format!("cd {directory}; chmod +x ssh; ssh-keygen -q -t ed25519 -N '' -f key; mkdir -p /run/sshd");
    manager.inside_ok(&["sh", "-ec", &prepare])?;
    manager.spawn_inside(&["/usr/sbin/sshd", "-D", "-f", &format!("{directory}/sshd_config")]).map(KillOnDrop)
}

fn run_probe(laptop: &Node, port: u16, probe: Probe) -> Result<f64> {
    let thread = laptop.thread_in_network(move || {
        let stream = TcpStream::connect(("127.0.0.1", port))?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(Duration::from_secs(30)))?;
        probe(stream)
    })?;
    thread.join().map_err(|_| anyhow!("the client panicked"))?
}

fn round_trip_ms(mut stream: TcpStream) -> Result<f64> {
    stream.write_all(b"echo\nx")?;
    stream.read_exact(&mut [0])?;
    let begin = Instant::now();
    for _ in 0..ROUND_TRIPS {
        stream.write_all(b"x")?;
        stream.read_exact(&mut [0])?;
    }
    Ok((begin.elapsed() / ROUND_TRIPS).as_secs_f64() * 1e3)
}

fn megabytes_per_second(mut stream: TcpStream) -> Result<f64> {
    stream.write_all(b"zeros\n")?;
    let mut megabyte = vec![0; 1_000_000];
    stream.read_exact(&mut megabyte)?;
    let begin = Instant::now();
    let mut count = 0.0;
    while begin.elapsed() < DOWNLOAD_TIME {
        stream.read_exact(&mut megabyte)?;
        count += 1.0;
    }
    Ok(count / begin.elapsed().as_secs_f64())
}
