//! Keeps the pages of an open file current while another mount writes to it.
//!
//! The kernel would drop them when it sees a new size or mtime. But it publishes the size first, so
//! a concurrent reader finds the old data, or the zeros that pad the last page. And the mtime may
//! be unchanged. So before the client reports a new version, it drops the pages and then raises the
//! size.
//!
//! Both notifications make the kernel discard the reply itself. A reply that shrinks the file or
//! changes its permissions therefore goes first, and the pages are dropped at the next one.
//!
//! Without leases, all this applies only after a local append, and to the growth of a file that can
//! be mapped for writing. Otherwise the kernel is left to notice a change, and the client steps in
//! when size and mtime do not show it.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use mortar_client::lease::DirTimes;
use mortar_client::session::Session;
use mortar_common::Gfid;
use mortar_sys::now_ms;

use super::size_growth::Growth;
use super::{CachedPages, PageRefresher};
use crate::cache::{AttrPurpose, Attrs, NodeId};
use crate::fs::coherence::invalidations::PageRange;
use crate::fs::file_io::handles::OpenPurpose;

/// A smaller file has no read-ahead to lose.
const DIRECT_READ_BYTES_MIN: u64 = 1 << 20;

impl CachedPages<'_> {
    /// Returns whether the file `gfid` is open, and another mount may have changed it since the
    /// kernel's cached pages and size were last found current. Without leases such changes cannot
    /// be detected, so they are assumed once this mount has appended to the file.
    pub(super) fn is_open_and_disturbed(self, gfid: Gfid) -> bool {
        let is_disturbed = |session: Arc<Session>| {
            let undisturbed_size = session.leased().map(|it| it.undisturbed_size(gfid));
            match undisturbed_size {
                // An append that ends before the reply makes the kernel discard it, too.
                None => self.must_see_readers(gfid),
                Some(None) => true,
                // The kernel may have discarded the replies that reported `size`.
                Some(Some(size)) => self.size_during_appends(gfid).is_some_and(|it| it < size),
            }
        };
        self.fs.handles.is_open(gfid) && self.fs.session_of(gfid).is_ok_and(is_disturbed)
    }

    fn has_local_writer(self, gfid: Gfid) -> bool {
        self.fs
            .handles
            .files_of(gfid)
            .iter()
            .any(|it| it.is_writable)
    }

    /// Returns whether the file `gfid` is open, and the kernel may have pages of it that another
    /// mount has made stale. `attrs` give the file's current content version.
    pub(in crate::fs) fn are_stale(self, gfid: Gfid, attrs: &Attrs) -> bool {
        let is_unleased = || self.fs.handles.is_open(gfid) && !self.fs.uses_leases(gfid);
        (self.is_open_and_disturbed(gfid) || is_unleased())
            && self
                .fs
                .inodes
                .has_other_pages(self.fs.inodes.node(gfid), attrs.data_counter)
    }

    /// Returns whether reporting `attrs` may raise the kernel's size of `gfid`, so that the zeros
    /// after the old EOF in a cached page would be read as data. A READDIRPLUS reply cannot wait
    /// until that page is dropped, so it must then omit the attributes.
    pub(in crate::fs) fn would_expose_padding(self, gfid: Gfid, attrs: &Attrs) -> bool {
        let may_be_mapped = || !self.fs.uses_leases(gfid) && self.can_be_dirtied(gfid);
        self.fs.inodes.settled_size(self.fs.inodes.node(gfid)) < attrs.size
            && (self.is_open_and_disturbed(gfid) || may_be_mapped())
    }

    /// Returns whether the kernel's cached pages and size of `node` must be refreshed
    /// (`PageRefresher::refresh`) before a reply reports `attrs`.
    pub(crate) fn must_refresh(self, node: NodeId, attrs: &Attrs, purpose: AttrPurpose) -> bool {
        self.fs.inodes.gfid(node).is_ok_and(|gfid| {
            (self.is_open_and_disturbed(gfid) || self.would_expose_padding(gfid, attrs))
                && self.fs.inodes.needs_refresh(node, attrs)
                || self.are_stale(gfid, attrs)
                    && self.fs.inodes.begin_unnoticed_refresh(node, purpose)
        })
    }

    /// Records that the kernel can map files that are open for direct I/O.
    pub fn allow_direct_reads(self) {
        self.fs
            .page_cache_support
            .can_map_direct_files
            .store(true, Ordering::Relaxed);
    }

    /// Returns whether a new reader should bypass the page cache, because another mount is writing.
    /// Each read would otherwise discard the read-ahead.
    pub(in crate::fs) fn should_read_directly(
        self,
        session: &Session,
        gfid: Gfid,
        attrs: &Attrs,
        flags: i32,
    ) -> bool {
        flags & libc::O_ACCMODE == libc::O_RDONLY
            && OpenPurpose::from_flags(flags) != OpenPurpose::Execution
            && attrs.size >= DIRECT_READ_BYTES_MIN
            && self
                .fs
                .page_cache_support
                .can_map_direct_files
                .load(Ordering::Relaxed)
            && !self.has_local_writer(gfid)
            && session
                .leased()
                .is_some_and(|it| it.attributes(gfid, DirTimes::Exact, now_ms()).is_none())
    }
}

impl PageRefresher<'_> {
    /// Drops the kernel's pages of `node`, which is at version `data_counter`, and raises its size
    /// to `size`. Then calls `then`.
    pub(crate) fn refresh(
        self,
        node: NodeId,
        data_counter: u64,
        size: Option<u64>,
        then: impl FnOnce() + Send + 'static,
    ) {
        let fs = self.fs.clone();
        let then = Box::new(move || {
            if let Ok(gfid) = fs.inodes.gfid(node) {
                fs.session_of(gfid).iter().for_each(|it| {
                    it.lease_cache()
                        .validate_pages(gfid, data_counter, now_ms())
                });
            }
            fs.record_pages_invalidated(node, data_counter);
            then();
        });
        let growth = Growth {
            pages: PageRange::ALL,
            from: self.fs.inodes.settled_size(node),
            to: size.unwrap_or(0),
        };
        self.grow(node, growth, then);
    }
}
