//! Describes this node's volumes to the leader, and checks that the volumes a task mounts are the very ones that the
//! leader chose for it.

use skep_engine::Engine;
use skep_model::task::Task;
use skep_model::volume::{VolumeCopy, VolumeInfo};
use skep_model::{Error, Result, Timestamp};
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// Minimum interval between measurements of a volume.
const MEASURE_PERIOD: Duration = Duration::from_secs(10);
/// The interval between two measurements of a volume's size is at least this multiple of the time that a measurement
/// takes. Volumes with many files take longer, so they are measured less often.
const MEASURE_COST_SHARE: u32 = 200;
/// Divisor that sets the smallest change of a volume's size worth reporting: 10 means more than a tenth of the old
/// size. Smaller changes are ignored, because each report causes a write to the swarm's store.
const CHANGE_SHARE: u64 = 10;

/// The volume sizes and free disk space to report to the leader, as last measured.
#[derive(Default)]
struct VolumeDiskUsage {
    /// Volume sizes by name and creation time.
    sizes: BTreeMap<(String, Timestamp), VolumeSize>,
    free_bytes: Option<u64>,
}

struct VolumeSize {
    bytes: u64,
    due: Instant,
}

#[derive(Default)]
pub(super) struct VolumeUsageMeter {
    figures: Mutex<VolumeDiskUsage>,
    /// Notified when a size or the free space has changed.
    pub(super) changed: Notify,
}

impl VolumeUsageMeter {
    /// Describes the named volumes in the data root, and the free space there.
    pub(super) fn list_volumes_and_free_space(&self, engine: &Engine) -> (BTreeMap<String, VolumeCopy>, Option<u64>) {
        let figures = self.lock_measured_volume_sizes();
        let describe = |volume: VolumeInfo| {
            let is_empty = std::fs::read_dir(&volume.mountpoint).is_ok_and(|mut entries| entries.next().is_none());
            let copy = VolumeCopy {
                created: volume.created,
                size_bytes: figures.sizes.get(&(volume.name.clone(), volume.created)).map(|size| size.bytes),
                has_content: !is_empty,
                restored_at: volume.restored_at,
                stale_since: volume.stale_since,
                ..VolumeCopy::default()
            };
            (volume.name, copy)
        };
        (named_volumes(engine).map(describe).collect(), figures.free_bytes)
    }

    /// Periodically measures volumes and free space until the future is dropped.
    pub(super) async fn run_measuring_loop(&self, engine: &Engine) {
        loop {
            if self.measure_disk_usage(engine).await {
                self.changed.notify_one();
            }
            tokio::time::sleep(MEASURE_PERIOD).await;
        }
    }

    /// Measures the volumes' sizes and the free disk space once. Returns whether any of them changed enough to be
    /// reported to the leader.
    async fn measure_disk_usage(&self, engine: &Engine) -> bool {
        let mut has_changed = false;
        let volumes: Vec<VolumeInfo> = named_volumes(engine).collect();
        self.lock_measured_volume_sizes().sizes.retain(|(name, created), _| {
            engine.find_volume_on_this_host(name).is_some_and(|volume| volume.created == *created)
        });
        for volume in volumes {
            let key = (volume.name.clone(), volume.created);
            let began = Instant::now();
            if self.lock_measured_volume_sizes().sizes.get(&key).is_some_and(|size| size.due > began) {
                continue;
            }
            let measured = match engine.volume_size_on_disk(&volume.name).await {
                Ok(bytes) => bytes,
                Err(error) => {
                    tracing::debug!(volume = volume.name, %error, "cannot measure a volume");
                    continue;
                }
            };
            let mut figures = self.lock_measured_volume_sizes();
            let before = figures.sizes.get(&key).map(|size| size.bytes);
            let bytes = ignore_small_size_change(before, measured);
            has_changed |= before != Some(bytes);
            figures.sizes.insert(key, VolumeSize { bytes, due: began + began.elapsed() * MEASURE_COST_SHARE });
        }
        // A node that cannot measure its free space is treated like one of an earlier version.
        let space = engine.disk_space_for_volume_move(Vec::new(), None).await.ok();
        let mut figures = self.lock_measured_volume_sizes();
        let free_bytes = space.map(|space| {
            ignore_small_size_change(figures.free_bytes, space.free_bytes.saturating_sub(space.reserve_bytes))
        });
        has_changed |= figures.free_bytes != free_bytes;
        figures.free_bytes = free_bytes;
        has_changed
    }

    fn lock_measured_volume_sizes(&self) -> MutexGuard<'_, VolumeDiskUsage> {
        self.figures.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the replica that used each volume last.
pub(super) fn last_users(engine: &Engine) -> BTreeMap<String, String> {
    named_volumes(engine).map(|volume| (volume.name, volume.used_by)).collect()
}

fn named_volumes(engine: &Engine) -> impl Iterator<Item = VolumeInfo> + use<> {
    engine.volume_list().into_iter().filter(|volume| !volume.anonymous && volume.is_stored_in_data_root())
}

/// Returns the size to report: the previous size `before` if the newly `measured` size is close to it, and otherwise
/// the new size.
fn ignore_small_size_change(before: Option<u64>, measured: u64) -> u64 {
    before.filter(|before| before.abs_diff(measured) <= before / CHANGE_SHARE).unwrap_or(measured)
}

/// Rejects a task if a local volume is not the one that the leader chose for the task. This can happen because the
/// leader relies on this node's last report, and the volume may have been removed or recreated since.
pub(crate) fn verify_volumes_match_assignment(task: &Task, find: impl Fn(&str) -> Option<VolumeInfo>) -> Result<()> {
    for (name, chosen) in &task.volumes {
        let problem = match find(name) {
            Some(volume) if volume.stale_since.is_set() => "is stale",
            _ if !chosen.is_set() => continue,
            Some(volume) if volume.created == *chosen => continue,
            Some(_) => "is not the one that has the service's data",
            None => "is gone",
        };
        let service = &task.service_name;
        return Err(Error::conflict(format!("volume {name} on this node {problem}: see skep service why {service}")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_gets_only_the_copy_that_was_chosen_for_it() {
        let check = |chosen: i64, found: Option<(i64, i64)>| {
            let task = Task { volumes: [("data".into(), Timestamp(chosen))].into(), ..Task::default() };
            let volume = found.map(|(created, stale_since)| VolumeInfo {
                created: Timestamp(created),
                stale_since: Timestamp(stale_since),
                ..VolumeInfo::default()
            });
            verify_volumes_match_assignment(&task, |_| volume.clone())
                .err()
                .map(|error| error.message)
                .unwrap_or_default()
        };
        assert_eq!([check(7, Some((7, 0))), check(0, None), check(0, Some((8, 0)))], ["", "", ""]);
        assert!(check(7, None).contains("is gone"));
        assert!(check(7, Some((8, 0))).contains("is not the one"));
        assert!(check(7, Some((7, 9))).contains("is stale") && check(0, Some((7, 9))).contains("is stale"));
    }

    #[test]
    fn a_small_change_is_not_reported() {
        assert_eq!(
            [
                ignore_small_size_change(None, 5),
                ignore_small_size_change(Some(100), 109),
                ignore_small_size_change(Some(100), 80)
            ],
            [5, 100, 80]
        );
        assert_eq!(ignore_small_size_change(Some(0), 1), 1);
    }
}
