//! A descriptor that is open during a merge either reaches the merged file or returns EIO.

use std::fs::{self, File};
use std::path::PathBuf;

use super::{SIDES, SplitBrain, read};

/// The merge puts the fenced side's files into the old directory.
#[test]
fn a_create_in_a_recreated_directory_is_visible_or_fails() {
    let split = SplitBrain::new(|root| {
        for side in SIDES {
            fs::create_dir(root.join(side)).unwrap();
        }
    });
    let (opened, directories) = std::sync::mpsc::channel();
    let recreate = |path: PathBuf| {
        fs::remove_dir(&path).unwrap();
        fs::create_dir(&path).unwrap();
        fs::write(path.join("file"), "kept").unwrap();
        opened.send((File::open(&path).unwrap(), path)).unwrap();
    };
    split.diverge(
        |root| recreate(root.join(SIDES[0])),
        |root| recreate(root.join(SIDES[1])),
    );
    split.wait_merged();
    for (directory, path) in directories.try_iter() {
        let created = rustix::fs::mkdirat(&directory, "new", rustix::fs::Mode::RWXU);
        assert_eq!(created.is_ok(), path.join("new").exists(), "{created:?}");
        assert_eq!(read(path.join("file")).as_deref(), Some("kept"));
    }
    split.finish();
}
