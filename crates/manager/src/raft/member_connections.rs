//! Persistent connections to the other Raft members. They are kept open because an election that first had to connect
//! and handshake would time out before its votes arrived.

use super::adaptive_timeouts::AdaptiveTimeouts;
use super::type_config::RaftMember;
use skep_identity::IdentityError;
use skep_proto::raft::raft_client::RaftClient;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;
use tonic::transport::Channel;

/// A connection to another manager is replaced if a call on it goes unanswered for this long. After a network partition
/// heals, TCP can take much longer than this to retransmit.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(1);
/// How long a new connection may go without its first response before it is replaced. This is longer than for an
/// established connection, because the TLS handshake would otherwise never complete on a busy host.
const FIRST_SILENCE_MAX: Duration = Duration::from_secs(3);

/// The kind of traffic on a connection. Each kind has its own connection, so that heartbeats and votes do not wait
/// behind a large batch of entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TrafficClass {
    Control,
    Data,
}

struct MemberConnection {
    address: String,
    client: RaftClient<Channel>,
    /// When the oldest unanswered call on this connection was made.
    waits_since: Option<Instant>,
    has_responded: bool,
}

impl MemberConnection {
    fn is_unresponsive(&self, timeouts: &AdaptiveTimeouts, member: u64) -> bool {
        let limit = if self.has_responded { SILENCE_MAX } else { FIRST_SILENCE_MAX };
        self.waits_since.is_some_and(|since| since.elapsed() > timeouts.scale_timeout_for_member(member, limit))
    }
}

#[derive(Clone, Default)]
pub(super) struct MemberConnections {
    links: Arc<Mutex<BTreeMap<(u64, TrafficClass), MemberConnection>>>,
    timeouts: AdaptiveTimeouts,
}

impl MemberConnections {
    pub(super) fn new(timeouts: AdaptiveTimeouts) -> Self {
        Self { links: Arc::default(), timeouts }
    }

    /// Returns a client for a call to `member` at `address`, and the extra time that the call may take for connecting.
    /// The caller must report the response with `record_response`, or the connection is considered unresponsive and
    /// replaced.
    pub(super) fn client_and_connect_timeout(
        &self,
        (member, lane): (u64, TrafficClass),
        address: &str,
        connect: impl FnOnce(&str) -> Result<RaftClient<Channel>, IdentityError>,
    ) -> Result<(RaftClient<Channel>, Duration), IdentityError> {
        let mut links = self.lock();
        let kept = links.get_mut(&(member, lane)).filter(|link| link.address == address);
        let kept = kept.filter(|link| !link.is_unresponsive(&self.timeouts, member));
        if let Some(link) = kept {
            link.waits_since.get_or_insert_with(Instant::now);
            let connects = if link.has_responded { Duration::ZERO } else { FIRST_SILENCE_MAX };
            return Ok((link.client.clone(), connects));
        }
        let client = connect(address)?;
        let link = MemberConnection {
            address: address.to_owned(),
            client: client.clone(),
            waits_since: Some(Instant::now()),
            has_responded: false,
        };
        links.insert((member, lane), link);
        Ok((client, FIRST_SILENCE_MAX))
    }

    /// Records that `member` answered a call on the connection for `lane`, which shows that the connection is alive.
    /// `took` is the call's round-trip time.
    pub(super) fn record_response(&self, member: u64, lane: TrafficClass, took: Duration) {
        let mut links = self.lock();
        let Some(link) = links.get_mut(&(member, lane)) else { return };
        link.waits_since = None;
        // Measure latency only on established control connections; connecting and bulk data would distort it.
        if std::mem::replace(&mut link.has_responded, true) && lane == TrafficClass::Control {
            self.timeouts.record_round_trip(member, took);
        }
    }

    /// Closes the connections to nodes that are no longer members.
    pub(super) fn retain_members<'a>(&self, members: impl Iterator<Item = (&'a u64, &'a RaftMember)>) {
        let members: std::collections::BTreeSet<u64> = members.map(|(id, _)| *id).collect();
        self.lock().retain(|(id, _), _| members.contains(id));
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<(u64, TrafficClass), MemberConnection>> {
        self.links.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
