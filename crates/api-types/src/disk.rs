//! Response of `GET /skep/disk`: what uses the disk of a node's data root.

use crate::wire;

pub const DISK_PATH: &str = "/skep/disk";

wire! {
    pub DiskReport {
        /// The largest users of bytes, largest first, such as `log of web.1 (2GB)`.
        largest: Vec<String>,
        /// The same for inodes.
        most_files: Vec<String>,
        logs: Vec<ContainerLog>,
        /// Whether the log of a container without log options can fill the disk.
        lacks_log_limit: bool,
        lacks_image_pruning: bool,
        /// The running containers whose own files are in memory, because the disk was full.
        in_memory: Vec<String>,
    }
}

wire! {
    pub ContainerLog {
        name: String,
        is_running: bool,
        /// In bytes, with the rotated files.
        size: i64,
    }
}
