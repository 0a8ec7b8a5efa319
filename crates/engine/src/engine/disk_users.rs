//! Finds what uses the disk of the data root.

use super::Engine;
use crate::container::effective_rotation_limits;
use skep_model::container::ContainerInfo;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Alerts repeat the measurement while a disk is full, so it must stay cheap with millions of files.
const TOTAL_TIME_MAX: Duration = Duration::from_secs(2);
const DIRECTORY_TIME_MAX: Duration = Duration::from_millis(500);
/// This many files of each directory are counted even when the time is up.
const FILES_MIN: u64 = 1000;
const STAT_BLOCK_BYTES: u64 = 512;
const OWN_DIRECTORIES: [(&str, &str); 7] = [
    ("swarm", "the swarm's state"),
    ("reserve", "skep's reserve"),
    ("access-logs", "access logs"),
    ("log-history", "logs of ended tasks"),
    ("usage-history", "past usage"),
    ("build", "build cache"),
    ("image", "images"),
];

#[derive(Debug, Default)]
pub struct DiskUser {
    /// Such as `volume data`.
    pub name: String,
    pub bytes: u64,
    pub files: u64,
    /// Whether the time was up before all files were counted.
    pub is_partial: bool,
}

impl Engine {
    /// Measures logs, writable layers, volumes, images and the rest of the disk. Blocks for a few seconds at most.
    pub fn measure_disk_users(&self) -> Vec<DiskUser> {
        let data_root = &self.shared.config.data_root;
        let mut users = Vec::new();
        let mut directories = Vec::new();
        for info in self.list_containers().iter().filter(|info| !self.is_stored_in_memory(info)) {
            let name = format!("log of {}", info.name);
            users.push(DiskUser { name, bytes: self.log_bytes(info), ..DiskUser::default() });
            directories.push((format!("files written by {}", info.name), PathBuf::from(&info.upper_dir)));
        }
        for volume in self.volume_list().into_iter().filter(|volume| volume.is_stored_in_data_root()) {
            directories.push((format!("volume {}", volume.name), volume.mountpoint.into()));
        }
        directories.extend(OWN_DIRECTORIES.map(|(directory, name)| (name.to_owned(), data_root.join(directory))));
        let deadline = Instant::now() + TOTAL_TIME_MAX;
        for (name, directory) in directories {
            users.push(measure_directory(name, directory, deadline.min(Instant::now() + DIRECTORY_TIME_MAX)));
        }
        if let Some(images) = users.last_mut().filter(|images| images.is_partial) {
            images.bytes = images.bytes.max(self.images().total_layer_bytes());
        }
        users.extend(measure_rest(data_root, &users));
        users
    }

    /// Returns the size of a container's log, with its rotated files. Blocks briefly.
    pub fn log_bytes(&self, info: &ContainerInfo) -> u64 {
        let files = std::fs::read_dir(self.shared.paths.container_dir(&info.id)).into_iter().flatten().flatten();
        let logs = files.filter(|file| file.file_name().to_string_lossy().contains("-json.log"));
        logs.filter_map(|log| log.metadata().ok()).map(|log| log.len()).sum()
    }

    /// Whether the container was created on a full disk, and so keeps its own files in memory.
    pub fn is_stored_in_memory(&self, info: &ContainerInfo) -> bool {
        self.shared.paths.is_in_memory(&info.id)
    }

    /// Whether logs are unlimited by default, although no setting asks for that.
    pub fn lacks_log_limit(&self) -> bool {
        let defaults = &self.shared.config.defaults;
        !defaults.log.options.contains_key("max-size")
            && matches!(effective_rotation_limits(&defaults.log, defaults.limits_logs), Ok((0, _)))
    }
}

/// Files that vanish or cannot be read are left out.
fn measure_directory(name: String, root: PathBuf, deadline: Instant) -> DiskUser {
    let mut user = DiskUser { name, ..DiskUser::default() };
    let mut waiting = vec![root];
    while let Some(directory) = waiting.pop() {
        for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
            if user.files >= FILES_MIN && Instant::now() >= deadline {
                return DiskUser { is_partial: true, ..user };
            }
            let Ok(file) = entry.metadata() else { continue };
            let links = if file.is_dir() { 1 } else { file.nlink().max(1) };
            user.files += 1;
            user.bytes += file.blocks() * STAT_BLOCK_BYTES / links;
            if file.is_dir() {
                waiting.push(entry.path());
            }
        }
    }
    user
}

fn measure_rest(data_root: &Path, known: &[DiskUser]) -> Option<DiskUser> {
    let disk = rustix::fs::statvfs(data_root).ok()?;
    let used_bytes = disk.f_blocks.saturating_sub(disk.f_bfree).saturating_mul(disk.f_frsize);
    let has_gaps = known.iter().any(|user| user.is_partial);
    Some(DiskUser {
        name: if has_gaps { "other or uncounted files on this disk" } else { "other files on this disk" }.to_owned(),
        bytes: used_bytes.saturating_sub(known.iter().map(|user| user.bytes).sum()),
        files: disk.f_files.saturating_sub(disk.f_ffree).saturating_sub(known.iter().map(|user| user.files).sum()),
        is_partial: false,
    })
}
