//! Makes the change that completes a FUSE request take effect once, even if this process dies.
//!
//! The request is stored before it is sent. After a success, its slot stays reserved until the kernel
//! has the reply. So a successor's retransmission finds the outcome in the primary's reply cache.
//! A batch of changes that the mount has already acknowledged has a journal too.

use mortar_common::FsError;
use mortar_common::placement::SetIndex;
use mortar_proto::data::Request;
use mortar_proto::{SLOTS_PER_SESSION, mount};
use mortar_sys::Mutex;

use super::incarnation::SlotGuard;
use super::{Idempotency, Session};
use crate::records::{Kept, Record, Store};

/// With more slots in use, none is held: a deferred reply may wait for a writeback, which needs one.
const HELD_SLOTS_MAX: u32 = SLOTS_PER_SESSION * 3 / 4;

/// The record of one FUSE request. It must live until the reply is written.
#[derive(Debug)]
pub struct Journal {
    fuse_request: u64,
    /// Whether a predecessor has begun the request.
    is_inherited: bool,
    /// Set if the request sends a batch, and belongs to no FUSE request.
    batch: Option<Box<mount::Batch>>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    record: Record,
    answered: Option<SlotGuard>,
    inherited: Option<SlotGuard>,
}

impl Journal {
    /// Creates the journal of the FUSE request `fuse_request`. The journal saves the request's call
    /// in `store`, so that a restarted client process can retransmit it.
    #[inline]
    pub fn new(fuse_request: u64, store: Store) -> Self {
        Journal {
            fuse_request,
            is_inherited: false,
            batch: None,
            state: Mutex::new(State {
                record: store.empty(),
                answered: None,
                inherited: None,
            }),
        }
    }

    /// Creates the journal of the request that sends `batch`.
    pub fn of_batch(batch: mount::Batch, store: Store) -> Self {
        Journal {
            batch: Some(Box::new(batch)),
            ..Journal::new(0, store)
        }
    }

    /// Restores the journal of a FUSE request from `call`, which a dead client process has saved.
    /// The request's next call is then a retransmission. Call it before `session` sends anything.
    pub fn inherit(mut call: Kept<mount::Call>, session: Option<&Session>) -> Self {
        let inherited = session
            .zip(call.request.as_ref())
            .and_then(|(session, request)| session.incarnation().reserve(request));
        Journal {
            fuse_request: call.fuse_request,
            is_inherited: true,
            batch: call.batch.map(Box::new),
            state: Mutex::new(State {
                record: call.take_record(),
                answered: None,
                inherited,
            }),
        }
    }

    /// Returns the id of the FUSE request.
    pub fn fuse_request(&self) -> u64 {
        self.fuse_request
    }

    /// Returns whether the inherited call still has its session and its slot.
    pub fn can_retransmit(&self) -> bool {
        self.state.lock().inherited.is_some()
    }

    /// Returns whether the inherited call has a slot of `session`.
    pub fn belongs_to(&self, session: &Session) -> bool {
        let id = session.incarnation().id();
        let state = self.state.lock();
        state
            .inherited
            .as_ref()
            .is_some_and(|it| it.incarnation().id() == id)
    }

    /// Returns whether a successor would find nothing about the request here.
    pub fn is_empty(&self) -> bool {
        self.state.lock().record.is_empty()
    }

    /// Records that the batch has arrived in `set`. Its changes may then be erased in any order.
    pub fn record_arrival(&self, set: SetIndex) {
        self.state.lock().record.set(&mount::Call {
            set: set.0,
            batch: self.batch.as_deref().copied(),
            ..Default::default()
        });
    }

    /// Returns whether the record must outlast a refusal. A part of a batch may have been applied.
    pub(super) fn outlasts_refusal(&self) -> bool {
        self.batch.is_some()
    }

    /// Saves `error`, so that a restarted client process fails this FUSE request with it. Used for
    /// errors that are reported only once, and would otherwise be lost in a crash.
    pub fn record_error(&self, error: FsError) {
        self.state.lock().record.set(&mount::Call {
            fuse_request: self.fuse_request,
            errno: error.errno(),
            ..Default::default()
        });
    }

    pub(super) fn take_inherited(&self) -> Option<SlotGuard> {
        self.is_inherited
            .then(|| self.state.lock().inherited.take())?
    }

    pub(super) fn record(&self, set: SetIndex, request: &mut Request, effect: Idempotency) {
        let call = mount::Call {
            fuse_request: self.fuse_request,
            set: set.0,
            request: Some(std::mem::take(request)),
            overwrites: effect == Idempotency::Overwrites,
            errno: 0,
            batch: self.batch.as_deref().copied(),
        };
        self.state.lock().record.set(&call);
        *request = call.request.unwrap_or_default();
    }

    /// Records that the call has had no effect, so that a restarted client process serves the FUSE
    /// request from the start.
    pub(super) fn clear(&self) {
        self.state.lock().record.clear();
    }

    /// Keeps the request `slot` of a call that has succeeded, so that a restarted client can still
    /// get its cached reply. Returns a slot for the caller to free: the one kept before, if any, or
    /// `slot` itself if too many are in use.
    pub(super) fn hold(&self, slot: SlotGuard) -> Option<SlotGuard> {
        match slot.in_use < HELD_SLOTS_MAX || self.batch.is_some() {
            true => self.state.lock().answered.replace(slot),
            false => Some(slot),
        }
    }
}

impl Drop for State {
    #[inline]
    fn drop(&mut self) {
        self.record.clear();
        self.answered
            .take()
            .into_iter()
            .for_each(SlotGuard::answered);
    }
}
