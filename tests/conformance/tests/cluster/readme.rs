//! Installs skep on fresh Debian machines by the README's commands, and sets up three servers.

use crate::Scenario;
use anyhow::{Context, Result, bail, ensure};
use serde_json::json;
use skep_conformance::{KillOnDrop, Lab, Machine, Node, Options, wait};
use std::collections::BTreeSet;
use std::fs;

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario {
    name: "the_readme_leads_to_three_servers",
    options: || Options::for_test(4).hosts(&["one", "two", "three", "mirror"]),
    run: |lab| on_servers(lab, |servers| install(servers).and_then(|()| form_and_deploy(lab, servers))),
    every_client: false,
}];

const README: &str = include_str!("../../../../README.md");
/// Lets in only the ports that the manual names, and the published ones.
const FIREWALL: &str = "table inet own { chain in { type filter hook input priority 0; iifname != eth0 accept; \
                        ct state established,related accept; tcp dport { 80, 443, 8080, 2377 } accept; udp dport 2377 accept; drop; }; }";

/// Boots fresh Debians on all machines but the last, which serves images. A failure comes with their journals.
pub(crate) fn on_servers(lab: &Lab, work: impl FnOnce(&[Machine]) -> Result<()>) -> Result<()> {
    let (mirror, nodes) = lab.nodes().split_last().context("no machine")?;
    let _registry = serve_images(mirror)?;
    let servers = nodes.iter().map(|node| boot(node, mirror)).collect::<Result<Vec<_>>>()?;
    work(&servers).with_context(|| {
        let journal = |server: &Machine| server.shell("journalctl -u skep -n 30").unwrap_or_default();
        servers.iter().map(journal).collect::<Vec<_>>().join("\n")
    })
}

/// Simulates the public registry, with the images that the manual names.
fn serve_images(node: &Node) -> Result<KillOnDrop> {
    let config = node.scratch().join("registry.yml");
    let storage = json!({"filesystem": {"rootdirectory": "/var/lib/registry"}});
    let log = json!({"level": "error", "accesslog": {"disabled": true}});
    fs::write(
        &config,
        json!({"version": "0.1", "log": log, "storage": storage, "http": {"addr": ":5000"}}).to_string(),
    )?;
    let registry = KillOnDrop(node.spawn_inside(&["docker-registry", "serve", &config.to_string_lossy()])?);
    node.import_busybox()?;
    node.build_whoami()?;
    wait::until("the registry", || node.curl("http://localhost:5000/v2/"))?;
    for (image, name) in [("busybox", "localhost:5000/library/busybox"), ("whoami", "localhost:5000/traefik/whoami")] {
        node.ok(&["tag", image, name])?;
        node.ok(&["push", name])?;
    }
    Ok(registry)
}

fn boot(node: &Node, mirror: &Node) -> Result<Machine> {
    let server = Machine::in_place_of(node)?;
    node.inside_ok(&["nft", FIREWALL])?;
    let config = json!({"registry-mirrors": [format!("http://{}:5000", mirror.address())]});
    server.write("/etc/skep/daemon.json", &config.to_string())?;
    Ok(server)
}

/// Installs the archive on two servers, and the package on the third.
fn install(servers: &[Machine]) -> Result<()> {
    let [archive, package, first_container] = &blocks("Install it")?[..] else { bail!("the README has other steps") };
    for (server, lines) in servers.iter().zip([archive, archive, package]) {
        server.shell(lines)?;
        let said = server.shell(first_container)?;
        ensure!(said == "hi", "{said}");
    }
    Ok(())
}

fn form_and_deploy(lab: &Lab, servers: &[Machine]) -> Result<()> {
    let first = &servers[0];
    let printed = first.shell("skep swarm init")?;
    let join = printed.lines().find(|line| line.contains("SWMTKN")).with_context(|| printed.clone())?;
    servers[1..].iter().try_for_each(|server| server.shell(join).map(drop))?;

    first.write("compose.yaml", "services: {web: {image: traefik/whoami, ports: ['80:80'], deploy: {replicas: 3}}}")?;
    let said = first.shell("skep stack deploy --detach=false -c compose.yaml hello; curl http://localhost/")?;
    ensure!(said.contains("Hostname: "), "{said}");
    for node in &lab.nodes()[..3] {
        let url = format!("http://{}/", node.address());
        let mut seen = BTreeSet::new();
        wait::until(&format!("each replica to answer at {url}"), || {
            let response = lab.outside_ok(&["curl", "-sS", "--max-time", "5", &url])?;
            seen.extend(response.lines().find(|line| line.starts_with("Hostname: ")).map(str::to_owned));
            ensure!(seen.len() == 3, "{seen:?}");
            Ok(())
        })?;
    }
    let listed = first.shell("DOCKER_HOST=unix:///run/skep/skep.sock docker service ls")?;
    ensure!(listed.contains("hello_web") && listed.contains("3/3"), "{listed}");

    first.shell("skep node promote two three")?;
    wait::until("three managers", || {
        let states = servers[2].shell("skep node ls --format '{{.ManagerStatus}}' | sort")?;
        ensure!(states == "Leader\nReachable\nReachable", "{states}");
        Ok(())
    })
}

/// Returns the code blocks of a section, without prompts.
fn blocks(heading: &str) -> Result<Vec<String>> {
    let section = README.split("\n## ").find(|section| section.starts_with(heading)).context("no such section")?;
    let typed = |line: &str| format!("{}\n", line.strip_prefix("# ").unwrap_or(line));
    Ok(section.split("```").skip(1).step_by(2).map(|block| block.lines().skip(1).map(typed).collect()).collect())
}
