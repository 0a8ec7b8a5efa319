//! Tests of the host's own links and firewall rules next to skep's, and of internal networks.

use crate::Scenario;
use crate::everyday::common::set_encryption;
use crate::everyday::common::{configure, own, shell};
use crate::everyday::https;
use crate::network_truth::verified;
use crate::swarm::{create, formed, on_all, settled};
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use skep_conformance::host::http_get;
use skep_conformance::{Lab, Node, Options, wait};
use skep_lab::OUTSIDE_ADDRESS;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "an_internal_overlay_has_no_way_out",
        options: || Options::for_test(2),
        run: an_internal_overlay_has_no_way_out,
        every_client: false,
    },
    Scenario {
        name: "the_hosts_own_rules_are_saved_and_diagnosed",
        options: || Options::for_test(2),
        run: the_hosts_own_rules_are_saved_and_diagnosed,
        every_client: false,
    },
];

fn page(lab: &Lab, node: &Node, port: u16) -> Result<String> {
    lab.outside_ok(&["curl", "-sS", "--max-time", "2", &format!("http://{}:{port}/", node.address())])
}

fn an_internal_overlay_has_no_way_out(lab: &mut Lab) -> Result<()> {
    formed(lab, 1)?;
    on_all(lab, |node| node.build_whoami().map(drop))?;
    let manager = lab.node(1);
    let worker = lab.node(2);
    manager.ok(&["network", "create", "-d", "overlay", "--attachable", "--internal", "closed"])?;
    manager.ok(&["network", "create", "-d", "overlay", "--attachable", "open"])?;
    https::own_certificate(manager, "app.test")?;
    let place = ["--network", "closed", "--constraint", "node.hostname==h2"];
    let route = ["--detach", "--name", "app", "-p", "app.test:80/https", "--https-secret", "app.test", "whoami"];
    own(manager).ok(&[&["service", "create"], &place[..], &route].concat())?;
    let server = ["-p", "8080:80", "busybox", "httpd", "-f"];
    create(manager, "published", &[&place[..], &server].concat())?;
    create(manager, "idle", &[&place[..], &["-p", "mode=host,published=8081,target=80"], &server[2..]].concat())?;
    for service in ["app", "published", "idle"] {
        settled(manager, service, 1)?;
    }
    for node in lab.nodes() {
        wait::until("the route", || https::get(lab, node, "app.test", "/", &["--insecure", "--fail"]))?;
        wait::until("the mesh's port", || page(lab, node, 8080))?;
    }
    ensure!(page(lab, worker, 8081).is_err(), "a port is published in host mode");
    let leaves = |container: &str, to: &str| worker.ok(&["exec", container, "ping", "-c", "1", "-W", "1", to]).is_ok();
    for service in ["published", "idle"] {
        let task = worker.ok(&["ps", "-q", "--filter", &format!("name=^{service}.")])?;
        wait::until("the neighbour", || worker.ok(&["exec", &task, "sh", "-c", &http_get("app", 80)]))?;
        ensure!(!leaves(&task, OUTSIDE_ADDRESS) && !leaves(&task, &worker.address()), "{service} has a way out");
    }
    worker.ok(&["run", "-d", "--name", "own", "--network", "closed", "-p", "8082:80", "busybox", "httpd", "-f"])?;
    ensure!(!leaves("own", OUTSIDE_ADDRESS) && page(lab, worker, 8082).is_err());
    worker.ok(&["network", "connect", "open", "own"])?;
    ensure!(leaves("own", OUTSIDE_ADDRESS) && page(lab, worker, 8082).is_ok());
    worker.ok(&["network", "disconnect", "open", "own"])?;
    ensure!(!leaves("own", OUTSIDE_ADDRESS) && page(lab, worker, 8082).is_err(), "the way out has stayed");
    Ok(())
}

/// Returns the doctor's finding on a subject, as `level: found`.
fn finding(node: &Node, subject: &str) -> Result<Option<String>> {
    let output = own(node).command(&["system", "doctor", "--format", "json"]).output()?;
    let found: Vec<Value> = serde_json::from_slice(&output.stdout)?;
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    Ok(found.iter().find(|one| one["Subject"] == subject).map(|one| text(&one["Level"]) + ": " + &text(&one["Found"])))
}

fn the_hosts_own_rules_are_saved_and_diagnosed(lab: &mut Lab) -> Result<()> {
    let manager = lab.node(1);
    let worker = lab.node(2);
    formed(lab, 1)?;
    on_all(lab, |node| node.build_whoami().map(drop))?;
    create(manager, "web", &["-p", "8080:80", "--constraint", "node.hostname==h2", "whoami"])?;
    settled(manager, "web", 1)?;
    wait::until("the port", || page(lab, manager, 8080))?;

    let saved = shell(worker, "nft list ruleset")?;
    worker.power_off()?;
    worker.power_on()?;
    shell(worker, &format!("sysctl -qw net.ipv4.ip_forward=0 && nft -f - <<'END'\n{saved}\nEND"))?;
    worker.start_daemon()?;
    wait::until("the port after a boot with saved rules", || page(lab, manager, 8080))?;
    verified(lab)?;

    set_encryption(manager, "off")?;
    wait::until("plain tunnels", || shell(worker, "! ip link show skep-link"))?;
    for (hook, rule, subject) in [
        ("prerouting", "fib saddr . iif oif missing drop", "routing mesh"),
        ("input", "udp dport 4789 drop", "port 4789/udp"),
    ] {
        ensure!(finding(worker, subject)?.is_none());
        shell(
            worker,
            &format!("nft 'table ip own {{ chain mine {{ type filter hook {hook} priority 0; {rule}; }}; }}'"),
        )?;
        let found = finding(worker, subject)?.context(subject)?;
        ensure!(found.starts_with("problem: the rule with handle 2 of chain mine in table ip own"), "{found}");
        shell(worker, "nft delete table ip own")?;
    }

    shell(worker, "ip link add virbr0 type bridge && ip addr add 10.122.0.1/24 dev virbr0")?;
    let found = finding(worker, "forwarding")?.context("the guard is not named")?;
    ensure!(found.starts_with("warning") && found.contains("virbr0"), "{found}");
    configure(worker, r#"{"ip-forward-no-drop": true}"#)?;
    ensure!(
        finding(worker, "forwarding")?.is_none() && !shell(worker, "nft list table inet skep")?.contains("routed4")
    );
    Ok(())
}
