//! The JSON bodies of those Raft RPCs whose wire format is not the one of openraft's own types.
//!
//! Peers of different releases exchange these, whichever version of openraft they run.

use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, VoteRequest};
use serde::{Deserialize, Serialize};

use super::types::{LogId, SnapshotMeta, Types, Vote};

/// A request for a vote or a pre-vote.
#[derive(Serialize, Deserialize)]
pub struct VoteMessage {
    vote: Vote,
    last_log_id: Option<LogId>,
    /// The vote of a leader that has asked the candidate to succeed it. Voters then ignore its lease.
    #[serde(default)]
    leadership_transfer_from: Option<Vote>,
}

impl From<VoteRequest<Types>> for VoteMessage {
    fn from(request: VoteRequest<Types>) -> Self {
        VoteMessage {
            vote: request.vote,
            last_log_id: request.last_log_id,
            leadership_transfer_from: request.leadership_transfer_from,
        }
    }
}

impl From<VoteMessage> for VoteRequest<Types> {
    fn from(message: VoteMessage) -> Self {
        VoteRequest {
            vote: message.vote,
            last_log_id: message.last_log_id,
            leadership_transfer_from: message.leadership_transfer_from,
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
    use serde_json::{from_str, to_string};

    use super::*;

    const VOTE: &str = r#"{"leader_id":{"term":2,"node_id":1},"committed":false}"#;

    #[test]
    fn vote_requests_keep_their_format() {
        let fields =
            format!(r#""vote":{VOTE},"last_log_id":null,"leadership_transfer_from":{VOTE}"#);
        // Release 0.5.0 adds a flag.
        let received = format!(r#"{{{fields},"leadership_transfer":true}}"#);
        let request = VoteRequest::from(from_str::<VoteMessage>(&received).unwrap());
        assert_eq!(request.leadership_transfer_from, Some(Vote::new(2, 1)));
        let sent = to_string(&VoteMessage::from(request)).unwrap();
        assert_eq!(sent, format!("{{{fields}}}"));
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
