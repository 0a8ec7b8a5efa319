//! Expands the short syntax of ports, mounts and hosts into the long syntax.

use crate::error::{Result, SourcePosition};
use crate::schema_types::DeploymentTarget;
use crate::yaml_tree::{Map, MappingEntry, Node, Value};

/// Maximum number of ports that one short-syntax range can expand to. This is the number of possible port numbers.
const PORTS_MAX: u32 = 65_536;

/// Expands a short-syntax port to long-syntax entries. The syntax is `[[ip:]published:]target[/protocol]`, where both
/// ports can be ranges, or `host[/path]:target/https` for a route of skep's HTTPS proxy.
///
/// # Errors
/// The port specification is invalid.
pub(crate) fn expand_port_spec(node: &Node, purpose: DeploymentTarget) -> Result<Vec<Node>> {
    let text = node.as_text().unwrap_or_default();
    let invalid = |why: &str| node.error_at_node(&format!("invalid port \"{text}\": {why}"));
    if let Some(route) = text.strip_suffix("/https") {
        if purpose == DeploymentTarget::Local {
            return Err(invalid("only a swarm routes by host name: use skep deploy"));
        }
        let (place, port) = route.rsplit_once(':').ok_or_else(|| invalid("write HOST[/PATH]:PORT/https"))?;
        let port: u16 = port.parse().map_err(|_| invalid("Invalid containerPort"))?;
        let fields = [
            ("target", Value::Int(port.into())),
            ("protocol", Value::Text("https".into())),
            ("host_ip", Value::Text(place.into())),
        ];
        return Ok(vec![build_yaml_mapping(&node.at, fields.into())]);
    }
    let (ports, protocol) = text.split_once('/').unwrap_or((&text, "tcp"));
    let protocol = protocol.to_ascii_lowercase();
    if !matches!(protocol.as_str(), "tcp" | "udp" | "sctp") {
        return Err(invalid(&format!("Invalid proto: {protocol}")));
    }
    let (head, target) = ports.rsplit_once(':').unwrap_or(("", ports));
    // Everything before the last colon of `head` is the IP address.
    let (address, published) = head.rsplit_once(':').unwrap_or(("", head));
    let (first, last) = parse_port_range(target).ok_or_else(|| invalid("Invalid containerPort"))?;
    let published = match published {
        // Any free port.
        "" | "0" => None,
        text => Some(parse_port_range(text).ok_or_else(|| invalid("Invalid hostPort"))?),
    };
    let mut pairs = Vec::new();
    let mut free_choice = None;
    match published {
        None => pairs.extend((first..=last).map(|target| (target, 0))),
        // Uses whichever port of the range is free when the container starts.
        Some((from, to)) if first == last && from < to && purpose == DeploymentTarget::Local => {
            pairs.push((first, 0));
            free_choice = Some(format!("{from}-{to}"));
        }
        Some((from, to)) if first == last => pairs.extend((from..=to).map(|published| (first, published))),
        Some((from, to)) if to - from == last - first => {
            pairs.extend((0..=last - first).map(|step| (first + step, from + step)));
        }
        Some(_) => return Err(invalid("the ranges differ in length")),
    }
    let long = |(target, published): (u32, u32)| {
        let mut fields = vec![
            ("target", Value::Int(target.into())),
            ("protocol", Value::Text(protocol.clone())),
            ("mode", Value::Text("ingress".into())),
        ];
        match &free_choice {
            Some(range) => fields.push(("published", Value::Text(range.clone()))),
            None if published > 0 => fields.push(("published", Value::Int(published.into()))),
            None => {}
        }
        if !address.is_empty() {
            fields.push(("host_ip", Value::Text(address.trim_matches(['[', ']']).to_owned())));
        }
        build_yaml_mapping(&node.at, fields)
    };
    Ok(pairs.into_iter().map(long).collect())
}

/// Parses a port or a port range into its first and last port.
pub(crate) fn parse_port_range(text: &str) -> Option<(u32, u32)> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let port = |text: &str| text.parse::<u32>().ok().filter(|port| *port > 0 && *port < PORTS_MAX);
    let first = port(first)?;
    let last = port(last)?;
    (first <= last).then_some((first, last))
}

/// Expands a long-syntax port into one entry for each port of its published range.
///
/// # Errors
/// The value is not a port or a range.
pub(crate) fn expand_published_range(node: &Node) -> Result<Vec<Node>> {
    let Some(published) = node.get("published") else { return Ok(vec![node.clone()]) };
    let text = published.as_text().unwrap_or_default();
    let Some((from, to)) = parse_port_range(text.trim()).filter(|_| text.contains('-')) else {
        return Ok(vec![node.clone()]);
    };
    let one = |port: u32| {
        let mut node = node.clone();
        if let Some(entry) = node.as_map_mut().and_then(|map| map.get_mut("published")) {
            entry.node.value = Value::Int(port.into());
        }
        node
    };
    Ok((from..=to).map(one).collect())
}

/// Expands the mount syntax `[source:]target[:options]`.
///
/// # Errors
/// A part is empty, or there are too many parts.
pub(crate) fn expand_mount(node: &Node) -> Result<Node> {
    let text = node.as_text().unwrap_or_default();
    let invalid = |why: &str| node.error_at_node(&format!("invalid spec: {text}: {why}"));
    let parts: Vec<&str> = text.split(':').collect();
    if parts.iter().any(|part| part.is_empty()) {
        return Err(invalid("empty section between colons"));
    }
    let (source, target, options) = match parts.as_slice() {
        [target] => ("", *target, ""),
        [source, target] => (*source, *target, ""),
        [source, target, options] => (*source, *target, *options),
        _ => return Err(invalid("too many colons")),
    };
    let is_path = source.starts_with(['.', '/', '~']);
    let mut fields = vec![
        ("type", Value::Text(if is_path { "bind" } else { "volume" }.into())),
        ("target", Value::Text(target.into())),
    ];
    if !source.is_empty() {
        fields.push(("source", Value::Text(source.into())));
    }
    let mut bind = Vec::new();
    for option in options.split(',') {
        match option {
            "z" | "Z" if is_path => bind.push(("selinux", Value::Text(option.into()))),
            "ro" => fields.push(("read_only", Value::Bool(true))),
            "nocopy" => {
                fields.push(("volume", build_yaml_mapping(&node.at, vec![("nocopy", Value::Bool(true))]).value))
            }
            "shared" | "rshared" | "slave" | "rslave" | "private" | "rprivate" => {
                bind.push(("propagation", Value::Text(option.into())));
            }
            // Docker also accepts all other options, including `rw` and `cached`.
            _ => {}
        }
    }
    if !bind.is_empty() {
        fields.push(("bind", build_yaml_mapping(&node.at, bind).value));
    }
    Ok(build_yaml_mapping(&node.at, fields))
}

/// Expands the device syntax `host[:container[:permissions]]`. The container path may be omitted.
pub(crate) fn expand_device(node: &Node) -> Node {
    let text = node.as_text().unwrap_or_default();
    let parts: Vec<&str> = text.split(':').collect();
    let (source, target, permissions) = match parts.as_slice() {
        [source, target, permissions] => (*source, *target, *permissions),
        [source, target] if target.starts_with('/') => (*source, *target, ""),
        [source, permissions] => (*source, *source, *permissions),
        _ => (text.as_str(), text.as_str(), ""),
    };
    let permissions = if permissions.is_empty() { "rwm" } else { permissions };
    let fields = [("source", source), ("target", target), ("permissions", permissions)];
    build_yaml_mapping(&node.at, fields.map(|(key, value)| (key, Value::Text(value.to_owned()))).into())
}

/// Normalizes `extra_hosts` in any syntax to `name:address` strings, one per address.
pub(crate) fn normalize_extra_hosts(node: &Node) -> Vec<Node> {
    match &node.value {
        Value::List(items) => items
            .iter()
            .flat_map(|item| {
                let text = item.as_text().unwrap_or_default();
                let split = match text.split_once('=') {
                    Some((name, addresses)) if !name.contains(':') => Some((name, addresses)),
                    _ => text.split_once(':'),
                };
                let Some((name, addresses)) = split else { return vec![item.clone()] };
                // An unsubstituted variable may have a comma in its default value.
                let one =
                    |address: &str| Node::new_string(&item.at, format!("{name}:{}", address.trim_matches(['[', ']'])));
                if text.contains('$') { vec![one(addresses)] } else { addresses.split(',').map(one).collect() }
            })
            .collect(),
        _ => node
            .entries()
            .flat_map(|(name, addresses)| {
                let list = if addresses.is_scalar() { std::slice::from_ref(addresses) } else { addresses.list_items() };
                let line = |address: &Node| format!("{name}:{}", address.as_text().unwrap_or_default());
                list.iter().map(|address| Node::new_string(&address.at, line(address))).collect::<Vec<_>>()
            })
            .collect(),
    }
}

/// Builds a mapping node from key-value pairs.
pub(crate) fn build_yaml_mapping(at: &SourcePosition, fields: Vec<(&str, Value)>) -> Node {
    let entry = |value| MappingEntry { key_at: at.clone(), node: Node::new(at, value) };
    let map: Map = fields.into_iter().map(|(key, value)| (key.to_owned(), entry(value))).collect();
    Node::new(at, Value::Map(map))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value as Json;
    use serde_json::json;

    fn node(text: &str) -> Node {
        Node::new_string(&SourcePosition { file: "f".into(), line: 1, column: 1 }, text)
    }

    #[test]
    fn ports_in_every_form() {
        let check = |text: &str, expect: &[(u32, u32)]| {
            let found: Vec<Json> =
                expand_port_spec(&node(text), DeploymentTarget::Stack).unwrap().iter().map(Node::to_json).collect();
            let pairs: Vec<(u32, u32)> = found
                .iter()
                .map(|p| (p["published"].as_u64().unwrap_or(0) as u32, p["target"].as_u64().unwrap() as u32))
                .collect();
            assert_eq!(pairs, expect, "{text}");
        };
        check("80", &[(0, 80)]);
        check("8080:80", &[(8080, 80)]);
        check("127.0.0.1:8080:80/udp", &[(8080, 80)]);
        check("[::1]:8080:80", &[(8080, 80)]);
        check("0:80", &[(0, 80)]);
        check("127.0.0.1:0:80", &[(0, 80)]);
        check("3000-3002", &[(0, 3000), (0, 3001), (0, 3002)]);
        check("9000-9001:80-81", &[(9000, 80), (9001, 81)]);
        check("9000-9002:80", &[(9000, 80), (9001, 80), (9002, 80)]);
        for bad in ["", "x", "80:x", "0", "70000", "80/icmp", "1-2:1-3", "5-3", "::"] {
            assert!(expand_port_spec(&node(bad), DeploymentTarget::Stack).is_err(), "{bad}");
        }
    }

    #[test]
    fn one_of_a_range_is_chosen_on_one_machine() {
        let found: Vec<Json> = expand_port_spec(&node("9000-9002:80"), DeploymentTarget::Local)
            .unwrap()
            .iter()
            .map(Node::to_json)
            .collect();
        assert_eq!((found.len(), &found[0]["published"]), (1, &json!("9000-9002")));
        assert_eq!(expand_port_spec(&node("9000-9001:80-81"), DeploymentTarget::Local).unwrap().len(), 2);
    }

    #[test]
    fn hosts_have_a_line_for_each_address() {
        let list = |texts: &[&str]| Node::new(&node("").at, Value::List(texts.iter().map(|text| node(text)).collect()));
        let lines = ["db=10.0.0.1,10.0.0.2", "a:::1", "b=[::2]", "${H:-b=1,2}"];
        let found: Vec<Json> = normalize_extra_hosts(&list(&lines)).iter().map(Node::to_json).collect();
        assert_eq!(found, ["db:10.0.0.1", "db:10.0.0.2", "a:::1", "b:::2", "${H:-b=1,2}"]);
    }

    #[test]
    fn devices_in_every_form() {
        let check = |text: &str, source: &str, target: &str, permissions: &str| {
            let expect = json!({"source": source, "target": target, "permissions": permissions});
            assert_eq!(expand_device(&node(text)).to_json(), expect, "{text}");
        };
        check("/dev/a", "/dev/a", "/dev/a", "rwm");
        check("/dev/a:/dev/b", "/dev/a", "/dev/b", "rwm");
        check("/dev/a:r", "/dev/a", "/dev/a", "r");
        check("/dev/a:/dev/b:rw", "/dev/a", "/dev/b", "rw");
        check("vendor.com/gpu=all", "vendor.com/gpu=all", "vendor.com/gpu=all", "rwm");
    }

    #[test]
    fn mounts_in_every_form() {
        let check =
            |text: &str, expect: Json| assert_eq!(expand_mount(&node(text)).unwrap().to_json(), expect, "{text}");
        check("/data", json!({"type": "volume", "target": "/data"}));
        check(
            "v:/data:ro,nocopy",
            json!({"type": "volume", "source": "v", "target": "/data", "read_only": true, "volume": {"nocopy": true}}),
        );
        check(
            "./a:/b:rslave",
            json!({"type": "bind", "source": "./a", "target": "/b", "bind": {"propagation": "rslave"}}),
        );
        check("./a:/b:Z", json!({"type": "bind", "source": "./a", "target": "/b", "bind": {"selinux": "Z"}}));
        for bad in ["", "a::b", ":a", "a:b:c:d"] {
            assert!(expand_mount(&node(bad)).is_err(), "{bad}");
        }
    }
}
