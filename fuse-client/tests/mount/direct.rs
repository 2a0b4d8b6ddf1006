//! Writes that bypass the page cache: O_DIRECT and O_APPEND, synchronous and asynchronous.

use std::fs::{self, File, OpenOptions};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::sync::atomic::{AtomicBool, Ordering};

use crate::Mount;
use crate::aio::{AlignedBlock, submit_and_wait};

const MIB: usize = 1 << 20;

fn open(mount: &Mount, name: &str, flags: i32) -> File {
    OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .custom_flags(flags)
        .open(mount.path(name))
        .unwrap()
}

/// Returns `len` bytes in which every 8-byte word holds its own offset.
fn offset_pattern(len: usize) -> Vec<u8> {
    (0..len as u64)
        .step_by(8)
        .flat_map(u64::to_le_bytes)
        .collect()
}

#[test_macros::needs_root]
#[test]
fn async_append_is_contiguous_and_in_order() {
    for options in ["", "fuse-loop=fuser"] {
        let mount = Mount::with(options);
        let record = offset_pattern(8 * MIB);
        for round in 0..5 {
            let name = format!("{round}");
            fs::write(mount.path(&name), b"before!!").unwrap();
            let file = open(&mount, &name, libc::O_APPEND);
            let results = submit_and_wait(&file, &[(&record, 0)]);
            assert_eq!(results, [record.len() as i64]);
            let content = fs::read(mount.path(&name)).unwrap();
            assert_eq!(&content[..8], b"before!!");
            assert!(content[8..] == record, "round {round} of {options:?}");
        }
        mount.assert_no_warnings();
    }
}

/// Completed asynchronous direct writes are visible to a concurrent reader that uses the page
/// cache.
#[test_macros::needs_root]
#[test]
fn async_direct_writes_are_visible_on_completion() {
    const BLOCK: usize = 64 << 10;
    const BLOCKS: usize = 16;
    let mount = Mount::new();
    let file = open(&mount, "f", libc::O_DIRECT);
    file.set_len((BLOCK * BLOCKS) as u64).unwrap();
    let reader = File::open(mount.path("f")).unwrap();
    let read = |at: usize| {
        let mut bytes = vec![0; BLOCK];
        reader
            .read_exact_at(&mut bytes, (at * BLOCK) as u64)
            .unwrap();
        bytes
    };
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                (0..BLOCKS).for_each(|at| drop(read(at)));
            }
        });
        let stale = (1..=60u8).find_map(|round| {
            let block = Box::new(AlignedBlock([round; BLOCK]));
            let writes: Vec<(&[u8], u64)> = (0..BLOCKS)
                .map(|at| (&block.0[..], (at * BLOCK) as u64))
                .collect();
            let results = submit_and_wait(&file, &writes);
            assert_eq!(results, [BLOCK as i64; BLOCKS]);
            let old = (0..BLOCKS).find(|at| read(*at) != block.0);
            old.map(|at| format!("block {at} is stale after round {round}"))
        });
        done.store(true, Ordering::Relaxed);
        assert_eq!(stale, None);
    });
    mount.assert_no_warnings();
}

/// The kernel rolls back a failed write by truncating the file to its cached size. That must not
/// discard data appended by another mount.
#[test_macros::needs_root]
#[test]
fn failed_write_does_not_truncate_another_mounts_data() {
    for options in ["", "fuse-loop=fuser", "direct-io-mode=enable"] {
        let mut mount = Mount::with(options);
        let other = mount.second_mount();
        let block = Box::new(AlignedBlock([1; 4096]));
        let appending = libc::O_APPEND;
        for (number, flags) in [0, libc::O_DIRECT, appending, appending | libc::O_DIRECT]
            .into_iter()
            .enumerate()
        {
            for asynchronous in [false, true] {
                let case = format!("{options:?}, flags {flags:#o}, asynchronous: {asynchronous}");
                let name = format!("{number}-{asynchronous}");
                let file = open(&mount, &name, flags);
                file.write_all_at(&block.0, 0).unwrap();
                file.metadata().unwrap();
                let others = OpenOptions::new().append(true).open(other.join(&name));
                std::io::Write::write_all(&mut others.unwrap(), &[2; 4096]).unwrap();
                let full = |is_full| mount.fake.shared.tree.lock().unwrap().is_full = is_full;
                full(true);
                let error = match asynchronous {
                    true => submit_and_wait(&file, &[(&block.0, 4096)])[0],
                    false => {
                        let refused = file.write_at(&block.0, 4096).unwrap_err();
                        -i64::from(refused.raw_os_error().unwrap())
                    }
                };
                full(false);
                assert_eq!(error, -i64::from(libc::ENOSPC), "{case}");
                let len = || {
                    let tree = mount.fake.shared.tree.lock().unwrap();
                    tree.file_contents(name.as_bytes()).unwrap().len()
                };
                assert_eq!(len(), 8192, "{case}");
                for wanted in [4096, 5000, 7] {
                    file.set_len(wanted).unwrap();
                    assert_eq!(len() as u64, wanted, "{case}");
                }
            }
        }
        mount.assert_no_warnings();
    }
}

/// A write from an unreadable buffer fails (EFAULT) before the kernel sends any data. Its rollback
/// must not discard data appended by another mount either.
#[test_macros::needs_root]
#[test]
fn efault_write_does_not_truncate_another_mounts_data() {
    for options in ["", "fuse-loop=fuser"] {
        let mut mount = Mount::with(options);
        let other = mount.second_mount();
        let file = open(&mount, "f", libc::O_DIRECT);
        file.write_all_at(&Box::new(AlignedBlock([1; 4096])).0, 0)
            .unwrap();
        file.metadata().unwrap();
        let others = OpenOptions::new().append(true).open(other.join("f"));
        std::io::Write::write_all(&mut others.unwrap(), &[2; 4096]).unwrap();
        let bad_address = std::ptr::without_provenance(4096);
        // SAFETY: the kernel validates the pointer and fails with EFAULT.
        let wrote = unsafe { libc::pwrite(file.as_raw_fd(), bad_address, 4096, 4096) };
        let error = std::io::Error::last_os_error().raw_os_error();
        assert_eq!((wrote, error), (-1, Some(libc::EFAULT)));
        let len = || {
            let tree = mount.fake.shared.tree.lock().unwrap();
            tree.file_contents(b"f").unwrap().len()
        };
        assert_eq!(len(), 8192, "{options:?}");
        file.set_len(100).unwrap();
        assert_eq!(len(), 100, "{options:?}");
        mount.assert_no_warnings();
    }
}
