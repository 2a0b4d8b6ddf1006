//! Disk fault injection under a running brick: read errors, write errors, a read-only remount and
//! bit rot.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{Advice, fadvise, syncfs};

use super::disk::DiskFault;
use super::host::{CLI_TIMEOUT, Host};
use super::process::run;

impl Host {
    /// Sets the fault mode of the host's [`Host::brick_disk`].
    #[track_caller]
    pub fn set_disk_fault(&self, fault: DiskFault) {
        self.with_disk(|power| power.store.set_fault(fault));
    }

    /// Returns the number of failed reads, writes and flushes on the host's disk.
    #[track_caller]
    pub fn disk_failures(&self) -> u64 {
        self.with_disk(|power| power.store.failures())
    }

    /// Syncs and drops the cached pages of the brick file `file`, so that the next read reaches the
    /// disk.
    #[track_caller]
    pub fn drop_caches_of(&self, file: &Path) {
        let opened = File::open(file).expect("open the brick file");
        syncfs(&opened).expect("syncfs");
        fadvise(&opened, 0, None, Advice::DontNeed).expect("drop the file's cached pages");
        let disk = self.with_disk(|power| power.store.newest_path());
        let disk = File::open(disk).expect("open the disk");
        fadvise(&disk, 0, None, Advice::DontNeed).expect("drop the disk's cached pages");
    }

    /// Simulates bit rot in `file`: flips the bit that follows `marker` directly on the disk, below
    /// the file system. `file` must be the only file that starts with `marker`.
    #[track_caller]
    pub fn flip_bit(&self, file: &Path, marker: &[u8]) {
        self.drop_caches_of(file);
        let flipped = self.with_disk(|power| power.store.flip_bit(marker));
        assert_eq!(flipped, 1, "number of blocks that start with the marker");
        self.drop_caches_of(file);
        let content = fs::read(file).expect("read the file");
        assert!(
            content.starts_with(marker),
            "the file does not start with the marker"
        );
    }

    /// Makes the block of `file` that starts with `marker` unreadable until it is rewritten.
    #[track_caller]
    pub fn make_block_unreadable(&self, file: &Path, marker: &[u8]) {
        self.drop_caches_of(file);
        let bad_blocks = self.with_disk(|power| power.store.make_block_unreadable(marker));
        assert_eq!(bad_blocks, 1, "number of blocks that start with the marker");
        self.drop_caches_of(file);
        assert!(fs::read(file).is_err(), "the file is still readable");
    }

    /// Triggers an ext4 error on the host's disk, so that the kernel remounts it read-only
    /// (`errors=remount-ro`).
    #[track_caller]
    pub fn make_disk_read_only(&self) {
        let point = self.dir.join("disk");
        self.run(
            &format!("mount -o remount,errors=remount-ro {}", point.display()),
            CLI_TIMEOUT,
        )
        .ok();
        let device = fs::metadata(&point).expect("stat the mount point").dev();
        let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
        let block = fs::read_link(format!("/sys/dev/block/{major}:{minor}"));
        let name = block.expect("resolve the block device");
        let name = name
            .file_name()
            .expect("device name")
            .to_string_lossy()
            .into_owned();
        fs::write(format!("/sys/fs/ext4/{name}/trigger_fs_error"), "1")
            .expect("trigger an ext4 error");
        let refused =
            fs::write(point.join("probe"), "x").expect_err("the disk should be read-only");
        assert_eq!(refused.raw_os_error(), Some(libc::EROFS), "{refused}");
    }

    /// Unmounts the host's ext4 disk, runs `e2fsck` and remounts it. No brick may be using the
    /// disk.
    #[track_caller]
    pub fn repair_disk(&self) {
        self.unmount_disk();
        let mut check = std::process::Command::new("e2fsck");
        check.args(["-f", "-y"]);
        check.arg(self.with_disk(|power| power.store.newest_path()));
        let output = run(check, CLI_TIMEOUT);
        // 1: errors were corrected.
        assert!(matches!(output.status.code(), Some(0 | 1)), "{output}");
        self.remount_disk();
    }

    /// Replaces the host's disk with an empty one. No brick may be using the disk.
    #[track_caller]
    pub fn replace_disk(&self) {
        self.unmount_disk();
        self.mount_new_disk();
    }
}
