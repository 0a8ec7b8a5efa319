//! Drops capabilities and installs the seccomp filter just before a process is executed.

use crate::error::LaunchError;
use crate::seccomp::SeccompFilter;
use caps::{CapSet, Capability, CapsHashSet};
use skep_model::shim_protocol::ShimConfig;

/// The capabilities and the seccomp filter of a process.
pub(crate) struct ProcessConfinement {
    capabilities: CapsHashSet,
    filter: Option<SeccompFilter>,
    no_new_privileges: bool,
}

impl ProcessConfinement {
    /// Prepares the capabilities and seccomp filter for a process that has not been forked yet. The filter is compiled
    /// unless it is already cached.
    pub(crate) fn prepare(config: &ShimConfig, no_new_privileges: bool) -> Result<Self, LaunchError> {
        // Unknown capability names are ignored: they could not be granted anyway.
        let capabilities = config.capabilities.iter().filter_map(|name| name.parse().ok()).collect();
        let filter = config
            .seccomp
            .as_ref()
            .map(SeccompFilter::load_or_compile)
            .transpose()
            .map_err(LaunchError::runtime_failure)?;
        Ok(Self { capabilities, filter, no_new_privileges })
    }

    /// Drops this process's capabilities and installs its seccomp filter. Before calling this, the process must switch
    /// to its final user in a way that keeps all capabilities.
    ///
    /// Installing a filter requires either `no_new_privs` or `CAP_SYS_ADMIN`. If `no_new_privs` is not set, the filter
    /// is therefore installed before the capabilities are dropped.
    pub(crate) fn apply(&self) -> Result<(), LaunchError> {
        if self.no_new_privileges {
            nix::sys::prctl::set_no_new_privs().map_err(launch_error_for_step("set no_new_privs"))?;
        }
        // Changing the user emptied the effective set.
        let all = caps::read(None, CapSet::Permitted).map_err(launch_error_for_step("read capabilities"))?;
        caps::set(None, CapSet::Effective, &all).map_err(launch_error_for_step("reset capabilities"))?;
        if !self.no_new_privileges {
            self.install_seccomp_filter()?;
        }
        self.drop_capabilities().map_err(launch_error_for_step("drop capabilities"))?;
        if self.no_new_privileges {
            self.install_seccomp_filter()?;
        }
        Ok(())
    }

    fn install_seccomp_filter(&self) -> Result<(), LaunchError> {
        match &self.filter {
            Some(filter) => filter.install().map_err(launch_error_for_step("load seccomp profile")),
            None => Ok(()),
        }
    }

    fn drop_capabilities(&self) -> Result<(), caps::errors::CapsError> {
        for other in caps::read(None, CapSet::Bounding)?.difference(&self.capabilities) {
            caps::drop(None, CapSet::Bounding, *other)?;
        }
        caps::clear(None, CapSet::Ambient)?;
        let none: CapsHashSet = std::iter::empty::<Capability>().collect();
        caps::set(None, CapSet::Inheritable, &none)?;
        caps::set(None, CapSet::Effective, &self.capabilities)?;
        caps::set(None, CapSet::Permitted, &self.capabilities)
    }
}

fn launch_error_for_step<E: std::fmt::Display>(step: &'static str) -> impl FnOnce(E) -> LaunchError {
    move |error| LaunchError::runtime_failure(format!("{step}: {error}"))
}
