//! The routing mesh and a VIP, between the guest with IPVS and the native nodes.

use crate::requests::hostname_in;
use crate::{World, docker, docker_sh};
use anyhow::{Result, ensure};
use skep_conformance::client::environment;
use skep_conformance::{Guest, wait};
use std::collections::BTreeSet;

pub(crate) const PORT: u16 = 8080;
const NODES: [&str; 3] = [Guest::NAME, "h1", "h2"];

pub(crate) fn run(world: &mut World) -> Result<()> {
    let World { guest, lab } = &*world;
    let info = docker(guest, "info")?;
    ensure!(info.contains("Load Balancer: ipvs"), "{info}");
    deploy_web(world)?;
    let backends = guest.run("ipvsadm -L -n | grep Masq | grep -v '\\['")?;
    ensure!(backends.lines().count() == NODES.len(), "{backends}");

    let url = format!("http://{}:{PORT}/", Guest::ADDRESS);
    let response = lab.outside_ok(&["curl", "-sS", "--max-time", "60", &url])?;
    ensure!(response.contains("RemoteAddr: 10.99.0.254:"), "the client's address is lost: {response}");

    let requests = "for i in 1 2 3 4 5 6; do wget -qO- http://web/; done";
    let responses = docker_sh(guest, "run --rm --network app busybox", requests)?;
    let seen: BTreeSet<&str> = responses.lines().filter_map(hostname_in).collect();
    ensure!(seen == NODES.into(), "the VIP leads to {seen:?}");
    wait::until("the kernel's WireGuard to carry this traffic", || {
        let paths = guest.run("skep network verify --links | grep 'this node'")?;
        ensure!(paths.matches("yes (kernel)").count() == lab.nodes().len(), "{paths}");
        Ok(())
    })
}

/// Runs the service `web` with one replica on each node, unless it runs, and waits until each is reached by each node.
pub(crate) fn deploy_web(world: &World) -> Result<()> {
    let World { guest, lab } = world;
    let manager = lab.node(1);
    if docker(manager, "service ls -q --filter name=web")?.is_empty() {
        docker(manager, "network create -d overlay --attachable app")?;
        let placement = "--replicas 0 --replicas-max-per-node 1 --hostname {{.Node.Hostname}}";
        let service = format!("--name web {placement} --network app -p {PORT}:80 whoami");
        docker(manager, &format!("service create --detach --no-resolve-image {service}"))?;
        // A service that is older than its image is pinned to no build, so each node uses the one for its architecture.
        lab.nodes().iter().try_for_each(|node| node.build_whoami().map(drop))?;
        guest.ok(&["build", "-t", "whoami", &environment("SKEP_TEST_GUEST_WHOAMI_CONTEXT").to_string_lossy()])?;
        docker(manager, "service scale --detach web=3")?;
    }
    wait_for_all_replicas(world)
}

/// Waits until every node's port leads to every replica of `web`.
pub(crate) fn wait_for_all_replicas(world: &World) -> Result<()> {
    let lab = &world.lab;
    for address in [lab.node(1).address(), lab.node(2).address(), Guest::ADDRESS.to_owned()] {
        let url = format!("http://{address}:{PORT}/[1-6]");
        wait::until(&format!("all replicas behind {address}"), || {
            let responses = lab.outside_ok(&["curl", "-sS", "--max-time", "10", "-H", "Connection: close", &url])?;
            let seen: BTreeSet<&str> = responses.lines().filter_map(hostname_in).collect();
            ensure!(seen == NODES.into(), "{seen:?}");
            Ok(())
        })?;
    }
    Ok(())
}
