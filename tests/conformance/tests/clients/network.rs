//! Local networks and published ports.

use crate::Scenario;
use anyhow::{Context, Result, ensure};
use skep_conformance::host::HOST_ADDRESS;
use skep_conformance::host::http_get;
use skep_conformance::trials::Skipped;
use skep_conformance::{Host, wait};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ("published_port_from_everywhere", published_port_from_everywhere),
    ("published_on_one_address_only", published_on_one_address_only),
    ("networks_come_and_go", networks_come_and_go),
    ("containers_find_each_other_by_name", containers_find_each_other_by_name),
    ("way_out", way_out),
    ("ports_are_published_only_with_a_way_out", ports_are_published_only_with_a_way_out),
    ("a_container_on_the_hosts_own_network", a_container_on_the_hosts_own_network),
];

/// With the newer client only: the older one lacks some of these options.
pub(crate) const NEWER: &[Scenario] = &[
    ("a_network_without_ipv4", a_network_without_ipv4),
    ("rare_network_options", rare_network_options),
    ("a_macvlan_network_with_a_vlan_tag", parts_of_the_wire),
];

fn rare_network_options(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    host.ok(&["network", "create", "--config-only", "--subnet", "10.88.0.0/24", "--label", "a=b", "like"])?;
    host.ok(&["network", "create", "--config-from", "like", "one"])?;
    let shown =
        host.ok(&["network", "inspect", "--format", "{{(index .IPAM.Config 0).Subnet}} {{.Labels.a}}", "one"])?;
    ensure!(shown == "10.88.0.0/24 b", "{shown}");
    ensure!(host.refused(&["network", "rm", "like"])?.contains("in use by one"));
    ensure!(host.refused(&["run", "--rm", "--network", "like", "busybox"])?.contains("not for containers"));
    host.ok(&["network", "create", "--subnet", "10.89.0.0/24", "two"])?;
    let named = "name=one,driver-opt=com.docker.network.endpoint.ifname=lan0";
    let endpoints = ["--network", named, "--network", "name=two,gw-priority=1", "busybox", "ip", "route"];
    let routes = host.ok(&[&["run", "--rm"], &endpoints[..]].concat())?;
    ensure!(routes.contains("default via 10.89.0.1") && routes.contains("10.88.0.0/24 dev lan0"), "{routes}");
    host.ok(&["network", "rm", "one", "like", "two"]).map(drop)
}

fn a_network_without_ipv4(host: &mut Host) -> Result<()> {
    host.build_whoami()?;
    host.import_busybox()?;
    ensure!(host.refused(&["network", "create", "--ipv4=false", "none6"])?.contains("IPv4 or IPv6 must be enabled"));
    host.ok(&["network", "create", "--ipv4=false", "--ipv6", "six"])?;
    let listed = host.ok(&["network", "inspect", "--format", "{{.EnableIPv4}} {{len .IPAM.Config}}", "six"])?;
    ensure!(listed == "false 1", "{listed}");
    let id = host.ok(&["run", "-d", "--name", "web", "--network", "six", "-p", "8081:80", "whoami"])?;
    let addresses = "{{.NetworkSettings.Networks.six.IPAddress}}|{{.NetworkSettings.Networks.six.GlobalIPv6Address}}";
    let addresses = host.ok(&["inspect", "--format", addresses, "web"])?;
    ensure!(addresses.starts_with("|fd"), "{addresses}");
    for url in ["http://127.0.0.1:8081/", "http://[::1]:8081/"] {
        let response = wait::until(url, || host.responding_host(url))?;
        ensure!(response == id[..12], "{url}: {response}");
    }
    let ports = host.ok(&["port", "web"])?;
    ensure!(ports == "80/tcp -> 0.0.0.0:8081\n80/tcp -> [::]:8081", "{ports}");
    let named = host.ok(&["run", "--rm", "--network", "six", "busybox", "wget", "-qO-", "http://web/"])?;
    ensure!(named.contains(&id[..12]), "{named}");
    host.ok(&["rm", "-f", "web"])?;
    host.ok(&["network", "rm", "six"]).map(drop)
}

fn published_port_from_everywhere(host: &mut Host) -> Result<()> {
    host.build_whoami()?;
    host.import_busybox()?;
    let id = host.ok(&["run", "-d", "--name", "web", "-p", "8081:80", "whoami"])?;
    let name = &id[..12];
    for url in ["http://127.0.0.1:8081/", &format!("http://{HOST_ADDRESS}:8081/")] {
        let response = wait::until(url, || host.responding_host(url))?;
        ensure!(response == name, "{url}: {response}");
    }
    ensure!(host.responding_host_from_outside(&format!("http://{HOST_ADDRESS}:8081/"))? == name);
    // Hairpin: another container, and the container itself, by the host's address.
    let seen = host.ok(&["run", "--rm", "busybox", "sh", "-c", &http_get(HOST_ADDRESS, 8081)])?;
    ensure!(seen.contains(name), "{seen}");
    let url = format!("http://{HOST_ADDRESS}:8081/");
    // The outside client's address arrives unchanged.
    let text = host.outside_ok(&["curl", "--silent", "--max-time", "5", &url])?;
    ensure!(text.contains("RemoteAddr: 10.99.0.254:"), "{text}");
    ensure!(host.ok(&["port", "web"])?.contains("80/tcp -> 0.0.0.0:8081"));
    Ok(())
}

fn published_on_one_address_only(host: &mut Host) -> Result<()> {
    host.build_whoami()?;
    host.ok(&["run", "-d", "-p", "127.0.0.1:8082:80", "whoami"])?;
    wait::until("an answer on loopback", || host.responding_host("http://127.0.0.1:8082/"))?;
    ensure!(host.responding_host_from_outside(&format!("http://{HOST_ADDRESS}:8082/")).is_err(), "it was widened");
    Ok(())
}

fn networks_come_and_go(host: &mut Host) -> Result<()> {
    let list = host.ok(&["network", "ls", "--format", "{{.Name}} {{.Driver}} {{.Scope}}"])?;
    for line in ["bridge bridge local", "host host local", "none null local"] {
        ensure!(list.lines().any(|l| l == line), "{list}");
    }
    let id = host.ok(&["network", "create", "--subnet", "10.123.0.0/24", "--label", "a=b", "net1"])?;
    ensure!(id.len() == 64, "{id}");
    let seen = host.inspect(&["network", "inspect", "net1"])?;
    ensure!(seen["IPAM"]["Config"][0]["Subnet"] == "10.123.0.0/24" && seen["Labels"]["a"] == "b", "{seen}");
    let bridge = format!("br-{}", &id[..12]);
    ensure!(host.inside_ok(&["ip", "-4", "addr", "show", &bridge])?.contains("10.123.0.1/24"));
    let refusal = host.refused(&["network", "create", "net1"])?;
    ensure!(refusal.contains("network with name net1 already exists"), "{refusal}");
    host.ok(&["network", "rm", "net1"])?;
    wait::until("the bridge to go", || {
        ensure!(!host.inside_ok(&["ip", "-o", "link"])?.contains(&bridge));
        Ok(())
    })?;
    ensure!(host.refused(&["network", "inspect", "net1"])?.contains("net1"));
    Ok(())
}

fn containers_find_each_other_by_name(host: &mut Host) -> Result<()> {
    host.build_whoami()?;
    host.import_busybox()?;
    host.ok(&["network", "create", "net1"])?;
    let id = host.ok(&["run", "-d", "--name", "web", "--network", "net1", "--network-alias", "www", "whoami"])?;
    for name in ["web", "www", &id[..12], "web.net1"] {
        let script = http_get(name, 80);
        let text =
            wait::until(name, || host.ok(&["run", "--rm", "--network", "net1", "busybox", "sh", "-c", &script]))?;
        ensure!(text.contains(&id[..12]), "{name}: {text}");
    }
    let refusal = host.refused(&["network", "rm", "net1"])?;
    ensure!(refusal.contains("has active endpoints"), "{refusal}");
    // Not resolvable from another network.
    host.refused(&["run", "--rm", "busybox", "sh", "-c", &http_get("web", 80)])?;
    host.ok(&["rm", "-f", "web"])?;
    host.ok(&["network", "rm", "net1"])?;
    Ok(())
}

fn a_container_on_the_hosts_own_network(host: &mut Host) -> Result<()> {
    host.build_whoami()?;
    host.import_busybox()?;
    let create = |parent: &str| {
        [
            "network",
            "create",
            "-d",
            "macvlan",
            "--subnet",
            "10.99.0.0/24",
            "--gateway",
            "10.99.0.254",
            "-o",
            parent,
            "lan",
        ]
        .map(str::to_owned)
    };
    let refusal = host.refused(&create("parent=nosuch0").each_ref().map(String::as_str))?;
    ensure!(refusal.contains("the parent link nosuch0 does not exist"), "{refusal}");
    host.ok(&create("parent=eth0").each_ref().map(String::as_str))?;
    let id = host.ok(&["run", "-d", "--name", "web", "--network", "lan", "--ip", "10.99.0.77", "whoami"])?;
    let url = "http://10.99.0.77/";
    ensure!(wait::until(url, || host.responding_host_from_outside(url))? == id[..12]);
    // Its frames carry its own address, and neighbours on the wire are neighbours of containers too.
    let neighbour = host.outside_ok(&["ip", "neigh", "show", "10.99.0.77"])?;
    let mac = host.ok(&["inspect", "-f", "{{.NetworkSettings.Networks.lan.MacAddress}}", "web"])?;
    ensure!(neighbour.contains(&mac), "{neighbour}, not {mac}");
    let script = format!("ping -c 1 -W 5 10.99.0.254 && {}", http_get("web", 80));
    let seen = host.ok(&["run", "--rm", "--network", "lan", "busybox", "sh", "-c", &script])?;
    ensure!(seen.contains(&id[..12]), "{seen}");
    host.ok(&["network", "disconnect", "lan", "web"])?;
    ensure!(host.responding_host_from_outside(url).is_err(), "it is still there");
    host.ok(&["rm", "-f", "web"])?;
    host.ok(&["network", "rm", "lan"]).map(drop)
}

/// A VLAN sub-interface is created and removed together with its network.
fn parts_of_the_wire(host: &mut Host) -> Result<()> {
    let create = ["network", "create", "-d", "macvlan", "--subnet", "10.50.0.0/24", "-o", "parent=eth0.50", "tagged"];
    let mut has_tags = host.inside(&["ip", "link", "add", "link", "eth0", "name", "try", "type", "vlan", "id", "9"]);
    if !has_tags.output()?.status.success() {
        let refusal = host.refused(&create)?;
        ensure!(refusal.contains("this kernel does not support VLAN links"), "{refusal}");
        ensure!(!host.ok(&["network", "ls"])?.contains("tagged"), "half a network");
        return Err(Skipped("needs a kernel with VLAN links; only the refusal was checked").into());
    }
    host.import_busybox()?;
    host.ok(&create)?;
    let shown = host.inside_ok(&["ip", "-d", "link", "show", "eth0.50"])?;
    ensure!(shown.contains("vlan protocol 802.1Q id 50"), "{shown}");
    let seen = host.ok(&["run", "--rm", "--network", "tagged", "busybox", "ip", "addr", "show", "eth0"])?;
    ensure!(seen.contains("10.50.0.2/24"), "{seen}");
    host.ok(&["network", "rm", "tagged"])?;
    ensure!(!host.inside_ok(&["ip", "-o", "link"])?.contains("eth0.50"), "the link stays");
    Ok(())
}

fn way_out(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    // The outside machine has no route to the bridge: only masquerading makes this work.
    let shown = host.ok(&["run", "--rm", "busybox", "ping", "-c", "1", "-W", "5", "10.99.0.254"])?;
    ensure!(shown.contains("1 packets received"), "{shown}");
    host.ok(&["network", "create", "--internal", "inside"])?;
    host.refused(&["run", "--rm", "--network", "inside", "busybox", "ping", "-c", "1", "-W", "1", "10.99.0.254"])
        .map(drop)
        .context("an internal network has a way out")
}

fn ports_are_published_only_with_a_way_out(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    host.ok(&["network", "create", "--internal", "inside"])?;
    for network in ["one", "two"] {
        host.ok(&["network", "create", network])?;
    }
    let server = "mkdir -p /www && echo page > /www/index.html && exec httpd -f -h /www";
    host.ok(&["run", "-d", "--name", "web", "--network", "inside", "-p", "8080:80", "busybox", "sh", "-c", server])?;
    let get = |address: &str| host.inside_ok(&["curl", "-sS", "--max-time", "2", &format!("http://{address}:8080/")]);
    let is_closed = || {
        ensure!(host.ok(&["port", "web"])?.is_empty());
        ensure!(get("127.0.0.1").is_err() && get("[::1]").is_err(), "the port answers");
        Ok(())
    };
    let is_open = || {
        ensure!(host.ok(&["port", "web"])?.contains(":8080"));
        let url = format!("http://{HOST_ADDRESS}:8080/");
        wait::until("the port", || host.outside_ok(&["curl", "-sS", "--max-time", "2", &url]))?;
        host.ok(&["exec", "web", "ping", "-c", "1", "-W", "5", "10.99.0.254"]).map(drop)
    };
    is_closed()?;
    // A port that is taken fails the connect, and leaves nothing of it.
    host.ok(&["run", "-d", "--name", "rival", "-p", "8080:80", "busybox", "sleep", "1000"])?;
    ensure!(host.refused(&["network", "connect", "one", "web"])?.contains("port is already allocated"));
    host.ok(&["rm", "-f", "rival"])?;
    host.ok(&["network", "connect", "one", "web"])?;
    is_open()?;
    host.ok(&["restart", "-t", "0", "web"])?;
    is_open().context("after a restart")?;
    host.ok(&["network", "connect", "two", "web"])?;
    host.ok(&["network", "disconnect", "one", "web"])?;
    is_open().context("by the remaining network")?;
    host.ok(&["network", "disconnect", "two", "web"])?;
    is_closed()
}
