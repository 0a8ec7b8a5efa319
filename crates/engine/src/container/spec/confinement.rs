//! Restricts a container's processes: capabilities and system calls.

use super::{capabilities, seccomp};
use crate::sys::kernel_features::KernelFeatures;
use serde_json::Value;
use sha2::{Digest, Sha256};
use skep_model::container::HostConfig;
use skep_model::shim_protocol::SeccompProfile;
use skep_model::{Error, Result};
use std::collections::BTreeSet;
use std::io::Write;
use std::path::Path;

/// Restrictions that the shim applies before the process runs.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct CapabilitiesAndSeccomp {
    pub(crate) capabilities: BTreeSet<String>,
    /// The seccomp profile in OCI form; `None` allows every system call.
    pub(crate) seccomp: Option<Value>,
}

/// Returns the capabilities and seccomp profile of a container's main process.
///
/// # Errors
/// An option is invalid, or the seccomp profile cannot be parsed.
pub(crate) fn container_caps_and_seccomp(host: &HostConfig, kernel: &KernelFeatures) -> Result<CapabilitiesAndSeccomp> {
    let capabilities = capabilities::effective_capabilities(host, &kernel.capabilities)?;
    let security = parse_security_options(&host.security_opt)?;
    let seccomp = match &security.seccomp_profile {
        _ if security.seccomp_unconfined => None,
        // An explicit profile applies even to a privileged container.
        None if host.privileged => None,
        Some(text) => Some(seccomp::parse_custom_profile(text, &capabilities)?),
        None => Some(seccomp::default_profile(&capabilities)),
    };
    Ok(CapabilitiesAndSeccomp { capabilities, seccomp })
}

/// Returns the capabilities and seccomp profile of an exec. Even a privileged exec keeps its container's seccomp
/// profile.
///
/// # Errors
/// A security option is invalid, or the seccomp profile cannot be parsed.
pub(crate) fn exec_caps_and_seccomp(
    host: &HostConfig,
    privileged: bool,
    kernel: &KernelFeatures,
) -> Result<CapabilitiesAndSeccomp> {
    let of_container = container_caps_and_seccomp(host, kernel)?;
    let capabilities = if privileged { kernel.capabilities.clone() } else { of_container.capabilities };
    Ok(CapabilitiesAndSeccomp { capabilities, ..of_container })
}

/// Stores a seccomp profile in `directory` unless it is already there. The file name is a hash of the content and of
/// skep's version, because the compiled filter depends on that version's system call table.
///
/// # Errors
/// The file cannot be written.
pub(crate) fn store_seccomp_profile(directory: &Path, profile: &Value) -> Result<SeccompProfile> {
    let text = profile.to_string();
    let digest = Sha256::new().chain_update(env!("CARGO_PKG_VERSION")).chain_update(&text).finalize();
    let name = hex::encode(digest);
    let source = directory.join(format!("{name}.json"));
    if !source.exists() {
        std::fs::create_dir_all(directory)?;
        // Two starts may race here, so each writes its own temporary file.
        let mut file = tempfile::NamedTempFile::new_in(directory)?;
        file.write_all(text.as_bytes())?;
        file.persist(&source).map_err(|failed| failed.error)?;
    }
    Ok(SeccompProfile { compiled: source.with_extension("bpf"), source })
}

/// The parsed `--security-opt`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct SecurityOptions {
    pub(crate) no_new_privileges: bool,
    /// Whether `/sys/fs/cgroup` is writable, for programs that manage their own child cgroups.
    pub(crate) writable_cgroups: bool,
    pub(crate) seccomp_unconfined: bool,
    /// The JSON text of a custom seccomp profile.
    pub(crate) seccomp_profile: Option<String>,
    pub(crate) apparmor_profile: Option<String>,
    pub(crate) warnings: Vec<String>,
}

/// Parses `--security-opt` values.
///
/// # Errors
/// An option is invalid by Docker's rules.
pub(crate) fn parse_security_options(options: &[String]) -> Result<SecurityOptions> {
    let mut out = SecurityOptions::default();
    for option in options {
        let (key, value) = option.split_once(['=', ':']).unwrap_or((option, ""));
        match (key, value) {
            ("no-new-privileges", "" | "true") => out.no_new_privileges = true,
            ("no-new-privileges", "false") => out.no_new_privileges = false,
            ("writable-cgroups", "" | "true") => out.writable_cgroups = true,
            ("writable-cgroups", "false") => out.writable_cgroups = false,
            ("seccomp", "unconfined") => out.seccomp_unconfined = true,
            ("seccomp", "builtin" | "") => {}
            ("seccomp", profile) => out.seccomp_profile = Some(profile.to_owned()),
            ("apparmor", "") | ("label", "disable") | ("systempaths", "unconfined") => {}
            ("apparmor", profile) => out.apparmor_profile = Some(profile.to_owned()),
            ("label", label) => out.warnings.push(format!("SELinux is not supported: label {label} is not applied")),
            _ => return Err(Error::invalid(format!("invalid --security-opt 2: {option:?}"))),
        }
    }
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::container::spec::resources::tests::kernel;

    #[test]
    fn unknown_security_options_are_refused() {
        assert!(parse_security_options(&["nonsense=1".into()]).is_err());
        assert!(parse_security_options(&["no-new-privileges".into()]).unwrap().no_new_privileges);
    }

    #[test]
    fn a_privileged_container_has_no_filter_and_a_privileged_exec_keeps_its_own() {
        let privileged = HostConfig { privileged: true, ..HostConfig::default() };
        assert_eq!(container_caps_and_seccomp(&privileged, &kernel()).unwrap().seccomp, None);
        let profile = r#"seccomp={"defaultAction": "SCMP_ACT_ALLOW"}"#.to_owned();
        let named = HostConfig { security_opt: vec![profile], ..privileged };
        assert!(container_caps_and_seccomp(&named, &kernel()).unwrap().seccomp.is_some());
        let plain = HostConfig::default();
        let exec = exec_caps_and_seccomp(&plain, true, &kernel()).unwrap();
        assert_eq!(exec.capabilities, kernel().capabilities);
        assert_eq!(exec.seccomp, container_caps_and_seccomp(&plain, &kernel()).unwrap().seccomp);
        assert!(exec.seccomp.is_some());
    }

    #[test]
    fn equal_profiles_share_a_file_and_others_do_not() {
        let directory = tempfile::tempdir().unwrap();
        let store = |text: &str| store_seccomp_profile(directory.path(), &serde_json::from_str(text).unwrap()).unwrap();
        let first = store(r#"{"defaultAction": "SCMP_ACT_ALLOW"}"#);
        assert_eq!(store(r#"{"defaultAction": "SCMP_ACT_ALLOW"}"#), first);
        assert_ne!(store(r#"{"defaultAction": "SCMP_ACT_ERRNO"}"#), first);
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 2);
    }
}
