//! The rules of the lease that keeps a task from writing after an automatic failover. `docs/internals/failover-protocol.md`
//! explains them.
//!
//! The *holder* is the node that runs the task. The leader and the *witness*, which is the standby's node, each renew
//! the lease. Times are readings of one machine's monotonic clock, and are never compared between machines.

use crate::id::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

/// TCP port on which a node listens while it holds a lease.
pub const LEASE_PORT: u16 = 7947;
/// How long a renewal is valid, counted from the holder's challenge.
pub const LEASE_DURATION: Duration = Duration::from_secs(10);
pub const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a grantor assumes that its renewal is in use. The margin allows for clocks whose rates differ by 5 %, and
/// for one second in which the holder freezes the task.
pub const EXPIRY_WAIT: Duration = Duration::from_millis(11_600);

/// What the leader asks of the holder.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LeaseTerms {
    pub epoch: u64,
    /// The lease applies to every task that mounts one of these volumes.
    pub volumes: BTreeSet<String>,
    pub witness: NodeId,
    /// Whether tasks stop without a renewal. A lease is first set up without this, to test that renewals arrive.
    pub is_enforced: bool,
}

/// What the leader asks of the witness.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct WitnessTerms {
    pub epoch: u64,
    pub holder: NodeId,
    /// The holder's IP address.
    pub address: String,
    /// The holder's address inside the link between the nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub link_address: Option<IpAddr>,
    /// Whether the witness must not renew the lease.
    pub is_fenced: bool,
}

/// The witness's response to its terms.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct WitnessStatus {
    /// How much longer the holder may rely on the witness's renewals.
    pub remaining_ms: u64,
    /// Whether the last attempt to renew the lease succeeded.
    pub is_renewing: bool,
}

/// The terms were refused, because the node already has newer ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OutdatedTerms;

/// A lease as its holder sees it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HeldLease {
    pub terms: LeaseTerms,
    pub valid_until: Duration,
}

impl HeldLease {
    /// Replaces the terms. Within one epoch, enforcement never ends.
    ///
    /// # Errors
    /// The terms are from an earlier epoch.
    pub fn update_terms(&mut self, terms: LeaseTerms) -> Result<(), OutdatedTerms> {
        if terms.epoch < self.terms.epoch {
            return Err(OutdatedTerms);
        }
        if terms.epoch > self.terms.epoch || !self.terms.is_enforced {
            self.terms = terms;
        }
        Ok(())
    }

    /// Extends the lease if the grantor may do so, and returns whether it may. Counting from the challenge, and not
    /// from the renewal's arrival, makes a delayed renewal harmless.
    pub fn accept_renewal(&mut self, grantor: &NodeId, is_leader: bool, challenged_at: Duration) -> bool {
        let is_allowed = is_leader || *grantor == self.terms.witness;
        if is_allowed {
            self.valid_until = self.valid_until.max(challenged_at + LEASE_DURATION);
        }
        is_allowed
    }

    pub fn permits_running(&self, now: Duration) -> bool {
        !self.terms.is_enforced || now < self.valid_until
    }
}

/// A lease as its witness sees it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct WitnessedLease {
    pub terms: WitnessTerms,
    granted_at: Duration,
}

impl WitnessedLease {
    /// Assumes a renewal at `now`, because an earlier process may have granted one just before it ended.
    pub fn new(terms: WitnessTerms, now: Duration) -> Self {
        Self { terms, granted_at: now }
    }

    /// Replaces the terms. Within one epoch, a fence is never lifted.
    ///
    /// # Errors
    /// The terms are from an earlier epoch.
    pub fn update_terms(&mut self, terms: WitnessTerms) -> Result<(), OutdatedTerms> {
        if terms.epoch < self.terms.epoch {
            return Err(OutdatedTerms);
        }
        if terms.epoch > self.terms.epoch || !self.terms.is_fenced {
            self.terms = terms;
        }
        Ok(())
    }

    /// Decides whether to respond to a challenge that has arrived, and records the renewal if so.
    pub fn try_grant(&mut self, now: Duration) -> bool {
        if !self.terms.is_fenced {
            self.granted_at = now;
        }
        !self.terms.is_fenced
    }

    /// Returns how much longer the holder may rely on this witness's renewals.
    pub fn remaining(&self, now: Duration) -> Duration {
        (self.granted_at + EXPIRY_WAIT).saturating_sub(now)
    }
}
