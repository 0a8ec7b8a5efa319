//! Bind mounts that hold data, and the swarm's record of the node on which a replica has that data.

use crate::container::{Mount, MountKind};
use crate::id::NodeId;
use crate::stored::{Stored, UnknownFields};
use crate::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// Service label that says whether tasks stay on the node of their bind mounts: [`STAY`] or [`ANYWHERE`].
pub const BIND_MOUNTS_LABEL: &str = "skep.bind-mounts";
pub const STAY: &str = "stay";
pub const ANYWHERE: &str = "anywhere";

/// Everything below these paths belongs to the host, and every node has its own.
const HOST_TREES: [&str; 11] = [
    "/dev",
    "/etc/ssl",
    "/lib/modules",
    "/proc",
    "/run",
    "/sys",
    "/tmp/.X11-unix",
    "/usr/share/zoneinfo",
    "/var/lib/docker",
    "/var/lib/skep",
    "/var/run",
];
/// Removable disks are mounted here.
const MEDIA_TREE: &str = "/run/media";
/// These paths belong to the host, but an application may keep data below them.
const HOST_PATHS: [&str; 11] = [
    "/",
    "/etc",
    "/etc/group",
    "/etc/hostname",
    "/etc/hosts",
    "/etc/localtime",
    "/etc/machine-id",
    "/etc/passwd",
    "/etc/timezone",
    "/tmp",
    "/var/log",
];
/// Sockets, and files with settings, which compose files often mount without `:ro`. A manager cannot look at them.
const EXTENSIONS_WITHOUT_DATA: [&str; 14] =
    ["sock", "socket", "cfg", "cnf", "conf", "crt", "ini", "key", "pem", "sh", "sql", "toml", "yaml", "yml"];

/// The directories of its node in which a task may find or keep data.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct DataDirectories {
    pub written: BTreeSet<String>,
    pub read: BTreeSet<String>,
    pub unknown: UnknownFields,
}

/// Where the replicas of one service have their bind mounts.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct BindMountHomes {
    /// The service's stack. Empty if it has none.
    pub stack: String,
    /// By replica number. `NUMBER previous` is the home of that replica's earlier directories.
    pub replicas: BTreeMap<String, BindMountHome>,
    #[stored(sparse)]
    pub unconfirmed_move: Option<BindMountMove>,
    pub unknown: UnknownFields,
}

/// A service's move to another node's directories, as long as no task has worked there.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct BindMountMove {
    /// The constraints that name the node that the service has left.
    pub way_back: BTreeSet<String>,
    /// When the first task on the new node was created.
    pub since: Timestamp,
    /// When the latest attempt on the new node failed. Unset if none has.
    pub failed_at: Timestamp,
    pub unknown: UnknownFields,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct BindMountHome {
    pub node: NodeId,
    /// Host name of `node`, kept for when that node is gone.
    pub hostname: String,
    pub directories: DataDirectories,
    /// When a task that has run there was created, or the user chose that node. Earlier uses elsewhere are outdated.
    #[stored(sparse)]
    pub since: Timestamp,
    /// The service's constraints that named the node while the replica ran there.
    #[stored(sparse)]
    pub named_by: BTreeSet<String>,
    pub unknown: UnknownFields,
}

/// A node's own record of the last task with which a replica has used some of its directories.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct BindMountUse {
    pub service: String,
    /// A key of [`BindMountHomes::replicas`].
    pub replica: String,
    pub home: BindMountHome,
    /// When the leader had that task stopped. Unset if it runs, or has ended in another way.
    pub stopped_at: Timestamp,
    pub unknown: UnknownFields,
}

impl BindMountUse {
    pub const PER_NODE_MAX: usize = 500;

    /// Whether this is a use of one of `directories` by that replica.
    pub fn is_of(&self, service: &str, replica: &str, directories: &DataDirectories) -> bool {
        self.service == service
            && self.replica == replica
            && directories.all().any(|directory| self.home.directories.overlaps(directory))
    }
}

impl DataDirectories {
    pub fn of_mounts(mounts: &[Mount]) -> Self {
        let mut directories = Self::default();
        for mount in mounts {
            let source = match mount.kind {
                MountKind::Bind => Some(mount.source.as_str()),
                _ => directory_of_bind_volume(&mount.volume_driver, &mount.volume_options),
            };
            if let Some(source) = source {
                directories.add(source, mount.readonly);
            }
        }
        directories
    }

    /// Adds the source of a bind mount, unless it holds no data.
    pub fn add(&mut self, source: &str, is_read_only: bool) {
        if may_hold_data(Path::new(source)) {
            let directories = if is_read_only { &mut self.read } else { &mut self.written };
            directories.insert(source.to_owned());
        }
    }

    /// Lists the written directories, and then the others.
    pub fn all(&self) -> impl Iterator<Item = &str> {
        self.written.iter().chain(&self.read).map(String::as_str)
    }

    /// Whether `directory` is one of these, contains one, or lies in one.
    pub fn overlaps(&self, directory: &str) -> bool {
        self.all().any(|own| are_nested(own, directory))
    }

    /// Lists those of these directories that `other` uses too, if at least one of the two writes there.
    pub fn shared_with<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a str> {
        let written = self.written.iter().filter(|own| other.overlaps(own));
        let read = self.read.iter().filter(|own| other.written.iter().any(|theirs| are_nested(own, theirs)));
        written.chain(read).map(String::as_str)
    }
}

/// Returns the directory of the node that a volume with `o=bind` stands for.
pub fn directory_of_bind_volume<'a>(driver: &str, options: &'a BTreeMap<String, String>) -> Option<&'a str> {
    let is_bind = options.get("o")?.split(',').any(|option| matches!(option.trim(), "bind" | "rbind"));
    options.get("device").map(String::as_str).filter(|_| is_bind && matches!(driver, "" | "local"))
}

/// Whether two paths are equal, or one lies in the other.
pub fn are_nested(first: &str, second: &str) -> bool {
    Path::new(first).starts_with(second) || Path::new(second).starts_with(first)
}

/// Whether `path` is neither a socket, nor a file with settings, nor a part of the host.
pub fn may_hold_data(path: &Path) -> bool {
    let is_of_host = HOST_TREES.iter().any(|tree| path.starts_with(tree)) && !path.starts_with(MEDIA_TREE);
    let extension = path.extension().and_then(|extension| extension.to_str()).unwrap_or_default();
    !is_of_host && HOST_PATHS.iter().all(|own| path != Path::new(own)) && !EXTENSIONS_WITHOUT_DATA.contains(&extension)
}

/// Whether a placement constraint selects a node by its name or id.
pub fn names_a_node(constraint: &str) -> bool {
    let key = constraint.split_once("==").map(|(key, _)| key.trim().to_ascii_lowercase());
    matches!(key.as_deref(), Some("node.hostname" | "node.id"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mounted(source: &str, is_read_only: bool) -> DataDirectories {
        let mut directories = DataDirectories::default();
        directories.add(source, is_read_only);
        directories
    }

    #[test]
    fn sockets_settings_and_the_hosts_own_files_are_no_data() {
        for path in ["/var/run/docker.sock", "/srv/app.sock", "/dev/dri", "/etc/localtime", "/tmp/", "/a/nginx.conf"] {
            assert!(mounted(path, false).written.is_empty(), "{path}");
        }
        for path in ["/srv/db", "/tmp/data", "/devel/data", "/run/media/disk", "/etc/letsencrypt", "/a/app.sqlite"] {
            assert!(!mounted(path, false).written.is_empty(), "{path}");
        }
    }

    #[test]
    fn a_directory_is_shared_if_one_of_its_users_writes() {
        let shares = |own: DataDirectories, other: DataDirectories| own.shared_with(&other).next().is_some();
        assert!(shares(mounted("/srv/media", true), mounted("/srv/media/", false)));
        assert!(shares(mounted("/srv/media/new", false), mounted("/srv/media", true)));
        assert!(!shares(mounted("/srv/media", true), mounted("/srv/media", true)));
        assert!(!shares(mounted("/srv/media", false), mounted("/srv/media2", false)));
    }
}
