//! Stores to a shared mapping that race with other modifications of the same page.

use std::sync::atomic::{AtomicBool, Ordering};

use super::*;

const COPIES: usize = 400;

fn opened(path: &Path) -> File {
    File::options().read(true).write(true).open(path).unwrap()
}

#[test]
fn copy_file_range_preserves_mmap_stores_to_the_same_page() {
    let cluster = Cluster::two_hosts();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    let (from, to) = (mount.join("from"), mount.join("to"));
    fs::write(&from, vec![b's'; 4_096]).unwrap();
    fs::write(&to, vec![b'h'; 4_096]).unwrap();
    let mapping = Mapping::new(&opened(&to), 4_096, Access::Write).unwrap();
    let ended = AtomicBool::new(false);
    let mut stores = 0u64;
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let (from, to) = (opened(&from), opened(&to));
            for _ in 0..COPIES {
                let copied =
                    rustix::fs::copy_file_range(&from, Some(&mut 0), &to, Some(&mut 2_000), 1_000);
                assert_eq!(copied, Ok(1_000));
            }
            ended.store(true, Ordering::Relaxed);
        });
        while !ended.load(Ordering::Relaxed) {
            stores += 1;
            mapping.store(0, &stores.to_le_bytes());
            for _ in 0..20 {
                assert_eq!(mapping.load(0, 8), stores.to_le_bytes(), "store {stores}");
            }
        }
    });
    assert!(stores > 0);
    assert_eq!(mapping.load(2_000, 1_000), vec![b's'; 1_000]);
    drop(mapping);
    mount.unmount();
    cluster.assert_healed_and_equal();
    cluster.assert_logs_clean(&[]);
}

/// Writeback zeroes the cached page beyond the kernel's size, which an append or a stat(2) raises at
/// any moment.
#[test(busy)]
fn append_survives_mmap_stores_to_the_same_page() {
    let cluster = Cluster::two_hosts();
    let [mount, unleased] =
        ["", "attribute-timeout=0"].map(|it| cluster.mount("client", "gfs01,gfs02:/v01", it));
    let pairs = [(&mount, &mount), (&mount, &unleased), (&unleased, &mount)];
    for (round, (mapper, appender)) in pairs.into_iter().enumerate() {
        let name = format!("records-{round}");
        append_while_mapped(&mapper.join(&name), &appender.join(&name));
    }
    mount.unmount();
    unleased.unmount();
    cluster.assert_healed_and_equal();
    cluster.assert_logs_clean(&[]);
}

/// Appends to a file through `appended`, while it is mapped, read and reopened through `path`.
fn append_while_mapped(path: &Path, appended: &Path) {
    const RECORDS: usize = 250;
    const HEADER: usize = 64;
    fs::write(path, [b'.'; HEADER]).unwrap();
    let ended = AtomicBool::new(false);
    let repeat = |pause_us, step: &dyn Fn()| {
        while !ended.load(Ordering::Relaxed) {
            step();
            std::thread::sleep(Duration::from_micros(pause_us));
        }
    };
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mapping = Mapping::new(&opened(path), HEADER, Access::Write).unwrap();
            repeat(100, &|| mapping.store(0, b"!"));
        });
        scope.spawn(|| {
            let file = File::open(path).unwrap();
            repeat(0, &|| {
                file.read_at(&mut [0; 4_096], 0).unwrap();
                fs::metadata(path).unwrap();
            });
        });
        // Each close writes the page back.
        scope.spawn(|| repeat(200, &|| drop(opened(path))));
        scope.spawn(|| {
            let file = opened(path);
            // This starts a writeback, and does not wait for it.
            let advice = rustix::fs::Advice::DontNeed;
            repeat(30, &|| rustix::fs::fadvise(&file, 0, None, advice).unwrap());
        });
        let appended = (|| {
            let mut log = File::options().append(true).open(appended)?;
            (0..RECORDS).try_for_each(|it| log.write_all(format!("{it:015}\n").as_bytes()))
        })();
        ended.store(true, Ordering::Relaxed);
        appended.unwrap();
    });
    let kept = fs::read(path).unwrap();
    let records: Vec<_> = kept[HEADER..].chunks(16).collect();
    for (record, line) in records.iter().enumerate() {
        let wanted = format!("{record:015}\n");
        assert_eq!(String::from_utf8_lossy(line), wanted, "{}", path.display());
    }
    assert_eq!(records.len(), RECORDS);
}

/// The page was cached before the append, and nothing refreshes the file size.
#[test]
fn mmap_store_after_an_append_preserves_the_appended_data() {
    let cluster = Cluster::two_hosts();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    let path = mount.join("journal");
    fs::write(&path, "header\n").unwrap();
    assert_eq!(fs::read(&path).unwrap(), b"header\n");
    let mut log = File::options().append(true).open(&path).unwrap();
    log.write_all(b"record\n").unwrap();
    drop(log);
    let mapping = Mapping::new(&opened(&path), 7, Access::Write).unwrap();
    mapping.store(0, b"H");
    drop(mapping);
    mount.unmount();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    assert_eq!(
        fs::read(mount.join("journal")).unwrap(),
        b"Header\nrecord\n"
    );
    mount.unmount();
    cluster.assert_healed_and_equal();
    cluster.assert_logs_clean(&[]);
}

/// The kernel may evict the page while the write is in flight, and then read it again.
#[test(busy)]
fn write_survives_mmap_stores_to_the_same_page() {
    const WRITES: u64 = 1_200;
    let cluster = Cluster::two_hosts();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    let path = mount.join("page");
    fs::write(&path, vec![0; 4_096]).unwrap();
    let ended = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mapping = Mapping::new(&opened(&path), 4_096, Access::Write).unwrap();
            for store in 0u64.. {
                mapping.store(0, &store.to_le_bytes());
                mapping.sync().unwrap();
                if ended.load(Ordering::Relaxed) {
                    break;
                }
                std::thread::sleep(Duration::from_micros(300));
            }
        });
        scope.spawn(|| {
            let (file, mut bytes) = (File::open(&path).unwrap(), [0; 4_096]);
            while !ended.load(Ordering::Relaxed) {
                fs::metadata(&path).unwrap();
                file.read_exact_at(&mut bytes, 0).unwrap();
            }
        });
        let missing = (|| {
            let (file, mut bytes) = (opened(&path), [0; 8]);
            for write in 1..=WRITES {
                let at = 64 + 8 * (write % 500);
                file.write_all_at(&write.to_le_bytes(), at).unwrap();
                file.read_exact_at(&mut bytes, at).unwrap();
                if bytes != write.to_le_bytes() {
                    return Some(write);
                }
            }
            None
        })();
        ended.store(true, Ordering::Relaxed);
        assert_eq!(missing, None, "this write was not read back");
    });
    let kept = fs::read(&path).unwrap();
    for write in WRITES - 499..=WRITES {
        let at = (64 + 8 * (write % 500)) as usize;
        assert_eq!(kept[at..at + 8], write.to_le_bytes(), "write {write}");
    }
    mount.unmount();
    cluster.assert_healed_and_equal();
    cluster.assert_logs_clean(&[]);
}

/// The kernel writes back the page with its old content while the brick punches the hole.
#[test]
fn punched_hole_survives_mmap_stores_to_the_same_page() {
    const HOLES: usize = 200;
    let cluster = Cluster::two_hosts();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    let path = mount.join("page");
    fs::write(&path, vec![0; 4_096]).unwrap();
    let make_holes = |at: usize| {
        let (file, mut byte) = (opened(&path), [0]);
        let mapping = Mapping::new(&file, 4_096, Access::Write).unwrap();
        let kinds = [FallocateFlags::PUNCH_HOLE, FallocateFlags::ZERO_RANGE];
        for hole in 0..HOLES {
            mapping.store(at, b"X");
            mapping.store(at + 500, &[hole as u8]);
            let kind = kinds[hole % 2] | FallocateFlags::KEEP_SIZE;
            fallocate(&file, kind, at as u64, 1).unwrap();
            if hole % 3 == 0 {
                mapping.store(at + 500, &[!hole as u8]);
            }
            std::thread::sleep(Duration::from_micros((hole * 7 % 300) as u64));
            file.read_exact_at(&mut byte, at as u64).unwrap();
            assert_eq!(byte, [0], "hole {hole} at {at} reverted to its old byte");
        }
    };
    std::thread::scope(|scope| {
        scope.spawn(|| make_holes(100));
        scope.spawn(|| make_holes(1_100));
    });
    mount.unmount();
    cluster.assert_healed_and_equal();
    cluster.assert_logs_clean(&[]);
}
