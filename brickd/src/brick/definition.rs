//! `.mortar/definition.json`: the volume's definition. The brick does not interpret it.

use std::io;
use std::os::fd::AsFd;
use std::path::Path;

use mortar_common::name::PRIVATE_DIR;

use super::{Brick, SpareFor, durable};

impl Brick {
    /// Replaces the definition, durably, on a full disk too.
    ///
    /// # Errors
    /// Those of the disk. They do not fail the brick.
    pub fn store_definition(&self, bytes: &[u8]) -> io::Result<()> {
        let private = self.inner.private.as_fd();
        let replace =
            || durable::replace_file(private, c"definition.json", c"definition.new", bytes);
        Ok(self.inner.with_spare(SpareFor::Notes, replace)?)
    }

    /// The definition of the brick in this folder. It need not be open.
    ///
    /// # Errors
    /// Those of the disk; `NotFound` if no release has stored one.
    pub fn stored_definition(path: &Path) -> io::Result<Vec<u8>> {
        std::fs::read(path.join(PRIVATE_DIR).join("definition.json"))
    }
}
