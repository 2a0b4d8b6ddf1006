//! The disks of the simulated hosts. Each has one or two for its bricks, and one for its data directory.

mod backup;
pub mod comparison;
mod ext4;
mod simulated;

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use mortar_sys::DiskAccess;
use rustix::fs::FallocateFlags;

use super::scheduler::{self, observe};
use super::{Host, Process};
use crate::random::Random;
pub use backup::{Backup, Original};
pub use simulated::{
    Effect, break_down, enlarge_directory, file_clock, fill_directory, unmount, while_denied,
};

/// Holds all files of the simulation. The real directory is hidden.
const TOP: &str = "/run";
pub const DISK_BYTES: u64 = 1 << 30;

/// What the disks of a history are.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Disks {
    /// Real ext4. The data directories never lose power.
    Real,
    /// The file system of each host is one of these, in turn.
    Simulated(&'static [Format]),
}

/// The file system whose limits a simulated disk has.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Format {
    Ext4,
    Xfs,
}

/// What a simulated disk refuses although it has room.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Refusal {
    /// New names outside of Mortar's own directories, with ENOSPC, as if their directories were full.
    Names,
    /// The same, with EPERM, as if their directories were immutable.
    Immutable,
    /// One such name, with ENOENT, as if somebody had moved its directory away for an instant.
    OneName,
    /// Longer `user.` xattrs, with ENOSPC.
    Xattrs,
    /// Another owner than root, with EDQUOT.
    Owners,
}

static DISKS: OnceLock<Disks> = OnceLock::new();
static STALL: Mutex<Option<(Host, Duration)>> = Mutex::new(None);

fn disks() -> Disks {
    *DISKS.get().expect("the disks have been started")
}

pub fn is_simulated() -> bool {
    disks() != Disks::Real
}

/// Prepares this process for disks of this kind. No other thread may exist.
pub fn start(disks: Disks, random: Random) {
    rustix::process::umask(rustix::fs::Mode::empty());
    let mut limit = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    limit.current = limit.maximum;
    rustix::process::setrlimit(rustix::process::Resource::Nofile, limit).unwrap();
    match *DISKS.get_or_init(|| disks) {
        Disks::Real => ext4::isolate(TOP),
        Disks::Simulated(_) => simulated::start(random),
    }
}

/// Returns the directory that holds all files of `host`.
pub fn home(host: Host) -> PathBuf {
    Path::new(TOP).join(format!("host{}", host.0))
}

/// Prints the names on all simulated disks, which no other process can see.
pub fn print_files() {
    let mut pending = vec![PathBuf::from(TOP)];
    while let Some(path) = pending
        .pop()
        .filter(|_| DISKS.get().is_some_and(|it| *it != Disks::Real))
    {
        observe(|| {
            let (it, target) = (
                path.symlink_metadata().unwrap(),
                path.read_link().unwrap_or_default(),
            );
            eprintln!(
                "{} {:o} inode {} links {} bytes {} {}",
                path.display(),
                it.mode(),
                it.ino(),
                it.nlink(),
                it.len(),
                target.display()
            );
            if it.is_dir() {
                pending.extend(fs::read_dir(path).unwrap().map(|it| it.unwrap().path()));
            }
        });
    }
}

/// Closes the descriptors that the killed process of `host` has left open, which releases its file locks.
pub fn close_files(host: Host) {
    let (home, disk) = (home(host), Disk(host).path());
    match disks() {
        Disks::Real => ext4::close_all(&home, &disk),
        Disks::Simulated(_) => simulated::close_all(host),
    }
}

/// Zeroes the byte at `offset` of a file, as bit rot would.
pub fn corrupt(path: &Path, offset: u64) {
    super::damage::expect();
    observe(|| {
        let file = File::options().write(true).open(path).unwrap();
        let mtime = file.metadata().unwrap().modified().unwrap();
        file.write_all_at(&[0], offset).unwrap();
        file.set_modified(mtime).unwrap();
    });
}

/// The disk that holds the bricks of a host.
#[derive(Clone, Copy)]
pub struct Disk(pub Host);

impl Disk {
    pub fn path(self) -> PathBuf {
        home(self.0).join("disk")
    }

    pub fn format(self) {
        let (host, home) = (self.0, home(self.0));
        fs::create_dir_all(&home).unwrap();
        match disks() {
            Disks::Real => {
                fs::create_dir(self.path()).unwrap();
                ext4::format(&self.path());
            }
            Disks::Simulated(formats) => {
                simulated::mount(&home, Format::Ext4, host);
                fs::create_dir(self.path()).unwrap();
                sync(&home);
                simulated::mount(&self.path(), formats[host.0 % formats.len()], host);
            }
        }
    }

    /// Returns the mount points of this disk and of a second one, which only a host of a managed volume has.
    pub fn both_paths(self) -> [PathBuf; 2] {
        [self.path(), home(self.0).join("second")]
    }

    /// Mounts a new file system at `path`, in place of any that is there. The disks must be simulated.
    pub fn install(self, path: &Path) {
        let Disks::Simulated(formats) = disks() else {
            panic!("real disks are not exchanged");
        };
        match fs::create_dir(path) {
            Ok(()) => sync(&home(self.0)),
            Err(_) => drop(simulated::unmount(path)),
        }
        simulated::mount(path, formats[self.0.0 % formats.len()], self.0);
    }

    /// Discards what has not been synced on the host, or a part of it. No file may be open.
    pub fn lose_power(self) {
        match disks() {
            Disks::Real => ext4::lose_power(&self.path()),
            Disks::Simulated(_) => observe(|| simulated::lose_power(self.0)),
        }
    }

    /// Takes a snapshot of the host, as a hypervisor does. Returns the function that rolls it back, which leaves no trace.
    /// The disk must be simulated.
    pub fn snapshot_host(self) -> impl FnOnce() {
        let copies = [home(self.0), self.path()].map(|it| simulated::copy(&it));
        move || observe(|| copies.into_iter().for_each(|restore| restore()))
    }

    pub fn sync(self) {
        let paths = self.both_paths().into_iter();
        paths
            .filter(|it| observe(|| it.exists()))
            .for_each(|it| sync(&it));
    }

    /// Keeps the directories from growing beyond `kib`, if given.
    pub fn limit_directories(self, kib: Option<u64>) {
        match disks() {
            Disks::Real => ext4::limit_directories(&self.path(), kib.unwrap_or(0)),
            Disks::Simulated(_) => {
                simulated::limit_directories(&self.path(), kib.map_or(u64::MAX, |it| it << 10));
            }
        }
    }

    /// Makes the next call with this effect fail with EIO, or none. The disk must be simulated.
    pub fn fail_next(self, effect: Option<Effect>) {
        simulated::fail_next(&self.path(), effect);
    }

    /// With `None`, also undoes [`fill_directory`]. The disk must be simulated.
    pub fn refuse(self, refusal: Option<Refusal>) {
        simulated::refuse(&self.path(), refusal);
    }

    /// Returns the bricks on this disk.
    pub fn bricks(self) -> Vec<PathBuf> {
        let paths = fs::read_dir(self.path())
            .unwrap()
            .flatten()
            .map(|it| it.path());
        Vec::from_iter(paths.filter(|it| it.join(".mortar").exists()))
    }

    pub fn free_bytes(self) -> u64 {
        let disk = rustix::fs::statvfs(self.path()).unwrap();
        disk.f_bavail * disk.f_frsize
    }

    /// Allocates all free space but `left` bytes, as another program would.
    pub fn fill(self, left: u64) {
        observe(|| {
            let bytes = self.free_bytes().saturating_sub(left).max(1);
            let filler = File::create(self.path().join("filler")).unwrap();
            // ENOSPC leaves the disk as full as it can be.
            let _ = rustix::fs::fallocate(&filler, FallocateFlags::empty(), 0, bytes);
        });
    }

    /// Undoes [`Disk::fill`].
    pub fn free(self) {
        // A power loss may have removed the file.
        let _ = observe(|| fs::remove_file(self.path().join("filler")));
        // Otherwise a later one would bring it back.
        self.sync();
    }
}

fn sync(path: &Path) {
    // A dead disk has nothing to sync.
    observe(|| {
        File::open(path)
            .map(|it| rustix::fs::syncfs(it).unwrap())
            .ok()
    });
}

/// Makes the next write of file data on `host` take `time`.
pub fn stall_next_write(host: Host, time: Duration) {
    *STALL.lock().unwrap() = Some((host, time));
}

pub(super) fn delay(access: DiskAccess) {
    let stall = STALL
        .lock()
        .unwrap()
        .take_if(|it| access == DiskAccess::Write && it.0 == Process::current().host());
    stall.inspect(|it| scheduler::sleep(it.1));
}
