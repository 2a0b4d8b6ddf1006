//! `.mortar/definition.json`: a copy of the volume definition, opaque to the brick.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;

use mortar_common::name::PRIVATE_DIR;

use super::{BallastUse, Brick, durable};

impl Brick {
    /// Atomically and durably replaces `.mortar/definition.json`, the brick's copy of the volume
    /// definition, with `bytes`. Uses the brick's emergency space if the disk is full.
    ///
    /// # Errors
    /// Fails if that space runs out, or on a disk I/O error. Neither marks the brick as failed.
    pub fn store_definition(&self, bytes: &[u8]) -> io::Result<()> {
        let private = self.inner.private.as_fd();
        let replace = || replace_definition(private, bytes);
        Ok(self
            .inner
            .retry_with_ballast(BallastUse::Metadata, replace)?)
    }

    /// Atomically and durably replaces `.mortar/definition.json`, the copy of the volume
    /// definition, with `bytes` on the closed brick at `path`.
    ///
    /// # Errors
    /// Fails on a full disk or a disk I/O error.
    pub fn store_definition_at(path: &Path, bytes: &[u8]) -> io::Result<()> {
        let private = std::fs::File::open(path.join(PRIVATE_DIR))?;
        Ok(replace_definition(private.as_fd(), bytes)?)
    }

    /// Reads the volume definition stored on the brick at `path`, which need not be open.
    ///
    /// # Errors
    /// Fails on a disk I/O error, or with `NotFound` if no definition was ever stored.
    pub fn stored_definition(path: &Path) -> io::Result<Vec<u8>> {
        std::fs::read(path.join(PRIVATE_DIR).join("definition.json"))
    }
}

fn replace_definition(private: BorrowedFd<'_>, bytes: &[u8]) -> rustix::io::Result<()> {
    durable::replace_file(private, c"definition.json", c"definition.new", bytes)
}
