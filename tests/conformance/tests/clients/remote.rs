//! The API for clients that come over the network: with TLS, by SSH, on sockets that systemd made.

use crate::Scenario;
use crate::surroundings::Other;
use crate::volumes::start_sshd;
use anyhow::{Context, Result, ensure};
use skep_conformance::client::environment;
use skep_conformance::host::HOST_ADDRESS;
use skep_conformance::{Client, Host, wait};
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ("clients_with_a_certificate_come_from_other_machines", over_tls),
    ("clients_come_by_ssh", over_ssh),
    ("sockets_of_systemd_are_served", sockets_of_systemd),
];

const CERTIFICATES: &str = include_str!("remote/certificates.sh");
const PASS_SOCKET: &str = include_str!("remote/pass_socket.py");

fn over_tls(host: &mut Host) -> Result<()> {
    let directory = host.scratch().join("keys");
    let keys = directory.display().to_string();
    host.inside_ok(&["sh", "-euc", CERTIFICATES, "sh", &keys, HOST_ADDRESS])?;
    let options = format!(
        "--host tcp://{HOST_ADDRESS} --tlsverify --tlscacert {keys}/ca.pem --tlscert {keys}/server.pem \
         --tlskey {keys}/server-key.pem"
    );
    let other = Other::start(host, "exec", &options)?;
    let host = &*other.host;
    host.import_busybox()?;
    let from_outside = |client: &Client, environment: &str, line: &str| {
        let program = client.program.display();
        host.outside_ok(&["sh", "-c", &format!("{environment} exec timeout 60 {program} {line}")])
    };
    let address = format!("DOCKER_HOST=tcp://{HOST_ADDRESS}:2376 DOCKER_TLS_VERIFY=1 DOCKER_CERT_PATH={keys}");
    for client in [Client::debian_docker(), Client::newer_docker(), Client::skep()] {
        let run = "run --rm -i busybox cat";
        let shown = from_outside(&client, &format!("echo through | {address}"), run).context(client.label)?;
        ensure!(shown == "through", "{}: {shown}", client.label);
        let typed = format!("--tlsverify --tlscacert {keys}/ca.pem -H tcp://{HOST_ADDRESS}:2376");
        let with_key = format!("{typed} --tlscert {keys}/cert.pem --tlskey {keys}/key.pem ps -q");
        from_outside(&client, "", &with_key).context(client.label)?;
        let empty = format!("DOCKER_CERT_PATH={keys}/empty");
        let refused = from_outside(&client, &empty, &format!("{typed} ps -q"));
        ensure!(refused.is_err(), "{} came in without a certificate", client.label);
        let other_authority = typed.replace("/ca.pem", "/other.pem");
        let refused = from_outside(&client, &address, &format!("{other_authority} ps -q"));
        ensure!(refused.is_err(), "{} believes any server", client.label);
    }
    let config = format!("--config {keys}/config");
    let create = format!(
        "{config} context create far --docker \
         host=tcp://{HOST_ADDRESS}:2376,ca={keys}/ca.pem,cert={keys}/cert.pem,key={keys}/key.pem"
    );
    from_outside(&Client::skep(), "", &create)?;
    for client in [Client::skep(), Client::newer_docker()] {
        let images = from_outside(&client, "", &format!("{config} --context far images -q"))?;
        ensure!(!images.is_empty(), "{}: no image", client.label);
    }
    let project = r#"services: {web: {image: built, build: {context: empty, dockerfile_inline: "FROM busybox"}}}"#;
    std::fs::write(directory.join("compose.yaml"), project)?;
    from_outside(&Client::skep(), "", &format!("{config} --context far compose -f {keys}/compose.yaml build"))?;
    host.ok(&["image", "inspect", "built"])?;
    let plain = host.outside_ok(&["curl", "-sS", "--max-time", "5", &format!("http://{HOST_ADDRESS}:2376/_ping")]);
    ensure!(!plain.is_ok_and(|response| response.contains("OK")), "answered in the clear");
    other.stop()
}

/// Reads the console's link, logs in and lists the images. On exit it closes the pipe `open`, the console's input.
const BROWSE: &str = r#"{ exec 3>open; read -r link
  token=$(curl -sS -d "{\"key\": \"${link#*key=}\"}" "${link%#*}session" | cut -d '"' -f 4)
  curl -sS -H "Authorization: Bearer $token" "${link%#*}api/images/json"; }"#;

fn over_ssh(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    let directory = host.scratch().join("ssh");
    let at = |name: &str| directory.join(name).display().to_string();
    fs::create_dir_all(directory.join("bin"))?;
    fs::create_dir_all(directory.join("client"))?;
    // Put the clients on the SSH server's `PATH`.
    for client in [Client::skep(), Client::newer_docker()] {
        let name = if client.label == "skep" { "skep" } else { "docker" };
        symlink(&client.program, directory.join("bin").join(name))?;
    }
    host.inside_ok(&["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", &at("key")])?;
    let socket = host.socket();
    let _server = start_sshd(
        host,
        &format!(
            "PermitRootLogin yes\nAuthorizedKeysFile {}\nSetEnv PATH={}:/usr/bin:/bin DOCKER_HOST=unix://{socket}\n",
            at("key.pub"),
            at("bin")
        ),
    )?;
    // The client's user has no configuration of its own here.
    let options = "-o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o LogLevel=ERROR -o BatchMode=yes";
    let wrapper = format!("#!/bin/sh\nexec /usr/bin/ssh -F none -i {} {options} \"$@\"\n", at("key"));
    fs::write(directory.join("client/ssh"), wrapper)?;
    fs::set_permissions(directory.join("client/ssh"), fs::Permissions::from_mode(0o755))?;
    let address = "ssh://root@127.0.0.1:2222";
    let typed = |client: &Client, line: &str| {
        let program = client.program.display();
        host.inside_ok(&[
            "sh",
            "-c",
            &format!("PATH={}:$PATH; {}", at("client"), line.replace("CLIENT", &program.to_string())),
        ])
    };
    for client in [Client::skep(), Client::newer_docker()] {
        let run = format!("echo through | timeout 60 CLIENT -H {address} run --rm -i busybox cat");
        let shown = typed(&client, &run).context(client.label)?;
        ensure!(shown == "through", "{}: {shown}", client.label);
    }
    let by_path = format!("timeout 60 CLIENT -H {address}{socket} images -q");
    ensure!(!typed(&Client::skep(), &by_path)?.is_empty(), "no image");
    let console =
        format!("cd {}; mkfifo open; timeout 60 CLIENT -H {address} console --until-eof <open | {BROWSE}", at(""));
    let listed = typed(&Client::skep(), &console)?;
    ensure!(listed.contains("busybox:latest"), "{listed}");
    let refused = typed(&Client::skep(), "timeout 60 CLIENT -H ssh://root@127.0.0.1:2223 ps 2>&1; test $? = 1")?;
    ensure!(refused.contains("Connection refused") && refused.contains("ssh ended"), "{refused}");
    Ok(())
}

fn sockets_of_systemd(host: &mut Host) -> Result<()> {
    let path = host.scratch().join("passed.sock").display().to_string();
    let script = host.scratch().join("pass_socket.py");
    fs::write(&script, PASS_SOCKET)?;
    let other = Other::start(host, &format!("exec python3 {} {path}", script.display()), "--host fd://")?;
    let ask = || other.host.inside_ok(&["curl", "-sSf", "--max-time", "5", "--unix-socket", &path, "http://x/_ping"]);
    ensure!(wait::until("an answer", ask)? == "OK");
    other.stop()?;
    let program = environment("SKEP_TEST_SKEP");
    let directory = host.scratch().join("x");
    let line = format!(
        "{} daemon --host fd:// --data-root {directory} --exec-root {directory} --pidfile {directory}/pid 2>&1; true",
        program.display(),
        directory = directory.display()
    );
    let said = host.inside_ok(&["sh", "-c", &line])?;
    ensure!(said.contains("no sockets found via socket activation"), "{said}");
    Ok(())
}
