//! The client and its kernel get errors that are hard to provoke. A proxy puts them into real replies.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::sync::atomic::{AtomicBool, Ordering};

use libc::{O_APPEND, O_DIRECT};
use mortar_common::Gfid;
use mortar_proto::data::{self, Object};
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::{Errno, pwrite};
use tests::aio::{AlignedBlock, submit_and_wait};
use tests::counted::CountedVolume;

/// While it is set, changes take effect, but return ENOSPC. Each test has its own process.
static IS_FULL: AtomicBool = AtomicBool::new(false);
static BLOCK: AlignedBlock<4096> = AlignedBlock([1; 4096]);

fn volume_that_fills() -> CountedVolume {
    let counted = CountedVolume::new(1);
    counted.counter.rewrite_replies(|reply| {
        let last = reply.results.last_mut().filter(|it| !it.objects.is_empty());
        if let Some(result) = last.filter(|_| reply.seq != 0 && IS_FULL.load(Ordering::SeqCst)) {
            *result = data::Result::default();
            result.errno = libc::ENOSPC;
        }
    });
    counted.remount()
}

/// The kernel undoes a failed write by truncating the file to its cached size.
#[test]
fn a_failed_write_does_not_truncate_the_data_of_another_mount() {
    let counted = volume_that_fills();
    let writes: [fn(&File); 3] = [
        |file| assert_eq!(pwrite(file, &BLOCK.0, 4096), Err(Errno::NOSPC)),
        |file| {
            assert_eq!(
                submit_and_wait(file, &[(&BLOCK.0, 4096)]),
                [-i64::from(libc::ENOSPC)]
            )
        },
        |file| {
            assert_eq!(
                // SAFETY: the kernel rejects the pointer with EFAULT, before it sends any data.
                unsafe { libc::pwrite(file.as_raw_fd(), std::ptr::null(), 4096, 4096) },
                -1
            )
        },
    ];
    for options in ["", "fuse-loop=fuser", "direct-io-mode=enable"] {
        let mount = counted
            .client()
            .mount("gfs01:/v01", &format!("attribute-timeout=600,{options}"));
        for flags in [0, O_DIRECT, O_APPEND, O_APPEND | O_DIRECT] {
            for (number, write) in writes.iter().enumerate() {
                let name = format!("{options}-{flags:#o}-{number}");
                let open = |path, flags| {
                    File::options()
                        .write(true)
                        .custom_flags(flags)
                        .open(path)
                        .unwrap()
                };
                let file = open(mount.join(&name), flags | libc::O_CREAT);
                file.write_all_at(&BLOCK.0, 0).unwrap();
                file.metadata().unwrap();
                pwrite(open(counted.mount.join(&name), O_APPEND), &BLOCK.0, 0).unwrap();
                IS_FULL.store(true, Ordering::SeqCst);
                write(&file);
                IS_FULL.store(false, Ordering::SeqCst);
                let stored = counted.server().brick("brick0").join(&name);
                assert!(stored.metadata().unwrap().len() >= 8192, "{name}");
                for len in [4096, 5000, 7] {
                    file.set_len(len).unwrap();
                    assert_eq!(stored.metadata().unwrap().len(), len, "{name}");
                }
            }
        }
    }
}

#[test]
fn a_range_that_was_zeroed_before_enospc_is_not_read_from_the_cache() {
    let counted = volume_that_fills();
    let path = counted.mount.join("file");
    fs::write(&path, [1; 8192]).unwrap();
    let (file, mut byte) = (
        File::options().read(true).write(true).open(&path).unwrap(),
        [9],
    );
    file.read_exact_at(&mut byte, 0).unwrap();
    IS_FULL.store(true, Ordering::SeqCst);
    assert_eq!(
        fallocate(&file, FallocateFlags::ZERO_RANGE, 0, 4096),
        Err(Errno::NOSPC)
    );
    file.read_exact_at(&mut byte, 0).unwrap();
    assert_eq!(byte, [0]);
}

#[test]
fn a_name_whose_target_keeps_changing_is_not_reported_missing() {
    let (counted, mut lo) = (CountedVolume::new(1), 1 << 40);
    // Each lookup names another remote file, which is gone by the next request.
    counted.counter.rewrite_replies(move |reply| {
        for result in reply
            .results
            .iter_mut()
            .filter(|it| it.errno == libc::ENOENT)
        {
            lo += 1 << 8;
            let object = Object {
                gfid: Some(Gfid { hi: 1, lo }),
                mode: libc::S_IFREG,
                elsewhere: true,
                ..Object::default()
            };
            (result.errno, result.objects) = (0, vec![object]);
        }
    });
    let counted = counted.remount();
    assert_eq!(
        rustix::fs::stat(counted.mount.join("file")).err(),
        Some(Errno::IO)
    );
}
