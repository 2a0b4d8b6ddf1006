//! `mount.mortar`: the mount helper and FUSE daemon for Mortar volumes.
//!
//! Cargo does not allow a dot in a binary name, so this is built as `mount-mortar` and installed as
//! `/sbin/mount.mortar`.

use std::process::ExitCode;

fn main() -> ExitCode {
    fuse_client::mount::main()
}
