//! Checks for containers with user namespace remapping (`userns-remap`).

use crate::config::EngineDefaults;
use skep_model::container::HostConfig;
use skep_model::{Error, Result};

/// Rejects options that are incompatible with user namespace remapping.
///
/// # Errors
/// An option needs privileges on the host. The message matches Docker's.
pub(crate) fn validate_userns_options(defaults: &EngineDefaults, host: &HostConfig) -> Result<()> {
    if defaults.userns_remap_id_range(host).is_none() {
        return Ok(());
    }
    let shares = |what: &str| format!("cannot share the host's {what} namespace when user namespaces are enabled");
    let refused = [
        (
            host.privileged,
            "privileged mode is incompatible with user namespaces. You must run the container in the host \
             namespace when running privileged mode"
                .to_owned(),
        ),
        (host.network_mode == "host", shares("network")),
        (host.pid_mode == "host", shares("PID")),
        (host.ipc_mode == "host", shares("IPC")),
    ];
    match refused.into_iter().find(|(is_so, _)| *is_so) {
        Some((_, why)) => Err(Error::invalid(format!("{why} (--userns=host gives it the host's users)"))),
        None => Ok(()),
    }
}
