//! Makes the files in the data directory private. Releases up to 0.2.0 left them world-writable.

use std::io;
use std::path::Path;

use mortar_common::private;

use crate::{FILE, identity};

/// Tightens the permissions of the registry's files in `data_dir`, of the `others` there, and of their
/// entries if they are directories. Nothing else is changed, because `data_dir` can also hold bricks.
///
/// # Errors
/// The errors of stat(2) and chmod(2). A missing file is not an error.
pub fn restrict_files(data_dir: &Path, others: &[&str]) -> io::Result<()> {
    for name in [FILE, identity::FILE].iter().chain(others) {
        let path = data_dir.join(name);
        private::restrict(&path)?;
        for entry in std::fs::read_dir(path).into_iter().flatten() {
            private::restrict(&entry?.path())?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn only_the_own_files_lose_their_write_permissions() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name| dir.path().join(name);
        fs::create_dir(path("names")).unwrap();
        fs::set_permissions(path("names"), Permissions::from_mode(0o777)).unwrap();
        for name in [FILE, "names/v01", "of-a-brick"] {
            fs::write(path(name), "").unwrap();
            fs::set_permissions(path(name), Permissions::from_mode(0o666)).unwrap();
        }
        restrict_files(dir.path(), &["names", "missing"]).unwrap();
        let mode = |name| fs::metadata(path(name)).unwrap().permissions().mode() & 0o777;
        let modes = [FILE, "names", "names/v01", "of-a-brick"].map(mode);
        assert_eq!(modes, [0o644, 0o755, 0o644, 0o666]);
    }
}
