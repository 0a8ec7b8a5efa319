//! Writes the entries of a spec's lists as a compose file does, for the list of changes. Does no I/O.

use crate::cmd::stack::json_diff::DiffLine;
use serde_json::Value;

/// Shortens the lines about mounts, secrets, configs, networks and ports. A line that would then equal another one
/// stays as it is, because the difference is in what is left out.
pub(crate) fn shorten_entries(lines: &mut [DiffLine]) {
    let short: Vec<Option<String>> =
        lines.iter().map(|(DiffLine::Added(text) | DiffLine::Removed(text))| shorten(text)).collect();
    for (DiffLine::Added(text) | DiffLine::Removed(text), own) in lines.iter_mut().zip(&short) {
        if let Some(own) = own.as_ref().filter(|_| short.iter().filter(|other| *other == own).count() == 1) {
            text.clone_from(own);
        }
    }
}

fn shorten(line: &str) -> Option<String> {
    let (path, json) = line.split_once(": ")?;
    let entry = serde_json::from_str(json).ok().filter(Value::is_object)?;
    let text =
        |pointer: &str| entry.pointer(pointer).and_then(Value::as_str).unwrap_or_default().escape_debug().to_string();
    let file = |name: &str| {
        format!("{} at {}, mode {:04o}", text(name), text("/File/Name"), entry["File"]["Mode"].as_u64().unwrap_or(0))
    };
    let short = match path {
        "TaskTemplate.ContainerSpec.Secrets" => file("/SecretName"),
        "TaskTemplate.ContainerSpec.Configs" => file("/ConfigName"),
        "TaskTemplate.ContainerSpec.Mounts" => {
            let source = format!("{} {}", text("/Type"), text("/Source"));
            format!(
                "{} at {}{}",
                source.trim(),
                text("/Target"),
                if entry["ReadOnly"] == true { ", read-only" } else { "" }
            )
        }
        "TaskTemplate.Networks" => match entry["Aliases"].as_array() {
            Some(aliases) => {
                let aliases: Vec<&str> = aliases.iter().filter_map(Value::as_str).collect();
                format!("{} as {}", text("/Target"), aliases.join(", ").escape_debug())
            }
            None => text("/Target"),
        },
        "EndpointSpec.Ports" => {
            let published = entry["PublishedPort"].as_u64().map(|port| format!("{port}:")).unwrap_or_default();
            format!("{published}{}/{}, {}", entry["TargetPort"], text("/Protocol"), text("/PublishMode"))
        }
        _ => return None,
    };
    Some(format!("{path}: {short}"))
}
