//! Continues the buffers of a dead client process.
//!
//! They hold up every recall and every use of their files, as they did before. They keep their session,
//! and the primary refuses them if another one has changed the file.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use mortar_client::session::{Call, Exit, Idempotency, Journal};
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{Caller, Request};
use mortar_proto::mount::Buffered;

use super::buffer::FileBuffer;
use super::{BufferFlusher, BufferWriter, DirtyFile};
use crate::fs::FsResult;
use crate::fs::blame::{self, BLAME_MAX};
use crate::fs::locking::lock_fence::{LockFence, NeededLocks};
use crate::fs::restart::unsent::Inheritance;

impl BufferFlusher<'_> {
    /// Takes from `unsent` the buffers of a previous client process, which has ended by `exit`.
    /// Reports those that cannot be sent as lost.
    pub(in crate::fs) fn inherit(self, unsent: &mut Inheritance, exit: Exit) {
        for mut record in self.fs.store().inherit::<Buffered>() {
            let gfid = record.file.unwrap_or_default();
            let Some(mut resumable) = record.resumable else {
                self.report_lost_writes(gfid, FsError::Io, BTreeSet::new());
                continue;
            };
            let set = SetIndex(resumable.set);
            let buffer = FileBuffer::inherit(unsent.take(set, Some(gfid)));
            let Some(last_number) = buffer.batches().last().map(|it| it.number) else {
                continue;
            };
            resumable.blame = blame::after(exit, resumable.blame);
            let session = self.fs.router.existing_session(set);
            let Some(session) = session.filter(|_| resumable.blame < BLAME_MAX) else {
                self.report_lost_writes(gfid, FsError::Io, buffer.waiting_users().collect());
                drop(record);
                continue;
            };
            record.update(|it| it.resumable = Some(resumable));
            self.fs.router.open_table().inherit_handle(gfid, set);
            if !mortar_sys::is_planted("answer-recalls-of-inherited-buffers") {
                session.lease_cache().inherit_dirty(gfid);
            }
            let dirty = DirtyFile {
                gfid,
                session,
                buffer,
                record,
            };
            let mut state = self.fs.write_buffers.lock();
            state.last_number = state.last_number.max(last_number);
            state.files.insert(gfid, dirty);
            self.fs
                .write_buffers
                .may_have_files
                .store(true, Ordering::SeqCst);
        }
    }
}

impl BufferWriter<'_> {
    /// Starts to send the inherited buffers.
    pub(in crate::fs) fn send_inherited(self) -> Result<(), String> {
        let mut state = self.fs.write_buffers.lock();
        for dirty in state.files.values_mut() {
            let record = &mut dirty.record;
            record.update(|it| it.resumable.iter_mut().for_each(|it| it.blame += 1));
        }
        match state.files.is_empty() || self.ensure_flusher(&mut state) {
            true => Ok(()),
            false => Err("cannot start the thread that sends buffered writes".to_owned()),
        }
    }

    /// Repeats the request `sent`, with which a previous client process has sent `data` to `file`.
    /// Returns the replica set that has applied it, or `None` if that has refused it.
    pub(super) fn retransmit(
        self,
        file: Gfid,
        (sent, data): (Request, &[u8]),
        needs: NeededLocks<'_>,
        journal: &Journal,
    ) -> FsResult<Option<SetIndex>> {
        let (fs, caller) = (&**self.fs, Caller::default());
        let state = fs.write_buffers.lock();
        let session = state.files.get(&file).map(|it| it.session.clone());
        drop(state);
        let session = session
            .filter(|it| journal.belongs_to(it))
            .ok_or(FsError::Io)?;
        let reply = session.call(Call {
            payload: data,
            precondition: Some(&LockFence { fs, caller, needs }),
            journal: Some(journal),
            ..Call::new(caller, sent.ops, Idempotency::Overwrites)
        })?;
        match reply.results.first().map_or(libc::EIO, |it| it.errno) {
            0 => {
                fs.loss_tracker().record_unsynced(&reply);
                fs.record_objects(&reply);
                Ok(Some(reply.set))
            }
            libc::EIO => Err(FsError::Io),
            _ => Ok(None),
        }
    }
}
