//! Asynchronous writes that bypass the page cache.

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::sync::atomic::{AtomicBool, Ordering};

use tests::aio::{AlignedBlock, submit_and_wait};
use tests::cluster::{Cluster, Mount};

fn open(mount: &Mount, name: &str, flags: i32) -> File {
    OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .custom_flags(flags)
        .open(mount.join(name))
        .unwrap()
}

#[test(also(Fuser))]
fn async_append_is_contiguous_and_in_order() {
    let cluster = Cluster::one_host();
    let mount = cluster.mount("client", "gfs01:/v01", "");
    let record = tests::pattern::blocks(1, 8 << 20);
    for _ in 0..5 {
        fs::write(mount.join("log"), b"before!!").unwrap();
        let results = submit_and_wait(&open(&mount, "log", libc::O_APPEND), &[(&record, 0)]);
        assert_eq!(results, [record.len() as i64]);
        assert!(fs::read(mount.join("log")).unwrap() == [b"before!!", &record[..]].concat());
    }
}

/// Completed asynchronous direct writes are visible to a concurrent reader that uses the page
/// cache.
#[test]
fn async_direct_writes_are_visible_on_completion() {
    const BLOCK: usize = 64 << 10;
    const BLOCKS: usize = 16;
    let cluster = Cluster::one_host();
    let mount = cluster.mount("client", "gfs01:/v01", "");
    let file = open(&mount, "f", libc::O_DIRECT);
    file.set_len((BLOCK * BLOCKS) as u64).unwrap();
    let reader = File::open(mount.join("f")).unwrap();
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
    cluster.assert_logs_clean(&[]);
}
