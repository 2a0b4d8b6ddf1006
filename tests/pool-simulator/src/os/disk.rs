//! The disks of the simulated hosts: real ext4 on loop devices in memory, so that the real brick code runs.
//!
//! The journal commits only when a simulated process syncs. A power loss therefore always loses the same
//! changes.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::FallocateFlags;
use rustix::mount::{MountFlags, MountPropagationFlags, UnmountFlags};
use rustix::thread::UnshareFlags;

use super::Host;

/// Hidden below a tmpfs that only this process sees.
const TOP: &str = "/run";
pub const DISK_BYTES: u64 = 1 << 30;
/// Also the seed of the directory hash, which decides the order of listings.
const UUID: &str = "6d6f7274-6172-4000-8000-000000000000";
const EXT4_IOC_SHUTDOWN: libc::Ioctl = 0x8004_587d_u32 as libc::Ioctl;
const EXT4_GOING_FLAGS_NOLOGFLUSH: u32 = 2;

/// Moves this process into mount and network namespaces that end with it.
pub fn isolate() {
    // SAFETY: the descriptor table is not unshared.
    unsafe { rustix::thread::unshare_unsafe(UnshareFlags::NEWNS | UnshareFlags::NEWNET) }.unwrap();
    let private = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
    rustix::mount::mount_change("/", private).unwrap();
    rustix::mount::mount("tmpfs", TOP, "tmpfs", MountFlags::empty(), None).unwrap();
    rustix::process::umask(rustix::fs::Mode::empty());
    let mut limit = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    limit.current = limit.maximum;
    rustix::process::setrlimit(rustix::process::Resource::Nofile, limit).unwrap();
}

fn run(line: &str) {
    let mut words = line.split(' ');
    let mut command = Command::new(words.next().unwrap());
    let path = std::env::var("PATH").unwrap_or_default() + ":/usr/sbin:/sbin";
    let status = command.args(words).env("PATH", path).status();
    assert!(status.is_ok_and(|it| it.success()), "'{line}' has failed");
}

/// Returns the directory that holds all files of `host`.
pub fn home(host: Host) -> PathBuf {
    Path::new(TOP).join(format!("host{}", host.0))
}

/// Closes the descriptors that the killed process of `host` has left open, which releases its file locks.
pub fn close_files(host: Host) {
    let disk = fs::metadata(Disk(host).path()).map(|it| it.dev()).ok();
    let descriptors = Vec::from_iter(fs::read_dir("/proc/self/fd").unwrap().flatten());
    for link in descriptors.iter().map(|it| it.path()) {
        let is_on_disk = fs::metadata(&link).is_ok_and(|it| Some(it.dev()) == disk);
        if is_on_disk || fs::read_link(&link).is_ok_and(|it| it.starts_with(home(host))) {
            let descriptor = link.file_name().unwrap().to_str().unwrap().parse().unwrap();
            // SAFETY: the owner of the descriptor never runs again.
            unsafe { libc::close(descriptor) };
        }
    }
}

/// Zeroes the byte at `offset` of a file, as bit rot would.
pub fn corrupt(path: &Path, offset: u64) {
    let file = File::options().write(true).open(path).unwrap();
    let mtime = file.metadata().unwrap().modified().unwrap();
    file.write_all_at(&[0], offset).unwrap();
    file.set_modified(mtime).unwrap();
}

/// The disk that holds the bricks of a host.
#[derive(Clone, Copy)]
pub struct Disk(pub Host);

impl Disk {
    pub fn path(self) -> PathBuf {
        home(self.0).join("disk")
    }

    fn image(self) -> String {
        format!("{}.img", self.path().display())
    }

    pub fn format(self) {
        fs::create_dir_all(self.path()).unwrap();
        File::create(self.image())
            .and_then(|it| it.set_len(DISK_BYTES))
            .unwrap();
        let extended = format!("nodiscard,lazy_itable_init,lazy_journal_init,hash_seed={UUID}");
        run(&format!(
            "mkfs.ext4 -q -F -m 0 -b 4096 -I 256 -U {UUID} -E {extended} {}",
            self.image()
        ));
        self.mount();
    }

    fn mount(self) {
        let options = "loop,noatime,nobarrier,noinit_itable,commit=3600";
        run(&format!(
            "mount -n -t ext4 -o {options} {} {}",
            self.image(),
            self.path().display()
        ));
    }

    /// Discards everything that has not been synced. No file may be open.
    pub fn lose_power(self) {
        let root = File::open(self.path()).unwrap();
        // SAFETY: the request reads one `u32`.
        let result = unsafe {
            libc::ioctl(
                root.as_raw_fd(),
                EXT4_IOC_SHUTDOWN,
                &EXT4_GOING_FLAGS_NOLOGFLUSH,
            )
        };
        assert_eq!(result, 0, "cannot shut down ext4");
        drop(root);
        rustix::mount::unmount(self.path(), UnmountFlags::empty()).unwrap();
        self.mount();
    }

    pub fn sync(self) {
        rustix::fs::syncfs(File::open(self.path()).unwrap()).unwrap();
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
        let bytes = self.free_bytes().saturating_sub(left).max(1);
        let filler = File::create(self.path().join("filler")).unwrap();
        // ENOSPC leaves the disk as full as it can be.
        let _ = rustix::fs::fallocate(&filler, FallocateFlags::empty(), 0, bytes);
    }

    /// Undoes [`Disk::fill`].
    pub fn free(self) {
        // A power loss may have removed the file.
        let _ = fs::remove_file(self.path().join("filler"));
        // Otherwise a later one would bring it back.
        self.sync();
    }
}

/// A copy of a brick, with its xattrs and hard links.
pub struct Backup {
    brick: PathBuf,
    copy: PathBuf,
}

impl Backup {
    /// Copies `brick`, or a data directory. It must not be in use.
    pub fn of(brick: PathBuf) -> Backup {
        let copy = Path::new(TOP).join(brick.to_str().unwrap().replace('/', "-"));
        copy_tree(&brick, &copy);
        Backup { brick, copy }
    }

    /// Replaces the brick by the copy, unless it has left the volume.
    pub fn restore(self) {
        let Backup { brick, copy } = self;
        if brick.join(".mortar").exists() || !copy.join(".mortar").exists() {
            fs::remove_dir_all(&brick).unwrap();
            copy_tree(&copy, &brick);
        }
        fs::remove_dir_all(copy).unwrap();
    }
}

/// Preallocated files become sparse. Their space may be taken when they are copied back.
fn copy_tree(from: &Path, to: &Path) {
    run(&format!(
        "cp -a --sparse=always {} {}",
        from.display(),
        to.display()
    ));
}

static STALL: std::sync::Mutex<Option<(Host, std::time::Duration)>> = std::sync::Mutex::new(None);

/// Makes the next write of file data on `host` take `time`.
pub fn stall_next_write(host: Host, time: std::time::Duration) {
    *STALL.lock().unwrap() = Some((host, time));
}

pub(super) fn delay(access: mortar_sys::DiskAccess) {
    let stall = STALL.lock().unwrap().take_if(|it| {
        access == mortar_sys::DiskAccess::Write && it.0 == super::Process::current().host()
    });
    stall.inspect(|it| super::scheduler::sleep(it.1));
}
