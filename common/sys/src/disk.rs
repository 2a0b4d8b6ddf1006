//! Media errors of a simulated disk. A real disk reports them through the system call itself.

use std::os::fd::AsFd;

use rustix::io::Errno;

use crate::simulation::simulator;

/// What a system call does with a range of a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DiskAccess {
    /// Needs every block of the range.
    Read,
    /// Needs the blocks that the range covers only in part, and replaces the others.
    Write,
}

impl DiskAccess {
    /// Reports a disk access to `len` bytes at `offset` of `file` to the simulator, if one is
    /// installed. Fails with EIO if it needs a simulated bad block.
    #[inline]
    pub fn begin(self, file: impl AsFd, offset: u64, len: u64) -> Result<(), Errno> {
        simulator().map_or(Ok(()), |it| {
            it.access_disk(self, file.as_fd(), offset..offset.saturating_add(len))
        })
    }
}
