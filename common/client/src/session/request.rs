//! A request to a replica set, and its reply.

use std::fmt;
use std::time::{Duration, Instant};

use bytes::Bytes;
use mortar_common::FsError;
use mortar_common::placement::SetIndex;
use mortar_proto::data::{Caller, Logged, Op, Result as OpResult, ServiceLockRef, SplitBrainWork};

use super::{IncarnationNumber, Journal, Requester};

/// Whether a request can safely be retried in a new session, where the reply cache cannot detect
/// the duplicate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Idempotency {
    /// Read-only. Always safe to retry, and needs no slot.
    Read,
    /// Idempotent and invisible to other clients: it changes only the session's own state, or syncs
    /// data.
    Repeatable,
    /// Idempotent, because it sets absolute values. It is not retried after the session has
    /// expired, since it could overwrite later changes of other clients.
    Overwrites,
    /// Not idempotent: it creates, removes, renames or appends. Never retried in a new session.
    NonIdempotent,
}

impl Idempotency {
    /// Returns whether other clients can see the effect of the request.
    pub fn is_change(self) -> bool {
        match self {
            Idempotency::Read | Idempotency::Repeatable => false,
            Idempotency::Overwrites | Idempotency::NonIdempotent => true,
        }
    }
}

/// A [`Precondition`] is checked again before a transmission that is this much later. The sum of this,
/// the time after which a session is in doubt, and the time for which TCP retransmits, must not exceed
/// the session timeout.
pub const RECHECK_AFTER_MS: u64 = 400;

/// A condition that is checked before a call is first sent, and again before it is retried in a new
/// or resumed session, or after a delay.
pub trait Precondition: fmt::Debug + Sync {
    /// Checks that the call may be sent. Runs with no mutex held, but possibly with a request
    /// slot, so it should send only reads.
    ///
    /// # Errors
    /// The error with which the call fails.
    fn check(&self) -> Result<(), FsError>;

    /// Returns the service locks (those of `mortar lock`) under which the call makes its change.
    /// The primary checks those.
    fn service_locks(&self) -> Vec<ServiceLockRef>;

    /// Returns for how long after a successful check the primary may still accept the change.
    /// Returns `None` (no limit) unless the precondition can cease to hold without that primary's
    /// knowledge.
    fn validity(&self) -> Option<Duration>;

    /// Returns whether the precondition is valid only for a limited time because it depends on a
    /// lock. The unlock must then wait until an abandoned change can no longer take effect.
    fn depends_on_lock(&self) -> bool {
        self.validity().is_some()
    }
}

/// A request to send: a list of operations and the data of its writes.
#[derive(Clone, Debug)]
pub struct Call<'a> {
    /// Credentials of the calling process.
    pub caller: Caller,
    /// The operations, executed in order.
    pub ops: Vec<Op>,
    /// For a batch of a change log, the details of each operation.
    pub logged: Vec<Logged>,
    /// The data of the writes, in the order of the operations.
    pub payload: &'a [u8],
    /// Whether the request can be retried in a new session.
    pub idempotency: Idempotency,
    /// The request's role in split-brain recovery; none for a mount.
    pub split_brain_work: SplitBrainWork,
    /// Whether a client or another replica set sends the request.
    pub requester: Requester,
    /// Fails the call when a lock that it depends on is lost, also while it is in flight.
    pub precondition: Option<&'a dyn Precondition>,
    /// Lets a successor of this process complete the call.
    pub journal: Option<&'a Journal>,
}

impl Call<'_> {
    /// Creates an ordinary client call without payload or precondition.
    pub fn new(caller: Caller, ops: Vec<Op>, idempotency: Idempotency) -> Self {
        Call {
            caller,
            ops,
            payload: &[],
            logged: Vec::new(),
            idempotency,
            split_brain_work: SplitBrainWork::None,
            requester: Requester::Client,
            precondition: None,
            journal: None,
        }
    }
}

/// The primary's reply to a [`Call`].
#[derive(Debug)]
pub struct CallReply {
    /// One result per operation, up to and including the first that failed.
    pub results: Vec<OpResult>,
    /// The data of the reads, in the order of the results.
    pub payload: Bytes,
    /// When the successful attempt was sent.
    pub sent_at: Instant,
    /// The replica set that replied.
    pub set: SetIndex,
    /// The session incarnation in which the reply was received.
    pub incarnation: IncarnationNumber,
    /// Whether this was the only client with a session.
    pub sole_client: bool,
    /// The request's operations, returned to the caller.
    pub ops: Vec<Op>,
}

impl CallReply {
    /// Wraps `results` in a reply that did not come from a primary. All other fields are empty.
    pub fn from_cache(results: Vec<OpResult>) -> CallReply {
        CallReply {
            results,
            payload: Bytes::new(),
            sent_at: mortar_sys::now(),
            set: SetIndex::default(),
            incarnation: IncarnationNumber::default(),
            sole_client: false,
            ops: Vec::new(),
        }
    }

    /// Returns whether the request has definitely failed, so that the caller may build and send it
    /// again. Returns `false` for EIO, which leaves the outcome unknown.
    pub fn is_refusal(&self) -> bool {
        self.results
            .last()
            .is_some_and(|it| ![0, libc::EIO].contains(&it.errno))
    }

    /// Takes the result of the operation at index `at` out of the reply.
    ///
    /// # Errors
    /// The operation's own error, or [`FsError::Io`] if the operation was not executed.
    pub fn take(&mut self, at: usize) -> Result<OpResult, FsError> {
        let result = self
            .results
            .get_mut(at)
            .map(std::mem::take)
            .ok_or(FsError::Io)?;
        match result.errno {
            0 => Ok(result),
            errno => Err(FsError::from_errno(errno)),
        }
    }
}
