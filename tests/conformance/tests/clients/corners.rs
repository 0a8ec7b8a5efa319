//! Tests of rarely used `run` flags: log drivers, shared namespaces and addresses.

use crate::Scenario;
use anyhow::{Context, Result, ensure};
use skep_conformance::{Host, wait};
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::time::Duration;

pub(crate) const SCENARIOS: &[Scenario] = &[
    ("log_services", log_services),
    ("namespaces_of_others", namespaces_of_others),
    ("options_that_meet", options_that_meet),
    ("addresses_and_ports", addresses_and_ports),
    ("a_link_names_its_target", a_link_names_its_target),
    ("the_hosts_network_cannot_be_left", the_hosts_network_cannot_be_left),
];

fn log_services(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    let path = host.scratch().join("syslog");
    let service = UnixDatagram::bind(&path)?;
    service.set_read_timeout(Some(Duration::from_secs(10)))?;
    let address = format!("syslog-address=unixgram://{}", path.display());
    let script = "echo out; echo err >&2";
    let run =
        ["run", "--name", "talker", "--log-driver", "syslog", "--log-opt", &address, "--log-opt", "tag={{.Name}}"];
    host.ok(&[&run[..], &["busybox", "sh", "-c", script]].concat())?;
    let mut lines = Vec::new();
    for _ in 0..2 {
        let mut buffer = [0; 1024];
        let count = service.recv(&mut buffer).context("a line for syslog")?;
        lines.push(String::from_utf8_lossy(&buffer[..count]).into_owned());
    }
    lines.sort();
    ensure!(lines[0].starts_with("<27>") && lines[0].ends_with(": err") && lines[0].contains(" talker["), "{lines:?}");
    ensure!(lines[1].starts_with("<30>") && lines[1].ends_with(": out"), "{lines:?}");
    ensure!(host.ok(&["logs", "talker"])?.contains("out"), "a log service hides nothing from logs");
    drop(service);
    let refusal = host.refused(&["run", "--rm", "--log-driver", "syslog", "--log-opt", &address, "busybox", "true"])?;
    ensure!(refusal.contains("Unix syslog delivery error"), "{refusal}");
    if !Path::new("/run/systemd/journal/socket").exists() {
        let refusal = host.refused(&["run", "--rm", "--log-driver", "journald", "busybox", "true"])?;
        ensure!(refusal.contains("journald is not enabled on this host"), "{refusal}");
    }
    let refusal = host.refused(&["run", "--rm", "--log-driver", "splunk", "busybox", "true"])?;
    ensure!(refusal.contains("no log driver named 'splunk' is registered"), "{refusal}");
    ensure!(host.ok(&["run", "--name", "rotated", "--log-driver", "local", "busybox", "echo", "kept"])? == "kept");
    ensure!(host.ok(&["logs", "rotated"])? == "kept");
    Ok(())
}

fn namespaces_of_others(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    host.ok(&["run", "-d", "--name", "closed", "busybox", "sleep", "1000"])?;
    host.ok(&["run", "-d", "--name", "open", "--ipc", "shareable", "busybox", "sleep", "1000"])?;
    let refusal = host.refused(&["run", "--rm", "--ipc", "container:closed", "busybox", "true"])?;
    ensure!(refusal.contains("non-shareable IPC"), "{refusal}");
    let space = |args: &[&str]| host.ok(&[args, &["readlink", "/proc/self/ns/ipc"]].concat());
    let shared = space(&["run", "--rm", "--ipc", "container:open", "busybox"])?;
    ensure!(shared == space(&["exec", "open"])?, "{shared}");
    let processes = host.ok(&["run", "--rm", "--pid", "container:closed", "busybox", "ps"])?;
    ensure!(processes.contains("sleep 1000"), "{processes}");
    let own = host.ok(&["run", "--rm", "--uts", "host", "busybox", "hostname"])?;
    ensure!(own == nix_hostname()?, "{own}");
    let first = host.ok(&["run", "--rm", "--init", "busybox", "sh", "-c", "echo $$"])?;
    ensure!(first != "1", "--init keeps number 1 for itself");
    let limits =
        host.ok(&["run", "--rm", "--ulimit", "nofile=100:200", "busybox", "sh", "-c", "ulimit -Sn; ulimit -Hn"])?;
    ensure!(limits == "100\n200", "{limits}");
    let value = host.ok(&[
        "run",
        "--rm",
        "--sysctl",
        "net.core.somaxconn=77",
        "busybox",
        "cat",
        "/proc/sys/net/core/somaxconn",
    ])?;
    ensure!(value == "77", "{value}");
    let device = host.ok(&["run", "--rm", "--device", "/dev/null:/dev/mine:r", "busybox", "ls", "-l", "/dev/mine"])?;
    ensure!(device.contains("1,   3"), "{device}");
    Ok(())
}

fn nix_hostname() -> Result<String> {
    Ok(std::fs::read_to_string("/proc/sys/kernel/hostname")?.trim().to_owned())
}

fn addresses_and_ports(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    host.build_whoami()?;
    let refusal = host.refused(&["run", "--rm", "--network", "nosuch", "busybox", "true"])?;
    ensure!(refusal.contains("network nosuch not found") && !refusal.contains("Unable to find image"), "{refusal}");
    host.ok(&["network", "create", "--subnet", "10.77.0.0/24", "mine"])?;
    let hardware = "02:42:ac:11:00:99";
    let seen = host.ok(&[
        "run",
        "--rm",
        "--network",
        "mine",
        "--ip",
        "10.77.0.77",
        "--mac-address",
        hardware,
        "busybox",
        "ip",
        "addr",
        "show",
        "eth0",
    ])?;
    ensure!(seen.contains(hardware) && seen.contains("10.77.0.77/24"), "{seen}");
    let refusal = host.refused(&["run", "--rm", "--network", "mine", "--ip", "10.78.0.1", "busybox", "true"])?;
    ensure!(refusal.contains("no configured subnet contains IP address 10.78.0.1"), "{refusal}");
    host.ok(&["run", "-d", "--name", "first", "-p", "127.0.0.1:8090:80", "-p", "9100-9101:80", "whoami"])?;
    host.ok(&["run", "-d", "--name", "second", "-p", "9100-9101:80", "whoami"])?;
    let ports = (host.ok(&["port", "first", "80"])?, host.ok(&["port", "second", "80/tcp"])?);
    ensure!(
        ports.0.contains("127.0.0.1:8090") && ports.0.contains("0.0.0.0:9100") && ports.1.contains("0.0.0.0:9101"),
        "{ports:?}"
    );
    let refusal = host.refused(&["port", "first", "99"])?;
    ensure!(refusal.to_lowercase().contains("no public port '99"), "{refusal}");
    let refusal = host.refused(&["run", "-d", "-p", "127.0.0.1:8090:80", "whoami"])?;
    ensure!(refusal.contains("port is already allocated"), "{refusal}");
    let refusal = host.refused(&["network", "create", "-d", "weave", "other"])?;
    ensure!(refusal.contains("weave"), "{refusal}");
    Ok(())
}

fn a_link_names_its_target(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    host.ok(&["create", "--name", "store", "busybox"])?;
    host.ok(&["create", "--name", "app", "--link", "store:db", "busybox"])?;
    ensure!(host.ok(&["inspect", "--format", "{{.Name}}", "app/db"])? == "/store");
    host.refused(&["container", "inspect", "app/store"])?;
    host.ok(&["tag", "busybox", "app/image"])?;
    host.ok(&["inspect", "app/image"]).map(drop)
}

fn the_hosts_network_cannot_be_left(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    host.ok(&["run", "-d", "--name", "app", "--network", "host", "busybox", "sleep", "1000"])?;
    let refusal = host.refused(&["network", "disconnect", "host", "app"])?;
    ensure!(refusal.contains("host network"), "{refusal}");
    Ok(())
}

fn options_that_meet(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    let run = |line: &str| host.ok(&line.split(' ').collect::<Vec<_>>());
    ensure!(run("run --rm --tmpfs /t -w /t/a/b --user 5:6 busybox pwd")? == "/t/a/b");
    let refusal = host.refused(&["run", "--rm", "-v", "kept:/v:ro", "-w", "/v/new", "busybox", "true"])?;
    ensure!(refusal.contains("mkdir /v/new: Read-only file system"), "{refusal}");
    ensure!(run("run --rm -v kept:/v:ro -w /v busybox ls")?.is_empty());
    let refusal = host.refused(&["run", "--rm", "--tmpfs", "/t:ro", "-v", "kept:/t/new", "busybox", "true"])?;
    ensure!(refusal.contains("make the tmpfs at /t writable"), "{refusal}");
    let limits = run("run --rm --init --user 5 --ulimit nofile=16:20 busybox grep files /proc/self/limits")?;
    ensure!(limits.split_whitespace().skip(3).eq(["16", "20", "files"]), "{limits}");
    ensure!(run("run --rm --network none busybox cat /proc/sys/net/ipv4/ip_unprivileged_port_start")? == "0");

    let scratch = host.scratch().display();
    std::fs::write(host.scratch().join("passwd"), "own:x:77:77::/own:/bin/sh\n")?;
    ensure!(run(&format!("run --rm --user 77 -v {scratch}/passwd:/etc/passwd busybox env"))?.contains("HOME=/own"));
    run("run --name linker busybox ln -s /dev/stdout /access.log")?;
    run("commit linker logging")?;
    std::fs::write(host.scratch().join("access.log"), "")?;
    run(&format!("run --rm --read-only -v {scratch}/access.log:/access.log logging dd if=/etc/group of=/access.log"))?;
    ensure!(std::fs::read_to_string(host.scratch().join("access.log"))?.contains("root"));
    std::os::unix::fs::symlink("access.log", host.scratch().join("link"))?;
    let nested = format!("-v {scratch}:/c:ro -v {scratch}/passwd:/c/link:ro");
    ensure!(run(&format!("run --rm {nested} busybox cat /c/link"))?.starts_with("own:"));
    run(&format!("volume create -o type=none -o o=bind,ro -o device={scratch} bound"))?;
    ensure!(host.refused(&["run", "--rm", "-v", "bound:/d", "busybox", "touch", "/d/new"])?.contains("Read-only"));

    run("run --name writer -v /data busybox touch /data/row")?;
    let volume = host.ok(&["inspect", "-f", "{{(index .Mounts 0).Name}}", "writer"])?;
    ensure!(run("run --rm --volumes-from writer --tmpfs /data/ busybox ls /data")?.is_empty());
    host.ok(&["commit", "--change", "VOLUME ./logs", "writer", "relative"])?;
    run("run --rm relative ls /logs")?;
    run("rm writer")?;
    run(&format!("create --name owner -v {volume}:/data busybox true"))?;
    run("create --name reader --volumes-from owner busybox true")?;
    run("rm -v owner")?;
    run("rm -v reader")?;
    for mount in [format!("-v {volume}:/data"), format!("--mount src={volume},dst=/data")].iter().cycle().take(3) {
        ensure!(run(&format!("run --rm {mount} busybox ls /data"))? == "row");
    }
    run(&format!("run --name binder -v {scratch}/gone:/gone busybox true"))?;
    std::fs::remove_dir(host.scratch().join("gone"))?;
    run("start -a binder")?;

    run("run -d --name first --ipc shareable --expose 80 --expose 53/udp busybox sleep 1000")?;
    run("run -d --name second --ipc container:first busybox sleep 1000")?;
    run("run --rm --ipc container:second busybox touch /dev/shm/third")?;
    ensure!(run("exec first ls /dev/shm")? == "third");
    ensure!(run("run --rm --link first busybox env")?.contains("FIRST_PORT=tcp:"));

    run("network create --ipv6 --subnet fd00:5::/64 six")?;
    let hosts = run("run --rm --network six --sysctl net.ipv6.conf.all.disable_ipv6=1 busybox cat /etc/hosts")?;
    ensure!(!hosts.contains("fd00:5:"), "{hosts}");

    host.ok(&["create", "--name", "failing", "--restart", "on-failure:1", "busybox", "sh", "-c", "echo ran; false"])?;
    for runs in [2, 4] {
        run("start failing")?;
        wait::until("a retry after each start", || {
            ensure!(run("logs failing")?.lines().count() == runs);
            ensure!(run("inspect -f {{.State.Status}} failing")? == "exited");
            Ok(())
        })?;
    }
    Ok(())
}
