//! The proxy behind HAProxy, on ingress nodes only, and in front of a browser.

use super::super::common::{becomes, holds, own, refused, run, shell};
use super::super::https::own_certificate;
use super::common::{ON_H2, await_log_line, await_status, expect, form_with_secrets, request, request_to, start_app};
use anyhow::{Context, Result, ensure};
use skep_conformance::{KillOnDrop, Lab, Node, wait};
use std::fs;
use std::process::{Command, Stdio};

const FRONT: &str = "10.99.0.201";
const CLIENT: &str = "10.99.0.202";
/// Port 1 ends TLS and speaks HTTP, as the manual shows. 2 speaks HTTPS without a server name, 3 the same with HTTP/2,
/// and 4 and 5 pass TCP through with each version of the PROXY protocol.
const HAPROXY: &str = "
defaults
  mode http
  timeout client 30s
  timeout server 30s
  timeout connect 5s
  source FRONT
frontend manual
  bind FRONT:1 ssl crt PEM
  default_backend skep
listen https
  bind FRONT:2 ssl crt PEM
  option forwardfor
  option httpchk GET /.well-known/skep/health
  server one NODE:443 ssl verify none check
listen http2
  bind FRONT:3 ssl crt PEM
  option forwardfor
  server one NODE:443 ssl verify none alpn h2
listen version1
  mode tcp
  bind FRONT:4
  server one NODE:443 send-proxy check
listen version2
  mode tcp
  bind FRONT:5
  server one NODE:443 send-proxy-v2 check
";

pub(crate) fn behind_haproxy(lab: &Lab) -> Result<()> {
    form_with_secrets(lab)?;
    let manager = lab.node(1);
    let skep = own(manager);
    start_app(lab, "app", 1, &format!("{ON_H2} -p app.test:8000/https"), &[])?;
    await_status(lab, 200, "https://app.test/", &[])?;
    for address in [FRONT, CLIENT] {
        lab.outside_ok(&["ip", "address", "add", &format!("{address}/24"), "dev", "br0"])?;
    }
    let _haproxy = start_haproxy(lab)?;
    let claims = ["--interface", CLIENT, "-H", "X-Forwarded-For: 192.0.2.1"];
    let through = |port: u16| request_to(lab, &format!("{FRONT}:{port}"), "https://app.test/", &claims);
    let untrusted = wait::until("HAProxy", || through(2)?.echo())?;
    ensure!(untrusted["headers"]["x-forwarded-for"] == FRONT && through(1)?.status == 308, "{untrusted}");
    for sent in ["a PROXY protocol header", "X-Forwarded-Proto: https"] {
        becomes(sent, || through(1).and_then(|_| shell(manager, "cat /run/skep/proxy/proxy.log")))?;
    }

    refused(&skep, "swarm update --https-fronts cloud", "is not an address or a range")?;
    run(&skep, &format!("swarm update --https-fronts {FRONT}"))?;
    for port in [1, 1, 2, 3, 4, 5] {
        wait::until(&format!("the client's address through port {port}"), || {
            let seen = through(port)?.echo()?;
            let headers = &seen["headers"];
            ensure!(headers["x-forwarded-for"] == CLIENT && headers["x-forwarded-proto"] == "https", "{seen}");
            Ok(())
        })?;
    }
    ensure!(request(lab, manager, "https://app.test/", &["--interface", CLIENT, "--haproxy-protocol"]).is_err());

    let unknown = format!("{:#}", request(lab, manager, "https://other.test/", &[]).err().context("it was served")?);
    ensure!(unknown.contains("alert"), "{unknown}");
    let certificate = own_certificate(manager, "other.test")?;
    run(&skep, "swarm update --https-default-secret other.test")?;
    let trust = ["--no-insecure", "--cacert", &certificate];
    await_status(lab, 404, "https://other.test/", &trust)?;
    refused(&skep, "secret rm other.test", "is the swarm's default certificate")
}

fn start_haproxy(lab: &Lab) -> Result<KillOnDrop> {
    let scratch = lab.node(1).scratch();
    let read = |ending| fs::read_to_string(scratch.join(format!("DNS-app.test.{ending}")));
    let pem = scratch.join("front.pem");
    fs::write(&pem, read("crt")? + &read("key")?)?;
    let manual = include_str!("../../../../../../docs/guides/behind-a-cdn.md");
    let backend = manual.split("```haproxy\n").nth(1).and_then(|rest| rest.split("```").next()).context("no block")?;
    let [one, two] = [1, 2].map(|number| lab.node(number).address());
    let own = HAPROXY.replace("FRONT", FRONT).replace("NODE", &one).replace("PEM", &pem.to_string_lossy());
    let config = scratch.join("haproxy.cfg");
    fs::write(&config, own + &backend.replace("10.0.0.11", &one).replace("10.0.0.12", &two))?;
    let mut command = Command::new("/usr/sbin/haproxy");
    command.arg("-q").arg("-db").arg("-f").arg(config);
    lab.spawn_outside(command).map(KillOnDrop)
}

/// `h1` is the ingress node, `h2` has the task, and `h3` has neither.
pub(crate) fn ingress_nodes(lab: &Lab) -> Result<()> {
    form_with_secrets(lab)?;
    let manager = lab.node(1);
    let skep = own(manager);
    let flags = "-p app.test:8000/https --https-secret app.test --https-basic-auth staff --update-order start-first";
    start_app(lab, "app", 1, &format!("{ON_H2} {flags} --update-monitor 100ms"), &[])?;
    let ann = ["-u", "ann:pw"];
    let url = "https://app.test/";
    await_status(lab, 200, url, &ann)?;
    refused(&skep, "swarm update --https-ingress node.labels.ingress==true", "label the nodes first")?;
    run(&skep, "node update --label-add ingress=true h1")?;
    run(&skep, "swarm update --https-ingress node.labels.ingress==true")?;
    let has_no_proxy = |node: &Node| wait::until("no proxy", || holds(node.role_pids("proxy")?.is_empty()));
    has_no_proxy(lab.node(3))?;
    for url in [url, "http://app.test/.well-known/skep/health"] {
        wait::until("h2 to refuse clients", || holds(request(lab, lab.node(2), url, &ann).is_err()))?;
    }
    expect(lab, manager, 401, url, &[])?;

    // The task moves to a node that has no proxy yet.
    std::thread::scope(|scope| {
        let moving = "service update --constraint-rm node.hostname==h2 --constraint-add node.hostname==h3 app";
        let update = scope.spawn(|| run(&skep, moving));
        while !update.is_finished() {
            expect(lab, manager, 200, url, &["-u", "ann:pw", "-d", "form"])?;
        }
        update.join().unwrap()
    })?;
    has_no_proxy(lab.node(2))?;
    refused(&skep, "node update --label-rm ingress h1", "is the last ingress node")?;
    skep.ok(&["swarm", "update", "--https-ingress", ""])?;
    await_status(lab, 200, url, &ann)
}

pub(crate) fn in_a_browser(lab: &Lab) -> Result<()> {
    form_with_secrets(lab)?;
    let flags = "-p app.test:8000/https --https-basic-auth staff --https-compress true --https-sticky-cookie true \
        --https-access-log query";
    start_app(lab, "app", 4, flags, &[])?;
    await_status(lab, 200, "https://app.test/", &["-u", "ann:pw"])?;
    let mut command = Command::new("chromium");
    command.args(["--headless", "--no-sandbox", "--no-proxy-server", "--ignore-certificate-errors"]);
    command.arg(format!("--user-data-dir={}", lab.node(1).scratch().join("browser").display()));
    command.arg(format!("--host-resolver-rules=MAP app.test {}", lab.node(1).address()));
    // With a debugging port, the browser stays on the page.
    command.args(["--remote-debugging-port=0", "https://ann:pw@app.test/page"]).stderr(Stdio::null());
    let _browser = KillOnDrop(lab.spawn_outside(command)?);
    let report = await_log_line(lab, "app", |line| line["path"] == "/report")?;
    ensure!(report["query"] == "tasks=1&socket=hello" && report["protocol"] == "HTTP/2", "{report}");
    let page = await_log_line(lab, "app", |line| line["path"] == "/page" && line["status"] == 200)?;
    ensure!(page["bytes"].as_u64().is_some_and(|bytes| bytes < 1000), "{page}");
    Ok(())
}
