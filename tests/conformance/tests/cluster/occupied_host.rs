//! Nodes with a firewall, programs, routes and addresses of their own.

use crate::Scenario;
use crate::everyday::common::set_encryption;
use crate::everyday::common::{becomes, create, form, holds, own, run, shell};
use crate::firewalls::FIREWALL;
use anyhow::{Result, ensure};
use skep_conformance::{KillOnDrop, Lab, Node, Options, wait};
use skep_lab::OUTSIDE_ADDRESS;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "occupied_host_names_what_closes_a_port",
        options: || Options::for_test(2),
        run: |lab| closed_ports(lab),
        every_client: false,
    },
    Scenario {
        name: "occupied_host_has_its_routes_and_addresses_respected",
        options: || Options::for_test(2),
        run: |lab| routes_and_addresses(lab),
        every_client: false,
    },
];

fn doctor(node: &Node) -> Result<String> {
    Ok(String::from_utf8(own(node).command(&["doctor"]).output()?.stdout)?)
}

fn closed_ports(lab: &Lab) -> Result<()> {
    const RUNNING_ON: &str = "service ps --filter desired-state=running --format {{.Node}} shop_web";
    form(lab, 1)?;
    let [manager, worker] = [1, 2].map(|number| lab.node(number));
    let skep = own(manager);
    let both_say = |text: &str| {
        becomes(text, || run(&skep, "service why web"))?;
        becomes(text, || doctor(manager))
    };
    let other_server = KillOnDrop(worker.spawn_inside(&["node", "-e", "require('net').createServer().listen(80)"])?);
    becomes("port 80/tcp of h2 is in use by ", || doctor(worker))?;
    create(&skep, "web", "--constraint node.hostname==h2 -p web.test:80/https -p 8080:80 busybox httpd -f")?;
    both_say("port 80/tcp of h2 is in use by ")?;
    becomes("route-failing node h2", || skep.ok(&["alert", "ls", "--format", "{{.Kind}} {{.Subject}}"]))?;
    let file = manager.scratch().join("compose.yaml");
    let service = "image: busybox, command: httpd -f, ports: ['shop.test:80/https'], x-skep: {https-challenge: none}";
    let service = format!("{service}, scale: 3");
    std::fs::write(&file, format!("name: shop\nservices: {{web: {{{service}}}}}"))?;
    let refusal = skep.refused(&["deploy", "-f", &file.to_string_lossy()])?;
    ensure!(refusal.contains("port 80/tcp of service shop_web: address already in use on h2"), "{refusal}");
    let refusal = skep.refused(&["stack", "watch", "shop"])?;
    ensure!(refusal.contains("routes need ports 80 and 443"), "{refusal}");
    let nodes = run(&skep, RUNNING_ON)?;
    ensure!(nodes.lines().eq(["h1"; 3]), "no route reaches a task on h2: {nodes}");
    let drain = skep.command(&["node", "update", "--availability", "drain", "h1"]).output()?;
    let warnings = String::from_utf8(drain.stderr)?;
    ensure!(warnings.contains("no route reaches a task there"), "{warnings}");
    becomes("would not reach node h2", || run(&skep, "service ps --no-trunc shop_web"))?;
    let nodes = run(&skep, RUNNING_ON)?;
    ensure!(nodes.split_whitespace().eq(["h1"; 3]), "the site must stay up: {nodes}");
    // With nothing to lose, tasks take any node.
    run(&skep, "service scale shop_web=0")?;
    let warnings = String::from_utf8(skep.command(&["service", "scale", "shop_web=3"]).output()?.stderr)?;
    ensure!(warnings.contains("skep service rebalance"), "{warnings}");
    becomes("h2\nh2\nh2", || run(&skep, RUNNING_ON))?;
    run(&skep, "node update --availability active h1")?;
    run(&skep, "service rebalance shop_web")?;
    becomes("h1\nh1\nh1", || run(&skep, RUNNING_ON))?;
    run(&skep, "stack rm shop")?;
    drop(other_server);

    // With the link, the proxies need no open port between them.
    set_encryption(manager, "off")?;
    shell(worker, FIREWALL)?;
    both_say("port 80/tcp of h2 is closed for clients by the policy of chain INPUT in table ip filter")?;
    both_say("h1 cannot connect to port 443/tcp of h2: no response")?;
    shell(worker, &format!("iptables -A INPUT -p tcp --dport 443 -s {OUTSIDE_ADDRESS} -j ACCEPT"))?;
    both_say("port 443/tcp of h2 is closed for all but some addresses")?;
    both_say("port 443/tcp of h2 is closed for h1 by the policy")?;
    shell(worker, "iptables -A INPUT -p tcp -m multiport --dports 80,443 -j ACCEPT")?;
    wait::until("open ports", || holds(!doctor(manager)?.contains("closed port")))?;
    shell(worker, "iptables -t raw -A PREROUTING -p tcp --dport 8080 -j DROP")?;
    both_say("port 8080/tcp of h2 is closed for clients by the rule with handle").map(drop)
}

fn routes_and_addresses(lab: &Lab) -> Result<()> {
    let [manager, worker] = [1, 2].map(|number| lab.node(number));
    let skep = own(manager);
    shell(manager, &format!("ip route add 10.0.0.0/16 via {OUTSIDE_ADDRESS}"))?;
    run(&skep, &format!("swarm init --encryption off --advertise-addr {}", manager.address()))?;
    run(&skep, "network create -d overlay back")?;
    let subnet = becomes("/24", || skep.ok(&["network", "inspect", "-f", "{{json .IPAM.Config}}", "back"]))?;
    ensure!(!subnet.contains("\"10.0."), "{subnet}");

    // The worker advertises an address that it does not have, as behind NAT.
    shell(worker, "ip link set eth0 mtu 1400")?;
    let token = run(&skep, "swarm join-token -q worker")?;
    let addresses = format!("--advertise-addr {OUTSIDE_ADDRESS} [{}]:2377", manager.address_ipv6());
    run(worker, &format!("swarm join --token {token} {addresses}"))?;
    shell(manager, "hostname renamed")?;
    create(&skep, "web", "--replicas 0 --no-resolve-image -p 8080:80 busybox true")?;
    becomes("mtu 1350", || shell(worker, "ip link show skep-ingress"))?;
    becomes("renamed", || run(&skep, "node ls")).map(drop)
}
