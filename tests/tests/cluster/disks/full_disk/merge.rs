//! The two sides of a split-brain together wrote more than their disks hold. The merge proceeds
//! until the disk is full, the volume stays usable, and the merge resumes automatically once space
//! is freed.

use std::fs;
use std::path::Path;
use std::time::Duration;

use tests::cluster::{AllowedLogLine, Cluster, VOLUME, wait_until};

use super::{BLOCK, DISK_MIB, assert_replicas_equal};

const SIDES: [&str; 2] = ["gfs01", "gfs02"];
/// Data that each side writes while standalone, in MiB. One disk holds this amount, but not twice
/// as much.
const STANDALONE_MIB: usize = 150;
const REMOVED: usize = 130;
const TIMEOUT: Duration = Duration::from_secs(90);

const FENCED_LOG: AllowedLogLine<'static> = AllowedLogLine {
    text: "replica does not serve clients",
    why: "split-brain: one replica is fenced until it is merged",
};

#[test(busy, long)]
fn merge_reports_lack_of_space_and_resumes_automatically() {
    let cluster = Cluster::new(&SIDES);
    let bricks = SIDES.map(|side| cluster.host(side).small_disk(DISK_MIB, "rw"));
    cluster.bootstrap_single_set(&SIDES, &bricks);
    let mounts = SIDES.map(|side| cluster.mount(side, "gfs01,gfs02:/v01", ""));
    let write = |at: usize| {
        for number in 0..STANDALONE_MIB {
            fs::write(mounts[at].join(format!("{at}-{number}")), BLOCK).unwrap();
        }
    };
    cluster.host("gfs01").cut_link();
    std::thread::scope(|scope| {
        let write = &write;
        for at in [0, 1] {
            scope.spawn(move || write(at));
        }
    });
    cluster.host("gfs01").restore_link();

    wait_until(
        TIMEOUT,
        "volume status reports that the merge lacks space",
        || {
            let status = cluster
                .mortar("gfs01", &format!("volume status {VOLUME}"))
                .ok();
            status.contains(
                "the volume is out of free space or quota, so this replica's split-brain changes \
                 cannot be merged",
            )
        },
    );
    // Choosing a side now would discard the files that are not merged yet.
    let choose = format!(
        "volume heal {VOLUME} split-brain source-brick {}",
        bricks[0]
    );
    let refused = cluster.mortar("gfs01", &choose).refused();
    assert!(refused.contains("cluster.split-unit"), "{refused}");
    fs::write(mounts[0].join("meanwhile"), "work goes on").unwrap();
    let is_there = |dir: &Path, at: usize, number: usize| {
        let found = fs::read(dir.join(format!("{at}-{number}")));
        found.is_ok_and(|bytes| bytes == BLOCK)
    };
    let survivor = (0..2).find(|&at| is_there(mounts[0].path(), at, STANDALONE_MIB - 1));
    let survivor = survivor.expect("all files of the surviving side are in the volume");
    for number in 0..REMOVED {
        fs::remove_file(mounts[0].join(format!("{survivor}-{number}"))).unwrap();
    }
    assert_replicas_equal(&cluster);
    for mount in &mounts {
        let dir = mount.path();
        assert_eq!(fs::read(dir.join("meanwhile")).unwrap(), b"work goes on");
        assert!((REMOVED..STANDALONE_MIB).all(|number| is_there(dir, survivor, number)));
        assert!((0..STANDALONE_MIB).all(|number| is_there(dir, 1 - survivor, number)));
    }
    cluster.mortar("gfs01", &choose).ok();
    mounts.into_iter().for_each(|mount| mount.unmount());
    cluster.assert_logs_clean(&[FENCED_LOG]);
}
