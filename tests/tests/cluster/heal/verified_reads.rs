//! A brick verifies what it returns, and repairs its damage from the other replica.

use std::fs::{self, File};
use std::io::Write;
use std::time::Duration;

use tests::cluster::{Cluster, FileSystem, VOLUME, assert_bricks_equal, wait_until};

const WITHIN: Duration = Duration::from_secs(60);
const SOURCE: &str = "gfs01,gfs02:/v01";
/// Only the first has its checksum in the inode.
const FILES: [(&str, usize); 4] = [
    ("small", 5_000),
    ("large", 300_000),
    ("truncated", 300_000),
    ("directory/removed", 10),
];

fn content((name, len): (&str, usize)) -> Vec<u8> {
    let mut content = format!("mark of {name}").into_bytes();
    content.resize(len, b'c');
    content
}

#[test(guarantee)]
fn damage_is_neither_read_nor_spread_by_a_restart() {
    let cluster = Cluster::with_brick_disks(FileSystem::Ext4);
    let mount = cluster.mount("client", SOURCE, "");
    fs::create_dir(mount.join("directory")).unwrap();
    for it in FILES {
        let mut file = File::create(mount.join(it.0)).unwrap();
        file.write_all(&content(it)).unwrap();
        file.sync_all().unwrap();
    }
    mount.unmount();
    let (primary, backup) = (cluster.primary(VOLUME), cluster.backup(VOLUME));
    let [first, second] = [primary, backup].map(|it| it.brick("disk/brick"));
    primary.mortar("volume stop v01").ok();
    primary.flip_bit(&first.join("small"), b"mark of small");
    backup.flip_bit(&second.join("large"), b"mark of large");
    File::create(first.join("truncated")).unwrap();
    fs::remove_file(first.join("directory/removed")).unwrap();
    primary.mortar("volume start v01").ok();

    let mount = cluster.mount("client", SOURCE, "");
    for it in FILES {
        assert!(fs::read(mount.join(it.0)).unwrap() == content(it), "{it:?}");
    }
    wait_until(WITHIN, "a scrub has repaired both bricks", || {
        // It is refused while a replica is healed.
        drop(primary.mortar("volume bitrot v01 scrub ondemand"));
        let has = |brick: &std::path::Path, it: (&str, usize)| {
            fs::read(brick.join(it.0)).is_ok_and(|seen| seen == content(it))
        };
        FILES.iter().all(|it| has(&first, *it) && has(&second, *it))
    });
    cluster.wait_healed(VOLUME);
    assert_bricks_equal(&first, &second);
    let report = primary.mortar("volume bitrot v01 scrub status").ok();
    assert!(report.contains("Number of repaired files: 1 "), "{report}");
}
