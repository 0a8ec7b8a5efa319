//! The host privileges that a service's tasks can have, equivalent to `docker run` options such as `--privileged` and
//! `--device`.

use crate::container::DeviceMapping;
use crate::stored::{Stored, UnknownFields};
use std::collections::BTreeSet;

/// The generic resource kind under which nodes advertise GPUs, by their CDI names.
pub const GPU_RESOURCE: &str = "cdi_gpu";
pub const GPUS_GRANT: &str = "gpus";
/// The host privileges, other than single devices, that a node's operator can allow services to use.
pub const GRANT_KEYWORDS: [&str; 5] = ["privileged", "ipc", "pid", "security-opt", GPUS_GRANT];

/// The host privileges, such as privileged mode or devices, that a service's tasks get. Managers derive them from the
/// service's labels.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct HostPrivileges {
    pub privileged: bool,
    /// Devices, identified in `path_on_host` by path or CDI name.
    pub devices: Vec<DeviceMapping>,
    /// Number of GPUs reserved exclusively for each task. With -1, each task gets all GPUs of its node, shared with
    /// other tasks.
    pub gpus: i64,
    /// Size of /dev/shm in bytes; 0 means the node's default.
    pub shm_size: u64,
    pub ipc_mode: String,
    pub pid_mode: String,
    pub security_opt: Vec<String>,
    /// Relative weight when CPUs are busy; 0 means the default.
    #[stored(sparse)]
    pub cpu_shares: i64,
    #[stored(sparse)]
    pub cpuset: String,
    #[stored(sparse)]
    pub domainname: String,
    /// Whether the container has only a loopback interface.
    #[stored(sparse)]
    pub has_no_network: bool,
    pub unknown: UnknownFields,
}

impl HostPrivileges {
    /// Lists the host privileges that a node's operator must allow before a task with these settings can run there.
    /// Each is an entry of [`GRANT_KEYWORDS`] or a device name.
    pub fn required_node_permissions(&self) -> BTreeSet<String> {
        let loosens = self.security_opt.iter().any(|option| option != "no-new-privileges");
        let used = [self.privileged, self.ipc_mode == "host", self.pid_mode == "host", loosens, self.gpus != 0];
        let words = GRANT_KEYWORDS.into_iter().zip(used).filter(|(_, used)| *used).map(|(word, _)| word.to_owned());
        words.chain(self.devices.iter().map(|device| device.path_on_host.clone())).collect()
    }
}

/// The default capabilities that may be added again after `cap_drop: [ALL]`.
const DEFAULT_CAPABILITIES: [&str; 14] = [
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "NET_RAW",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];

pub fn is_default_capability(name: &str) -> bool {
    DEFAULT_CAPABILITIES.contains(&name.to_uppercase().trim_start_matches("CAP_"))
}

/// Whether an option in the syntax of `--security-opt` can give a container nothing beyond the default.
pub fn is_restricting_option(option: &str) -> bool {
    option.trim().split(['=', ':']).next() == Some("no-new-privileges")
}
