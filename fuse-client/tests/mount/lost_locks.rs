//! Eviction of a session that holds locks: every read or modification through a descriptor that
//! held a lock must fail, whichever system call is used.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use crate::locks::fcntl_lock;
use crate::{Mount, wait_until};

const CONTENT: [u8; 4096] = [b'a'; 4096];

/// Creates a file, write-locks it and reads it into the page cache. Returns the locked file.
fn create_locked_file(mount: &Mount) -> File {
    let path = mount.path("locked");
    fs::write(&path, CONTENT).unwrap();
    let file = File::options().read(true).write(true).open(path).unwrap();
    fcntl_lock(&file, libc::F_WRLCK, false).unwrap();
    let mut read = [0; CONTENT.len()];
    file.read_exact_at(&mut read, 0).unwrap();
    file
}

/// Evicts the client's session on the fake bricks and discards all opens and locks.
fn evict_session(mount: &Mount) {
    let shared = &mount.fake.shared;
    let (session, _) = shared.tree.lock().unwrap().opens[0];
    shared.fenced.lock().unwrap().push(session);
    let mut tree = shared.tree.lock().unwrap();
    tree.opens.clear();
    tree.locks.clear();
}

fn content(mount: &Mount) -> Vec<u8> {
    let tree = mount.fake.shared.tree.lock().unwrap();
    tree.file_contents(b"locked").unwrap()
}

fn syscall_result(returned: i64) -> io::Result<()> {
    match returned {
        0.. => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// A shared, read-only mapping of one page.
struct Mapped(*mut libc::c_void);

impl Mapped {
    fn new(file: &File) -> Mapped {
        let (read, shared) = (libc::PROT_READ, libc::MAP_SHARED);
        let none = std::ptr::null_mut();
        // SAFETY: creates a new mapping at an address that the kernel chooses.
        let at = unsafe { libc::mmap(none, CONTENT.len(), read, shared, file.as_raw_fd(), 0) };
        assert_ne!(at, libc::MAP_FAILED);
        Mapped(at)
    }

    /// Reads the mapped page by writing it to a pipe, so that a fault yields an error instead of
    /// SIGBUS.
    fn read(&self) -> io::Result<()> {
        let mut pipe = [0; 2];
        // SAFETY: `pipe` has space for the two descriptors.
        syscall_result(i64::from(unsafe { libc::pipe(pipe.as_mut_ptr()) })).unwrap();
        // SAFETY: the mapping lives as long as `self`; if it is unreadable, write(2) fails.
        let wrote = unsafe { libc::write(pipe[1], self.0, CONTENT.len()) };
        let wrote = syscall_result(wrote as i64);
        for end in pipe {
            // SAFETY: both descriptors are open and owned by this function.
            unsafe { libc::close(end) };
        }
        wrote
    }
}

impl Drop for Mapped {
    fn drop(&mut self) {
        // SAFETY: `new` created this mapping.
        unsafe { libc::munmap(self.0, CONTENT.len()) };
    }
}

#[test_macros::needs_root]
#[test]
fn all_io_fails_on_a_descriptor_whose_lock_is_lost() {
    let mount = Mount::new();
    let file = create_locked_file(&mount);
    let mapped = Mapped::new(&file);
    mapped.read().unwrap();
    fs::write(mount.path("other"), b"other").unwrap();
    let other = File::options()
        .read(true)
        .write(true)
        .open(mount.path("other"))
        .unwrap();
    evict_session(&mount);
    // The next request starts the new session.
    other.sync_all().unwrap();

    let copied = |from: &File, to: &File| {
        let (mut at, mut to_at) = (0, 0);
        // SAFETY: both offsets outlive the call.
        syscall_result(unsafe {
            libc::copy_file_range(from.as_raw_fd(), &mut at, to.as_raw_fd(), &mut to_at, 4, 0)
        } as i64)
    };
    // SAFETY: all arguments are integers.
    let allocated = syscall_result(unsafe { libc::fallocate(file.as_raw_fd(), 0, 0, 8192) }.into());
    // SAFETY: all arguments are integers.
    let sought = syscall_result(unsafe { libc::lseek(file.as_raw_fd(), 0, libc::SEEK_DATA) });
    let refused = [
        ("write", file.write_all_at(b"no", 0)),
        ("write to another file", other.write_all_at(b"no", 0)),
        ("ftruncate", file.set_len(1)),
        ("fallocate", allocated),
        ("copy_file_range to the locked file", copied(&other, &file)),
        (
            "copy_file_range from the locked file",
            copied(&file, &other),
        ),
        ("lseek", sought),
        ("fsync", file.sync_all()),
        ("lock", fcntl_lock(&file, libc::F_WRLCK, false)),
    ];
    for (what, outcome) in refused {
        let errno = outcome.err().and_then(|error| error.raw_os_error());
        assert_eq!(errno, Some(libc::EIO), "{what}");
    }
    assert_eq!(content(&mount), CONTENT);
    // The kernel's cached pages are invalidated asynchronously.
    wait_until("a read of a cached page fails with EIO", || {
        let read = file.read_exact_at(&mut [0; 4], 0);
        read.is_err_and(|error| error.raw_os_error() == Some(libc::EIO))
    });
    assert!(mapped.read().is_err());

    drop(file);
    drop(mapped);
    other.write_all_at(b"goes on", 0).unwrap();
    assert_eq!(fs::read(mount.path("locked")).unwrap(), CONTENT);
    assert!(mount.log().contains("1 locks are lost"));
}

/// A change in flight during the eviction must not be retried in the new session without its lock.
#[test_macros::needs_root]
#[test]
fn in_flight_change_is_not_applied_after_its_lock_is_lost() {
    type Change = fn(&File) -> io::Result<()>;
    let changes: [(&str, Change); 3] = [
        ("write", |file| file.write_all_at(b"no", 0)),
        ("ftruncate", |file| file.set_len(1)),
        ("fallocate", |file| {
            // SAFETY: all arguments are integers.
            syscall_result(unsafe { libc::fallocate(file.as_raw_fd(), 0, 0, 8192) }.into())
        }),
    ];
    for (what, change) in changes {
        let mount = Mount::new();
        let file = create_locked_file(&mount);
        mount.fake.freeze(0);
        let changer = std::thread::spawn(move || (change(&file), file));
        std::thread::sleep(Duration::from_millis(300));
        assert!(!changer.is_finished(), "{what}");
        evict_session(&mount);
        mount.fake.set_primary(1);
        let (changed, _file) = changer.join().unwrap();
        let errno = changed.err().and_then(|error| error.raw_os_error());
        assert_eq!(errno, Some(libc::EIO), "{what}");
        assert_eq!(content(&mount), CONTENT, "{what}");
    }
}

#[test_macros::needs_root]
#[test]
fn a_change_by_path_that_discovers_the_eviction_is_not_retried() {
    let mount = Mount::new();
    let journal = mount.path("journal");
    fs::write(&journal, b"live").unwrap();
    let file = create_locked_file(&mount);
    evict_session(&mount);
    let refused = fs::remove_file(&journal).unwrap_err();
    assert_eq!(refused.raw_os_error(), Some(libc::EIO));
    assert_eq!(fs::read(&journal).unwrap(), b"live");
    drop(file);
    fs::remove_file(&journal).unwrap();
}

/// The data of a failed write must not be readable, although the kernel copies it into the page
/// cache before the write fails.
#[test_macros::needs_root]
#[test]
fn data_of_a_failed_write_is_not_readable() {
    let mount = Mount::new();
    let file = create_locked_file(&mount);
    let reader = File::open(mount.path("locked")).unwrap();
    evict_session(&mount);
    wait_until("the lock loss has invalidated the cached pages", || {
        file.sync_all().is_err() && file.read_exact_at(&mut [0; 4], 0).is_err()
    });
    for _ in 0..3 {
        assert_eq!(fs::read(mount.path("locked")).unwrap(), CONTENT);
        file.write_all_at(b"refused", 100).unwrap_err();
    }
    wait_until(
        "an open descriptor reads the data stored on the bricks",
        || {
            let mut read = [0; CONTENT.len()];
            reader.read_exact_at(&mut read, 0).unwrap();
            read == CONTENT
        },
    );
}
