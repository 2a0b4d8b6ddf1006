//! Stores through a shared mapping, and the writeback of their pages.

use std::time::Duration;

use fuse_client::fs::WriteFlags;
use fuse_client::kernel::Operation;

use super::inode::{Inode, PAGE_BYTES};
use crate::os::scheduler::sleep;

impl Inode {
    /// Writes back the page `index` if it is dirty. As in Linux 6.17, the cached page is first zeroed
    /// beyond the size, and the request is then cut to the size at that later time.
    pub(super) fn write_back(&self, index: u64, delay: Duration) {
        let offset = index * PAGE_BYTES;
        let len_of = |size: u64| size.saturating_sub(offset).min(PAGE_BYTES) as usize;
        let mut state = self.state();
        let Some((app, handle)) = state.dirty.remove(&index) else {
            return;
        };
        let len = len_of(state.attrs.size);
        let page = state.pages.get_mut(&index).expect("a dirty page is cached");
        page[len..].fill(0);
        let page = page.clone();
        state.writebacks += 1;
        drop(state);
        sleep(delay);
        let op = Operation::Write {
            handle,
            offset,
            bytes: &page[..len_of(self.size())],
            how: WriteFlags {
                from_page_cache: true,
                ..WriteFlags::default()
            },
        };
        app.request(self.node, op).expect("the writeback failed");
        self.end_writeback();
    }
}
