//! Ports on the loopback address, ports that are in use, and the names by which starting tasks are reached.

use super::Project;
use crate::everyday::common::{becomes, form, run, shell};
use anyhow::{Result, ensure};
use skep_conformance::{Client, Lab};
use std::net::TcpListener;

const WEB: &str = "image: busybox, command: 'httpd -f -h /etc', hostname: served, stop_grace_period: 100ms";
const DEPLOY: &str = "deploy: {update_config: {monitor: 1s}, placement: {constraints: [node.hostname==h1]}}";

fn with_ports(ports: &str) -> String {
    format!("services:\n  web: {{{WEB}, {DEPLOY}, ports: [{ports}]}}\n")
}

pub(super) fn loopback_ports(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let project = Project::new(lab.node(1), &[("compose.yaml", &with_ports("'192.0.2.1:8080:80'"))])?;
    project.fails("deploy", &["host_ip 192.0.2.1", "write 127.0.0.1"])?;
    let ports = "'127.0.0.1:8080-8081:80-81', '[::1]:8080:80', '127.0.0.1:5353:53/udp', '0.0.0.0:8090:80', \
                 {target: 80, published: 8085, host_ip: 127.0.0.1, mode: host}";
    project.write("compose.yaml", &with_ports(ports))?;
    project.fails("stack deploy -c compose.yaml shop", &["hostip is not supported"])?;
    project.succeeds("deploy", &["skep forward shop_web 8080:80"])?;
    project.succeeds("service ls", &["127.0.0.1:8080-8081->80-81/tcp", "127.0.0.1:5353->53/udp", "*:8090->80/tcp"])?;
    check_privacy(lab)?;
    let docker = lab.node(1).with(Client::debian_docker());
    for change in ["update -d --label-add a=b", "rollback -d"] {
        run(&docker, &format!("service {change} shop_web"))?;
        check_privacy(lab)?;
    }
    Ok(())
}

fn check_privacy(lab: &Lab) -> Result<()> {
    for (number, port) in [(1, 8080), (2, 8080), (1, 8085)] {
        let node = lab.node(number);
        for host in ["127.0.0.1", "[::1]"] {
            becomes("served", || shell(node, &format!("curl -gsS -m 3 'http://{host}:{port}/hostname'")))?;
        }
        let from_outside =
            |port: u16| lab.outside_ok(&["curl", "-sS", "-m", "3", &format!("{}:{port}/hostname", node.address())]);
        becomes("served", || from_outside(8090))?;
        ensure!(from_outside(port).is_err(), "port {port} of {} is public", node.name());
    }
    Ok(())
}

pub(super) fn port_in_use(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let program = lab.node(2).thread_in_network(|| Ok(TcpListener::bind("0.0.0.0:2222")?))?.join().unwrap()?;
    let project = Project::new(lab.node(1), &[("compose.yaml", &with_ports("'2222:80'"))])?;
    let conflict = "port 2222/tcp of service shop_web: address already in use on h2";
    project.fails("deploy", &[conflict])?;
    project.succeeds("service why shop_web", &[conflict])?;
    let doctor = lab.node(1).with(Client::skep()).command(&["system", "doctor"]).output()?;
    ensure!(String::from_utf8_lossy(&doctor.stdout).contains(conflict), "{doctor:?}");
    drop(program);
    becomes("on port 2222/tcp", || project.succeeds("deploy", &[])).map(drop)
}

pub(super) fn health_checks_by_name(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let check = |names: &str| {
        format!(
            "deploy: {{update_config: {{order: start-first, monitor: 1s}}}}, healthcheck: {{interval: 500ms, retries: 30, \
             test: 'for name in {names}; do nc -w1 $$name 80 -e true || exit 1; done'}}"
        )
    };
    let file = format!(
        "services:\n  api: {{{WEB}, {}, networks: {{default: {{aliases: [My_Api.test]}}}}}}\n  peer: {{{WEB}, {}}}\n",
        check("api my_api.test peer"),
        check("My_Api.test")
    );
    let project = Project::new(lab.node(1), &[("compose.yaml", &file)])?;
    project.succeeds("deploy", &[])?;
    // The old task still listens on 80, and must not answer the check of the new one.
    project
        .write("compose.yaml", &file.replacen("httpd", "httpd -p 81", 1).replacen("retries: 30", "retries: 3", 1))?;
    project.fails("deploy", &["unhealthy"]).map(drop)
}
