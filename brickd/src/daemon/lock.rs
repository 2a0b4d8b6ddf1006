//! Lock file that allows only one brickd per data directory.

use std::fs::{File, TryLockError};
use std::io::{Read, Write};
use std::path::Path;

use mortar_common::private;

use super::DaemonError;
use crate::host::ROOT_NAMES;

/// Name of the lock file in the data directory.
const LOCK: &str = "brickd.lock";

/// Exclusive lock on the data directory, held for the lifetime of the process.
pub struct DataDirLock {
    _file: File,
}

/// Creates the data directory if needed, locks it exclusively and writes this process's PID to the
/// lock file. Fails if another brickd holds the lock.
pub fn acquire(data_dir: &Path) -> Result<DataDirLock, DaemonError> {
    let failed = |source| DaemonError::DataDir {
        path: data_dir.to_owned(),
        source,
    };
    private::directory(data_dir).map_err(failed)?;
    private::restrict(data_dir).map_err(failed)?;
    brickd_registry::upgrade::restrict_files(data_dir, &[LOCK, ROOT_NAMES]).map_err(failed)?;
    let mut file = private::file()
        .read(true)
        .truncate(false)
        .open(data_dir.join(LOCK))
        .map_err(failed)?;
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => {
            let mut pid = String::new();
            file.read_to_string(&mut pid).map_err(failed)?;
            let pid = pid.trim().to_owned();
            return Err(DaemonError::AlreadyRunning {
                path: data_dir.to_owned(),
                pid,
            });
        }
        Err(TryLockError::Error(error)) => return Err(failed(error)),
    }
    // The PID is only informational, so a full disk must not prevent the start. Overwriting before
    // truncating reuses the file's block.
    let pid = format!("{}\n", std::process::id());
    let written = file.write_all(pid.as_bytes());
    if let Err(error) = written.and_then(|()| file.set_len(pid.len() as u64)) {
        tracing::info!(
            "cannot write the PID to the data directory's lock file {LOCK}; brickd starts anyway, \
             because the PID is only informational: {error}"
        );
    }
    Ok(DataDirLock { _file: file })
}
