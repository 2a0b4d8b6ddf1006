//! Raises the kernel's size of an open file that has grown, before a reply does.
//!
//! | step | the failure that it prevents |
//! |---|---|
//! | The pages are dropped first. | Readers and mappings see the zeros that pad the last page. |
//! | The threads that hold the last page get to run. | A preempted reader still sees them. |
//! | If the file can be mapped, no page is read until the size is raised. | See below. |
//!
//! Writeback zeroes the cached page beyond the kernel's size. If the page already holds the new
//! bytes, they turn into zeros. The kernel checks the size again when it sends the page, so those
//! zeros can even reach the bricks.

use std::sync::mpsc::sync_channel;
use std::time::Duration;

use mortar_common::Gfid;

use super::eof_zero_ranges::{EofZeroRanges, eof_padding};
use super::{CachedPages, PageRefresher};
use crate::cache::NodeId;
use crate::fs::coherence::invalidations::{Completion, Invalidation, PageRange};
use crate::fs::file_io::handles::{File, OpenPurpose};

/// How often the pages are dropped again, because a READ has overlapped their invalidation.
const REPEATS_MAX: u32 = 8;
/// Maximum wait of a buffered write for the invalidation. The write itself holds the lock of a page
/// that the kernel has evicted.
const BUFFERED_WRITE_WAIT_MAX: Duration = Duration::from_millis(10);
const BUFFERED_WRITE_POLL_INTERVAL: Duration = Duration::from_micros(200);

/// A change of the kernel's size, and of the pages that it outdates.
#[derive(Clone, Copy, Debug)]
pub struct Growth {
    /// The pages to drop. They include the one at `from`.
    pub pages: PageRange,
    /// The kernel's size is at least this.
    pub from: u64,
    /// The new size. It has no effect unless it exceeds the kernel's.
    pub to: u64,
}

impl PageRefresher<'_> {
    /// Invalidates the kernel's cached pages of the grown file `node`, and raises the kernel's size
    /// of it as `growth` specifies. Works in the background, and calls `then` when done.
    pub(crate) fn grow(self, node: NodeId, growth: Growth, then: Completion) {
        self.try_to_grow(node, growth, REPEATS_MAX, then);
    }

    /// Drops the former last page of `file`, which a buffered write has grown from the size `from`
    /// to `to`. Call it before the reply to that write. The kernel has put the new bytes into the
    /// cached last page, where a writeback may have zeroed them.
    pub(in crate::fs) fn grow_buffered(self, node: NodeId, file: &File, from: u64, to: u64) {
        let zeros = &file.eof_zeros;
        if to <= from || eof_padding(from).is_empty() {
            return;
        }
        let pages = PageRange {
            offset: from,
            len: 1,
        };
        let (done, finished) = sync_channel(1);
        let began = mortar_sys::now();
        // The wait may have ended.
        let then = Box::new(move || done.send(()).unwrap_or_default());
        self.grow(node, Growth { pages, from, to }, then);
        while finished.recv_timeout(BUFFERED_WRITE_POLL_INTERVAL).is_err()
            && !(zeros.last_page.is_raising_size() && self.fs.cached_pages().is_raise_blocked())
            && began.elapsed() < BUFFERED_WRITE_WAIT_MAX
        {}
        // READs of the page wait for this write.
        zeros.forget_padded_page();
    }

    /// Invalidates the kernel's pages of the grown file `node`, raises its size, and calls `then`.
    /// Retries up to `repeats` times if a READ overlaps the invalidation.
    fn try_to_grow(self, node: NodeId, growth: Growth, repeats: u32, then: Completion) {
        let Ok(gfid) = self.fs.inodes.gfid(node) else {
            return then();
        };
        let reads = self
            .fs
            .cached_pages()
            .zeros_of_cached_file(gfid)
            .map(|it| it.last_page.reads());
        let fs = self.fs.clone();
        self.drop_pages(node, growth, move || {
            let zeros = fs.cached_pages().zeros_of_cached_file(gfid);
            let grows = growth.to > fs.inodes.settled_size(node);
            let Some(zeros) = zeros
                .clone()
                .filter(|_| grows && fs.cached_pages().can_be_dirtied(gfid))
            else {
                fs.page_refresher()
                    .raise_size(node, zeros.as_deref(), growth.to);
                return then();
            };
            if let Some(gate) = zeros.last_page.close_gate(reads.unwrap_or(0)) {
                fs.page_refresher()
                    .raise_size(node, Some(&zeros), growth.to);
                drop(gate);
                return then();
            }
            if repeats > 0 {
                return fs
                    .page_refresher()
                    .try_to_grow(node, growth, repeats - 1, then);
            }
            // A reader can see zeros for a moment, but they are not stored.
            zeros.begin_growth(growth.from);
            fs.page_refresher()
                .raise_size(node, Some(&zeros), growth.to);
            fs.page_refresher().drop_pages(node, growth, move || {
                zeros.end_growth(growth.from);
                then();
            });
        });
    }

    /// Queues the invalidation of the pages of `growth`, after which `then` is called.
    fn drop_pages(self, node: NodeId, growth: Growth, then: impl FnOnce() + Send + 'static) {
        let range = growth.pages;
        let then = Box::new(then);
        self.fs
            .invalidations
            .push(Invalidation::Range { node, range, then });
    }

    /// Raises the kernel's size of `node` to `size`, once the readers of its last page have run.
    fn raise_size(self, node: NodeId, zeros: Option<&EofZeroRanges>, size: u64) {
        let raise = || {
            // The file may have been truncated meanwhile.
            let size = self
                .fs
                .inodes
                .last_attrs(node)
                .map_or(size, |it| it.size.min(size));
            if let (Some(notifier), Some(last)) = (self.fs.recalls.notifier(), size.checked_sub(1))
            {
                notifier.extend_to(node, last);
                self.fs.inodes.record_size_raised(node, size);
            }
        };
        let Some(zeros) = zeros else {
            return raise();
        };
        if size > self.fs.inodes.settled_size(node) {
            zeros.last_page.wait_for_readers();
        }
        zeros.last_page.while_raising_size(size, raise);
    }
}

impl CachedPages<'_> {
    /// Returns whether an application may have a writable shared mapping of `gfid`.
    pub(in crate::fs) fn can_be_dirtied(self, gfid: Gfid) -> bool {
        let files = self.fs.handles.files_of(gfid);
        files.iter().any(|it| it.purpose == OpenPurpose::ReadWrite)
    }

    /// Returns whether the notification that raises a file's size is blocked on a locked page. The
    /// kernel sets the size before it locks the page, so the new size is then already in effect,
    /// and a caller that may hold that page lock must stop waiting for the notification.
    pub(in crate::fs) fn is_raise_blocked(self) -> bool {
        let notifier = self.fs.recalls.notifier();
        notifier.is_some_and(|it| it.is_extension_blocked())
    }

    /// Waits until a notification in progress has raised the kernel's size of `gfid`. Call it
    /// before the reply to a truncation, once the new size is cached, so that the notification
    /// cannot undo the truncation.
    pub(in crate::fs) fn wait_for_raised_size(self, gfid: Gfid) {
        if let Some(zeros) = self.zeros_of_cached_file(gfid) {
            zeros.last_page.wait_for_raised_size();
        }
    }
}
