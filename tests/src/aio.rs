//! Asynchronous writes through Linux native AIO, as libaio submits them.

use std::fs::File;
use std::os::fd::AsRawFd;

const IOCB_CMD_PWRITE: u16 = 1;

/// An AIO completion (`struct io_event`).
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Event {
    data: u64,
    object: u64,
    result: i64,
    second_result: i64,
}

/// A buffer aligned for O_DIRECT.
#[repr(align(4096))]
#[derive(Clone)]
pub struct AlignedBlock<const BYTES: usize>(pub [u8; BYTES]);

/// Submits all `(data, offset)` writes in one io_submit(2) and waits for them. Returns each write's
/// result, in order: the number of bytes written or a negative errno.
pub fn submit_and_wait(file: &File, writes: &[(&[u8], u64)]) -> Vec<i64> {
    let mut context: libc::c_ulong = 0;
    let count = writes.len() as libc::c_long;
    let mut blocks: Vec<libc::iocb> = (0u64..)
        .zip(writes)
        .map(|(number, (bytes, offset))| {
            // SAFETY: `iocb` has only integer fields, so all zeros is valid.
            let mut block: libc::iocb = unsafe { std::mem::zeroed() };
            block.aio_data = number;
            block.aio_lio_opcode = IOCB_CMD_PWRITE;
            block.aio_fildes = file.as_raw_fd() as u32;
            block.aio_buf = bytes.as_ptr() as u64;
            block.aio_nbytes = bytes.len() as u64;
            block.aio_offset = *offset as i64;
            block
        })
        .collect();
    let mut pointers: Vec<*mut libc::iocb> = blocks.iter_mut().map(|one| &raw mut *one).collect();
    let mut events = vec![Event::default(); writes.len()];
    // SAFETY: the control blocks and their buffers outlive the wait for all completions, and the
    // kernel writes no more events than `events` holds.
    let completed = unsafe {
        assert_eq!(
            libc::syscall(libc::SYS_io_setup, count, &raw mut context),
            0
        );
        let submitted = libc::syscall(libc::SYS_io_submit, context, count, pointers.as_mut_ptr());
        assert_eq!(submitted, count);
        let no_limit = std::ptr::null::<libc::timespec>();
        let completed = libc::syscall(
            libc::SYS_io_getevents,
            context,
            count,
            count,
            events.as_mut_ptr(),
            no_limit,
        );
        libc::syscall(libc::SYS_io_destroy, context);
        completed
    };
    assert_eq!(completed, count);
    events.sort_by_key(|event| event.data);
    events.iter().map(|event| event.result).collect()
}
