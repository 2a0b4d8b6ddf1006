//! Keeps the cached pages of a file current while this mount appends to it.
//!
//! An append bypasses the page cache, because the primary chooses its offset. The kernel raises the
//! size when it gets the reply. It drops the padded last page afterwards, or on old kernels never.
//!
//! | rule | the failure that it prevents |
//! |---|---|
//! | The client [raises the size](super::size_growth) before the reply. | Readers and mappings see zeros in place of the new bytes. |
//! | The kernel does not cache the file's attributes. | A reader that holds the page has sent no request, and is unknown. |
//! | Other replies report the old size until then. | A concurrent stat(2) raises the size first. |

use std::sync::Arc;

use mortar_common::Gfid;

use super::CachedPages;
use super::eof_zero_ranges::EofZeroRanges;
use crate::cache::{Attrs, NodeId};
use crate::fs::file_io::handles::File;

/// An append in flight. It must live until the size is raised.
#[derive(Debug)]
pub struct RunningAppend {
    zeros: Arc<EofZeroRanges>,
    offset: u64,
}

impl RunningAppend {
    /// Records an append to `file` at the kernel's `offset`, before it is sent.
    pub(in crate::fs) fn begin(file: &File, offset: u64) -> Self {
        file.eof_zeros.last_page.begin_append(offset);
        let zeros = file.eof_zeros.clone();
        RunningAppend { zeros, offset }
    }
}

impl Drop for RunningAppend {
    fn drop(&mut self) {
        self.zeros.last_page.end_append(self.offset);
    }
}

impl CachedPages<'_> {
    /// Returns the ranges of `gfid` that the kernel has padded with zeros after EOF, if the file is
    /// open and the kernel may have pages of it.
    pub(super) fn zeros_of_cached_file(self, gfid: Gfid) -> Option<Arc<EofZeroRanges>> {
        let file = self.fs.handles.files_of(gfid).pop()?;
        let may_have_pages = self.fs.inodes.may_have_pages(self.fs.inodes.node(gfid));
        may_have_pages.then(|| file.eof_zeros.clone())
    }

    /// Returns whether each read(2) of `gfid` must begin with a GETATTR, which identifies the
    /// reading thread. True if this mount has appended to the open file, and the kernel may have
    /// pages of it.
    pub(in crate::fs) fn must_see_readers(self, gfid: Gfid) -> bool {
        self.zeros_of_cached_file(gfid)
            .is_some_and(|it| it.last_page.has_appends())
    }

    /// Returns a lower bound on the kernel's size of the file `gfid` while appends are in flight.
    /// Returns `None` if none is in flight, or the kernel has no pages of the file.
    pub(in crate::fs) fn size_during_appends(self, gfid: Gfid) -> Option<u64> {
        let zeros = self.zeros_of_cached_file(gfid)?;
        let size = zeros.last_page.size_before_appends()?;
        Some(size.max(self.fs.inodes.settled_size(self.fs.inodes.node(gfid))))
    }

    /// Lowers the size in `attrs`, which the kernel is about to get for `node`, so that it excludes
    /// this mount's appends in flight. Leaves the size unchanged if another mount may have extended
    /// the file too; `PageRefresher::refresh` is needed then.
    pub(crate) fn hide_running_appends(self, node: NodeId, attrs: &mut Attrs) {
        let Ok(gfid) = self.fs.inodes.gfid(node) else {
            return;
        };
        let is_growing = |it: &Arc<EofZeroRanges>| it.last_page.size_before_appends().is_some();
        if let Some(zeros) = self.zeros_of_cached_file(gfid).filter(is_growing) {
            zeros.last_page.pass_gate(|| self.is_raise_blocked());
        }
        if let Some(size) = self.size_during_appends(gfid)
            && !self.is_open_and_disturbed(gfid)
        {
            attrs.size = attrs.size.min(size);
        }
    }

    /// Records that a reply to `thread` gives the kernel the size of `node`.
    pub(crate) fn record_size_query(self, thread: u32, node: NodeId) {
        if let Ok(gfid) = self.fs.inodes.gfid(node) {
            self.fs.handles.record_size_query(gfid, thread);
        }
    }
}
