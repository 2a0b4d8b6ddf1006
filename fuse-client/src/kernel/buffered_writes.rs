//! Orders reads after in-flight buffered writes (write(2) through the page cache).
//!
//! While an application's write is in flight, the kernel may evict the page that holds it and read
//! the page again. That read must return the new data. Otherwise the kernel caches the old bytes,
//! and the next store to a mapping of the page writes them back over the new ones. So a read waits
//! for earlier overlapping writes. No new ones can start meanwhile, because the kernel locks the
//! pages that it reads.

use std::ops::Range;
use std::time::Duration;

use mortar_client::session::caller_is_dying;
use mortar_common::FsError;
use mortar_sys::{Mutex, MutexGuard, Signal};

use super::request::{Operation, Request};
use crate::cache::NodeId;

/// Interval at which a blocked read checks whether its caller was killed.
const KILL_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The in-flight buffered writes of a mount; at most one per worker thread.
#[derive(Debug, Default)]
pub struct BufferedWrites {
    in_flight: Mutex<Vec<FileRange>>,
    ended: Signal,
}

/// A byte range of a file.
#[derive(Clone, PartialEq, Eq, Debug)]
struct FileRange {
    node: NodeId,
    bytes: Range<u64>,
}

/// Guard for an in-flight buffered write. Dropping it unblocks overlapping reads.
#[derive(Debug)]
pub struct BufferedWriteGuard<'a> {
    writes: &'a BufferedWrites,
    range: FileRange,
}

impl BufferedWrites {
    /// Registers `request` as in flight until the returned guard is dropped, if it is a buffered
    /// write. Returns `None` for direct writes, page writeback and all other requests.
    pub fn begin(&self, request: &Request<'_>) -> Option<BufferedWriteGuard<'_>> {
        let Operation::Write {
            offset, bytes, how, ..
        } = &request.op
        else {
            return None;
        };
        if how.direct || how.from_page_cache {
            return None;
        }
        let range = FileRange {
            node: request.node,
            bytes: *offset..offset.saturating_add(bytes.len() as u64),
        };
        self.lock().push(range.clone());
        Some(BufferedWriteGuard {
            writes: self,
            range,
        })
    }

    /// If `request` is a READ, blocks until no in-flight buffered write overlaps its byte range.
    ///
    /// # Errors
    /// [`FsError::Interrupted`] if the reading process is killed while it waits.
    pub fn wait(&self, request: &Request<'_>) -> Result<(), FsError> {
        let Operation::Read { offset, len, .. } = request.op else {
            return Ok(());
        };
        let end = offset.saturating_add(u64::from(len));
        let mut in_flight = self.lock();
        while in_flight.iter().any(|write| {
            write.node == request.node && write.bytes.start < end && offset < write.bytes.end
        }) {
            let began = mortar_sys::now();
            in_flight = self.ended.wait_timeout(in_flight, KILL_CHECK_INTERVAL);
            if began.elapsed() >= KILL_CHECK_INTERVAL {
                drop(in_flight);
                if caller_is_dying(request.caller.pid) {
                    return Err(FsError::Interrupted);
                }
                in_flight = self.lock();
            }
        }
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, Vec<FileRange>> {
        self.in_flight.lock()
    }
}

impl Drop for BufferedWriteGuard<'_> {
    fn drop(&mut self) {
        let mut in_flight = self.writes.lock();
        if let Some(at) = in_flight.iter().position(|range| *range == self.range) {
            in_flight.swap_remove(at);
        }
        drop(in_flight);
        self.writes.ended.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{RecvTimeoutError, channel};

    use mortar_proto::data::Caller;

    use super::*;
    use crate::fs::WriteFlags;

    fn request(node: u64, op: Operation<'_>) -> Request<'_> {
        Request {
            caller: Caller::default(),
            node: NodeId(node),
            op,
        }
    }

    fn write(offset: u64, how: WriteFlags) -> Request<'static> {
        let bytes = &[0; 10];
        request(
            7,
            Operation::Write {
                handle: 1,
                offset,
                bytes,
                how,
            },
        )
    }

    fn read(node: u64, offset: u64) -> Request<'static> {
        request(
            node,
            Operation::Read {
                handle: 1,
                offset,
                len: 4_096,
                target: crate::fs::ReadTarget::PageCache,
            },
        )
    }

    #[test]
    fn read_waits_only_for_overlapping_writes() {
        let writes = BufferedWrites::default();
        let begun = writes.begin(&write(4_090, WriteFlags::default())).unwrap();
        let twin = writes.begin(&write(4_090, WriteFlags::default())).unwrap();
        writes.wait(&read(8, 0)).unwrap();
        writes.wait(&read(7, 8_192)).unwrap();
        writes.wait(&write(4_090, WriteFlags::default())).unwrap();
        std::thread::scope(|scope| {
            for offset in [0, 4_096] {
                let (send, result) = channel();
                let writes = &writes;
                scope.spawn(move || send.send(writes.wait(&read(7, offset))));
                let early = result.recv_timeout(Duration::from_millis(20));
                assert_eq!(early, Err(RecvTimeoutError::Timeout));
            }
            drop(begun);
            drop(twin);
        });
        assert!(writes.lock().is_empty());
    }

    #[test]
    fn direct_writes_writeback_and_reads_are_not_tracked() {
        let writes = BufferedWrites::default();
        let direct = WriteFlags {
            direct: true,
            ..WriteFlags::default()
        };
        let written_back = WriteFlags {
            from_page_cache: true,
            ..WriteFlags::default()
        };
        for how in [direct, written_back] {
            assert!(writes.begin(&write(0, how)).is_none());
        }
        assert!(writes.begin(&read(7, 0)).is_none());
    }
}
