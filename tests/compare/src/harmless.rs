//! Refuses requests that could affect the machine on which the comparison runs.

use anyhow::{Result, ensure};
use serde_json::Value;

/// The directory on each simulated machine's own disk that containers may mount.
pub(crate) const SCRATCH: &str = "/var/lib/scratch";
const NAMESPACE_MODES: [&str; 7] =
    ["NetworkMode", "PidMode", "IpcMode", "UTSMode", "UsernsMode", "CgroupnsMode", "Target"];
const HOST_PATHS: [&str; 6] = ["Binds", "Source", "PathOnHost", "Path", "device", "ContainerIDFile"];
const CAPABILITIES: [&str; 3] = ["CapAdd", "CapabilityAdd", "DeviceCgroupRules"];
/// Capabilities that act only within the container's namespaces, and a rule for `/dev/null`.
const HARMLESS_GRANTS: [&str; 5] = ["NET_ADMIN", "SYS_PTRACE", "c 1:3 rwm", "in valid!", ""];

pub(crate) fn require_harmless(target: &str, body: &str) -> Result<()> {
    ensure!(!target.contains("networkmode=host"), "the host's network is not allowed");
    // A body that is not JSON is an archive, or malformed on purpose.
    serde_json::from_str(body).map_or(Ok(()), |body| check("", &body))
}

fn check(field: &str, value: &Value) -> Result<()> {
    match value {
        Value::Object(fields) => return fields.iter().try_for_each(|(name, value)| check(name, value)),
        Value::Array(items) => return items.iter().try_for_each(|item| check(field, item)),
        Value::Bool(true) => ensure!(field != "Privileged", "a privileged process is not allowed"),
        Value::String(text) if NAMESPACE_MODES.contains(&field) => {
            ensure!(text != "host", "{field}: a namespace of the host is not allowed");
        }
        Value::String(text) if HOST_PATHS.contains(&field) && text.starts_with('/') => {
            ensure!(text.starts_with(SCRATCH) && !text.contains(".."), "{field}: {text} is outside {SCRATCH}");
        }
        Value::String(text) if CAPABILITIES.contains(&field) => {
            let name = text.to_uppercase().replace("CAP_", "");
            ensure!(HARMLESS_GRANTS.iter().any(|grant| grant.to_uppercase() == name), "{field}: {text} is not allowed");
        }
        _ => {}
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::step::Case;

    fn is_accepted(host_config: &str) -> bool {
        Case::default().push("test", &[format!("run c1 {{\"HostConfig\":{{{host_config}}}}}")]).is_ok()
    }

    #[test]
    fn only_steps_that_stay_inside_the_container_are_accepted() {
        assert!(is_accepted(r#""Binds":["/var/lib/scratch/a:/a","v1:/b"],"CapAdd":["cap_net_admin"]"#));
        for harmful in [
            r#""Privileged":true"#,
            r#""PidMode":"host""#,
            r#""Binds":["/etc:/a"]"#,
            r#""Mounts":[{"Source":"/var/lib/scratch/../.."}]"#,
            r#""CapAdd":["ALL"]"#,
        ] {
            assert!(!is_accepted(harmful), "{harmful}");
        }
    }
}
