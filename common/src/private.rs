//! Creates files and directories that only their owner may write. Explicit modes are needed because
//! brickd runs with umask 0, so that files on bricks get the modes that clients request.

use std::fs::{self, DirBuilder, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

const WRITABLE_BY_OTHERS: u32 = 0o022;
const STICKY: u32 = 0o1000;

/// Returns `OpenOptions` that open a file for writing and create it with mode 0600 if it is
/// missing.
pub fn file() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.write(true).create(true).mode(0o600);
    options
}

/// Creates a directory with mode 0700, and its missing parents with mode 0755.
///
/// # Errors
/// The errors of mkdir(2). An existing directory is not an error.
pub fn directory(path: &Path) -> io::Result<()> {
    let create = |path, mode| DirBuilder::new().recursive(true).mode(mode).create(path);
    path.parent()
        .map_or(Ok(()), |parent| create(parent, 0o755))?;
    create(path, 0o700)
}

/// Removes group and other write permission from `path`, following symlinks. Changes only regular
/// files and directories, and skips sticky directories such as `/tmp`.
///
/// # Errors
/// The errors of stat(2) and chmod(2). A missing path is not an error.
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
