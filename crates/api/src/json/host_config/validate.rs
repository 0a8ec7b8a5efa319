//! Validation of `HostConfig` fields that have a fixed set of values or a required format.

use super::HostConfig;
use skep_model::{Error, Result};
use std::net::IpAddr;

/// The kernel's range for `oom_score_adj`.
const OOM_SCORES: std::ops::RangeInclusive<i32> = -1000..=1000;
const HOST_GATEWAY: &str = "host-gateway";

/// Rejects invalid `HostConfig` values with Docker's messages.
///
/// # Errors
/// The error names the field and its value.
pub(crate) fn validate_host_config(host: &HostConfig) -> Result<()> {
    let words = [
        ("IPC mode", &host.ipc_mode, &["none", "private", "shareable", "host"][..], true),
        ("PID mode", &host.pid_mode, &["host"], true),
        ("UTS mode", &host.uts_mode, &["host"], false),
        ("cgroup namespace mode", &host.cgroupns_mode, &["private", "host"], false),
    ];
    for (what, value, known, joins) in words {
        let joins = joins && value.strip_prefix("container:").is_some_and(|name| !name.is_empty());
        if !value.is_empty() && !joins && !known.contains(&value.as_str()) {
            return Err(Error::invalid(format!("invalid {what}: {value}")));
        }
    }
    if !OOM_SCORES.contains(&host.oom_score_adj) {
        let score = host.oom_score_adj;
        return Err(Error::invalid(format!("invalid value {score}, range for oom score adj is [-1000, 1000]")));
    }
    host.extra_hosts.iter().flatten().try_for_each(|entry| validate_extra_host(entry))?;
    if host.tmpfs.keys().any(|target| target.trim_end_matches('/').is_empty()) {
        return Err(Error::invalid("invalid specification: destination can't be '/'"));
    }
    if host.annotations.contains_key("") {
        return Err(Error::invalid("invalid Annotations: the empty string is not permitted as an annotation key"));
    }
    Ok(())
}

/// Checks that an extra host has the form `name:address` or `name=address`.
pub(crate) fn validate_extra_host(entry: &str) -> Result<()> {
    let parts = entry.split_once(['=', ':']).filter(|(name, address)| !name.is_empty() && !address.is_empty());
    let (_, address) = parts.ok_or_else(|| Error::invalid(format!("bad format for add-host: {entry:?}")))?;
    if address != HOST_GATEWAY && address.trim_matches(['[', ']']).parse::<IpAddr>().is_err() {
        return Err(Error::invalid(format!("invalid IP address in add-host: {address:?}")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn checked(host: Value) -> Result<()> {
        validate_host_config(&serde_json::from_value(host).unwrap())
    }

    #[test]
    fn each_field_takes_its_words_and_no_others() {
        for good in [
            json!({"IpcMode": "shareable", "PidMode": "container:a", "UTSMode": "host", "CgroupnsMode": "private"}),
            json!({"ExtraHosts": ["a:10.0.0.1", "b:::1", "c=[::1]", "d:host-gateway"], "OomScoreAdj": -1000}),
            json!({"Tmpfs": {"/run": ""}, "Annotations": {"a": ""}}),
        ] {
            checked(good).unwrap();
        }
        for (bad, expect) in [
            (json!({"IpcMode": "invalid"}), "invalid IPC mode: invalid"),
            (json!({"PidMode": "container"}), "invalid PID mode: container"),
            (json!({"PidMode": "container:"}), "invalid PID mode: container:"),
            (json!({"UTSMode": "container:a"}), "invalid UTS mode"),
            (json!({"CgroupnsMode": "x"}), "invalid cgroup namespace mode: x"),
            (json!({"OomScoreAdj": 5000}), "invalid value 5000"),
            (json!({"ExtraHosts": ["bad"]}), "bad format for add-host: \"bad\""),
            (json!({"ExtraHosts": ["a:b"]}), "invalid IP address in add-host: \"b\""),
            (json!({"Tmpfs": {"/": ""}}), "destination can't be '/'"),
            (json!({"Annotations": {"": "a"}}), "empty string"),
        ] {
            let message = checked(bad).unwrap_err().message;
            assert!(message.contains(expect), "{message}");
        }
    }
}
