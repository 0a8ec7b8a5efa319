//! Tests the environment inside a container, and the behaviour that programs rely on when they start, watch and stop
//! one.

use crate::Scenario;
use anyhow::{Result, ensure};
use skep_conformance::client::success;
use skep_conformance::{Host, wait};
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ("world_names", names),
    ("world_rights", rights),
    ("world_settings", settings),
    ("world_shared", shared),
    ("world_conversations", conversations),
    ("world_requests", requests),
    ("world_events", events),
];

/// Checks host names in each network mode, and the names and links of other containers.
fn names(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    let said = |args: &[&str]| host.ok(&[&["run", "--rm"], args].concat());
    ensure!(said(&["-h", "web.example.com", "busybox", "hostname"])? == "web.example.com");
    let hosts = said(&["-h", "web.example.com", "busybox", "tail", "-n1", "/etc/hosts"])?;
    ensure!(hosts.ends_with("\tweb.example.com web"), "{hosts}");
    ensure!(said(&["--network", "host", "-h", "a.b", "busybox", "hostname"])? == "a.b");
    host.ok(&["network", "create", "own"])?;
    host.ok(&["run", "-d", "--name", "old", "--network", "own", "busybox", "sleep", "1000"])?;
    host.ok(&["run", "-d", "--name", "peer", "--network", "own", "-h", "peers", "busybox", "sleep", "1000"])?;
    ensure!(said(&["--network", "container:peer", "busybox", "hostname"])? == "peers");
    host.ok(&["rename", "old", "new"])?;
    host.ok(&["exec", "peer", "ping", "-c1", "new"])?;
    ensure!(host.refused(&["exec", "peer", "ping", "-c1", "old"])?.contains("bad address"));

    host.ok(&["run", "-d", "--name", "db", "-e", "MODE=x", "busybox", "sleep", "1000"])?;
    let linked = said(&["--link", "db:store", "busybox", "sh", "-c", "ping -c1 store > /dev/null && env"])?;
    ensure!(linked.contains("STORE_ENV_MODE=x") && linked.contains("/store\n"), "{linked}");
    host.ok(&["run", "-d", "--name", "linked", "--link", "db:store", "busybox", "sleep", "1000"])?;
    host.ok(&["rm", "--link", "linked/store"])?;
    ensure!(host.ok(&["inspect", "-f", "{{len .HostConfig.Links}} {{.State.Running}}", "linked"])? == "0 true");
    let refusal = host.refused(&["run", "--rm", "--link", "nosuch:x", "busybox", "true"])?;
    ensure!(refusal.contains("could not get container for nosuch") && !refusal.contains("Unable to find image"));
    let refusal = host.refused(&["run", "--rm", "--pid", "container:nosuch", "busybox", "true"])?;
    ensure!(refusal.contains("No such container: nosuch") && !refusal.contains("Unable to find image"), "{refusal}");
    Ok(())
}

/// Checks the rights of a user other than root, and those that a mount inherits from the image's directory.
fn rights(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    let said = |args: &[&str]| host.ok(&[&["run", "--rm"], args].concat());
    let listen = "nc -l -p 80 & until netstat -ltn | grep -q :80; do :; done; kill -9 $!; echo listened";
    ensure!(said(&["-u", "1000", "busybox", "sh", "-c", listen])?.ends_with("listened"));
    let groups = said(&["busybox", "cat", "/proc/sys/net/ipv4/ping_group_range"])?;
    ensure!(groups.split_whitespace().eq(["0", "2147483647"]), "{groups}");
    ensure!(said(&["-t", "-u", "1000", "busybox", "sh", "-c", "echo hello > /dev/stdout"])?.trim() == "hello");
    ensure!(said(&["--tmpfs", "/etc", "busybox", "stat", "-c", "%a", "/etc"])? == "755");
    ensure!(said(&["--tmpfs", "/new", "busybox", "stat", "-c", "%a", "/new"])? == "1777");
    ensure!(said(&["busybox", "sh", "-c", "ls /.dockerenv && readlink /etc/mtab"])? == "/.dockerenv\n/proc/mounts");
    ensure!(said(&["--device", "/dev/pts:/dev/other", "busybox", "ls", "/dev/other"])?.contains("ptmx"));
    host.ok(&["run", "--name", "changed", "busybox", "touch", "/made"])?;
    ensure!(host.ok(&["diff", "changed"])? == "A /made", "{}", host.ok(&["diff", "changed"])?);
    Ok(())
}

/// Checks a container's settings, forbidden mount targets, and its process 1.
fn settings(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    let said = |args: &[&str]| host.ok(&[&["run", "--rm"], args].concat());
    let setting = "net.core.somaxconn=321";
    let refusal = host.refused(&["run", "--rm", "--network", "host", "--sysctl", setting, "busybox", "true"])?;
    ensure!(refusal.contains("not allowed in host network namespace"), "{refusal}");
    host.ok(&["run", "-d", "--name", "keeps", "busybox", "sleep", "1000"])?;
    said(&["--network", "container:keeps", "--sysctl", setting, "busybox", "true"])?;
    ensure!(host.ok(&["exec", "keeps", "cat", "/proc/sys/net/core/somaxconn"])? == "321");

    let line = "sh -c 'echo line > /proc/1/fd/1'; tr '\\0' ' ' < /proc/1/cmdline";
    let shown = said(&["--init", "busybox", "sh", "-c", line])?;
    ensure!(shown.starts_with("line\n/sbin/docker-init -- sh -c"), "{shown}");
    let refusal = host.refused(&["run", "--rm", "--init", "busybox", "nosuch"])?;
    ensure!(refusal.contains("executable file not found"), "{refusal}");

    for place in ["/proc/sys", "/sys/kernel/nosuch"] {
        let refusal = host.refused(&["run", "--rm", "-v", &format!("/etc:{place}"), "busybox", "true"])?;
        ensure!(refusal.contains(&format!("to rootfs at \"{place}\"")), "{refusal}");
    }
    let groups = said(&["--cgroup-parent", "/x/../", "-h", "x", "busybox", "cat", "/proc/self/cgroup"])?;
    ensure!(groups.lines().all(|line| !line.contains("..") && line.matches('/').count() == 1), "{groups}");
    Ok(())
}

/// Checks shared memory between containers, and that a published port is reachable by every route.
fn shared(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    host.ok(&["run", "-d", "--name", "offers", "--ipc", "shareable", "busybox", "sleep", "1000"])?;
    host.ok(&["exec", "offers", "touch", "/dev/shm/x"])?;
    ensure!(host.ok(&["run", "--rm", "--ipc", "container:offers", "busybox", "ls", "/dev/shm"])? == "x");
    host.ok(&["run", "-d", "-p", "8085:80", "busybox", "httpd", "-f", "-p", "80", "-h", "/etc"])?;
    for address in ["127.0.0.1", "[::1]"] {
        let url = format!("http://{address}:8085/passwd");
        wait::until("an answer", || {
            let response = host.inside_ok(&["curl", "--silent", "--fail", "--globoff", &url])?;
            ensure!(response.contains("root"), "{response}");
            Ok(())
        })?;
    }
    Ok(())
}

/// Sends one request without a connection upgrade and returns the whole response.
fn talk(host: &Host, path: &str, body: &str, input: &str) -> Result<String> {
    let mut stream = UnixStream::connect(host.socket())?;
    let length = body.len();
    let kind = "Content-Type: application/json";
    let request = format!("POST {path} HTTP/1.1\r\nHost: d\r\n{kind}\r\nContent-Length: {length}\r\n\r\n{body}{input}");
    stream.write_all(request.as_bytes())?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response)?;
    Ok(String::from_utf8_lossy(&response).into_owned())
}

fn conversations(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    let echo = "read line; echo got:$line; exit 3";
    host.ok(&["create", "-i", "--name", "old-way", "busybox", "sh", "-c", echo])?;
    host.ok(&["start", "old-way"])?;
    let response = talk(host, "/v1.41/containers/old-way/attach?stream=1&stdin=1&stdout=1&logs=1", "", "hello\n")?;
    ensure!(response.starts_with("HTTP/1.1 200 OK") && response.contains("got:hello"), "{response}");
    // When the output has ended the exit is known.
    let state = host.ok(&["inspect", "-f", "{{.State.Running}} {{.State.ExitCode}}", "old-way"])?;
    ensure!(state == "false 3", "{state}");

    host.ok(&["run", "-d", "--name", "stays", "busybox", "sleep", "1000"])?;
    let made = host.inside_ok(&[
        "curl",
        "--silent",
        "--unix-socket",
        &host.socket(),
        "--json",
        r#"{"AttachStdout": true, "Tty": true, "Cmd": ["echo", "hi"]}"#,
        "http://d/v1.41/containers/stays/exec",
    ])?;
    let id = serde_json::from_str::<serde_json::Value>(&made)?["Id"].as_str().unwrap_or_default().to_owned();
    let response = talk(host, &format!("/v1.41/exec/{id}/start"), r#"{"Tty": false}"#, "")?;
    ensure!(response.ends_with("\u{1}\0\0\0\0\0\0\u{4}hi\r\n"), "{response:?}");

    // `wait` returns when the container exits, even if the restart policy then restarts it.
    host.ok(&["run", "-d", "--name", "again", "--restart", "always", "busybox", "sleep", "0.3"])?;
    ensure!(host.ok(&["wait", "again"])? == "0");
    let told = host.refused(&["run", "--rm", "-u", "nosuch", "busybox", "id"])?;
    ensure!(told.matches("unable to find user nosuch").count() == 1, "{told}");
    Ok(())
}

fn requests(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    let curl = |args: &[&str]| {
        let curl = ["curl", "--silent", "--globoff", "--unix-socket", &host.socket()];
        host.inside_ok(&[&curl, args].concat())
    };
    ensure!(curl(&[r#"http://d/v1.41/containers/json?filters={"status":["running"]}"#])?.trim() == "[]");
    // The error reaches a client that is still uploading.
    let much = host.scratch().join("much.tar");
    std::fs::write(&much, vec![0; 4 << 20])?;
    for _ in 0..10 {
        let refusal = host.refused(&["import", "--change", "BOGUS x", &much.to_string_lossy(), "x:y"])?;
        ensure!(refusal.contains("unknown instruction: BOGUS"), "{refusal}");
    }
    std::fs::write(&much, vec![b'x'; 4096])?;
    let loaded = curl(&["--data-binary", &format!("@{}", much.display()), "http://d/v1.41/images/load?quiet=1"])?;
    ensure!(loaded.contains("\"errorDetail\""), "{loaded}");
    ensure!(!host.refused(&["load", "-i", &much.to_string_lossy()])?.contains("Loaded"));
    let image = host.scratch().join("speaks");
    std::fs::create_dir_all(&image)?;
    std::fs::write(image.join("Dockerfile"), "FROM busybox\nENTRYPOINT [\"echo\", \"ep\"]\nCMD [\"echo\", \"cmd\"]\n")?;
    host.ok(&["build", "-t", "speaks", &image.to_string_lossy()])?;
    let create = |name: &str, more: &str| {
        let body = format!(r#"{{"Image": "speaks", {more}}}"#);
        curl(&["--json", &body, &format!("http://d/v1.41/containers/create?name={name}")])
    };
    create("no-entry", r#""Entrypoint": []"#)?;
    ensure!(host.ok(&["start", "-a", "no-entry"])? == "cmd");
    create("no-path", r#""Entrypoint": ["/bin/env"], "Env": ["PATH"]"#)?;
    ensure!(!host.ok(&["start", "-a", "no-path"])?.contains("PATH="));
    let refusal = create("bad", r#""HostConfig": {"IpcMode": "invalid"}"#)?;
    ensure!(refusal.contains("invalid IPC mode: invalid"), "{refusal}");
    host.ok(&["network", "create", "my net"])?;
    let refusal =
        host.refused(&["network", "create", "--subnet", "10.78.0.0/24", "--subnet", "10.79.0.0/24", "two"])?;
    ensure!(refusal.contains("multiple subnets"), "{refusal}");
    host.ok(&["volume", "create", "-o", "type=", "-o", "device=", "-o", "o=", "blank"]).map(drop)
}

/// Checks the events of images.
fn events(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    let since = host.inside_ok(&["date", "+%s.%N"])?;
    host.ok(&["tag", "busybox", "bb:1"])?;
    host.ok(&["rmi", "bb:1"])?;
    host.ok(&["run", "-d", "--name", "ends", "busybox", "sleep", "1000"])?;
    host.ok(&["top", "ends"])?;
    host.ok(&["stop", "-t", "0", "ends"])?;
    let exported = host.command(&["export", "ends"]).stdin(Stdio::null()).output()?;
    ensure!(exported.status.success());
    let until = host.inside_ok(&["date", "+%s.%N"])?;
    let mut listing: Command =
        host.command(&["events", "--since", &since, "--until", &until, "--format", "{{.Type}} {{.Action}}"]);
    let told = success(&listing.output()?)?;
    let told: Vec<&str> = told.lines().filter(|line| !line.starts_with("network")).collect();
    let expect = [
        "image tag",
        "image untag",
        "container create",
        "container start",
        "container top",
        "container kill",
        "container kill",
        "container die",
        "container stop",
        "container export",
    ];
    ensure!(told == expect, "{told:?}");
    Ok(())
}
