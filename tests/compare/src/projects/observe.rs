//! Deploys a project twice, and collects what its containers see and what they keep.

use super::generate::{Catalog, Project};
use super::sites::Site;
use anyhow::{Result, ensure};
use regex::Regex;
use skep_lab::wait;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::LazyLock;

/// The lines about each subject, such as `environment HOME`.
pub(super) type Facts = BTreeMap<String, Vec<String>>;

/// These differ between a bridge and an overlay. What a container can reach is compared instead.
const UNCOMPARED: [&str; 3] = ["addresses", "routes", "links"];
/// The lines of these have no order, and each begins with its own subject.
const TABLES: [&str; 8] = ["environment", "mounts", "files", "content", "writes", "reaches", "devices", "hosts"];

static GENERATED: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"\b([0-9a-f]{12}|(10|172)(\.\d+){3})\b").expect("the pattern of IDs and addresses is valid")
});

pub(super) fn observe(site: &dyn Site, catalog: &Catalog, project: &Project) -> Result<Facts> {
    let directory = site.projects_directory().join(&project.name);
    catalog.write(project, &directory)?;
    let facts = collect_facts(site, catalog, &directory);
    let removed = site.remove(&directory);
    facts.and_then(|facts| removed.map(|()| facts))
}

fn collect_facts(site: &dyn Site, catalog: &Catalog, project: &Path) -> Result<Facts> {
    let mut facts = Facts::new();
    site.deploy(project, "1")?;
    add_lines(&mut facts, "", &wait_for_probe(site, project, "app")?);
    wait_for_probe(site, project, "peer")?;
    let mut reach = vec!["sh", "/look.sh", "reach"];
    reach.extend(catalog.names.iter().map(String::as_str));
    for service in ["app", "peer"] {
        add_lines(&mut facts, &format!("{service} "), &site.exec(project, service, &reach)?);
    }
    add_ports(&mut facts, site, &catalog.ports);
    add_lines(&mut facts, "", &site.exec(project, "app", &["sh", "/look.sh", "write"])?);
    let read = ["sh", "/look.sh", "read"];
    add_lines(&mut facts, "peer ", &site.exec(project, "peer", &read)?);
    site.deploy(project, "2")?;
    add_lines(&mut facts, "redeployed ", &site.exec(project, "app", &read)?);
    Ok(facts)
}

fn wait_for_probe(site: &dyn Site, project: &Path, service: &str) -> Result<String> {
    wait::until("the probe", || {
        let log = site.logs(project, service)?;
        ensure!(log.contains("end="), "{log}");
        Ok(log)
    })
}

fn add_ports(facts: &mut Facts, site: &dyn Site, ports: &[u16]) {
    let node = site.lab().node(1);
    for port in ports {
        let url = format!("http://{}:{port}/", node.address());
        let outside = site.lab().outside_ok(&["curl", "-sf", "--max-time", "2", &url]);
        let local = node.curl(&format!("http://127.0.0.1:{port}/"));
        for (origin, response) in [("outside", outside), ("the server", local)] {
            facts.insert(format!("port {port} from {origin}"), vec![response.unwrap_or_else(|_| "closed".into())]);
        }
    }
}

/// Adds a script's lines, which have the form `KIND=VALUE`.
fn add_lines(facts: &mut Facts, prefix: &str, output: &str) {
    for line in GENERATED.replace_all(output, "GENERATED").lines() {
        let (kind, mut value) = line.trim_end_matches('\r').split_once('=').unwrap_or(("output", line));
        let mut place = format!("{prefix}{kind}");
        if TABLES.contains(&kind) {
            let (subject, rest) = value.split_once([' ', '=']).unwrap_or((value, "present"));
            place = format!("{place} {subject}");
            value = rest;
        }
        // Only the file system of a tmpfs is the project's choice.
        if kind == "mounts" && !value.starts_with("tmpfs rw") {
            value = if value.contains(" rw") && !value.contains(" ro,") { "writable" } else { "read-only" };
        }
        if !UNCOMPARED.contains(&kind) {
            facts.entry(place).or_default().push(value.to_owned());
        }
    }
}
