//! Simulated power loss. A host's brick and data directory are on a disk that retains only what a
//! real disk would, and the host restarts from that image.

use std::fmt;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::{MutexGuard, PoisonError};

use rustix::process::Signal;

use super::disk::{DiskStore, Image};
use super::host::{CLI_TIMEOUT, Host};
use super::process::{run, wait_until};
use crate::random::Random;
use crate::scale;

/// Disk size. Only written blocks use memory.
const DISK_MIB: u32 = 1024;
const FULL_DISK_MIB: u32 = 8 << 10;

/// Yields a new UUID on each read, in the same format as a boot id.
const NEW_UUID: &str = "/proc/sys/kernel/random/uuid";

/// The file system on a simulated disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FileSystem {
    /// ext4, the most common choice on servers.
    Ext4,
    /// XFS, which `GlusterFS` recommends.
    Xfs,
}

impl fmt::Display for FileSystem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            FileSystem::Ext4 => "ext4",
            FileSystem::Xfs => "xfs",
        })
    }
}

impl FileSystem {
    fn mkfs(self, disk: &Path) {
        let args: &[&str] = match self {
            FileSystem::Ext4 => &["mkfs.ext4", "-q", "-F", "-E", "nodiscard"],
            FileSystem::Xfs => &["mkfs.xfs", "-q", "-f", "-K"],
        };
        let mut command = Command::new(args[0]);
        command.args(&args[1..]).arg(disk);
        run(command, CLI_TIMEOUT).ok();
    }

    fn mount(self, disk: &Path, at: &Path) {
        let options = match self {
            // Background inode table initialization would add noise to the post-cut image.
            FileSystem::Ext4 => "loop,noinit_itable",
            // Each disk is a clone of an earlier one and has the same UUID.
            FileSystem::Xfs => "loop,nouuid",
        };
        let mut command = Command::new("mount");
        command.args(["-t", &self.to_string(), "-o", options]);
        command.arg(disk).arg(at);
        run(command, CLI_TIMEOUT).ok();
    }
}

fn disk_mib() -> u32 {
    scale::pick(DISK_MIB, FULL_DISK_MIB)
}

/// A host's simulated disk and the type of its file system.
pub(super) struct SimulatedDisk {
    pub(super) store: DiskStore,
    file_system: FileSystem,
}

/// How a power cut appears to the other hosts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PowerCutSymptom {
    /// The host stops responding, as in a real power cut.
    Silence,
    /// The host's connections are closed, as when only the process dies. Failover is faster, so
    /// more cuts fit into a test.
    ClosedConnections,
}

impl Host {
    /// Puts the data directory and the brick of this idle host on a simulated disk that supports
    /// [`cut_power`]. Returns the brick's `HOST:/PATH`.
    #[track_caller]
    pub fn power_disk(&self, file_system: FileSystem) -> String {
        let brick = self.brick_disk(file_system);
        let data = self.dir.join("disk/data");
        fs::create_dir(&data).expect("create the data directory");
        std::os::unix::fs::symlink(data, self.data_dir()).expect("symlink the data directory");
        brick
    }

    /// Puts only the brick of this host on a simulated disk. Returns the brick's `HOST:/PATH`.
    #[track_caller]
    pub fn brick_disk(&self, file_system: FileSystem) -> String {
        let (store_dir, point) = (self.dir.join("shelf"), self.dir.join("disk"));
        fs::create_dir_all(&store_dir).expect("create the disk store directory");
        fs::create_dir_all(&point).expect("create the mount point");
        let store = DiskStore::new(&store_dir);
        let disk = store.add(Image::default(), disk_mib());
        file_system.mkfs(&disk);
        file_system.mount(&disk, &point);
        *self.lock_power() = Some(SimulatedDisk { store, file_system });
        self.brick_spec("disk/brick")
    }

    /// Returns the number of flushes of the host's current disk.
    ///
    /// # Panics
    /// If the host has no [`Host::power_disk`].
    #[track_caller]
    pub fn disk_flushes(&self) -> u64 {
        self.with_disk(|power| power.store.flushes())
    }

    #[track_caller]
    pub(super) fn with_disk<T>(&self, then: impl FnOnce(&SimulatedDisk) -> T) -> T {
        let power = self.lock_power();
        then(power.as_ref().expect("the host has no simulated disk"))
    }

    fn lock_power(&self) -> MutexGuard<'_, Option<SimulatedDisk>> {
        self.power.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Unmounts the host's disk, retrying while it is busy. No process may still be using it.
    #[track_caller]
    pub(super) fn unmount_disk(&self) {
        // A process's exit is visible shortly before its last descriptors are closed.
        wait_until(CLI_TIMEOUT, "the old disk is no longer busy", || {
            let mut command = Command::new("umount");
            command.arg(self.dir.join("disk"));
            run(command, CLI_TIMEOUT).status.success()
        });
    }

    /// Remounts the host's disk after [`Host::unmount_disk`].
    #[track_caller]
    pub(super) fn remount_disk(&self) {
        let point = self.dir.join("disk");
        self.with_disk(|power| power.file_system.mount(&power.store.newest_path(), &point));
    }

    /// Creates and mounts an empty file system in place of the host's unmounted disk.
    #[track_caller]
    pub(super) fn mount_new_disk(&self) {
        let point = self.dir.join("disk");
        self.with_disk(|power| {
            let disk = power.store.add(Image::default(), disk_mib());
            power.file_system.mkfs(&disk);
            power.file_system.mount(&disk, &point);
            power.store.drop_old();
        });
    }

    /// Replaces the host's disk with the post-cut `image`, and gives the host a new boot id.
    fn reboot_from_image(&self, image: Image) {
        let point = self.dir.join("disk");
        self.unmount_disk();
        self.with_disk(|power| {
            let disk = power.store.add(image, disk_mib());
            power.file_system.mount(&disk, &point);
            power.store.drop_old();
        });
        let boot = fs::read_to_string(NEW_UUID).expect("generate a boot id");
        fs::write(self.boot_id(), boot).expect("write the boot id");
    }
}

/// Cuts the power of `hosts`, each of which needs a [`Host::power_disk`] and a running brickd.
/// Afterwards each host has its post-cut disk image mounted and a new boot id; [`Host::power_on`]
/// restarts it.
///
/// Each disk is frozen first, so no later fsync completes. Then the processes are killed, and only
/// then is the old disk thawed for the kernel's remaining writeback. So every fsync acknowledged
/// before a process died also precedes the cut.
#[track_caller]
pub fn cut_power(hosts: &[&Host], symptom: PowerCutSymptom, random: &mut Random) {
    let images: Vec<Image> = hosts
        .iter()
        .map(|host| host.with_disk(|power| power.store.freeze(random)))
        .collect();
    if symptom == PowerCutSymptom::Silence {
        hosts.iter().for_each(|host| host.cut_link());
    }
    hosts
        .iter()
        .for_each(|host| host.signal_brickd(Signal::KILL));
    hosts
        .iter()
        .for_each(|host| host.with_disk(|power| power.store.thaw()));
    for (host, image) in hosts.iter().zip(images) {
        host.kill_brickd();
        host.reboot_from_image(image);
    }
}
