//! Tests migrating a Docker swarm that is serving requests. Its routing mesh needs IPVS.

use anyhow::{Context, Result, ensure};
use skep_conformance::docker::{DOCKER_ADDRESS, Docker};
use skep_conformance::host::HOST_ADDRESS;
use skep_conformance::{Client, Host, wait};
use std::collections::BTreeSet;
use std::fs;

/// Each replica serves its config, its secret and its host name.
const STACK: &str = "
version: '3.8'
services:
  web:
    image: busybox
    command: sh -c 'cat /greeting /run/secrets/word /etc/hostname >/tmp/index.html; exec httpd -f -h /tmp'
    ports: ['8080:80']
    configs: [greeting]
    secrets: [word]
    deploy: {replicas: 2}
configs: {greeting: {file: greeting}}
secrets: {word: {file: word}}
";

pub(crate) fn run(host: &mut Host) -> Result<()> {
    // Docker looks for these, and does not have the kernel load them.
    host.inside_ok(&["modprobe", "-a", "br_netfilter", "veth", "vxlan", "ip_vs_rr"])?;
    let docker = Docker::start(host)?;
    for (name, text) in [("shop.yml", STACK), ("greeting", "hello "), ("word", "sesame ")] {
        fs::write(host.scratch().join(name), text)?;
    }
    docker.ok(&["swarm", "init", "--advertise-addr", DOCKER_ADDRESS])?;
    let file = host.scratch().join("shop.yml");
    docker.ok(&["stack", "deploy", "--resolve-image", "never", "-c", &file.to_string_lossy(), "shop"])?;
    let of_docker = || replicas(DOCKER_ADDRESS, |curl| docker.inside_ok(curl));
    let before = of_docker()?;

    let skep = host.with(Client::skep());
    skep.ok(&["import-docker", "-y", &docker.socket()])?;
    skep.ok(&["swarm", "init", "--advertise-addr", HOST_ADDRESS])?;
    skep.ok(&["swarm", "import", "-y", &docker.socket()])?;
    let of_skep = || replicas(HOST_ADDRESS, |curl| host.outside_ok(curl));
    let after = of_skep()?;
    ensure!(after.is_disjoint(&before), "{before:?} {after:?}");
    ensure!(of_docker()? == before, "Docker's tasks were replaced");

    docker.ok(&["swarm", "leave", "--force"])?;
    ensure!(of_skep()? == after, "tasks here were replaced");
    Ok(())
}

/// Asks the published port until both replicas have answered with the right page; returns their names.
fn replicas(address: &str, run: impl Fn(&[&str]) -> Result<String>) -> Result<BTreeSet<String>> {
    let url = format!("http://{address}:8080/");
    let mut names = BTreeSet::new();
    wait::until(&format!("both replicas at {url}"), || {
        let page = run(&["curl", "-sS", "--max-time", "5", &url])?;
        names.insert(page.strip_prefix("hello sesame ").with_context(|| page.clone())?.to_owned());
        ensure!(names.len() == 2, "{names:?}");
        Ok(())
    })?;
    Ok(names)
}
