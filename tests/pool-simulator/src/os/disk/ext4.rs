//! Real ext4 on loop devices in memory. It needs root.
//!
//! The journal commits only when a simulated process syncs, so a power loss discards all that was not
//! synced. The kernel's background work follows the real clock, so a long history does not replay exactly.

use std::ffi::CString;
use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

use rustix::mount::{MountFlags, MountPropagationFlags, UnmountFlags};
use rustix::thread::UnshareFlags;

use super::DISK_BYTES;

/// Also the seed of the directory hash, which decides the order of listings.
const UUID: &str = "6d6f7274-6172-4000-8000-000000000000";
const EXT4_IOC_SHUTDOWN: libc::Ioctl = 0x8004_587d_u32 as libc::Ioctl;
const EXT4_GOING_FLAGS_NOLOGFLUSH: u32 = 2;

/// Moves this process into mount and network namespaces that end with it, and hides `top` below a tmpfs.
pub fn isolate(top: &str) {
    // SAFETY: the descriptor table is not unshared.
    unsafe { rustix::thread::unshare_unsafe(UnshareFlags::NEWNS | UnshareFlags::NEWNET) }.unwrap();
    let private = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
    rustix::mount::mount_change("/", private).unwrap();
    rustix::mount::mount("tmpfs", top, "tmpfs", MountFlags::empty(), None).unwrap();
}

fn run(line: &str) {
    let mut words = line.split(' ');
    let mut command = Command::new(words.next().unwrap());
    let path = std::env::var("PATH").unwrap_or_default() + ":/usr/sbin:/sbin";
    let status = command.args(words).env("PATH", path).status();
    assert!(status.is_ok_and(|it| it.success()), "'{line}' has failed");
}

fn image_of(path: &Path) -> String {
    format!("{}.img", path.display())
}

/// Mounts a new file system on the directory `path`.
pub fn format(path: &Path) {
    let image = image_of(path);
    File::create(&image)
        .and_then(|it| it.set_len(DISK_BYTES))
        .unwrap();
    let extended = format!("nodiscard,lazy_itable_init,lazy_journal_init,hash_seed={UUID}");
    run(&format!(
        "mkfs.ext4 -q -F -m 0 -b 4096 -I 256 -U {UUID} -E {extended} {image}"
    ));
    mount(path);
}

fn mount(path: &Path) {
    let options = "loop,noatime,nobarrier,noinit_itable,commit=3600";
    let (image, path) = (image_of(path), path.display());
    run(&format!("mount -n -t ext4 -o {options} {image} {path}"));
}

/// Closes the descriptors of all files below `home`, and of the file system at `disk`.
pub fn close_all(home: &Path, disk: &Path) {
    let disk = fs::metadata(disk).map(|it| it.dev()).ok();
    let descriptors = Vec::from_iter(fs::read_dir("/proc/self/fd").unwrap().flatten());
    for link in descriptors.iter().map(|it| it.path()) {
        let is_on_disk = fs::metadata(&link).is_ok_and(|it| Some(it.dev()) == disk);
        if is_on_disk || fs::read_link(&link).is_ok_and(|it| it.starts_with(home)) {
            let descriptor = link.file_name().unwrap().to_str().unwrap().parse().unwrap();
            // SAFETY: the owner of the descriptor never runs again.
            unsafe { libc::close(descriptor) };
        }
    }
}

/// Discards everything that has not been synced. No file may be open.
pub fn lose_power(path: &Path) {
    let root = File::open(path).unwrap();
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
    rustix::mount::unmount(path, UnmountFlags::empty()).unwrap();
    mount(path);
}

/// Keeps directories from growing beyond `kib`. 0 is no limit.
pub fn limit_directories(path: &Path, kib: u64) {
    let options = CString::new(format!("max_dir_size_kb={kib}")).unwrap();
    rustix::mount::mount_remount(path, MountFlags::NOATIME, &*options).unwrap();
}
