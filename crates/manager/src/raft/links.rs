//! Connections to the other members, kept from call to call: an election that had to connect and
//! to shake hands first would be over before its votes came.

use super::pace::Pace;
use super::types::Member;
use skep_identity::IdentityError;
use skep_proto::raft::raft_client::RaftClient;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;
use tonic::transport::Channel;

/// A connection that was silent for so long is made anew: after a partition, TCP may wait much
/// longer before it tries again.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(1);
/// The same for one that never answered yet. The handshake is part of it, and on a busy machine
/// one that is given up too early is all that ever happens.
const FIRST_SILENCE_MAX: Duration = Duration::from_secs(3);

/// The kind of traffic on a connection: heartbeats and votes do not wait behind a large batch of entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Lane {
    Signs,
    Data,
}

struct Link {
    address: String,
    client: RaftClient<Channel>,
    /// Since when this connection owes an answer.
    waits_since: Option<Instant>,
    has_answered: bool,
}

impl Link {
    fn is_silent(&self, pace: &Pace, member: u64) -> bool {
        let limit = if self.has_answered { SILENCE_MAX } else { FIRST_SILENCE_MAX };
        self.waits_since.is_some_and(|since| since.elapsed() > pace.stretch_to(member, limit))
    }
}

#[derive(Clone, Default)]
pub(super) struct Links {
    links: Arc<Mutex<BTreeMap<(u64, Lane), Link>>>,
    pace: Pace,
}

impl Links {
    pub(super) fn new(pace: Pace) -> Self {
        Self { links: Arc::default(), pace }
    }

    /// The client for a call to `member` at `address`, which is expected to be answered. Also gives how long
    /// the connection may take for that beside the call itself.
    pub(super) fn call(
        &self,
        (member, lane): (u64, Lane),
        address: &str,
        connect: impl FnOnce(&str) -> Result<RaftClient<Channel>, IdentityError>,
    ) -> Result<(RaftClient<Channel>, Duration), IdentityError> {
        let mut links = self.lock();
        let kept = links.get_mut(&(member, lane)).filter(|link| link.address == address);
        let kept = kept.filter(|link| !link.is_silent(&self.pace, member));
        if let Some(link) = kept {
            link.waits_since.get_or_insert_with(Instant::now);
            let connects = if link.has_answered { Duration::ZERO } else { FIRST_SILENCE_MAX };
            return Ok((link.client.clone(), connects));
        }
        let client = connect(address)?;
        let link = Link {
            address: address.to_owned(),
            client: client.clone(),
            waits_since: Some(Instant::now()),
            has_answered: false,
        };
        links.insert((member, lane), link);
        Ok((client, FIRST_SILENCE_MAX))
    }

    /// An answer has come, that long after the question.
    pub(super) fn note_answer(&self, member: u64, lane: Lane, took: Duration) {
        let mut links = self.lock();
        let Some(link) = links.get_mut(&(member, lane)) else { return };
        link.waits_since = None;
        // The first call had to connect, and how long contents take says nothing of the distance.
        if std::mem::replace(&mut link.has_answered, true) && lane == Lane::Signs {
            self.pace.answer(member, took);
        }
    }

    /// Closes the connections to those who are members no longer.
    pub(super) fn retain<'a>(&self, members: impl Iterator<Item = (&'a u64, &'a Member)>) {
        let members: std::collections::BTreeSet<u64> = members.map(|(id, _)| *id).collect();
        self.lock().retain(|(id, _), _| members.contains(id));
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<(u64, Lane), Link>> {
        self.links.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
