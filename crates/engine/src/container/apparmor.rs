//! Loads and selects the AppArmor profiles of containers.
//!
//! A container needs a profile because an unconfined process takes on any host profile that matches the path of a
//! program it executes. The host's profiles for `tcpdump` or `sudo` would then apply inside the container. With a
//! profile of its own, all the container's processes inherit that one instead.

use super::spec::{capabilities, confinement};
use crate::sys::kernel_features::KernelFeatures;
use skep_model::container::HostConfig;
use skep_model::{Error, Result};
use std::io::{ErrorKind, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Mutex;

/// The default profile. It has Docker's name, because users' files and tools refer to it.
pub(super) const DEFAULT: &str = "docker-default";
/// The default AppArmor profile for containers with `CAP_SYS_ADMIN`. It allows mounting, because that is what the
/// capability is granted for.
const DEFAULT_WITH_MOUNT: &str = "skep-mount";
pub(super) const UNCONFINED: &str = "unconfined";

const ENABLED: &str = "/sys/module/apparmor/parameters/enabled";
const LOADED_PROFILES: &str = "/sys/kernel/security/apparmor/profiles";
/// The path of the AppArmor policy ABI file that the default profiles declare. Declaring an ABI makes newer versions of
/// `apparmor_parser` interpret the rules in the same way as older ones.
const ABI_FILE: &str = "/etc/apparmor.d/abi/3.0";
const PARSER: &str = "apparmor_parser";
const RULES: &str = include_str!("apparmor.rules");

/// Whether this host can confine containers with AppArmor.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AppArmorStatus {
    /// The kernel does not use AppArmor.
    Disabled,
    /// The default profiles are loaded.
    Ready,
    /// The kernel uses AppArmor, but the default profiles cannot be loaded, for this reason.
    Unavailable(String),
}

/// Loads the default profiles and decides which profile a process gets.
pub(crate) struct AppArmorProfiles {
    status: Mutex<AppArmorStatus>,
}

impl AppArmorProfiles {
    /// Loads the default profiles if the kernel uses AppArmor. Blocks while `apparmor_parser` runs.
    pub(crate) fn load() -> Self {
        let apparmor = Self { status: Mutex::new(AppArmorStatus::Disabled) };
        if std::fs::read(ENABLED).is_ok_and(|value| value.starts_with(b"Y")) {
            apparmor.load_default_profiles();
        }
        apparmor
    }

    pub(crate) fn status(&self) -> AppArmorStatus {
        skep_os::lock_ignoring_poison(&self.status).clone()
    }

    /// Returns the AppArmor profile to apply to a container configured with `profile`, or `None` to run unconfined.
    /// Blocks if `apparmor_parser` has to load the profile.
    ///
    /// # Errors
    /// The user named a profile that is not loaded.
    pub(crate) fn resolve_profile(&self, profile: &str) -> Result<Option<String>> {
        if matches!(profile, "" | UNCONFINED) || self.status() == AppArmorStatus::Disabled {
            return Ok(None);
        }
        // Checked at each use: a restart of the host's AppArmor service may unload profiles.
        if is_profile_loaded(profile) {
            return Ok(Some(profile.to_owned()));
        }
        if is_default_profile(profile) {
            // A parser that has failed is not run again for every start.
            if self.status() == AppArmorStatus::Ready {
                self.load_default_profiles();
            }
            return Ok(is_profile_loaded(profile).then(|| profile.to_owned()));
        }
        Err(Error::invalid(format!(
            "AppArmor profile {profile} is not loaded: load it with `{PARSER} --replace FILE`, or name another one"
        )))
    }

    /// Returns the profile that `inspect` shows for a container configured with `profile`.
    pub(crate) fn profile_for_inspect<'a>(&self, profile: &'a str) -> &'a str {
        match self.status() {
            AppArmorStatus::Disabled => "",
            AppArmorStatus::Unavailable(_) if is_default_profile(profile) => "",
            AppArmorStatus::Unavailable(_) | AppArmorStatus::Ready => profile,
        }
    }

    /// Loads the default AppArmor profiles that the kernel does not have yet. A profile that is already loaded is not
    /// replaced, because Docker or the operator may have installed it.
    fn load_default_profiles(&self) {
        let mut missing = [DEFAULT, DEFAULT_WITH_MOUNT].into_iter().filter(|name| !is_profile_loaded(name));
        let loaded =
            missing.try_for_each(|name| load_profile(&render_default_profile(name, Path::new(ABI_FILE).exists())));
        let status = match loaded {
            Ok(()) if is_profile_loaded(DEFAULT) => AppArmorStatus::Ready,
            Ok(()) => AppArmorStatus::Unavailable(format!("{LOADED_PROFILES} does not list it")),
            Err(reason) => AppArmorStatus::Unavailable(reason),
        };
        if let AppArmorStatus::Unavailable(reason) = &status {
            tracing::warn!(reason, "cannot load the default AppArmor profile: containers run unconfined");
        }
        *skep_os::lock_ignoring_poison(&self.status) = status;
    }
}

/// Chooses the AppArmor profile of a new container.
///
/// # Errors
/// The container's security options or capabilities are invalid.
pub(super) fn choose_profile(host: &HostConfig, kernel: &KernelFeatures) -> Result<String> {
    if let Some(named) = confinement::parse_security_options(&host.security_opt)?.apparmor_profile {
        return Ok(named);
    }
    let may_mount = capabilities::effective_capabilities(host, &kernel.capabilities)?.contains("CAP_SYS_ADMIN");
    let profile = match (host.privileged, may_mount) {
        (true, _) => UNCONFINED,
        (false, true) => DEFAULT_WITH_MOUNT,
        (false, false) => DEFAULT,
    };
    Ok(profile.to_owned())
}

fn is_default_profile(profile: &str) -> bool {
    matches!(profile, DEFAULT | DEFAULT_WITH_MOUNT)
}

/// Whether the kernel lists the profile (one `name (mode)` per line). Returns `false` if the list is unreadable.
fn is_profile_loaded(profile: &str) -> bool {
    let list = std::fs::read_to_string(LOADED_PROFILES).unwrap_or_default();
    list.lines().any(|line| line.rsplit_once(" (").is_some_and(|(name, _)| name == profile))
}

fn render_default_profile(name: &str, has_abi: bool) -> String {
    let abi = if has_abi { format!("abi \"{ABI_FILE}\",\n") } else { String::new() };
    let mount = if name == DEFAULT_WITH_MOUNT { "  mount,\n  pivot_root,\n" } else { "  deny mount,\n" };
    let peers: String =
        [DEFAULT, DEFAULT_WITH_MOUNT].map(|peer| format!("  signal peer={peer},\n  ptrace peer={peer},\n")).concat();
    format!("{abi}profile {name} flags=(attach_disconnected,mediate_deleted) {{\n{RULES}{mount}{peers}}}\n")
}

/// Compiles an AppArmor profile and loads it into the kernel. On failure, returns the reason as text.
fn load_profile(text: &str) -> Result<(), String> {
    let run = |program: &Path| {
        let mut parser = Command::new(program);
        parser.args(["--replace", "--skip-cache"]).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut child = parser.spawn()?;
        let written = child.stdin.take().map_or(Ok(()), |mut input| input.write_all(text.as_bytes()));
        let output = child.wait_with_output()?;
        // A failing parser may close stdin early; its own message is more useful than the write error.
        if output.status.success() { written.map(|()| output) } else { Ok(output) }
    };
    // The PATH of a daemon that was started by hand may lack sbin.
    let in_sbin = Path::new("/sbin").join(PARSER);
    match run(if in_sbin.exists() { &in_sbin } else { Path::new(PARSER) }) {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => Err(format!("{PARSER} failed: {}", String::from_utf8_lossy(&output.stderr).trim())),
        Err(error) if error.kind() == ErrorKind::NotFound => Err(format!("{PARSER} is not installed")),
        Err(error) => Err(format!("cannot run {PARSER}: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::container::spec::resources::tests::kernel;

    #[test]
    fn a_named_profile_wins_over_privileges_and_capabilities() {
        let mut kernel = kernel();
        kernel.capabilities.insert("CAP_SYS_ADMIN".into());
        let chosen = |privileged, cap_add: &[&str], security_opt: &[&str]| {
            let owned = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect();
            let cap_add = owned(cap_add);
            let security_opt = owned(security_opt);
            choose_profile(&HostConfig { privileged, cap_add, security_opt, ..HostConfig::default() }, &kernel).unwrap()
        };
        assert_eq!(chosen(false, &[], &[]), DEFAULT);
        assert_eq!(chosen(false, &["sys_admin"], &[]), DEFAULT_WITH_MOUNT);
        assert_eq!(chosen(false, &["ALL"], &["apparmor="]), DEFAULT_WITH_MOUNT);
        assert_eq!(chosen(true, &[], &[]), UNCONFINED);
        assert_eq!(chosen(true, &[], &["apparmor=own"]), "own");
        assert_eq!(chosen(false, &["SYS_ADMIN"], &["apparmor:docker-default"]), DEFAULT);
    }

    #[test]
    fn a_profile_that_is_not_applied_is_not_shown() {
        let with = |status| AppArmorProfiles { status: Mutex::new(status) };
        assert_eq!(with(AppArmorStatus::Disabled).profile_for_inspect("own"), "");
        assert_eq!(with(AppArmorStatus::Disabled).resolve_profile("own"), Ok(None));
        let unavailable = with(AppArmorStatus::Unavailable("no parser".into()));
        assert_eq!((unavailable.profile_for_inspect(DEFAULT), unavailable.profile_for_inspect("own")), ("", "own"));
        assert!(unavailable.resolve_profile("no-such-profile").unwrap_err().message.contains("is not loaded"));
        assert_eq!(with(AppArmorStatus::Ready).profile_for_inspect(DEFAULT), DEFAULT);
    }
}
