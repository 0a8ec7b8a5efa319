//! Standbys: copies of a replica's volumes on a second node, which can replace the originals in a failover.

use crate::cluster::ObjectMeta;
use crate::id::{NodeId, StandbyId};
use crate::lease::{LeaseTerms, WitnessTerms};
use crate::stored::{Stored, UnknownFields};
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// The standby of a group of volumes that are used together. It belongs to the copies on `primary`: when services
/// switch to other copies, it is removed and a new one is created.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct Standby {
    pub id: StandbyId,
    pub meta: ObjectMeta,
    /// The node on which services use the volumes.
    pub primary: NodeId,
    /// The volumes' names, each with the creation time that identifies its copy on `primary`.
    pub volumes: BTreeMap<String, Timestamp>,
    /// The node that keeps the standby. Empty while no node can.
    pub node: NodeId,
    /// Increases whenever the terms of the lease change, so that nodes can ignore a deposed leader's requests.
    pub epoch: u64,
    /// The last snapshot that `node` has stored completely.
    pub snapshot: Option<StandbySnapshot>,
    pub lease: LeaseState,
    /// Set while a failover is in progress. The leader does not renew the lease meanwhile.
    pub failover: Option<FailoverCause>,
    /// The last error of each background job that is failing, by the job's name.
    pub errors: BTreeMap<String, String>,
    /// Since when no service asks for this standby; unset while one does.
    pub unwanted_since: Timestamp,
    /// The end of the lease, as last seen while the primary node was unreachable. Its task may write until then.
    pub runs_until: Timestamp,
    /// A complete copy on another node. It can take over until `node` has stored its next snapshot.
    #[stored(sparse)]
    pub previous: Option<PreviousCopy>,
    /// Why nodes would reject the tasks, such as for a missing bind mount source, by the node's id.
    #[stored(sparse)]
    pub rejections: BTreeMap<String, String>,
    /// Whether `node` is still fetching the tasks' images.
    #[stored(sparse)]
    pub awaits_image: bool,
    /// Whether the link between `primary` and `node` passes through a manager.
    #[stored(sparse)]
    pub is_relayed: bool,
    pub unknown: UnknownFields,
}

/// A standby's copy on a node that kept it earlier. That node is not the witness of the lease.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct PreviousCopy {
    pub node: NodeId,
    pub snapshot: StandbySnapshot,
    pub unknown: UnknownFields,
}

/// What the leader does next in a failover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailoverStep {
    /// Fences the witness and promotes the copy. This is repeated after every error.
    Execute,
    Cancel,
}

/// One completed update of a standby.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct StandbySnapshot {
    /// The instant that the snapshot shows, by the leader's clock.
    pub taken_at: Timestamp,
    /// How long the volumes' containers were paused for it.
    pub pause_ms: u64,
    /// The compressed size of the changes.
    pub sent_bytes: u64,
    /// The real time from this snapshot to the next, which long pauses and slow transfers stretch.
    pub interval_ms: u64,
    pub unknown: UnknownFields,
}

/// What the swarm knows about the lease on a standby's primary node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, Stored)]
#[serde(rename_all = "lowercase")]
pub enum LeaseState {
    /// Tasks run without a lease.
    #[default]
    Absent,
    /// The primary node may enforce a lease, but has not confirmed the terms of the present epoch.
    Requested,
    /// The primary node has durably promised to run the tasks only under the lease.
    Enforced,
    /// The lease is no longer wanted, but the primary node may still enforce it.
    Releasing,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, Stored)]
#[serde(rename_all = "lowercase")]
pub enum FailoverCause {
    #[default]
    Manual,
    Automatic,
}

/// A failover that has made a standby the current copy of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Default, Stored)]
pub struct CompletedFailover {
    pub at: Timestamp,
    pub cause: FailoverCause,
    pub from_hostname: String,
    /// Writes after this instant were lost.
    pub snapshot_at: Timestamp,
    /// The time from the snapshot until the previous node was marked down or its lease ended, whichever was later.
    pub lost_ms: u64,
    pub unknown: UnknownFields,
}

impl Standby {
    /// Starts a new epoch. The primary node must confirm its terms before the swarm relies on the lease again.
    pub fn begin_epoch(&mut self) {
        self.epoch += 1;
        if self.lease == LeaseState::Enforced {
            self.lease = LeaseState::Requested;
        }
    }

    /// Whether the leader may renew the lease. It must have read `self` after it received the holder's challenge.
    pub fn may_renew_lease(&self) -> bool {
        self.lease != LeaseState::Absent && self.failover.is_none()
    }

    /// Returns the next step of the failover in progress. Only the primary node's return cancels one.
    pub fn failover_step(&self, is_primary_ready: bool) -> Option<FailoverStep> {
        self.failover.map(|_| if is_primary_ready { FailoverStep::Cancel } else { FailoverStep::Execute })
    }

    /// Gives the standby to another node. The newest complete copy stays usable.
    pub fn change_node(&mut self, node: NodeId) {
        let left = std::mem::replace(&mut self.node, node);
        let left = self.snapshot.take().map(|snapshot| PreviousCopy { node: left, snapshot, ..Default::default() });
        self.snapshot = self.previous.take_if(|previous| previous.node == self.node).map(|previous| previous.snapshot);
        let others = self.previous.take().into_iter().chain(left);
        let newest = others.max_by_key(|copy| copy.snapshot.taken_at);
        self.previous =
            newest.filter(|copy| self.snapshot.as_ref().is_none_or(|own| own.taken_at < copy.snapshot.taken_at));
        self.errors.clear();
        self.awaits_image = false;
        self.is_relayed = false;
        self.begin_epoch();
    }

    /// Records a complete copy that was found on a node other than the standby's.
    pub fn adopt_copy(&mut self, node: NodeId, taken_at: Timestamp) {
        let snapshot = StandbySnapshot { taken_at, ..StandbySnapshot::default() };
        self.previous = Some(PreviousCopy { node, snapshot, ..PreviousCopy::default() });
    }

    /// Records that the standby's node has a later snapshot than the store knew, as after a restore of the swarm.
    pub fn advance_snapshot(&mut self, taken_at: Timestamp) {
        let snapshot = self.snapshot.get_or_insert_default();
        snapshot.taken_at = snapshot.taken_at.max(taken_at);
    }

    /// Records that the standby's node has stored a snapshot, which supersedes every other copy.
    pub fn record_round(&mut self, snapshot: StandbySnapshot) {
        self.snapshot = Some(snapshot);
        self.previous = None;
    }

    /// Ends a failover without a switch to the standby. The new epoch lets the standby's node renew the lease again.
    ///
    /// An enforced lease stays so, because the primary node's terms do not change and are never relaxed in this epoch.
    /// The next failover can thus be automatic even if that node was back for only a moment.
    pub fn cancel_failover(&mut self) {
        self.failover = None;
        self.epoch += 1;
    }

    pub fn lease_terms(&self, is_enforced: bool) -> LeaseTerms {
        let volumes = self.volumes.keys().cloned().collect();
        LeaseTerms { epoch: self.epoch, volumes, witness: self.node.clone(), is_enforced }
    }

    /// Returns the terms on which the standby's node renews the lease. `address` is that of the primary node.
    pub fn witness_terms(&self, address: &str) -> WitnessTerms {
        let is_fenced = !self.may_renew_lease();
        WitnessTerms {
            epoch: self.epoch,
            holder: self.primary.clone(),
            address: address.to_owned(),
            link_address: None,
            is_fenced,
        }
    }

    /// Returns the age of the last snapshot, if there is one.
    pub fn age(&self, now: Timestamp) -> Option<Duration> {
        self.snapshot.as_ref().map(|snapshot| now.duration_since(snapshot.taken_at))
    }
}
