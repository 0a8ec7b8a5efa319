//! The API's JSON types for volumes, and for the copies of a named volume on different nodes.

use crate::{is_default, wire};
use std::collections::BTreeMap;

wire! {
    pub Volume {
        created_at: String,
        driver: String,
        labels: Option<BTreeMap<String, String>>,
        mountpoint: String,
        name: String,
        options: Option<BTreeMap<String, String>>,
        scope: String,
        /// Docker's field for driver-specific status.
        #[serde(skip_serializing_if = "is_default")]
        status: VolumeStatus,
        #[serde(skip_serializing_if = "is_default")]
        usage_data: Option<VolumeUsageData>,
    }
}

wire! {
    /// What skep reports in a volume's `Status`.
    pub VolumeStatus {
        /// The time at which this node's copy of the volume became outdated because services switched to a copy on
        /// another node.
        #[serde(skip_serializing_if = "is_default")]
        stale_since: Option<String>,
        /// The service replica that last used the volume, such as `db.1`.
        #[serde(skip_serializing_if = "is_default")]
        used_by: Option<String>,
    }
}

wire! {
    pub VolumeUsageData {
        ref_count: i64,
        /// The size in bytes, or -1 if unknown.
        size: i64,
    }
}

wire! {
    /// Response of `GET /volumes`.
    pub VolumeList {
        volumes: Vec<Volume>,
        warnings: Option<Vec<String>>,
    }
}

wire! {
    /// An entry of `GET /skep/volumes`: a named volume on one node. Several nodes can each have a volume of the same
    /// name, and each of these is called a copy.
    pub VolumeCopy {
        name: String,
        /// The ID under which the swarm managers track this node's copy of the volume, or `None` if they do not track
        /// it.
        #[serde(rename = "ID")]
        record_id: Option<String>,
        /// Whether tasks that use the volume must run on the node that holds this copy. False if the volume has only
        /// been used by global services or by services with `--volumes anywhere`.
        pins_tasks: bool,
        /// The state of this node's copy of the volume, such as `current` (services use it), `stale` (services use
        /// another node's copy) or `missing` (it no longer exists on the node).
        #[serde(rename = "Copy")]
        state: String,
        #[serde(rename = "NodeID")]
        node_id: String,
        /// The node's hostname.
        node: String,
        /// The state of the node that holds the copy. Absent if that node is not in the swarm.
        node_state: Option<String>,
        services: Vec<String>,
        last_user: String,
        size: Option<f64>,
        backed_up_at: Option<String>,
        /// The name of the node whose directory got the last backup, if that node has left the swarm.
        removed_backup_node: Option<String>,
        /// Whether the last backup is in a directory of the node that holds this copy.
        is_backup_on_same_node: bool,
        #[serde(rename = "Move")]
        moving: Option<VolumeMove>,
        /// If the node that holds this copy is being drained, the reason why the volume cannot be moved to another
        /// node.
        drain_obstacle: Option<String>,
        /// Whether this is a copy that skep has left behind or kept aside, while services use a volume that is there.
        is_old_copy: bool,
        /// Whether skep has made this volume from a standby, which may have had newer data than the current copy.
        is_former_standby: bool,
        standby: Option<Standby>,
        last_failover: Option<LastFailover>,
    }
}

wire! {
    /// An entry of `GET /skep/standbys`: the copy on a second node of a group of volumes that are used together.
    pub Standby {
        #[serde(rename = "ID")]
        id: String,
        volumes: Vec<String>,
        services: Vec<String>,
        /// The hostname of the node on which services use the volumes.
        primary: String,
        /// Whether that node is down, or has lost one of the volumes.
        is_primary_lost: bool,
        /// Whether that node is connected, so that the swarm knows which of its tasks run.
        is_primary_connected: bool,
        /// The hostname of the node that keeps the standby; empty if none can.
        node: String,
        /// The hostname of the node to which the standby is being copied. `node` keeps it until that is complete.
        #[serde(skip_serializing_if = "is_default")]
        next_node: Option<String>,
        /// Absent until the first copy is complete.
        snapshot: Option<StandbySnapshot>,
        /// Whether the tasks run under a lease, which automatic failover needs.
        has_lease: bool,
        is_failing_over: bool,
        /// Why no failover is possible now.
        obstacle: Option<String>,
        problems: Vec<String>,
        /// The ways in which it protects less than its settings promise, such as a single point of failure.
        risks: Vec<String>,
    }
}

wire! {
    /// An entry of `GET /skep/local-standbys`: a standby on the disk of the node that responds.
    pub LocalStandby {
        #[serde(rename = "ID")]
        id: String,
        volumes: Vec<String>,
        /// The instant that it shows.
        taken_at: String,
        size: u64,
    }
}

wire! {
    /// The last complete update of a standby.
    pub StandbySnapshot {
        taken_at: String,
        age_seconds: f64,
        /// The time from the snapshot until the primary node was marked down, or until now.
        lost_seconds: f64,
        /// The real time between updates.
        interval_seconds: f64,
        pause_seconds: f64,
        sent_bytes: u64,
    }
}

wire! {
    /// The last failover of a volume.
    pub LastFailover {
        at: String,
        /// The hostname of the node that was lost.
        from: String,
        is_automatic: bool,
        /// Writes after this time were lost.
        snapshot_at: String,
        /// The time from the snapshot until the swarm noticed the loss.
        lost_seconds: f64,
    }
}

wire! {
    /// The status of moving a volume's data to another node, while the move is in progress or after it has failed.
    pub VolumeMove {
        #[serde(rename = "ID")]
        id: String,
        /// The hostname of the node that the volume is being moved to.
        to: String,
        phase: String,
        error: String,
    }
}

wire! {
    /// Response of `POST /skep/volumes/NAME/move`.
    pub MoveStarted {
        #[serde(rename = "ID")]
        id: String,
        volumes: Vec<String>,
        /// The ID of the target node. Daemons of version 0.3 do not send it.
        #[serde(rename = "ToNodeID")]
        to_node_id: Option<String>,
    }
}

wire! {
    /// Request of `POST /volumes/create`.
    pub VolumeCreateRequest {
        name: String,
        driver: String,
        driver_opts: BTreeMap<String, String>,
        labels: BTreeMap<String, String>,
        cluster_volume_spec: Option<serde_json::Value>,
    }
}
