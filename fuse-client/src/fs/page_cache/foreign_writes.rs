//! Keeps the pages of an open file current while another mount writes to it.
//!
//! The kernel would drop them when it sees a new size or mtime. But it publishes the size first, so a
//! concurrent reader finds the old data, or the zeros that pad the last page. And the mtime may be
//! unchanged. So before the client reports a new version, it drops the pages and then raises the size.
//!
//! Both notifications make the kernel discard the reply itself. A reply that shrinks the file or changes
//! its permissions therefore goes first, and the pages are dropped at the next one. So does a reply that
//! extends a file which is open for writing here.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use mortar_client::lease::{DirTimes, now_ms};
use mortar_client::session::{Idempotency, Session};
use mortar_common::Gfid;
use mortar_proto::data::{Caller, Read, op};

use crate::cache::{Attrs, NodeId, ReportedChange};
use crate::fs::Fs;
use crate::fs::coherence::invalidations::{Completion, Invalidation};
use crate::fs::file_io::handles::OpenPurpose;

/// A smaller file has no read-ahead to lose.
const DIRECT_READ_BYTES_MIN: u64 = 1 << 20;

impl Fs {
    fn is_open_and_disturbed(&self, gfid: Gfid) -> bool {
        let is_disturbed =
            |session: Arc<Session>| session.leased().is_some_and(|it| !it.is_undisturbed(gfid));
        self.handles.is_open(gfid) && self.session_of(gfid).is_ok_and(is_disturbed)
    }

    fn has_local_writer(&self, gfid: Gfid) -> bool {
        self.handles.files_of(gfid).iter().any(|it| it.is_writable)
    }

    /// Returns whether an open handle may read pages that another mount has outdated by `attrs`.
    pub(in crate::fs) fn has_stale_pages(&self, gfid: Gfid, attrs: &Attrs) -> bool {
        self.is_open_and_disturbed(gfid)
            && self
                .inodes
                .has_other_pages(self.inodes.node(gfid), attrs.data_counter)
    }

    /// Returns whether [`Fs::refresh_pages`] must precede the reply that reports `attrs`.
    pub fn must_refresh_pages(&self, node: NodeId, attrs: &Attrs) -> bool {
        let Some(gfid) = self
            .inodes
            .gfid(node)
            .ok()
            .filter(|it| self.is_open_and_disturbed(*it))
        else {
            return false;
        };
        match self.inodes.reported_change(node) {
            ReportedChange::Minor => self.inodes.has_other_pages(node, attrs.data_counter),
            ReportedChange::Growth if !self.has_local_writer(gfid) => {
                // During a write, a brick reports the new size with the old version.
                self.inodes.mark_pages_stale(node);
                true
            }
            ReportedChange::Growth | ReportedChange::Essential => false,
        }
    }

    /// Drops the kernel's pages of `node`, which is at version `data_counter`, and raises its size to
    /// `size`. Then calls `then`.
    pub fn refresh_pages(
        self: &Arc<Self>,
        node: NodeId,
        data_counter: u64,
        size: Option<u64>,
        then: impl FnOnce() + Send + 'static,
    ) {
        let fs = self.clone();
        let then: Completion = Box::new(move || {
            if let Ok(gfid) = fs.inodes.gfid(node)
                && fs.uses_leases(gfid)
            {
                size.and_then(|size| fs.raise_size(gfid, size));
                fs.session_of(gfid).iter().for_each(|it| {
                    it.lease_cache()
                        .validate_pages(gfid, data_counter, now_ms())
                });
            }
            fs.record_pages_invalidated(node, data_counter);
            then();
        });
        self.invalidations.push(Invalidation::Pages {
            node,
            then: Some(then),
        });
    }

    /// Stores the file's last byte in the page cache, because no other notification raises the size.
    /// Runs on the invalidation thread, so that it cannot overtake a later refresh.
    fn raise_size(&self, gfid: Gfid, size: u64) -> Option<()> {
        // The byte could replace one that a local writer has just stored.
        let offset = size
            .checked_sub(1)
            .filter(|_| !self.has_local_writer(gfid))?;
        let read = op::Op::Read(Read {
            gfid: Some(gfid),
            offset,
            len: 1,
        });
        let reply = self
            .send_ops(Caller::default(), vec![read], &[], Idempotency::Read)
            .ok()?;
        let byte = *reply
            .payload
            .first()
            .filter(|_| !self.has_local_writer(gfid))?;
        self.recalls
            .get()?
            .notifier
            .store_byte(self.inodes.node(gfid), offset, byte);
        Some(())
    }

    /// Records that the kernel can map files that are open for direct I/O.
    pub fn allow_direct_reads(&self) {
        self.can_map_direct_files.store(true, Ordering::Relaxed);
    }

    /// Returns whether a new reader should bypass the page cache, because another mount is writing.
    /// Each read would otherwise discard the read-ahead.
    pub(in crate::fs) fn should_read_directly(
        &self,
        session: &Session,
        gfid: Gfid,
        attrs: &Attrs,
        flags: i32,
    ) -> bool {
        flags & libc::O_ACCMODE == libc::O_RDONLY
            && OpenPurpose::from_flags(flags) != OpenPurpose::Execution
            && attrs.size >= DIRECT_READ_BYTES_MIN
            && self.can_map_direct_files.load(Ordering::Relaxed)
            && !self.has_local_writer(gfid)
            && session
                .leased()
                .is_some_and(|it| it.attributes(gfid, DirTimes::Exact, now_ms()).is_none())
    }
}
