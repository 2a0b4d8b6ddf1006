//! Realistic test data: the source trees of this workspace's dependencies.

use std::fs;
use std::path::{Path, PathBuf};

/// Returns the root directory of this repository.
pub fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("workspace root")
        .to_owned()
}

/// Returns Cargo's home directory.
///
/// # Panics
/// If neither `CARGO_HOME` nor `HOME` is set.
pub fn cargo_home() -> PathBuf {
    let home = std::env::var_os("CARGO_HOME").map(PathBuf::from);
    let home = home.or_else(|| Some(PathBuf::from(std::env::var_os("HOME")?).join(".cargo")));
    home.expect("neither CARGO_HOME nor HOME is set")
}

/// Copies `files` source files from Cargo's registry cache to `into`, keeping the directory
/// structure. If the cache has fewer files, they are copied again into further subdirectories.
///
/// # Panics
/// If the cache has no source files.
#[track_caller]
pub fn copy_sources(into: &Path, files: usize) {
    let sources = cargo_home().join("registry/src");
    let mut left = files;
    for round in 0.. {
        let before = left;
        copy_some(&sources, &into.join(format!("round-{round}")), &mut left);
        if left == 0 {
            return;
        }
        assert!(left < before, "{} holds no source files", sources.display());
    }
}

fn copy_some(from: &Path, to: &Path, left: &mut usize) {
    let mut entries: Vec<_> = fs::read_dir(from).into_iter().flatten().flatten().collect();
    entries.sort_by_key(fs::DirEntry::file_name);
    fs::create_dir_all(to).expect("create the directory");
    for entry in entries {
        if *left == 0 {
            return;
        }
        let to = to.join(entry.file_name());
        match entry.file_type() {
            Ok(kind) if kind.is_dir() => copy_some(&entry.path(), &to, left),
            Ok(kind) if kind.is_file() => {
                fs::copy(entry.path(), &to).expect("copy a source file");
                *left -= 1;
            }
            Ok(_) | Err(_) => {}
        }
    }
}
