//! Feature levels. A feature level is the `major.minor` part of a skep version, and says which features a node
//! supports.

use crate::stored::Stored;
use serde::{Deserialize, Serialize};
use std::fmt;

/// A feature level, which is the major and minor part of a skep version. Versions with the same level use the same
/// storage and wire formats.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FeatureLevel(pub u16, pub u16);

impl FeatureLevel {
    /// The `major.minor` version of skep's first release, whose nodes do not report their feature level.
    pub const FIRST: Self = Self(0, 1);
    /// The feature level (major and minor version) of this binary.
    pub const OWN: Self = Self(0, 5);
    /// The first skep version in which nodes report their images and volumes, and managers read the `skep.*` service
    /// labels.
    pub const INVENTORIES: Self = Self(0, 3);
    /// The first skep version in which nodes report each volume's creation time, which distinguishes volumes of the
    /// same name, and verify before starting a task that they have the expected volume.
    pub const VOLUME_COPIES: Self = Self(0, 4);
    /// The first skep version whose nodes always answer other nodes' reachability probes on the routing mesh.
    pub const PEER_PROBES: Self = Self(0, 4);
    /// The first level whose nodes report a task that does not listen on its ports.
    pub const PORT_CHECKS: Self = Self(0, 4);
    /// The first level whose proxies apply the settings of routes, and serve wildcard names.
    pub const ROUTE_SETTINGS: Self = Self(0, 4);
    /// The first level whose nodes keep standby copies of volumes, and send changed blocks directly to each other.
    pub const STANDBYS: Self = Self(0, 4);
    /// The first level whose nodes report their load to the leader, and whose proxies hold requests for an idle service.
    pub const AUTOSCALING: Self = Self(0, 4);
    /// The first level whose managers store identities and the audit log.
    pub const LIMITED_ACCESS: Self = Self(0, 4);
    /// Patterns of stacks in identities, and networks that are shared with stacks.
    pub const STACK_SHARING: Self = Self(0, 5);
    /// Nodes report what closes their ports.
    pub const PORT_OBSTACLES: Self = Self(0, 5);
    /// Leaders obey a mute and the webhooks of stacks, and nodes report the routes that fail.
    pub const ALERT_ROUTING: Self = Self(0, 5);
    /// The first level whose nodes report the latest requests to their tasks.
    pub const REQUEST_SAMPLES: Self = Self(0, 5);
    /// The first level whose managers store the state of alerts and of certificate orders as kinds of their own.
    pub const JOB_RECORDS: Self = Self(0, 5);
    /// The first level whose nodes verify a backup's destination, and keep the backups of identities apart.
    pub const BACKUP_DESTINATIONS: Self = Self(0, 5);
    /// The first level whose managers keep tasks on the node of their bind mounts.
    pub const BIND_MOUNT_HOMES: Self = Self(0, 5);
    /// Nodes unpack the files of a compose project, and prepare the volumes that stand for its paths.
    pub const PROJECT_PATHS: Self = Self(0, 5);
    /// The first level whose leader carries out rollouts and restores, and whose releases are a stored kind.
    pub const OPERATIONS: Self = Self(0, 5);
    /// The first level whose managers store the variables of stacks, and whose nodes fill them in.
    pub const STACK_VARIABLES: Self = Self(0, 5);
    /// Nodes publish ports on their loopback addresses, and report the ports that other programs use.
    pub const LOOPBACK_PORTS: Self = Self(0, 5);
    /// Nodes have a WireGuard link between them.
    pub const NODE_LINK: Self = Self(0, 5);
    /// Managers keep forks sealed, and nodes copy volumes for them.
    pub const FORKS: Self = Self(0, 5);
    /// Nodes keep the logs of ended tasks and their past usage, and filter logs by a pattern.
    pub const HISTORY: Self = Self(0, 5);
    /// The oldest skep version whose nodes can be in the same swarm as this binary.
    pub const OLDEST_PEER: Self = Self::FIRST;

    /// Parses `0.2`, `0.2.1`, or an engine version such as `28.2.2+skep-0.2.1`.
    pub fn parse(version: &str) -> Option<Self> {
        let mut numbers = version.rsplit("+skep-").next()?.split('.').map(str::parse);
        Some(Self(numbers.next()?.ok()?, numbers.next()?.ok()?))
    }
}

impl Default for FeatureLevel {
    fn default() -> Self {
        Self::FIRST
    }
}

impl Stored for FeatureLevel {}

impl fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0, self.1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_own_level_is_that_of_the_version() {
        assert_eq!(FeatureLevel::parse(concat!("28.2.2+skep-", env!("CARGO_PKG_VERSION"))), Some(FeatureLevel::OWN));
        assert!(FeatureLevel::parse("0.10.0-rc.1") > FeatureLevel::parse("0.9"));
        assert_eq!(FeatureLevel::parse(""), None);
    }
}
