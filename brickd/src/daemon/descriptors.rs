//! Prepares the process for many open files and connections.

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Initial size of the descriptor table. A slot takes 8 bytes of kernel memory.
const TABLE_SLOTS: u64 = 1 << 16;

/// Raises the soft `RLIMIT_NOFILE` to the hard limit, and preallocates the descriptor table.
///
/// Call this before the first thread starts. Each time the kernel doubles a table that threads share,
/// it waits for an RCU grace period. That would stall the first heal and the clients' reconnects.
pub(super) fn reserve() -> Result<(), Errno> {
    let maximum = getrlimit(Resource::Nofile).maximum;
    let current = maximum;
    setrlimit(Resource::Nofile, Rlimit { current, maximum })?;
    let slots = maximum.map_or(TABLE_SLOTS, |it| it.min(TABLE_SLOTS));
    let any = rustix::fs::open("/", OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    // The table never shrinks.
    rustix::io::fcntl_dupfd_cloexec(any, slots as i32 - 1).map(drop)
}
