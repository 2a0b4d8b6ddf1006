//! Makes the requests that are not logged wait for the entries that must precede them.

use mortar_client::lease::Overlay;
use mortar_client::session::{Call, CallReply, Idempotency, Session, WaitPolicy};
use mortar_common::Gfid;
use mortar_proto::data::op::Op;
use mortar_proto::data::{Caller, LockType, RenameMode};
use mortar_proto::lease::LeaseKey;
use mortar_proto::routing_target;

use super::ChangeLog;
use super::{ChangeLogger, ChangeLogs};
use crate::fs::FsResult;
use crate::options::WriteBehind;

/// Stands for the last entry of a log.
const ALL: u64 = u64::MAX;

/// Returns the objects that `op` names.
pub(in crate::fs) fn objects_of(op: &Op) -> impl Iterator<Item = Gfid> {
    let others = match op {
        Op::Link(it) => [it.gfid, None, None],
        Op::Unlink(it) => [it.gfid, None, None],
        Op::Rmdir(it) => [it.gfid, None, None],
        Op::Rename(it) => [it.gfid, it.to_parent, it.to_gfid],
        Op::CopyRange(it) => [it.from, None, None],
        _ => [None; 3],
    };
    others.into_iter().chain([routing_target(op)]).flatten()
}

/// Returns whether `call` sends a batch of buffered writes.
pub(super) fn is_flush(call: &Call<'_>) -> bool {
    call.ops
        .iter()
        .any(|it| matches!(it.op, Some(Op::Update(_))))
}

/// Returns the directories to which `op` may add a subdirectory.
fn gains_subdirectory(op: &Op) -> [Option<Gfid>; 2] {
    if let Op::Create(it) = op {
        [
            it.parent
                .filter(|_| it.mode & libc::S_IFMT == libc::S_IFDIR),
            None,
        ]
    } else if let Op::Rename(it) = op
        && it.from_parent != it.to_parent
    {
        [
            it.to_parent,
            it.from_parent
                .filter(|_| it.how() == RenameMode::RenameExchange),
        ]
    } else {
        [None; 2]
    }
}

/// Returns the number of the latest change log entry that can affect `op`, or `None` if no pending
/// entry in `overlay` can.
fn last_entry_for(op: &Op, overlay: &Overlay) -> Option<u64> {
    if let Op::Lookup(lookup) = op {
        let parent = overlay.objects.get(&lookup.parent?)?;
        let removed_by = (parent.object.nlink == 0).then_some(parent.changed_by);
        return removed_by
            .or(parent.names.get(&lookup.name).map(|it| it.1))
            .or(parent.created_by);
    }
    objects_of(op)
        .filter_map(|it| Some(overlay.objects.get(&it)?.changed_by))
        .max()
}

impl ChangeLog {
    /// Sends `call` through `send` and returns the reply. First waits until the primary has
    /// acknowledged the write-behind log entries that must precede the call.
    pub(super) fn send_in_order<'a>(
        &self,
        call: Call<'a>,
        send: impl Fn(Call<'a>) -> FsResult<CallReply>,
    ) -> FsResult<CallReply> {
        let ops = || call.ops.iter().flat_map(|it| &it.op);
        let own_entries = |overlay: &Overlay| {
            ops()
                .filter_map(|it| last_entry_for(it, overlay))
                .max()
                .unwrap_or(0)
        };
        if call.idempotency == Idempotency::Read {
            let cache = self.session.lease_cache();
            let awaited = own_entries(&cache.overlay);
            let lagging = Vec::from_iter(
                cache
                    .overlay
                    .objects
                    .iter()
                    .filter(|it| it.1.changed_by > awaited)
                    .map(|it| Some(*it.0)),
            );
            drop(cache);
            self.flush(call.caller, awaited)?;
            let mut reply = send(call.clone())?;
            // A lookup or a listing may find an object that was in the log.
            if reply
                .results
                .iter_mut()
                .flat_map(|it| it.objects_mut())
                .any(|it| lagging.contains(&it.gfid))
            {
                return self.flush(call.caller, ALL).and_then(|()| send(call));
            }
            return Ok(reply);
        }
        let objects = Vec::from_iter(ops().flat_map(objects_of));
        self.state.lock().busy.extend(&objects);
        // Two mounts would wait for each other's buffered writes. The log was empty when those were
        // accepted.
        let awaited = match call.idempotency == Idempotency::Repeatable || is_flush(&call) {
            true => own_entries(&self.session.lease_cache().overlay),
            false => ALL,
        };
        let changes_terms = ops().any(|it| matches!(it, Op::Setxattr(_) | Op::Removexattr(_)));
        let is_rename = ops().any(|it| matches!(it, Op::Rename(_)));
        let gaining = Vec::from_iter(ops().flat_map(gains_subdirectory).flatten());
        let reply = self.flush(call.caller, awaited).and_then(|()| send(call));
        // A rename between sets that has failed may still be unfinished.
        let ends_delegations = changes_terms
            || is_rename
                && !reply
                    .as_ref()
                    .is_ok_and(|it| it.results.iter().all(|it| it.errno == 0));
        let mut state = self.state.lock();
        // Even a request that has failed may have been applied.
        for directory in gaining {
            state.delegations.record_subdirectory(directory);
        }
        for object in objects {
            state
                .busy
                .iter()
                .position(|it| *it == object)
                .map(|at| state.busy.swap_remove(at));
            if ends_delegations {
                self.session
                    .lease_cache()
                    .overlay
                    .delegated
                    .remove(&LeaseKey::write(object));
            }
        }
        reply
    }
}

impl ChangeLogger<'_> {
    /// Waits until the write-behind logs whose changes must precede `op` have been sent. Each
    /// replica set has one log. An unlock or an fsync waits for all logs. A link, rename or removal
    /// may make earlier changes visible, so it waits for the logs of the other replica sets.
    pub(in crate::fs) fn flush_before(self, caller: Caller, op: &Op) -> FsResult<()> {
        if self.fs.settings.write_behind != WriteBehind::Full {
            return Ok(());
        }
        if let Op::Link(link) = op {
            link.gfid
                .inspect(|it| self.stop_logging_unless_in(*it, link.parent));
        }
        let is_unlock = matches!(op, Op::Setlock(set) if set.lock.is_some_and(|it| it.r#type() == LockType::LockUnlock));
        if is_unlock || matches!(op, Op::ReleaseOwner(_)) {
            return self.fs.change_logs.flush(caller);
        }
        if let Op::Fsync(sync) = op {
            self.fs.write_buffers.flush_except(caller, sync.gfid)?;
            return self
                .fs
                .change_logs
                .flush(caller)
                .and_then(|()| self.fs.losses.check_op(caller, op));
        }
        if matches!(
            op,
            Op::Link(_) | Op::Rename(_) | Op::Unlink(_) | Op::Rmdir(_)
        ) {
            let own = routing_target(op).map(|it| self.fs.homes().home_of(it));
            self.fs
                .change_logs
                .all()
                .iter()
                .filter(|it| Some(it.session.set()) != own)
                .try_for_each(|it| it.flush(caller, ALL))?;
        }
        Ok(())
    }

    /// Returns whether the write-behind log of `session` has entries that the primary may lack.
    pub(in crate::fs) fn has_unsent_entries(self, session: &Session) -> bool {
        self.log_of(session)
            .is_some_and(|it| !it.state.lock().entries.is_empty())
    }

    /// Blocks until the primary of `session` has the logged changes of `objects`.
    pub(in crate::fs) fn flush_objects(
        self,
        caller: Caller,
        session: &Session,
        objects: &[Gfid],
    ) -> FsResult<()> {
        let Some(log) = self.log_of(session) else {
            return Ok(());
        };
        let last = objects
            .iter()
            .filter_map(|it| Some(session.lease_cache().overlay.objects.get(it)?.changed_by))
            .max();
        log.flush(caller, last.unwrap_or(0))
    }

    /// Makes further changes of the newly created `file` synchronous, so that they bypass the
    /// change log.
    pub(in crate::fs) fn stop_logging_to(self, file: Gfid) {
        self.stop_logging_unless_in(file, None);
    }

    /// Like [`ChangeLogger::stop_logging_to`], unless `directory` has all names of `file`.
    fn stop_logging_unless_in(self, file: Gfid, directory: Option<Gfid>) {
        if self.fs.settings.write_behind == WriteBehind::Full
            && let Ok(session) = self.fs.session_of(file)
        {
            session
                .lease_cache()
                .overlay
                .objects
                .entry(file)
                .and_modify(|it| _ = it.private_to.take_if(|it| Some(*it) != directory));
        }
    }
}

impl ChangeLogs {
    /// Blocks until every change that is now in a write-behind log has been acknowledged by its
    /// primary or lost.
    pub(in crate::fs) fn flush(&self, caller: Caller) -> FsResult<()> {
        self.flush_within(|it| it.wait_policy(&caller))
    }

    /// Like [`ChangeLogs::flush`]. `waiting` limits the wait for each session.
    pub(in crate::fs) fn flush_within(
        &self,
        waiting: impl Fn(&Session) -> WaitPolicy,
    ) -> FsResult<()> {
        let logs = self.all();
        let awaited = Vec::from_iter(
            logs.iter()
                .filter_map(|it| Some((it, it.state.lock().entries.hurry(ALL)?))),
        );
        awaited.iter().for_each(|it| it.0.due.notify_one());
        awaited.into_iter().try_for_each(|(log, number)| {
            log.wait_until(&waiting(&log.session), |it| it.entries.is_past(number))
        })
    }
}
