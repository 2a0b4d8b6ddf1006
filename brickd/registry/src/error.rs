//! Errors of registry operations.

/// A registry error. The `Display` text is meant for the administrator.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RegistryError {
    /// Too few voters are reachable. Nothing was changed.
    #[error("no quorum: {reachable} of {voters} voters reachable")]
    NoQuorum {
        /// Number of reachable voters, including this peer.
        reachable: usize,
        /// Total number of voters.
        voters: usize,
    },
    /// A majority of voters is reachable, but no leader is elected. Nothing was changed.
    #[error("the registry has no leader yet ({reachable} of {voters} voters reachable): try again")]
    NoLeader {
        /// Number of reachable voters, including this peer.
        reachable: usize,
        /// Total number of voters.
        voters: usize,
    },
    /// The change was sent but no reply arrived. It may have been applied, or may be applied later.
    #[error(
        "no reply from the registry within {waited_ms} ms ({reachable} of {voters} voters \
         reachable): the change may still be applied; check before you retry"
    )]
    Unknown {
        /// Time spent waiting, in milliseconds.
        waited_ms: u64,
        /// Number of voters reachable afterwards, including this peer.
        reachable: usize,
        /// Total number of voters.
        voters: usize,
    },
    /// The caller cancelled the proposal before it reached a leader. Nothing was changed.
    #[error(
        "the registry change was cancelled before it reached the Raft leader; nothing was changed"
    )]
    Cancelled,
    /// The request was rejected; the message gives the reason and the remedy. Nothing was changed.
    #[error("{0}")]
    Refused(String),
    /// The data directory cannot be read or written.
    #[error("registry storage error in {path}: {reason}")]
    Storage {
        /// Path of the affected file or directory.
        path: String,
        /// The underlying error.
        reason: String,
    },
    /// The registry of this peer was stopped or has failed.
    #[error("the registry is not running on this peer: {0}")]
    Stopped(String),
}

impl RegistryError {
    pub(super) fn storage(path: &std::path::Path, reason: impl ToString) -> Self {
        RegistryError::Storage {
            path: path.display().to_string(),
            reason: reason.to_string(),
        }
    }

    pub(super) fn stopped(reason: impl ToString) -> Self {
        RegistryError::Stopped(reason.to_string())
    }
}

impl From<mortar_net::KeyError> for RegistryError {
    fn from(error: mortar_net::KeyError) -> Self {
        RegistryError::Refused(error.to_string())
    }
}
