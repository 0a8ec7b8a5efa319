//! Options of `run` that reach into the machine, as services have them.

use crate::container::DeviceMapping;
use crate::stored::{Stored, Unknown};
use std::collections::BTreeSet;

/// Kind of the generic resource by which nodes offer their GPUs; its names are CDI's.
pub const GPU_RESOURCE: &str = "cdi_gpu";
pub const GPUS_GRANT: &str = "gpus";
/// The grants that name no device.
pub const GRANT_WORDS: [&str; 5] = ["privileged", "ipc", "pid", "security-opt", GPUS_GRANT];

/// A service's access to its nodes. Managers derive it from the service's labels.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct HostAccess {
    pub privileged: bool,
    /// By path, or by CDI name in `path_on_host`.
    pub devices: Vec<DeviceMapping>,
    /// GPUs for each task alone; -1 shares all of a node.
    pub gpus: i64,
    /// Bytes; 0 is the node's default.
    pub shm_size: u64,
    pub ipc_mode: String,
    pub pid_mode: String,
    pub security_opt: Vec<String>,
    pub unknown: Unknown,
}

impl HostAccess {
    /// Lists what a node's operator must have allowed: words of [`GRANT_WORDS`], and devices.
    pub fn grants(&self) -> BTreeSet<String> {
        let loosens = self.security_opt.iter().any(|option| option != "no-new-privileges");
        let used = [self.privileged, self.ipc_mode == "host", self.pid_mode == "host", loosens, self.gpus != 0];
        let words = GRANT_WORDS.into_iter().zip(used).filter(|(_, used)| *used).map(|(word, _)| word.to_owned());
        words.chain(self.devices.iter().map(|device| device.path_on_host.clone())).collect()
    }
}
