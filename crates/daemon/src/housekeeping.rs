//! Refills the disk reserve, reports how full the disk is, and returns free memory to the kernel.

use skep_api::backend::SystemInfo;
use skep_engine::sys::allocator::release_free_memory;
use skep_os::disk_reserve;
use skep_recurring::LogLimiter;
use std::convert::Infallible;
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::task::spawn_blocking;

const PRESSURE_INTERVAL: Duration = Duration::from_secs(2);
const REFILL_INTERVAL: Duration = Duration::from_secs(20);
/// The free share of the disk, in percent, at which each level of pressure begins.
const LEVELS_PERCENT: [u64; 2] = [10, 2];
/// A larger disk counts as one of this size, because a tenth of it is plenty.
const COUNTED_BYTES_MAX: u64 = 50 << 30;

pub(crate) async fn run(data_root: &Path, system: &watch::Sender<SystemInfo>) -> Infallible {
    tokio::select! {
        never = report_disk_pressure(data_root, system) => never,
        never = refill_reserve_and_release_memory() => never,
    }
}

async fn report_disk_pressure(data_root: &Path, system: &watch::Sender<SystemInfo>) -> Infallible {
    loop {
        tokio::time::sleep(PRESSURE_INTERVAL).await;
        let before = system.borrow().disk_pressure;
        let pressure = measure_disk_pressure(data_root, before);
        if pressure == before {
            continue;
        }
        if before == 0 {
            tracing::warn!("the disk is nearly full, so new tasks prefer other nodes: see skep system df");
        } else if pressure == 0 {
            tracing::info!("the disk has room again");
        }
        system.send_modify(|system| system.disk_pressure = pressure);
    }
}

async fn refill_reserve_and_release_memory() -> Infallible {
    let failures = LogLimiter::default();
    loop {
        let work = || {
            release_free_memory();
            disk_reserve::refill()
        };
        if let Ok(Err(error)) = spawn_blocking(work).await
            && failures.record_failure(&error, Instant::now()).is_some()
        {
            tracing::warn!(%error, "cannot reserve disk space, so a full disk would stop a manager on this node");
        }
        tokio::time::sleep(REFILL_INTERVAL).await;
    }
}

/// Returns the level for [`skep_model::node::NodeDescription::disk_pressure`], by bytes or by inodes.
pub(crate) fn measure_disk_pressure(data_root: &Path, before: u8) -> u8 {
    let Ok(disk) = rustix::fs::statvfs(data_root) else { return before };
    let size_bytes = (disk.f_blocks.saturating_sub(disk.f_bfree) + disk.f_bavail).saturating_mul(disk.f_frsize);
    let of_bytes = pressure(disk.f_bavail.saturating_mul(disk.f_frsize), size_bytes.min(COUNTED_BYTES_MAX), before);
    of_bytes.max(pressure(disk.f_ffree, disk.f_files, before))
}

/// A level lasts until half as much again is free, because each change renews the node's session.
fn pressure(free: u64, total: u64, before: u8) -> u8 {
    let mut level = 0;
    for percent in LEVELS_PERCENT {
        let percent = if before > level { percent * 3 / 2 } else { percent };
        if free < total / 100 * percent {
            level += 1;
        }
    }
    level
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_level_ends_later_than_it_begins() {
        let mut level = 0;
        for (free, expected) in [(120, 0), (99, 1), (25, 1), (0, 2), (25, 2), (120, 1), (150, 0)] {
            level = pressure(free, 1000, level);
            assert_eq!(level, expected, "{free}");
        }
        assert_eq!(pressure(0, 0, 2), 0, "btrfs counts no inodes");
    }
}
