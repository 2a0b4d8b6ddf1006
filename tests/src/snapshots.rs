//! Takes snapshots during a fault test, and checks that none of them ever changes.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use crate::cluster::{Host, VOLUME, program, run, wait_until};

const KEPT_MAX: usize = 4;
/// The data of larger files is not compared.
const READ_BYTES_MAX: u64 = 64 << 20;
/// A command may have to wait for several faults in a row.
const TIMEOUT: Duration = Duration::from_secs(240);

/// The mode, size, mtime and checksum of each object.
type Image = BTreeMap<PathBuf, (u32, u64, i64, u64)>;

/// The snapshots that exist, each with what has been read of it.
#[derive(Default)]
pub struct SnapshotWatch {
    kept: Vec<(String, Image)>,
    /// How many snapshots have been taken.
    pub taken: u64,
}

/// Reads `path` below `top`, and compares it with what `image` has of it. Continues after an error.
fn read(top: &Path, path: &Path, image: &mut Image) -> io::Result<()> {
    let (found, mut sum, mut names) = (
        top.join(path).symlink_metadata()?,
        DefaultHasher::new(),
        Vec::new(),
    );
    if found.is_dir() {
        names = fs::read_dir(top.join(path))?
            .map(|it| Ok(it?.file_name()))
            .collect::<io::Result<_>>()?;
        names.hash(&mut sum);
    } else if found.is_file() && found.len() <= READ_BYTES_MAX {
        fs::read(top.join(path))?.hash(&mut sum);
    }
    let seen = (found.mode(), found.len(), found.mtime_nsec(), sum.finish());
    assert_eq!(
        *image.entry(path.to_owned()).or_insert(seen),
        seen,
        "{path:?} has changed in {top:?}"
    );
    Vec::from_iter(names.iter().map(|it| read(top, &path.join(it), image)))
        .into_iter()
        .collect()
}

fn mortar(peer: &Host, words: &str) -> bool {
    let mut command = peer.command(program("mortar"));
    command
        .args(["--mode=script", "snapshot"])
        .args(words.split(' '));
    run(command, TIMEOUT).status.success()
}

impl SnapshotWatch {
    /// Takes a snapshot through `peer`, reads it through `mount`, and deletes a surplus one. A fault may fail each step.
    ///
    /// # Panics
    /// Panics if a snapshot has changed.
    pub fn step(&mut self, peer: &Host, mount: &Path) {
        let name = format!("s{:x}", mortar_common::ids::random_id());
        if !mortar(peer, &format!("create {name} {VOLUME} no-timestamp force")) {
            return;
        }
        self.taken += 1;
        let mut image = Image::new();
        // The mount may not know it at once.
        (0..2).any(|_| read(&mount.join(".snaps").join(&name), Path::new(""), &mut image).is_ok());
        self.kept.push((name, image));
        if self.kept.len() > KEPT_MAX {
            let (name, mut image) = self.kept.remove(self.taken as usize % KEPT_MAX);
            drop(read(
                &mount.join(".snaps").join(&name),
                Path::new(""),
                &mut image,
            ));
            mortar(peer, &format!("delete {name}"));
        }
    }

    /// Reads all snapshots once the faults are over, and deletes them. No earlier read may have used `mount`.
    ///
    /// # Panics
    /// Panics if one has changed, or cannot be read.
    pub fn finish(self, peer: &Host, mount: &Path) {
        for (name, mut image) in self.kept {
            let top = mount.join(".snaps").join(&name);
            wait_until(TIMEOUT, "the mount knows the snapshot", || top.exists());
            read(&top, Path::new(""), &mut image)
                .unwrap_or_else(|error| panic!("cannot read {top:?}: {error}"));
        }
        wait_until(TIMEOUT, "the snapshots are deleted", || {
            mortar(peer, "delete all")
        });
    }
}
