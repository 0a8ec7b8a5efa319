//! The Raft messages whose bytes differ from those of openraft's types. Managers of all released versions read them.

use super::type_config::{LogId, TypeConfig, Vote};
use openraft::raft::{AppendError, AppendResult, VoteRequest};
use serde::{Deserialize, Serialize};

/// A request for a vote or a pre-vote.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct WireVoteRequest {
    pub(super) vote: Vote,
    pub(super) last_log_id: Option<LogId>,
    /// Whether the leader asked the candidate to take over, so that the leader's lease does not apply.
    #[serde(default)]
    pub(super) leadership_transfer: bool,
}

impl From<VoteRequest<TypeConfig>> for WireVoteRequest {
    fn from(request: VoteRequest<TypeConfig>) -> Self {
        let leadership_transfer = request.leadership_transfer_from.is_some();
        Self { vote: request.vote, last_log_id: request.last_log_id, leadership_transfer }
    }
}

/// A follower's response to entries or to a heartbeat.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) enum WireAppendResponse {
    /// The follower has all entries of the request.
    Success,
    /// The follower lacks the entry that precedes them.
    Conflict,
    HigherVote(Vote),
}

impl From<AppendResult<TypeConfig>> for WireAppendResponse {
    fn from(result: AppendResult<TypeConfig>) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

impl WireAppendResponse {
    /// Returns the result of a request whose entries follow `previous` and end at `last`. Returns `None` for a conflict
    /// at the start of the log, which no correct follower reports.
    pub(super) fn into_result(self, previous: Option<LogId>, last: Option<LogId>) -> Option<AppendResult<TypeConfig>> {
        Some(match self {
            Self::Success => Ok(last),
            Self::Conflict => Err(AppendError::Conflict { log_id: previous?, hint: None }),
            Self::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};
    use skep_proto::codec::{decode, encode};

    fn sent(message: &impl Serialize) -> Value {
        decode(&encode(message)).unwrap()
    }

    #[test]
    fn messages_have_the_fields_that_released_managers_read() {
        let vote = json!({"leader_id": {"term": 2, "node_id": 1}, "committed": false});
        let mut request = VoteRequest::new(Vote::new(2, 1), None);
        request.leadership_transfer_from = Some(Vote::new_committed(1, 3));
        let expected = json!({"vote": vote, "last_log_id": null, "leadership_transfer": true});
        assert_eq!(sent(&WireVoteRequest::from(request)), expected);
        assert_eq!(sent(&WireAppendResponse::Success), json!("Success"));
        assert_eq!(sent(&WireAppendResponse::Conflict), json!("Conflict"));
        assert_eq!(sent(&WireAppendResponse::HigherVote(Vote::new(2, 1))), json!({"HigherVote": vote}));
    }

    #[test]
    fn a_response_refers_to_the_entries_of_its_request() {
        let previous = LogId::new(Vote::new(2, 1).leader_id, 4);
        let last = Some(LogId::new(previous.leader_id, 9));
        assert_eq!(WireAppendResponse::Success.into_result(Some(previous), last), Some(Ok(last)));
        let conflict = AppendError::Conflict { log_id: previous, hint: None };
        assert_eq!(WireAppendResponse::Conflict.into_result(Some(previous), last), Some(Err(conflict)));
        assert_eq!(WireAppendResponse::Conflict.into_result(None, last), None);
    }
}
