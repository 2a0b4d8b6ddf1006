//! Makes the files in the data directory private.
//!
//! Stored state: releases up to 0.2.0 left them world-writable.
//!
//! Test: `volumes_stored_by_every_release_open_intact` starts brickd on their data directories.

use std::path::Path;

use mortar_common::private;

use crate::daemon::lock::LOCK;
use crate::host;

/// Tightens the permissions of brickd's own files in `data_dir`. Other files are not changed,
/// because the directory can also hold bricks.
pub fn restrict_own_files(data_dir: &Path) -> std::io::Result<()> {
    for name in brickd_registry::FILES
        .into_iter()
        .chain([LOCK, host::ROOT_NAMES])
    {
        private::restrict(&data_dir.join(name))?;
    }
    let root_names = std::fs::read_dir(data_dir.join(host::ROOT_NAMES));
    for entry in root_names.into_iter().flatten() {
        private::restrict(&entry?.path())?;
    }
    Ok(())
}
