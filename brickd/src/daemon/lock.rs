//! One brickd a data folder.

use std::fs::{File, TryLockError};
use std::io::{Read, Seek, Write};
use std::path::Path;

use mortar_common::private;

use super::DaemonError;
use crate::{host, registry};

const LOCK: &str = "brickd.lock";

/// The right to use a data folder, for the life of this process.
pub struct DataDirLock {
    _file: File,
}

/// Makes the data folder if it is absent and locks it.
pub fn take(data_dir: &Path) -> Result<DataDirLock, DaemonError> {
    let failed = |source| DaemonError::DataDir {
        path: data_dir.to_owned(),
        source,
    };
    private::directory(data_dir).map_err(failed)?;
    restrict(data_dir).map_err(failed)?;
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
    file.set_len(0).map_err(failed)?;
    file.rewind().map_err(failed)?;
    writeln!(file, "{}", std::process::id()).map_err(failed)?;
    Ok(DataDirLock { _file: file })
}

/// Releases up to 0.2.0 left these writable by everybody. The directory can also hold bricks, so
/// only brickd's own files are changed.
fn restrict(data_dir: &Path) -> std::io::Result<()> {
    private::restrict(data_dir)?;
    for name in registry::FILES.into_iter().chain([LOCK, host::ROOT_NAMES]) {
        private::restrict(&data_dir.join(name))?;
    }
    let root_names = std::fs::read_dir(data_dir.join(host::ROOT_NAMES));
    for entry in root_names.into_iter().flatten() {
        private::restrict(&entry?.path())?;
    }
    Ok(())
}
