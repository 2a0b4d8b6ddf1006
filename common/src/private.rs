//! Creates files that only their owner may write. brickd runs with umask 0, so that bricks get the
//! modes that clients ask for.

use std::fs::{self, DirBuilder, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

const WRITABLE_BY_OTHERS: u32 = 0o022;
const STICKY: u32 = 0o1000;

/// Options that create a file with mode 0600.
pub fn file() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.write(true).create(true).mode(0o600);
    options
}

/// Creates a directory with mode 0700, and its missing parents with 0755.
///
/// # Errors
/// Those of mkdir(2), unless the directory exists.
pub fn directory(path: &Path) -> io::Result<()> {
    let create = |path, mode| DirBuilder::new().recursive(true).mode(mode).create(path);
    path.parent()
        .map_or(Ok(()), |parent| create(parent, 0o755))?;
    create(path, 0o700)
}

/// Takes write access from the group and from others. Devices, and shared directories such as
/// `/tmp`, are left alone.
///
/// # Errors
/// Those of stat(2) and chmod(2), unless the path is absent.
pub fn restrict(path: &Path) -> io::Result<()> {
    let metadata = match fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        other => other?,
    };
    let mode = metadata.permissions().mode();
    let is_ours = metadata.is_file() || metadata.is_dir() && mode & STICKY == 0;
    if is_ours && mode & WRITABLE_BY_OTHERS != 0 {
        fs::set_permissions(path, Permissions::from_mode(mode & !WRITABLE_BY_OTHERS))?;
    }
    Ok(())
}
