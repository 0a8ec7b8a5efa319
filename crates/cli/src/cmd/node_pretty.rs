//! `node inspect --pretty`.

use super::task::capitalize;
use crate::cell::text;
use crate::format::format_pairs;
use crate::humanize;
use serde_json::Value;
use skep_units::size;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

/// Formats a node in Docker's `--pretty` layout.
pub(crate) fn format_node(node: &Value) -> String {
    let description = &node["Description"];
    let status = &node["Status"];
    let mut out = format!("ID:\t\t\t{}\n", text(&node["ID"]));
    write_labels(&mut out, "Labels:", &node["Spec"]["Labels"]);
    let _ = writeln!(out, "Hostname:              \t{}", text(&description["Hostname"]));
    let _ = writeln!(out, "Joined at:             \t{}", humanize::pretty_timestamp(&text(&node["CreatedAt"])));
    let _ = writeln!(out, "Status:\n State:\t\t\t{}", capitalize(&text(&status["State"])));
    if let Some(message) = status["Message"].as_str().filter(|message| !message.is_empty()) {
        let _ = writeln!(out, " Message:              \t{}", capitalize(message));
    }
    let _ = writeln!(out, " Availability:         \t{}", capitalize(&text(&node["Spec"]["Availability"])));
    let _ = writeln!(out, " Address:\t\t{}", text(&status["Addr"]));
    let manager = &node["ManagerStatus"];
    if !manager.is_null() {
        let leader = if manager["Leader"] == true { "Yes" } else { "No" };
        let _ = writeln!(out, "Manager Status:\n Address:\t\t{}", text(&manager["Addr"]));
        let _ = writeln!(out, " Raft Status:\t\t{}\n Leader:\t\t{leader}", capitalize(&text(&manager["Reachability"])));
    }
    let platform = &description["Platform"];
    let _ = writeln!(out, "Platform:\n Operating System:\t{}", text(&platform["OS"]));
    let _ = writeln!(out, " Architecture:\t\t{}", text(&platform["Architecture"]));
    let resources = &description["Resources"];
    let _ = writeln!(out, "Resources:\n CPUs:\t\t\t{}", resources["NanoCPUs"].as_i64().unwrap_or(0) / 1_000_000_000);
    let _ = writeln!(out, " Memory:\t\t{}", size::format_binary(resources["MemoryBytes"].as_f64().unwrap_or(0.0)));
    let engine = &description["Engine"];
    write_plugins(&mut out, &engine["Plugins"]);
    let _ = writeln!(out, "Engine Version:\t\t{}", text(&engine["EngineVersion"]));
    write_labels(&mut out, "Engine Labels:", &engine["Labels"]);
    write_tls_info(&mut out, &description["TLSInfo"]);
    out
}

fn write_labels(out: &mut String, title: &str, map: &Value) {
    let labels = format_pairs(map);
    if !labels.is_empty() {
        let _ = writeln!(out, "{title}\n - {}", labels.join("\n - "));
    }
}

/// Writes one line per plugin type.
fn write_plugins(out: &mut String, plugins: &Value) {
    let mut by_type: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for plugin in plugins.as_array().into_iter().flatten() {
        by_type.entry(text(&plugin["Type"])).or_default().insert(text(&plugin["Name"]));
    }
    if !by_type.is_empty() {
        out.push_str("Plugins:\n");
    }
    for (kind, names) in by_type {
        let _ = writeln!(out, " {kind}:\t\t{}", names.into_iter().collect::<Vec<_>>().join(", "));
    }
}

fn write_tls_info(out: &mut String, info: &Value) {
    let root = text(&info["TrustRoot"]);
    if root.is_empty() {
        return;
    }
    let _ = writeln!(out, "TLS Info:\n TrustRoot:\n{root}");
    let _ = writeln!(out, " Issuer Subject:\t{}", text(&info["CertIssuerSubject"]));
    let _ = writeln!(out, " Issuer Public Key:\t{}", text(&info["CertIssuerPublicKey"]));
}

#[cfg(test)]
mod tests {
    use super::*;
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
        assert_eq!(format_node(&node), expect);
    }
}
