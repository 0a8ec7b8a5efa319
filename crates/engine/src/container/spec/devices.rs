//! Computes a container's device nodes and device cgroup rules.

use crate::container::cdi;
use serde_json::{Value, json};
use skep_model::container::HostConfig;
use skep_model::{Error, Result};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::Path;

/// Device cgroup rules that every container gets, as (type, major, minor, access).
const ALLOWED: [(&str, Option<i64>, Option<i64>, &str); 12] = [
    ("c", None, None, "m"),
    ("b", None, None, "m"),
    ("c", Some(1), Some(3), "rwm"),
    ("c", Some(1), Some(5), "rwm"),
    ("c", Some(1), Some(7), "rwm"),
    ("c", Some(1), Some(8), "rwm"),
    ("c", Some(1), Some(9), "rwm"),
    ("c", Some(5), Some(0), "rwm"),
    ("c", Some(5), Some(1), "rwm"),
    ("c", Some(5), Some(2), "rwm"),
    ("c", Some(136), None, "rwm"),
    // `/dev/net/tun`: VPN software creates the node itself and needs a capability to use it.
    ("c", Some(10), Some(200), "rwm"),
];

/// Returns the OCI `linux.devices` list and the device cgroup rules.
///
/// # Errors
/// A device does not exist, or a rule is malformed.
pub(crate) fn oci_devices_and_cgroup_rules(host: &HostConfig) -> Result<(Vec<Value>, Vec<Value>)> {
    if host.privileged {
        return Ok((devices_of_privileged(host), vec![json!({"allow": true, "access": "rwm"})]));
    }
    let mut rules = vec![json!({"allow": false, "access": "rwm"})];
    rules.extend(ALLOWED.iter().map(|(kind, major, minor, access)| device_cgroup_rule(kind, *major, *minor, access)));
    let mut nodes = Vec::new();
    for mapping in host.devices.iter().filter(|mapping| !cdi::is_cdi_device_name(&mapping.path_on_host)) {
        let inside =
            if mapping.path_in_container.is_empty() { &mapping.path_on_host } else { &mapping.path_in_container };
        let access = if mapping.cgroup_permissions.is_empty() { "rwm" } else { &mapping.cgroup_permissions };
        if !access.chars().all(|c| matches!(c, 'r' | 'w' | 'm')) {
            return Err(Error::invalid(format!("invalid device mode: {access}")));
        }
        for node in find_device_nodes(Path::new(&mapping.path_on_host), Path::new(inside))? {
            let kind = node["type"].as_str().unwrap_or("c").to_owned();
            rules.push(device_cgroup_rule(&kind, node["major"].as_i64(), node["minor"].as_i64(), access));
            nodes.push(node);
        }
    }
    for text in &host.device_cgroup_rules {
        rules.push(parse_device_cgroup_rule(text)?);
    }
    Ok((nodes, rules))
}

/// Lists all devices of the host, and those that `--device` gives another name.
fn devices_of_privileged(host: &HostConfig) -> Vec<Value> {
    let mut nodes = host_devices();
    for mapping in
        host.devices.iter().filter(|it| ![it.path_on_host.as_str(), ""].contains(&it.path_in_container.as_str()))
    {
        match find_device_nodes(Path::new(&mapping.path_on_host), Path::new(&mapping.path_in_container)) {
            Ok(mut renamed) => {
                renamed.retain(|new| nodes.iter().all(|node| node["path"] != new["path"]));
                nodes.extend(renamed);
            }
            // A stored container that names a missing device must still start.
            Err(error) => tracing::warn!(%error, "a privileged container starts without one of its devices"),
        }
    }
    nodes
}

fn device_cgroup_rule(kind: &str, major: Option<i64>, minor: Option<i64>, access: &str) -> Value {
    let mut rule = json!({"allow": true, "type": kind, "access": access});
    for (name, number) in [("major", major), ("minor", minor)] {
        if let Some(number) = number {
            rule[name] = number.into();
        }
    }
    rule
}

/// Parses a device cgroup rule such as `c 1:3 rwm`. `*` matches any number.
fn parse_device_cgroup_rule(text: &str) -> Result<Value> {
    let bad = || Error::invalid(format!("invalid device cgroup rule format: '{text}'"));
    let mut parts = text.split_ascii_whitespace();
    let kind = parts.next();
    let numbers = parts.next();
    let access = parts.next();
    let (Some(kind @ ("a" | "b" | "c")), Some(numbers), Some(access)) = (kind, numbers, access) else {
        return Err(bad());
    };
    let (major, minor) = numbers.split_once(':').ok_or_else(bad)?;
    let number = |text: &str| match text {
        "*" => Ok(None),
        text => text.parse::<i64>().map(Some).map_err(|_| bad()),
    };
    if parts.next().is_some() || !access.chars().all(|c| matches!(c, 'r' | 'w' | 'm')) {
        return Err(bad());
    }
    Ok(device_cgroup_rule(kind, number(major)?, number(minor)?, access))
}

/// Returns the device at `path`, or all devices below it if it is a directory.
///
/// # Errors
/// No device is found.
fn find_device_nodes(path: &Path, inside: &Path) -> Result<Vec<Value>> {
    let failed = |reason: &str| {
        let path = path.display();
        Error::invalid(format!("error gathering device information while adding custom device \"{path}\": {reason}"))
    };
    let is_directory = std::fs::metadata(path).map_err(|_| failed("no such file or directory"))?.is_dir();
    // Skip symlinks inside a directory; their targets must be requested by their own path.
    let entries = skep_fs::walk_tree(path).follow_root_links(true).into_iter().flatten();
    let found = entries.filter(|entry| entry.depth() == 0 || !entry.path_is_symlink()).filter_map(|entry| {
        let below = entry.path().strip_prefix(path).ok()?;
        let place = if entry.depth() == 0 { inside.to_owned() } else { inside.join(below) };
        oci_device_node(entry.path(), place.to_str()?)
    });
    let found: Vec<Value> = found.collect();
    match found.is_empty() {
        true => Err(failed(if is_directory { "there is no device in this directory" } else { "not a device node" })),
        false => Ok(found),
    }
}

/// Returns the OCI description of a device node, or `None` if `path` is not a device.
fn oci_device_node(path: &Path, inside: &str) -> Option<Value> {
    let metadata = std::fs::metadata(path).ok()?;
    let kind = match metadata.file_type() {
        kind if kind.is_char_device() => "c",
        kind if kind.is_block_device() => "b",
        _ => return None,
    };
    let device = metadata.rdev();
    Some(json!({
        "type": kind,
        "path": inside,
        "major": rustix::fs::major(device),
        "minor": rustix::fs::minor(device),
        "fileMode": metadata.permissions().mode() & 0o777,
        "uid": metadata.uid(),
        "gid": metadata.gid(),
    }))
}

/// Returns the host's devices in `/dev`, except those that every container has its own copy of.
fn host_devices() -> Vec<Value> {
    let own = ["pts", "shm", "fd", "mqueue", "console", "stdin", "stdout", "stderr", "core", "ptmx"];
    let walk = walkdir::WalkDir::new("/dev").max_depth(3).into_iter().filter_entry(move |entry| {
        !(entry.depth() == 1 && entry.file_name().to_str().is_some_and(|name| own.contains(&name)))
    });
    walk.flatten()
        .filter(|entry| !entry.path_is_symlink())
        .filter_map(|entry| oci_device_node(entry.path(), entry.path().to_str()?))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_stands_for_the_devices_below_it() {
        let found = find_device_nodes(Path::new("/dev/pts/../null"), Path::new("/x")).unwrap();
        assert_eq!((found.len(), &found[0]["path"]), (1, &json!("/x")));
        let directory = tempfile::tempdir().unwrap();
        assert!(
            find_device_nodes(directory.path(), directory.path())
                .unwrap_err()
                .message
                .contains("no device in this directory")
        );
        assert!(find_device_nodes(Path::new("/dev/no"), Path::new("/x")).unwrap_err().message.contains("no such file"));
        // `/dev/pts` exists on any host that runs this test.
        let found = find_device_nodes(Path::new("/dev/pts"), Path::new("/y")).unwrap();
        assert!(found.iter().all(|node| node["path"].as_str().unwrap().starts_with("/y/")));
    }

    #[test]
    fn rules_parse_or_are_refused() {
        assert_eq!(
            parse_device_cgroup_rule("c 1:3 rw").unwrap(),
            json!({"allow": true, "type": "c", "major": 1, "minor": 3, "access": "rw"})
        );
        assert_eq!(parse_device_cgroup_rule("b *:* m").unwrap(), json!({"allow": true, "type": "b", "access": "m"}));
        for bad in ["", "c 1 rwm", "x 1:2 r", "c 1:2 q", "c 1:2 r r", "c a:b r"] {
            assert!(parse_device_cgroup_rule(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_privileged_container_gets_a_device_under_its_given_name() {
        let mut host = HostConfig { privileged: true, devices: vec![Default::default()], ..HostConfig::default() };
        host.devices[0].path_on_host = "/dev/zero".into();
        host.devices[0].path_in_container = "/dev/radio".into();
        let (nodes, _) = oci_devices_and_cgroup_rules(&host).unwrap();
        assert!(nodes.iter().any(|node| node["path"] == "/dev/radio" && node["minor"] == 5));
    }
}
