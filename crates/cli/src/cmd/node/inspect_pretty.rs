//! Formats a node for `node inspect --pretty`.

use crate::cmd::task_table::capitalize;
use crate::format::format_key_value_pairs;
use crate::humanize;
use skep_api_types::node::{EnginePlugin, Node};
use skep_api_types::swarm::TlsInfo;
use skep_units::size;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

/// Formats a node in Docker's `--pretty` layout.
pub(crate) fn format_node(node: &Node) -> String {
    let description = &node.description;
    let status = &node.status;
    let mut out = format!("ID:\t\t\t{}\n", node.id);
    write_labels(&mut out, "Labels:", &node.spec.labels);
    let _ = writeln!(out, "Hostname:              \t{}", description.hostname);
    let _ = writeln!(out, "Joined at:             \t{}", humanize::format_pretty_timestamp(&node.meta.created_at));
    let _ = writeln!(out, "Status:\n State:\t\t\t{}", capitalize(&status.state));
    if !status.message.is_empty() {
        let _ = writeln!(out, " Message:              \t{}", capitalize(&status.message));
    }
    let _ = writeln!(out, " Availability:         \t{}", capitalize(&node.spec.availability));
    let _ = writeln!(out, " Address:\t\t{}", status.addr);
    for problem in &node.tunnel_problems {
        let _ = writeln!(out, " Tunnel Problem:\t{}", problem.description);
    }
    if let Some(manager) = &node.manager_status {
        let leader = if manager.leader { "Yes" } else { "No" };
        let _ = writeln!(out, "Manager Status:\n Address:\t\t{}", manager.addr);
        let _ = writeln!(out, " Raft Status:\t\t{}\n Leader:\t\t{leader}", capitalize(&manager.reachability));
    }
    let platform = &description.platform;
    let _ = writeln!(out, "Platform:\n Operating System:\t{}", platform.os);
    let _ = writeln!(out, " Architecture:\t\t{}", platform.architecture);
    let resources = &description.resources;
    let _ = writeln!(out, "Resources:\n CPUs:\t\t\t{}", resources.nano_cpus / 1_000_000_000);
    let _ = writeln!(out, " Memory:\t\t{}", size::format_binary(resources.memory_bytes as f64));
    let engine = &description.engine;
    write_plugins(&mut out, &engine.plugins);
    let _ = writeln!(out, "Engine Version:\t\t{}", engine.engine_version);
    write_labels(&mut out, "Engine Labels:", &engine.labels);
    write_tls_info(&mut out, &description.tls_info);
    out
}

fn write_labels(out: &mut String, title: &str, map: &BTreeMap<String, String>) {
    let labels = format_key_value_pairs(map);
    if !labels.is_empty() {
        let _ = writeln!(out, "{title}\n - {}", labels.join("\n - "));
    }
}

/// Writes one line per plugin type.
fn write_plugins(out: &mut String, plugins: &[EnginePlugin]) {
    let mut by_type: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for plugin in plugins {
        by_type.entry(&plugin.kind).or_default().insert(&plugin.name);
    }
    if !by_type.is_empty() {
        out.push_str("Plugins:\n");
    }
    for (kind, names) in by_type {
        let _ = writeln!(out, " {kind}:\t\t{}", names.into_iter().collect::<Vec<_>>().join(", "));
    }
}

fn write_tls_info(out: &mut String, info: &TlsInfo) {
    let root = &info.trust_root;
    if root.is_empty() {
        return;
    }
    let _ = writeln!(out, "TLS Info:\n TrustRoot:\n{root}");
    let _ = writeln!(out, " Issuer Subject:\t{}", info.cert_issuer_subject);
    let _ = writeln!(out, " Issuer Public Key:\t{}", info.cert_issuer_public_key);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::decode_test_json;
    use serde_json::json;

    #[test]
    fn people_see_what_docker_shows() {
        let node = json!({
            "ID": "fi2417", "CreatedAt": "2026-11-24T04:00:48.947475236Z",
            "Spec": {"Labels": {"disk": "ssd", "spare": ""}, "Availability": "active"},
            "Description": {
                "Hostname": "node1", "Platform": {"OS": "linux", "Architecture": "x86_64"},
                "Resources": {"NanoCPUs": 2_000_000_000_i64, "MemoryBytes": 1_073_741_824},
                "Engine": {"EngineVersion": "20.10.24", "Plugins": [
                    {"Type": "Network", "Name": "overlay"}, {"Type": "Log", "Name": "syslog"}, {"Type": "Log", "Name": "local"},
                ]},
                "TLSInfo": {"TrustRoot": "-----BEGIN-----\n", "CertIssuerSubject": "subject", "CertIssuerPublicKey": "key"},
            },
            "Status": {"State": "ready", "Addr": "10.99.0.1"},
            "ManagerStatus": {"Leader": true, "Reachability": "reachable", "Addr": "10.99.0.1:2377"},
        });
        let expect = "ID:\t\t\tfi2417
Labels:
 - disk=ssd
 - spare
Hostname:              \tnode1
Joined at:             \t2026-11-24 04:00:48.947475236 +0000 utc
Status:
 State:\t\t\tReady
 Availability:         \tActive
 Address:\t\t10.99.0.1
Manager Status:
 Address:\t\t10.99.0.1:2377
 Raft Status:\t\tReachable
 Leader:\t\tYes
Platform:
 Operating System:\tlinux
 Architecture:\t\tx86_64
Resources:
 CPUs:\t\t\t2
 Memory:\t\t1GiB
Plugins:
 Log:\t\tlocal, syslog
 Network:\t\toverlay
Engine Version:\t\t20.10.24
TLS Info:
 TrustRoot:
-----BEGIN-----

 Issuer Subject:\tsubject
 Issuer Public Key:\tkey
";
        assert_eq!(format_node(&decode_test_json(node)), expect);
    }
}
