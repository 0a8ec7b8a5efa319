//! Which backends get new connections through the mesh, VIPs, DNS and the HTTPS proxy.

use super::connections::OpenConnections;
use super::{ALL, WORKERS, add_firewall, form, form_with_web, keeps_holding, request_timeout};
use crate::everyday::common::{own, restart_with, run};
use crate::everyday::https::{get, own_certificate};
use crate::swarm::{all_ready, create, formed, nodes_become, on_all};
use anyhow::{Context, Result, ensure};
use skep_conformance::{Lab, wait};
use skep_lab::frontend::{ClientTask, attempt_timeout};
use skep_lab::web_service::{CLIENT, WEB, WebService, create_on_overlay, ensure_served_by, host_names};
use std::collections::BTreeSet;
use std::time::Duration;

/// Name of the service without a VIP.
const DNSRR: &str = "dnsrr";
pub(crate) const HTTPS_FLAGS: &str = "--publish app.test:80/https --https-secret app.test";

pub(super) fn vanished_node_and_ended_task(lab: &Lab) -> Result<()> {
    form_with_https(lab)?;
    create_on_overlay(lab.node(1), DNSRR, "--mode global --endpoint-mode dnsrr")?;
    let wait_until_workers_use = |backends: &[usize]| {
        WEB.wait_until_served_by(lab, WORKERS, backends)?;
        wait_until_resolved_to(lab, WORKERS, "tasks.web", backends)?;
        wait_until_resolved_to(lab, WORKERS, DNSRR, backends)?;
        wait::until("the HTTPS proxies", || ensure_proxied_to(lab, WORKERS, backends, attempt_timeout()))
    };
    wait_until_workers_use(ALL)?;
    lab.cut(&[1])?;
    wait_until_workers_use(WORKERS).context("after the manager vanished")?;
    lab.node(1).kill_daemon()?;
    lab.mend(&[1])?;
    wait_until_workers_use(ALL).context("after the manager's machine returned without its daemon")?;
    for service in [WEB.name, DNSRR] {
        let container = lab.node(2).ok(&["ps", "--quiet", "--filter", &format!("name=^{service}.")])?;
        lab.node(2).ok(&["kill", &container])?;
    }
    wait_until_workers_use(&[1, 3]).context("after the tasks on h2 ended without a leader")?;
    lab.node(1).start_daemon()?;
    wait_until_workers_use(ALL).context("after the leader returned to replace the tasks")
}

pub(super) fn stopped_daemons(lab: &Lab) -> Result<()> {
    form_with_https(lab)?;
    let peer = lab.node(3);
    let others = &[1, 2];
    let frontends = WEB.wait_until_served_by(lab, others, ALL)?;
    wait::until("the HTTPS proxies", || ensure_proxied_to(lab, others, ALL, attempt_timeout()))?;
    let mut connections = OpenConnections::to_host(&frontends, peer.name())?;
    let mut gets_traffic = || {
        connections.ensure_answered()?;
        ensure_served_by(lab, &frontends, ALL, request_timeout())
    };
    peer.suspend_daemon_and_netd()?;
    keeps_holding(&mut gets_traffic).context("while the daemon and netd of h3 are frozen")?;
    peer.resume_daemon_and_netd()?;
    peer.stop_daemon()?;
    keeps_holding(|| gets_traffic().and_then(|()| ensure_proxied_to(lab, others, ALL, request_timeout())))
        .context("while the daemon of h3 is stopped")?;
    peer.kill_netd()?;
    keeps_holding(&mut gets_traffic).context("while h3 has neither daemon nor netd")?;
    std::thread::scope(|scope| {
        let start = scope.spawn(|| peer.start_daemon());
        keeps_holding(&mut gets_traffic).context("while the daemon and netd of h3 start")?;
        start.join().unwrap()
    })
}

pub(super) fn only_task_on_a_down_node(lab: &Lab) -> Result<()> {
    lab.form_swarm(1, &["--dispatcher-heartbeat", "2s"])?;
    on_all(lab, |node| node.build_whoami().map(drop))?;
    let manager = lab.node(1);
    own_certificate(manager, "app.test")?;
    let flags = format!("--constraint node.hostname==h3 --hostname h3 {HTTPS_FLAGS}");
    run(&own(manager), &format!("service create --detach --name web {flags} whoami"))?;
    wait::until("the HTTPS proxies", || ensure_proxied_to(lab, ALL, &[3], attempt_timeout()))?;
    lab.node(3).stop_daemon()?;
    nodes_become(manager, &["h1 Ready Active Leader", "h2 Ready Active", "h3 Down Active"])?;
    keeps_holding(|| ensure_proxied_to(lab, ALL, &[3], request_timeout())).context("while h3 is marked down")
}

pub(super) fn node_leaves(lab: &Lab) -> Result<()> {
    form_with_web(lab)?;
    lab.node(3).ok(&["swarm", "leave"])?;
    // The heartbeat deadline is minutes away.
    nodes_become(lab.node(1), &["h1 Ready Active Leader", "h2 Ready Active", "h3 Down Active"])?;
    WEB.wait_until_served_by(lab, &[1, 2], &[1, 2]).map(drop)
}

pub(super) fn all_look_dead(lab: &Lab) -> Result<()> {
    form_with_web(lab)?;
    let lone = WebService { name: "lone", port: 8081 };
    let others = &[1, 2];
    lone.create(lab.node(1), "--constraint node.hostname==h3")?;
    let frontends = lone.wait_until_served_by(lab, others, &[3])?;
    // Only real TCP connections pass the tunnels; probes and their responses use port 0. The offsets are those of the
    // inner EtherType, IP protocol and ports, in bits from the outer UDP header.
    let is_connection = "@th,224,16 0x0800 @th,312,8 6 @th,400,16 > 0 @th,416,16 > 0";
    add_firewall(lab, 3, &format!("udp dport 4789 {is_connection} accept; udp dport 4789 drop"))?;
    lone.wait_until_served_by(lab, others, &[3]).context("the firewall must let requests pass")?;
    WEB.wait_until_served_by(lab, others, others).context("h3 must look dead")?;
    // The nodes reset their connections to h3 once, which may hit one of these requests.
    let is_tried = || ensure_served_by(lab, &frontends, &[3], request_timeout());
    keeps_holding(is_tried).or_else(|_| keeps_holding(is_tried))?;
    wait_until_resolved_to(lab, others, "tasks.lone", &[3])
}

pub(super) fn beside_version_0_3(lab: &Lab) -> Result<()> {
    for number in [1, 3] {
        restart_with(lab.node(number), "SKEP_TEST_RELEASED_0_3")?;
    }
    form_with_web(lab)?;
    let is_dropped_only_while_gone = |old_peer: usize, new_nodes: &[usize], survivors: &[usize]| {
        let frontends = WEB.wait_until_served_by(lab, ALL, ALL)?;
        keeps_holding(|| ensure_served_by(lab, &frontends, ALL, request_timeout()))?;
        lab.cut(&[old_peer])?;
        WEB.wait_until_served_by(lab, new_nodes, survivors)?;
        wait_until_resolved_to(lab, new_nodes, "tasks.web", survivors)?;
        lab.mend(&[old_peer])?;
        WEB.wait_until_served_by(lab, ALL, ALL).map(drop)
    };
    is_dropped_only_while_gone(1, &[2], WORKERS).context("with a manager of version 0.3")?;
    restart_with(lab.node(1), "SKEP_TEST_SKEP")?;
    all_ready(lab, 1)?;
    is_dropped_only_while_gone(3, &[1, 2], &[1, 2]).context("with an upgraded manager")
}

pub(super) fn ipv4_only_tasks(lab: &Lab) -> Result<()> {
    formed(lab, 1)?;
    let args = "--mode global --constraint node.role==worker --hostname {{.Node.Hostname}} --publish 8080:80 \
                busybox httpd -f -p 0.0.0.0:80 -h /etc";
    create(lab.node(1), "web", &args.split(' ').collect::<Vec<_>>())?;
    for node in lab.nodes() {
        for address in [node.address(), format!("[{}]", node.address_ipv6())] {
            let url = format!("http://{address}:8080/hostname");
            wait::until(&format!("both tasks behind {url}"), || {
                let request = |_| lab.outside_ok(&["curl", "-gfsS", "--noproxy", "*", "--max-time", "5", &url]);
                let hosts = (0..6).map(request).collect::<Result<BTreeSet<_>>>()?;
                ensure!(hosts == host_names(lab, WORKERS), "{hosts:?}");
                Ok(())
            })?;
        }
    }
    Ok(())
}

fn form_with_https(lab: &Lab) -> Result<()> {
    form(lab)?;
    own_certificate(lab.node(1), "app.test")?;
    WEB.create(&own(lab.node(1)), &format!("--mode global --restart-delay 100ms {HTTPS_FLAGS}"))
}

/// Waits until `name` resolves, on each of the nodes `through`, to exactly the tasks on the machines `backends`.
fn wait_until_resolved_to(lab: &Lab, through: &[usize], name: &str, backends: &[usize]) -> Result<()> {
    let seconds = attempt_timeout().as_secs().to_string();
    through.iter().try_for_each(|number| {
        wait::until(&format!("{name} on machine {number} to name the machines {backends:?}"), || {
            let client = ClientTask::find(lab.node(*number), CLIENT)?;
            let urls: Vec<String> = client.resolve(name)?.iter().map(|address| format!("http://{address}/")).collect();
            ensure!(urls.len() == backends.len(), "{urls:?}");
            let mut curl = vec!["curl", "-fsS", "--noproxy", "*", "--max-time", &seconds];
            curl.extend(urls.iter().map(String::as_str));
            ensure_pages_are_from(lab, &client.run(&curl)?, backends)
        })
    })
}

/// Checks that a series of HTTPS requests to each of the nodes `through` is answered by exactly the `backends`.
pub(crate) fn ensure_proxied_to(lab: &Lab, through: &[usize], backends: &[usize], timeout: Duration) -> Result<()> {
    let options = ["--insecure", "--fail", "--fail-early", "--max-time", &timeout.as_secs().to_string()];
    through.iter().try_for_each(|number| {
        get(lab, lab.node(*number), "app.test", "/?[1-12]", &options)
            .and_then(|pages| ensure_pages_are_from(lab, &pages, backends))
            .with_context(|| format!("the HTTPS proxy of machine {number}"))
    })
}

fn ensure_pages_are_from(lab: &Lab, pages: &str, backends: &[usize]) -> Result<()> {
    let hosts: BTreeSet<String> =
        pages.lines().filter_map(|line| line.strip_prefix("Hostname: ")).map(str::to_owned).collect();
    ensure!(hosts == host_names(lab, backends), "served by {hosts:?}");
    Ok(())
}
