//! The disks of a stored volume. Each brick has its own, because a rebalance moves nothing between
//! bricks on one disk.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::mount::{UnmountFlags, unmount};

use crate::cluster::{CLI_TIMEOUT, run, wait_until};

/// A mounted ext4 image. The image of the mount point `PATH` is `PATH.img`.
pub(super) struct Disk(PathBuf);

impl Disk {
    /// Creates and mounts an empty disk.
    pub(super) fn new(point: PathBuf, mib: u32) -> Self {
        let disk = Disk(point);
        disk.run(&format!(
            "mkdir $0; truncate -s {mib}M $0.img; mkfs.ext4 -q $0.img; mount -o loop $0.img $0"
        ));
        disk
    }

    /// Mounts every image in `directory`.
    pub(super) fn mount_all(directory: &Path) -> Vec<Self> {
        let entries = fs::read_dir(directory).expect("list the host's directory");
        let paths = entries.map(|it| it.expect("directory entry").path());
        let images = paths.filter(|it| it.extension().is_some_and(|it| it == "img"));
        let disks = Vec::from_iter(images.map(|it| Disk(it.with_extension(""))));
        for disk in &disks {
            disk.run("mount -o loop $0.img $0");
        }
        disks
    }

    /// Unmounts the disk, and shrinks its image by discarding the free blocks and the old journal.
    pub(super) fn compact(self) {
        self.run("umount $0");
        // The mount namespace of an exiting process may still hold the file system.
        wait_until(CLI_TIMEOUT, "the loop device is released", || {
            self.run("losetup --associated $0.img").is_empty()
        });
        self.run(
            "tune2fs -O ^has_journal $0.img; e2fsck -fy -E discard $0.img; \
             tune2fs -O has_journal $0.img; fallocate --dig-holes $0.img",
        );
    }

    /// Runs a shell script in which `$0` is the mount point, and returns its output.
    fn run(&self, script: &str) -> String {
        let mut command = Command::new("sh");
        command.args(["-ec", script]).arg(&self.0);
        run(command, CLI_TIMEOUT).ok()
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = unmount(&self.0, UnmountFlags::DETACH);
    }
}
