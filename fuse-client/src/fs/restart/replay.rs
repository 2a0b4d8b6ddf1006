//! Completes the FUSE requests that a dead client process has left unanswered.
//!
//! If its journal has a change, that is retransmitted first. The request's handler then runs again,
//! and gets that reply in place of sending a change. If the change was refused or never sent, it
//! starts over. A change that was logged or buffered gets its stored reply.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mortar_client::records::{Kept, Store};
use mortar_client::session::{Call, CallReply, Idempotency, Journal};
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::op::Op;
use mortar_proto::data::{self, Caller, Request};
use mortar_proto::mount;
use mortar_sys::Mutex;

use super::unsent::StoredChange;
use crate::fs::locking::lock_fence::{LockFence, NeededLocks};
use crate::fs::locking::takeovers::UntilTakeover;
use crate::fs::page_cache::range_changes::RangeChangeGuard;
use crate::fs::{Fs, FsResult};

thread_local! {
    /// The request whose handler this thread is running.
    static CURRENT: RefCell<Option<Arc<InFlight>>> = const { RefCell::new(None) };
}

/// A FUSE request. It must live until its reply is written.
pub struct InFlight {
    pub(in crate::fs) journal: Journal,
    replay: Option<Box<Replay>>,
    /// Set if the change is logged. The delegation is not returned before the kernel has the reply.
    pub(in crate::fs) delegation: OnceLock<Arc<()>>,
    /// Set if the change is logged or buffered.
    pub(super) unsent: OnceLock<StoredChange>,
}

/// A predecessor's call, with the guards that its thread held.
struct Replay {
    fs: Arc<Fs>,
    call: mount::Call,
    /// The file that the call opens. It must not be released before it has its handle.
    opens: Option<Gfid>,
    /// The file that the call releases. It must not be opened meanwhile.
    releases: Mutex<Option<Gfid>>,
    rename_locks: Mutex<Vec<Kept<mount::Unlock>>>,
    range: Mutex<Option<RangeChangeGuard>>,
    outcome: Mutex<Option<FsResult<CallReply>>>,
}

/// How far a predecessor has got with a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Progress {
    /// It has changed nothing.
    Fresh,
    /// The request has passed its checks, and its change has been sent.
    Sent,
}

impl InFlight {
    /// Creates the state of the FUSE request `id`, from which a restarted client process can
    /// continue it. The state is saved in `store`.
    pub fn new(id: u64, store: Store) -> Arc<Self> {
        InFlight::with_journal(Journal::new(id, store))
    }

    /// Creates the state of a request that `journal` records.
    pub(in crate::fs) fn with_journal(journal: Journal) -> Arc<Self> {
        Arc::new(InFlight {
            journal,
            replay: None,
            delegation: OnceLock::new(),
            unsent: OnceLock::new(),
        })
    }

    /// Returns whether the next change of this thread's FUSE request may be logged or buffered.
    /// Only the first may, because a successor takes a record in the journal for the later one.
    pub(in crate::fs) fn may_defer() -> bool {
        CURRENT.with_borrow(|request| {
            let is_first = |it: &Arc<InFlight>| it.unsent.get().is_none() && it.journal.is_empty();
            request.as_ref().is_none_or(is_first)
        })
    }

    /// Runs `handler` with `request` set as the calling thread's current FUSE request.
    pub fn serve<T>(request: Option<Arc<Self>>, handler: impl FnOnce() -> T) -> T {
        struct Leave;
        impl Drop for Leave {
            fn drop(&mut self) {
                CURRENT.take();
            }
        }
        let _leave = Leave;
        CURRENT.set(request);
        handler()
    }

    pub(in crate::fs) fn current() -> Option<Arc<Self>> {
        CURRENT.with_borrow(Clone::clone)
    }

    /// Returns the modifying operation that the previous client process has sent for this thread's
    /// FUSE request. Returns `None` unless [`Fs::replayed_reply`] has its outcome.
    pub(in crate::fs) fn replayed_change() -> Option<Box<Op>> {
        CURRENT.with_borrow(|request| {
            let replay = request.as_ref()?.replay.as_ref()?;
            let change = change_of(&replay.call).filter(|_| replay.outcome.lock().is_some())?;
            Some(Box::new(change.clone()))
        })
    }

    /// Resends the change that the previous client process has sent for this FUSE request, if any,
    /// and returns how far the request has got. `handles` are the request's file handles, and
    /// `data` is the offset and the payload of a write.
    ///
    /// # Errors
    /// The error with which the previous client process was about to reply.
    #[inline]
    pub fn retransmit(&self, handles: [Option<u64>; 2], data: (u64, &[u8])) -> FsResult<Progress> {
        self.replay.as_ref().map_or(Ok(Progress::Fresh), |it| {
            self.continue_replay(it, handles, data)
        })
    }

    #[cold]
    fn continue_replay(
        &self,
        replay: &Replay,
        handles: [Option<u64>; 2],
        data: (u64, &[u8]),
    ) -> FsResult<Progress> {
        let fs = &replay.fs;
        if let Some(stored) = self.unsent.get() {
            *replay.outcome.lock() = Some(Ok(fs.reply_to_unsent(stored.load())?));
            return Ok(Progress::Sent);
        }
        let request = replay
            .call
            .request
            .as_ref()
            .ok_or(FsError::from_errno(replay.call.errno))?;
        let outcome = replay.send(request, &self.journal, handles, data);
        if let Some(file) = replay.releases.lock().take() {
            fs.session_of(file)?.open_state().abort_release(&[file]);
        }
        let locks = std::mem::take(&mut *replay.rename_locks.lock());
        locks
            .into_iter()
            .for_each(|it| fs.file_locker().unlock_or_queue(Caller::default(), it));
        if outcome.as_ref().is_ok_and(CallReply::is_refusal) {
            replay.range.lock().take();
            return Ok(Progress::Fresh);
        }
        *replay.outcome.lock() = Some(outcome);
        Ok(Progress::Sent)
    }
}

fn change_of(call: &mount::Call) -> Option<&Op> {
    call.request.as_ref()?.ops.last()?.op.as_ref()
}

impl Replay {
    fn new(fs: &Arc<Fs>, call: mount::Call, unlocks: &mut Vec<Kept<mount::Unlock>>) -> Self {
        let guard = |file: Option<Gfid>, offset: u64, len| {
            fs.handles
                .files_of(file?)
                .first()?
                .range_changes
                .begin(offset..offset.saturating_add(len), 0)
                .ok()
        };
        let mut opens = None;
        let mut releases = None;
        let mut range = None;
        let mut rename_locks = Vec::new();
        for op in call
            .request
            .iter()
            .flat_map(|it| &it.ops)
            .flat_map(|it| &it.op)
        {
            if let Op::Create(create) = op {
                opens = create.gfid.filter(|_| create.open);
            } else if let Op::Open(open) = op {
                opens = open.gfid;
            } else if let Op::Release(release) = op {
                releases = release.gfid.filter(|file| {
                    fs.session_of(*file)
                        .and_then(|it| it.open_state().take_if_idle(*file, &|| Err(FsError::Again)))
                        == Ok(true)
                });
            } else if let Op::Fallocate(it) = op
                && crate::fs::file_io::range_ops::clears_range(it.mode)
            {
                range = guard(it.gfid, it.offset, it.len);
            } else if let Op::CopyRange(it) = op {
                range = guard(it.to, it.to_offset, it.len);
            } else if let Op::Rename(rename) = op {
                rename_locks
                    .extend(unlocks.extract_if(.., |it| owner_of(it) == Some(rename.lock_owner)));
            }
        }
        opens.inspect(|it| {
            fs.router
                .open_table()
                .inherit_handle(*it, fs.homes().home_of(*it))
        });
        Replay {
            fs: fs.clone(),
            call,
            opens,
            releases: releases.into(),
            rename_locks: rename_locks.into(),
            range: range.into(),
            outcome: Mutex::default(),
        }
    }

    fn send(
        &self,
        request: &Request,
        journal: &Journal,
        handles: [Option<u64>; 2],
        (offset, data): (u64, &[u8]),
    ) -> FsResult<CallReply> {
        let fs = &*self.fs;
        let caller = request.caller.unwrap_or_default();
        if !journal.can_retransmit() {
            return Err(FsError::Io);
        }
        let mut files = Vec::from_iter(
            handles
                .into_iter()
                .flatten()
                .flat_map(|it| fs.handles.file(it)),
        );
        let mut payload = &[][..];
        let mut is_writeback = false;
        if let Some(Op::Write(write)) = change_of(&self.call) {
            let skipped = write.offset.wrapping_sub(offset) as usize;
            payload = data
                .get(skipped..)
                .and_then(|it| it.get(..write.len as usize))
                .ok_or(FsError::Io)?;
            is_writeback = write.from_page_cache;
            files.extend(
                write
                    .gfid
                    .filter(|_| is_writeback)
                    .into_iter()
                    .flat_map(|it| fs.handles.files_of(it)),
            );
        }
        let files = Vec::from_iter(files.iter().map(|it| &**it));
        let needs = match is_writeback {
            true => NeededLocks::ForPages(&files),
            false => NeededLocks::OfProcess(&files),
        };
        let effect = match self.call.overwrites {
            true => Idempotency::Overwrites,
            false => Idempotency::NonIdempotent,
        };
        fs.router.session_with(SetIndex(self.call.set))?.call(Call {
            payload,
            precondition: Some(&UntilTakeover::inherited(LockFence { fs, caller, needs })),
            journal: Some(journal),
            ..Call::new(caller, request.ops.clone(), effect)
        })
    }
}

fn owner_of(unlock: &mount::Unlock) -> Option<u64> {
    let Op::Setlock(set) = unlock.op.as_ref()?.op.as_ref()? else {
        return None;
    };
    Some(set.lock?.owner)
}

impl Drop for Replay {
    fn drop(&mut self) {
        if let Some(file) = self.opens
            && let Ok(session) = self.fs.session_of(file)
        {
            session.open_state().close(file);
        }
        // The request may have been failed without a retransmission.
        if let Some(file) = self.releases.lock().take()
            && let Ok(session) = self.fs.session_of(file)
        {
            session.open_state().abort_release(&[file]);
        }
        self.rename_locks
            .lock()
            .drain(..)
            .for_each(|it| self.fs.lock_requests.queue_unlock(it));
    }
}

impl Fs {
    pub(super) fn inherit_requests(
        self: &Arc<Self>,
        unanswered: &[u64],
        calls: Vec<Kept<mount::Call>>,
        mut unsent: BTreeMap<u64, StoredChange>,
    ) -> BTreeMap<u64, Arc<InFlight>> {
        let store = self.store();
        let mut requests =
            BTreeMap::from_iter(unanswered.iter().map(|id| (*id, InFlight::new(*id, store))));
        let mut unlocks = Vec::from_iter(store.inherit());
        for call in calls {
            if let Some(request) = requests.get_mut(&call.fuse_request) {
                unsent.remove(&call.fuse_request);
                let session = self.router.existing_session(SetIndex(call.set));
                let replay = Some(Box::new(Replay::new(self, call.clone(), &mut unlocks)));
                *request = Arc::new(InFlight {
                    journal: Journal::inherit(call, session.as_deref()),
                    delegation: OnceLock::new(),
                    unsent: OnceLock::new(),
                    replay,
                });
            }
        }
        for (id, stored) in unsent.into_iter().filter(|it| unanswered.contains(&it.0)) {
            let call = mount::Call {
                request: Some(Request {
                    ops: Vec::from_iter(stored.load().op),
                    ..Request::default()
                }),
                ..mount::Call::default()
            };
            let request = InFlight {
                journal: Journal::new(id, store),
                delegation: OnceLock::new(),
                unsent: stored.into(),
                replay: Some(Box::new(Replay::new(self, call, &mut Vec::new()))),
            };
            requests.insert(id, Arc::new(request));
        }
        unlocks
            .into_iter()
            .for_each(|it| self.lock_requests.queue_unlock(it));
        requests
    }

    /// Returns the reply to a `change` that the previous client process has logged or buffered. The
    /// inherited logs must have been sent. Fails with EIO if the change was lost with one of them.
    fn reply_to_unsent(&self, change: mount::Unsent) -> FsResult<CallReply> {
        if change.logged.is_some() && !change.has_arrived {
            return Err(FsError::Io);
        }
        let op = change.op.and_then(|it| it.op).ok_or(FsError::Io)?;
        let mut objects = change.objects;
        // Predicted attributes must not replace any that the bricks have reported since.
        objects.iter_mut().for_each(|it| it.attr_counter = 0);
        if let (Op::Setattr(set), None) = (&op, change.logged) {
            let get = Op::getattr(set.gfid.unwrap_or_default());
            objects = self.read_op(Caller::default(), get)?.0.objects;
        }
        let result = data::Result {
            objects,
            created: matches!(op, Op::Create(_)),
            ..data::Result::default()
        };
        let age = Duration::from_millis(mortar_sys::now_ms().saturating_sub(change.since_ms));
        let reply = CallReply::from_cache(vec![result]);
        Ok(CallReply {
            set: SetIndex(change.set),
            ops: vec![op.into()],
            sent_at: reply.sent_at.checked_sub(age).unwrap_or(reply.sent_at),
            ..reply
        })
    }

    /// Takes the outcome of the change that the previous client process has sent for this thread's
    /// FUSE request. Returns `None` if there is no such change, or its outcome has already been
    /// taken.
    pub(in crate::fs) fn replayed_reply(&self, caller: Caller) -> Option<FsResult<CallReply>> {
        let outcome = CURRENT.with_borrow(|it| {
            let replay = it.as_ref()?.replay.as_ref()?;
            // The handler has its own guard by now.
            replay.range.lock().take();
            replay.outcome.lock().take()
        })?;
        Some(outcome.and_then(|mut reply| {
            self.homes().needs_resend(caller, &mut reply)?;
            self.loss_tracker().record_unsynced(&reply);
            self.record_objects(&reply);
            Ok(reply)
        }))
    }
}
