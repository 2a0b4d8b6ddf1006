//! The two sides of a split-brain together wrote more than their disks hold. The merge proceeds
//! until the disk is full, the volume stays usable, and the merge resumes automatically once space
//! is freed.

use std::fs;
use std::path::Path;
use std::time::Duration;

use tests::cluster::{Allowed, Cluster, VOLUME, wait_until};

use super::{BLOCK, DISK_MIB, assert_equal};

const SIDES: [&str; 2] = ["gfs01", "gfs02"];
/// Data that each side writes while standalone, in MiB. One disk holds this amount, but not twice
/// as much.
const ALONE_MIB: usize = 150;
const REMOVED: usize = 130;
const WITHIN: Duration = Duration::from_secs(90);

const SPLIT_IS_LOGGED: Allowed<'static> = Allowed {
    text: "replica is fenced and does not serve clients",
    why: "split-brain: one replica is fenced until it is merged",
};

#[test(busy, long)]
fn a_merge_waits_for_room_says_so_and_goes_on_by_itself() {
    let cluster = Cluster::new(&SIDES);
    let bricks = SIDES.map(|side| cluster.host(side).small_disk(DISK_MIB, "rw"));
    cluster.found_on(&SIDES, &bricks);
    let mounts = SIDES.map(|side| cluster.mount(side, "gfs01,gfs02:/v01", ""));
    let write = |at: usize| {
        for number in 0..ALONE_MIB {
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

    wait_until(WITHIN, "volume status reports that the merge lacks space", || {
        let said = cluster
            .mortar("gfs01", &format!("volume status {VOLUME}"))
            .ok();
        said.contains("the volume has too little free space to merge")
    });
    // Choosing a side now would discard the files that are not merged yet.
    let choose = format!(
        "volume heal {VOLUME} split-brain source-brick {}",
        bricks[0]
    );
    let refused = cluster.mortar("gfs01", &choose).refused();
    assert!(refused.contains("cluster.split-unit"), "{refused}");
    fs::write(mounts[0].join("meanwhile"), "work goes on").unwrap();
    let is_there = |folder: &Path, at: usize, number: usize| {
        let found = fs::read(folder.join(format!("{at}-{number}")));
        found.is_ok_and(|bytes| bytes == BLOCK)
    };
    let base = (0..2).find(|&at| is_there(mounts[0].path(), at, ALONE_MIB - 1));
    let base = base.expect("all files of the surviving side are in the volume");
    for number in 0..REMOVED {
        fs::remove_file(mounts[0].join(format!("{base}-{number}"))).unwrap();
    }
    assert_equal(&cluster);
    for mount in &mounts {
        let folder = mount.path();
        assert_eq!(fs::read(folder.join("meanwhile")).unwrap(), b"work goes on");
        assert!((REMOVED..ALONE_MIB).all(|number| is_there(folder, base, number)));
        assert!((0..ALONE_MIB).all(|number| is_there(folder, 1 - base, number)));
    }
    cluster.mortar("gfs01", &choose).ok();
    mounts.into_iter().for_each(|mount| mount.unmount());
    cluster.assert_logs_clean(&[SPLIT_IS_LOGGED]);
}
