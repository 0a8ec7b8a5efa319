//! Freezes and thaws all processes of a cgroup.

use crate::sys::kernel_features::KernelFeatures;
use crate::sys::process;
use skep_model::{Error, Result};
use std::path::Path;
use std::time::Duration;
use tokio::io::Interest;

/// The timeout for a freeze, which a process in uninterruptible sleep can delay.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often to poll the freezer state on cgroup v1, which has no notification.
const STATE_INTERVAL: Duration = Duration::from_millis(1);

/// Freezes or thaws a cgroup and waits for the change. Returns `false` if the cgroup no longer exists.
pub(crate) async fn set_frozen(kernel: &KernelFeatures, cgroup_path: &str, frozen: bool) -> Result<bool> {
    let dir = kernel.cgroup_dir("freezer", cgroup_path);
    let done = async {
        if kernel.cgroup_v2 {
            set_frozen_cgroup_v2(&dir, frozen).await
        } else {
            set_frozen_cgroup_v1(&dir, frozen).await
        }
    };
    match tokio::time::timeout(FREEZE_TIMEOUT, done).await {
        Ok(Ok(())) => Ok(true),
        Ok(Err(error)) if !dir.exists() || error.raw_os_error() == Some(libc::ENODEV) => Ok(false),
        Ok(Err(error)) => Err(Error::internal(format!("freeze {}: {error}", dir.display()))),
        Err(_) => Err(Error::internal("unable to freeze: the container's processes did not stop in time")),
    }
}

async fn set_frozen_cgroup_v1(dir: &Path, frozen: bool) -> std::io::Result<()> {
    let path = dir.join("freezer.state");
    let wanted = if frozen { "FROZEN" } else { "THAWED" };
    loop {
        // Write again each round: a process that forks meanwhile escapes the first freeze.
        std::fs::write(&path, wanted)?;
        if std::fs::read_to_string(&path)?.trim() == wanted {
            return Ok(());
        }
        tokio::time::sleep(STATE_INTERVAL).await;
    }
}

async fn set_frozen_cgroup_v2(dir: &Path, frozen: bool) -> std::io::Result<()> {
    let wanted = format!("frozen {}", u8::from(frozen));
    let events = std::fs::File::open(dir.join("cgroup.events"))?;
    let events = process::register_async_fd(events.into(), Interest::PRIORITY)?;
    std::fs::write(dir.join("cgroup.freeze"), if frozen { "1" } else { "0" })?;
    loop {
        if std::fs::read_to_string(dir.join("cgroup.events"))?.lines().any(|line| line == wanted) {
            return Ok(());
        }
        events.ready(Interest::PRIORITY).await?.clear_ready();
    }
}
