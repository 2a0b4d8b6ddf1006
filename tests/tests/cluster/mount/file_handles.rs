//! File handles, as an NFS server uses them, outlive the kernel's cache and the mount.

use std::ffi::CString;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::{AsRawFd, FromRawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::{XattrFlags, setxattr};
use tests::cluster::{Cluster, Mount};

/// `struct file_handle`, with the largest size that the kernel permits.
#[repr(C)]
struct Handle {
    bytes: u32,
    kind: i32,
    data: [u8; 128],
}

impl Handle {
    fn of(path: &Path) -> Handle {
        let mut handle = Handle {
            bytes: 128,
            kind: 0,
            data: [0; 128],
        };
        let (path, mut mount_id) = (CString::new(path.as_os_str().as_bytes()).unwrap(), 0_i32);
        let (call, to) = (libc::SYS_name_to_handle_at, &raw mut handle);
        // SAFETY: the pointers are valid, and `bytes` is the size of `data`.
        let result = unsafe { libc::syscall(call, 0, path.as_ptr(), to, &raw mut mount_id, 0) };
        assert_eq!(result, 0, "{path:?}: {}", io::Error::last_os_error());
        handle
    }

    fn open(&self, mount: &Mount) -> io::Result<File> {
        let root = File::open(mount.path())?;
        let (call, handle) = (libc::SYS_open_by_handle_at, std::ptr::from_ref(self));
        // SAFETY: `handle` points to a complete handle.
        match unsafe { libc::syscall(call, root.as_raw_fd(), handle, libc::O_RDONLY) } {
            -1 => Err(io::Error::last_os_error()),
            // SAFETY: the descriptor is new.
            fd => Ok(unsafe { File::from_raw_fd(fd as i32) }),
        }
    }
}

fn check_handles(sets: usize) {
    let cluster = Cluster::new(&["gfs01", "gfs02", "client"]);
    cluster.bootstrap_sets(&["gfs01", "gfs02"], 2, sets);
    let mount = cluster.mount("client", "gfs01:/v01", "");
    fs::create_dir(mount.join("top")).unwrap();
    let placement = "user.mortar.placement";
    setxattr(mount.join("top"), placement, b"spread", XattrFlags::empty()).unwrap();
    let mut handles = Vec::new();
    for number in 0..12 {
        let dir = PathBuf::from(format!("top/{number}/old/leaf"));
        fs::create_dir_all(mount.join(&dir)).unwrap();
        let file = mount.join(dir.join("file"));
        fs::write(&file, number.to_string()).unwrap();
        handles.push((Handle::of(&mount.join(dir)), Handle::of(&file)));
    }
    for number in 0..12 {
        let to = format!("top/{}/new", (number + 1) % 12);
        fs::rename(mount.join(format!("top/{number}/old")), mount.join(to)).unwrap();
    }
    fs::write(mount.join("removed"), "").unwrap();
    let removed = Handle::of(&mount.join("removed"));
    fs::remove_file(mount.join("removed")).unwrap();
    mount.unmount();

    cluster.host("gfs01").kill_brickd();
    let mount = cluster.mount("client", "gfs02:/v01", "");
    for (number, (dir, file)) in handles.iter().enumerate() {
        let mut content = String::new();
        let mut file = file.open(&mount).unwrap();
        file.read_to_string(&mut content).unwrap();
        assert_eq!(content, number.to_string());
        // The kernel connects a directory to the root by looking up "..".
        let dir = dir.open(&mount).unwrap();
        let path = fs::read_link(format!("/proc/self/fd/{}", dir.as_raw_fd())).unwrap();
        let expected = format!("top/{}/new/leaf", (number + 1) % 12);
        assert_eq!(path, mount.join(expected));
    }
    let error = removed.open(&mount).unwrap_err();
    assert_eq!(error.raw_os_error(), Some(libc::ESTALE));
}

#[test(also(Fuser))]
fn handles_survive_renames_a_remount_and_a_failover() {
    check_handles(1);
}

#[test]
fn handles_are_resolved_across_replica_sets() {
    check_handles(3);
}
