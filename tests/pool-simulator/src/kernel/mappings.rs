//! Stores through a shared mapping, and the writeback of their pages.

use std::time::Duration;

use fuse_client::fs::WriteFlags;
use fuse_client::kernel::Operation;
use mortar_common::FsError;

use super::inode::{Inode, PAGE_BYTES};
use super::{Failed, File};
use crate::os::scheduler::sleep;

impl File {
    /// Stores `byte` at `offset` through a shared mapping. The file must stay open until it is written back.
    pub fn store(&self, offset: u64, byte: u8) -> Result<(), Failed> {
        let index = offset / PAGE_BYTES;
        self.syscall(&format!("store {offset}"), |inode| {
            loop {
                let locked = inode.lock_pages(index..index + 1);
                let mut state = inode.state();
                if let Some(page) = state.pages.get_mut(&index) {
                    page[(offset % PAGE_BYTES) as usize] = byte;
                    state.dirty.insert(index, (self.app.clone(), self.handle));
                    return Ok(());
                }
                drop((state, locked));
                self.read_ahead(inode, index)?;
            }
        })
    }

    /// Writes back the page at `offset`. The thread is preempted for `delay` before it sends the page.
    pub fn write_back(&self, offset: u64, delay: Duration) -> Result<(), Failed> {
        self.syscall(&format!("write back {offset}"), |inode| {
            let index = offset / PAGE_BYTES;
            drop(inode.lock_pages(index..index + 1));
            inode.write_back(index, delay)
        })
    }
}

impl Inode {
    /// Writes back the page `index` if it is dirty. As in Linux 6.17, the cached page is first zeroed
    /// beyond the size, and the request is then cut to the size at that later time.
    pub(super) fn write_back(&self, index: u64, delay: Duration) -> Result<(), FsError> {
        let offset = index * PAGE_BYTES;
        let len_of = |size: u64| size.saturating_sub(offset).min(PAGE_BYTES) as usize;
        let mut state = self.state();
        let Some((app, handle)) = state.dirty.remove(&index) else {
            return Ok(());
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
        let outcome = app.request(self.node, op).map(drop);
        self.end_writeback();
        outcome
    }
}
