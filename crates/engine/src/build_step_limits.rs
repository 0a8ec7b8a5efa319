//! Makes the steps of builds give way to everything else on the host.

use crate::shared_engine_context::SharedEngineContext;
use crate::sys::available_memory::{spare_bytes, unreclaimable_bytes};
use crate::sys::kernel_features::KernelFeatures;
use skep_fs::disk_space::DiskSpace;
use skep_image::dir_walk::total_file_size;
use skep_model::container::{ContainerInfo, HostConfig};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Marks a step whose memory limit the user has not chosen.
const SPARE_MEMORY_ANNOTATION: &str = "skep.build.spare-memory";
/// Other containers have 1024.
const CPU_SHARES: i64 = 64;
const OOM_SCORE_KILLED_FIRST: i32 = 1000;
/// A small step runs even on a host without spare memory.
const MEMORY_BYTES_MIN: u64 = 64 << 20;
const ADJUST_INTERVAL: Duration = Duration::from_millis(100);
const DISK_INTERVAL: Duration = Duration::from_millis(20);
/// A step that has written less is not what fills the disk.
const WRITTEN_BYTES_MIN: u64 = 16 << 20;

pub(crate) struct BuildStepLimits {
    kernel: Arc<KernelFeatures>,
    /// The directory of the steps' parent cgroup.
    parent: PathBuf,
}

impl BuildStepLimits {
    pub(crate) fn new(shared: &SharedEngineContext) -> Self {
        Self { kernel: shared.kernel.clone(), parent: shared.kernel.cgroup_dir("memory", &shared.config.cgroup_parent) }
    }

    /// Sets the limits that the build's options leave open.
    pub(crate) fn apply(&self, host: &mut HostConfig) {
        host.oom_score_adj = OOM_SCORE_KILLED_FIRST;
        let resources = &mut host.resources;
        if resources.cpu_shares == 0 && self.kernel.controllers.contains("cpu") {
            resources.cpu_shares = CPU_SHARES;
        }
        if resources.memory_bytes == 0
            && resources.memory_swap_bytes <= 0
            && self.kernel.controllers.contains("memory")
            && let Some(spare) = spare_bytes(&self.parent)
        {
            resources.memory_bytes = i64::try_from(spare.max(MEMORY_BYTES_MIN)).unwrap_or(i64::MAX);
            resources.memory_swap_bytes = -1;
            host.annotations.insert(SPARE_MEMORY_ANNOTATION.to_owned(), String::new());
        }
    }

    /// Returns a future that adjusts a running step's memory limit until its cgroup is gone. Services and other steps
    /// take and free memory meanwhile.
    pub(crate) fn follow_spare_memory(&self, step: &ContainerInfo) -> impl Future<Output = ()> + use<> {
        let is_adjusted = step.host.annotations.contains_key(SPARE_MEMORY_ANNOTATION);
        let name = if self.kernel.cgroup_v2 { "memory.max" } else { "memory.limit_in_bytes" };
        let group = self.parent.join(step.id.as_str());
        async move {
            while is_adjusted && group.exists() {
                let group = group.clone();
                // A lower limit makes the writer reclaim memory.
                if let Ok(Err(error)) = tokio::task::spawn_blocking(move || adjust_memory_limit(&group, name)).await {
                    tracing::trace!(%error, "cannot adjust the memory limit of a build step");
                }
                tokio::time::sleep(ADJUST_INTERVAL).await;
            }
        }
    }
}

/// Completes when a step with the writable layer `upper` is about to take the last disk space from the applications.
pub(crate) async fn wait_until_filling_disk(upper: PathBuf) {
    loop {
        tokio::time::sleep(DISK_INTERVAL).await;
        // Both measurements fail only while the step's files are being removed.
        if File::open(&upper).and_then(DiskSpace::measure).is_ok_and(|space| !space.for_images().has_room_for(0)) {
            let began = Instant::now();
            let upper = upper.clone();
            let written = tokio::task::spawn_blocking(move || total_file_size(&upper)).await;
            if matches!(written, Ok(Ok(WRITTEN_BYTES_MIN..))) {
                return;
            }
            // A layer of many small files must not keep a CPU busy.
            tokio::time::sleep(4 * began.elapsed()).await;
        }
    }
}

fn adjust_memory_limit(group: &Path, file_name: &str) -> io::Result<()> {
    // In this order, a step that grows between the two reads gets too much rather than too little.
    let spare = group.parent().and_then(spare_bytes).ok_or(io::ErrorKind::NotFound)?;
    let used = unreclaimable_bytes(group).ok_or(io::ErrorKind::NotFound)?;
    std::fs::write(group.join(file_name), (used + spare).max(MEMORY_BYTES_MIN).to_string())
}
