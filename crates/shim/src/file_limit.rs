//! Postpones a very low limit of open files. Libcontainer sets the limits first, and then needs descriptors itself.

use crate::error::LaunchError;
use crate::syscalls;
use libcontainer::oci_spec::runtime::{PosixRlimit, PosixRlimitBuilder, PosixRlimitType, Spec};

/// Enough for libcontainer to prepare a container.
const FILES_FOR_SETUP: u64 = 64;

/// Raises a lower limit in `spec`, and returns the original. Lowering it again needs no privilege.
pub(crate) fn take_low_file_limit(spec: &mut Spec) -> Option<PosixRlimit> {
    let process = spec.process_mut().as_mut()?;
    let mut limits = process.rlimits().clone()?;
    let limit = limits.iter_mut().find(|limit| limit.typ() == PosixRlimitType::RlimitNofile)?;
    let original = *limit;
    // A soft limit above the hard one is left for libcontainer to refuse.
    if original.soft() >= FILES_FOR_SETUP || original.soft() > original.hard() {
        return None;
    }
    let raised = PosixRlimitBuilder::default().typ(original.typ()).soft(FILES_FOR_SETUP);
    *limit = raised.hard(original.hard().max(FILES_FOR_SETUP)).build().ok()?;
    process.set_rlimits(Some(limits));
    Some(original)
}

/// Runs inside the container.
pub(crate) fn apply_file_limit(limit: &PosixRlimit) -> Result<(), LaunchError> {
    syscalls::set_rlimit(libc::RLIMIT_NOFILE, limit.soft(), limit.hard())
        .map_err(|error| LaunchError::runtime_failure(format!("setting the limit of open files: {error}")))
}
