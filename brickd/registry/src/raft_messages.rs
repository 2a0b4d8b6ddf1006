//! The JSON bodies of those Raft RPCs whose wire format is not the one of openraft's own types.
//!
//! Peers of all releases exchange these, whichever version of openraft they run.

use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, VoteRequest};
use serde::{Deserialize, Serialize};

use super::types::{LogId, SnapshotMeta, Types, Vote};

/// A request for a vote or a pre-vote.
#[derive(Serialize, Deserialize)]
pub struct VoteMessage {
    vote: Vote,
    last_log_id: Option<LogId>,
    /// Whether a leader has asked the candidate to succeed it. Voters then ignore that leader's lease.
    #[serde(default)]
    leadership_transfer: bool,
    /// The vote of that leader. Older peers neither send nor read it.
    #[serde(default)]
    leadership_transfer_from: Option<Vote>,
}

impl From<VoteRequest<Types>> for VoteMessage {
    fn from(request: VoteRequest<Types>) -> Self {
        VoteMessage {
            vote: request.vote,
            last_log_id: request.last_log_id,
            leadership_transfer: request.leadership_transfer_from.is_some(),
            leadership_transfer_from: request.leadership_transfer_from,
        }
    }
}

impl VoteMessage {
    /// Converts this message to openraft's vote request. `own` is the receiving voter's current
    /// vote.
    ///
    /// A leadership transfer that names no leader is assumed to come from the leader in `own`. If
    /// it came from an earlier leader, the cost is one election: no read of the registry relies on
    /// the leader's lease.
    pub fn into_request(self, own: Vote) -> VoteRequest<Types> {
        let assumed = self.leadership_transfer.then_some(own);
        VoteRequest {
            vote: self.vote,
            last_log_id: self.last_log_id,
            leadership_transfer_from: self.leadership_transfer_from.or(assumed),
        }
    }
}

/// A follower's reply to log entries or a heartbeat.
#[derive(Serialize, Deserialize)]
pub enum AppendReply {
    /// The follower has all entries of the request.
    Success,
    /// The follower lacks the entry that precedes them.
    Conflict,
    /// The follower has voted for a newer leader.
    HigherVote(Vote),
}

impl From<AppendResult<Types>> for AppendReply {
    fn from(result: AppendResult<Types>) -> Self {
        match result {
            Ok(_) => AppendReply::Success,
            Err(AppendError::Conflict { .. }) => AppendReply::Conflict,
            Err(AppendError::HigherVote(vote)) => AppendReply::HigherVote(vote),
        }
    }
}

impl AppendReply {
    /// Converts this reply to openraft's result for the append `request`. Returns `None` for an
    /// impossible reply: a conflict although `request` names no previous log entry.
    pub fn into_result(self, request: &AppendEntriesRequest<Types>) -> Option<AppendResult<Types>> {
        Some(match self {
            AppendReply::Success => Ok(request.last_log_id()),
            AppendReply::Conflict => Err(AppendError::Conflict {
                log_id: request.prev_log_id?,
                hint: None,
            }),
            AppendReply::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
}

/// The whole state of the registry, from the leader that has `vote`.
#[derive(Serialize, Deserialize)]
pub struct SnapshotMessage {
    pub vote: Vote,
    pub meta: SnapshotMeta,
    pub bytes: Vec<u8>,
}

#[cfg(test)]
mod tests {
    use serde_json::{from_str, json, to_string, to_value};

    use super::*;

    const VOTE: &str = r#"{"leader_id":{"term":2,"node_id":1},"committed":false}"#;

    #[test]
    fn older_peers_take_part_in_a_transfer_of_leadership() {
        let leader = Vote::new_committed(1, 3);
        for is_transfer in [false, true] {
            let old = format!(
                r#"{{"vote":{VOTE},"last_log_id":null,"leadership_transfer":{is_transfer}}}"#
            );
            let request = from_str::<VoteMessage>(&old).unwrap().into_request(leader);
            let from = is_transfer.then_some(leader);
            assert_eq!(request.leadership_transfer_from, from);
            let sent = to_value(VoteMessage::from(request)).unwrap();
            assert_eq!(sent["leadership_transfer"], json!(is_transfer));
        }
    }

    #[test]
    fn append_replies_keep_their_format() {
        let replies = [
            AppendReply::Success,
            AppendReply::Conflict,
            AppendReply::HigherVote(Vote::new(2, 1)),
        ];
        let expected = format!(r#"["Success","Conflict",{{"HigherVote":{VOTE}}}]"#);
        assert_eq!(to_string(&replies).unwrap(), expected);
    }
}
