//! The cost of a heal is proportional to what changed, measured as network traffic to the returning
//! host.

use std::fs::{self, File};
use std::io::{Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use tests::cluster::{Cluster, Mount, VOLUME, wait_until};
use tests::{report, scale};

const MIB: u64 = 1 << 20;
const RANGES: u64 = 5;
const PIECE: usize = 4096;
/// Byte budget per changed file: its data twice (read-ahead, retransmission), plus entries,
/// attributes and framing.
const PER_FILE: u64 = 4 * 4096;
/// Byte budget per changed range of a large file: the block that one dirty record covers, plus a
/// margin.
const PER_RANGE: u64 = MIB + MIB / 2;
/// Fixed byte budget for heartbeats, registry traffic and the comparison of epoch histories.
const FIXED_OVERHEAD: u64 = 4 * MIB;

fn write_big(path: &Path, bytes: u64) {
    let mut file = File::create(path).unwrap();
    let block: Vec<u8> = (0..MIB as usize).map(|at| (at * 7 % 251) as u8).collect();
    for _ in 0..bytes / MIB {
        file.write_all(&block).unwrap();
    }
    file.sync_all().unwrap();
}

/// Waits until the primary knows that both replicas have synced all writes so far. A replica syncs
/// after three idle seconds, records that in a file, and only then confirms it.
fn wait_durable(cluster: &Cluster, mount: &Mount) {
    // The first sync may have begun too early. The third shows that the second was confirmed.
    for round in 0..3 {
        fs::write(mount.join("marker"), [round]).unwrap();
        let quiet = SystemTime::now() + Duration::from_secs(2);
        wait_until(Duration::from_secs(60), "both replicas have synced", || {
            ["gfs01", "gfs02"].iter().all(|host| {
                let noted = cluster.brick(host).join(".mortar/volume");
                fs::metadata(noted).unwrap().modified().unwrap() > quiet
            })
        });
    }
}

#[test]
fn heal_transfers_only_what_changed() {
    let (files, changed, big) = scale::pick((2_000, 50, 256 * MIB), (10_000, 100, 1024 * MIB));
    let cluster = Cluster::two_hosts();
    let mount = cluster.mount("client", "gfs01:/v01", "");
    for number in 0..files {
        let dir = mount.join(format!("d{}", number % 20));
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join(format!("f{number}")), [b'x'; PIECE]).unwrap();
    }
    write_big(&mount.join("big"), big);
    cluster.wait_in_sync(VOLUME);
    wait_durable(&cluster, &mount);

    cluster.host("gfs02").kill_brickd();
    for number in 0..changed {
        let number = number * (files / changed);
        let file = mount.join(format!("d{}/f{number}", number % 20));
        fs::write(file, format!("{number:>4096}")).unwrap();
    }
    let file = File::options().write(true).open(mount.join("big")).unwrap();
    for place in 0..RANGES {
        file.write_all_at(&[b'!'; PIECE], place * (big / RANGES) + 12_345)
            .unwrap();
    }
    file.sync_all().unwrap();
    drop(file);

    let (before, _) = cluster.host("gfs02").network_bytes();
    let start = Instant::now();
    cluster.host("gfs02").start_brickd();
    cluster.wait_healed(VOLUME);
    let took = start.elapsed();
    let (after, _) = cluster.host("gfs02").network_bytes();
    let moved = after - before;
    let limit = changed * PER_FILE + RANGES * PER_RANGE + FIXED_OVERHEAD;
    report::measurement(&format!(
        "heal of {changed} of {files} files and {RANGES} ranges in {} MiB: {moved} bytes \
         received by the returning host in {} ms (limit {limit})",
        big / MIB,
        took.as_millis()
    ));
    cluster.assert_healed_and_equal();
    assert!(
        moved < limit,
        "{moved} bytes transferred, more than {limit}"
    );
}

#[test]
fn new_files_heal_in_less_than_ten_seconds() {
    const FILES: usize = 1000;
    let cluster = Cluster::two_hosts();
    let mount = cluster.mount("client", "gfs01:/v01", "");
    cluster.host("gfs02").kill_brickd();
    for number in 0..FILES {
        fs::write(mount.join(format!("f{number}")), format!("{number}")).unwrap();
    }
    write_big(&mount.join("big"), 200 * MIB);
    let start = Instant::now();
    cluster.host("gfs02").start_brickd();
    cluster.wait_healed(VOLUME);
    let took = start.elapsed();
    report::measurement(&format!(
        "heal of {FILES} new files and 200 MiB: {} ms",
        took.as_millis()
    ));
    let limit = scale::adjust_for_debug_build(Duration::from_secs(10));
    assert!(took < limit, "the heal took {took:?}, more than {limit:?}");
    cluster.assert_healed_and_equal();
}

#[test(guarantee)]
fn interrupted_heal_resumes_under_live_writes() {
    let cluster = Cluster::two_hosts();
    let mount = cluster.mount("client", "gfs01:/v01", "");
    write_big(&mount.join("live"), 8 * MIB);
    cluster.host("gfs02").kill_brickd();
    for number in 0..300 {
        fs::write(
            mount.join(format!("f{number}")),
            vec![number as u8; 64 << 10],
        )
        .unwrap();
    }
    let mut live = File::options()
        .write(true)
        .open(mount.join("live"))
        .unwrap();
    for round in 0..3u64 {
        cluster.host("gfs02").start_brickd();
        for step in 0..20u64 {
            live.seek(SeekFrom::Start((round * 20 + step) * 100_003))
                .unwrap();
            live.write_all(&[round as u8; 10_000]).unwrap();
            fs::rename(
                mount.join(format!("f{}", round * 20 + step)),
                mount.join(format!("moved-{}", round * 20 + step)),
            )
            .unwrap();
        }
        cluster.host("gfs02").kill_brickd();
    }
    cluster.host("gfs02").start_brickd();
    drop(live);
    cluster.assert_healed_and_equal();
}
