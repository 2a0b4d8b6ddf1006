//! Replica sets are added while applications run on two mounts. They see no error, and new files
//! are placed in the new sets immediately.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use tests::cluster::{Cluster, VOLUME, links_in, wait_until};
use tests::outage::StopWhenDropped;

use super::writer::{TIMEOUT, Writer, brick_dir, populate};

const FILES: usize = 100;
/// Number of new objects that must be placed in each new set.
const PLACED_MIN: usize = 20;

/// Alternately creates directories and files in `root` until `stop` is set. Returns their paths.
fn create_entries(root: &Path, prefix: &str, stop: &AtomicBool) -> io::Result<Vec<PathBuf>> {
    let mut created = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let number = created.len();
        let new = root.join(format!("{prefix}{number}"));
        if number % 2 == 0 {
            fs::create_dir(&new)?;
            fs::write(new.join("inside"), new.as_os_str().as_encoded_bytes())?;
        } else {
            let first = root.join(format!("new{prefix}{number}"));
            fs::write(&first, new.as_os_str().as_encoded_bytes())?;
            fs::rename(&first, &new)?;
        }
        created.push(new);
        tests::scale::pace();
    }
    Ok(created)
}

/// Asserts that the objects in `created`, written through the mount `written_at`, have the right
/// content on the mount `seen_at`.
#[track_caller]
fn assert_intact(created: &[PathBuf], written_at: &Path, seen_at: &Path) {
    for path in created {
        let seen = seen_at.join(path.strip_prefix(written_at).unwrap());
        let file = if seen.is_dir() {
            seen.join("inside")
        } else {
            seen
        };
        let text = fs::read(&file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        assert_eq!(text, path.as_os_str().as_encoded_bytes());
    }
}

/// Counts the remote objects on `brick` of replica set `set`: those whose directory entry is in
/// another set.
fn count_remote_objects(brick: &str, set: usize) -> usize {
    let remote_dir = brick_dir(brick).join(format!(".mortar-set-{set}"));
    links_in(remote_dir).count()
}

#[test(busy, long)]
fn replica_sets_are_added_under_load() {
    let cluster = Cluster::three_peers_and(2, &["client", "other"]);
    let mounts = ["client", "other"].map(|host| cluster.mount(host, "gfs01,gfs02,gfs03:/v01", ""));
    let [one, two] = [mounts[0].path(), mounts[1].path()];
    populate(one, FILES);
    let writer = Writer::start(one);
    let spec = |host: &str, name: &str| cluster.host(host).brick_spec(name);
    let new = [
        [spec("gfs03", "second"), spec("gfs01", "second")],
        [spec("gfs02", "third"), spec("gfs03", "third")],
    ];
    let stop = AtomicBool::new(false);
    let created = std::thread::scope(|scope| {
        let _stop = StopWhenDropped(&stop);
        let creators = [(one, "a"), (two, "b")]
            .map(|(root, prefix)| scope.spawn(|| create_entries(root, prefix, &stop)));
        for (at, bricks) in new.iter().enumerate() {
            let grow = format!("volume add-brick {VOLUME} {} force", bricks.join(" "));
            let added = cluster.mortar("gfs02", &grow).ok();
            assert!(added.starts_with("volume add-brick: success"), "{added}");
            wait_until(TIMEOUT, "new files are placed in the new set", || {
                creators.iter().any(|it| it.is_finished())
                    || count_remote_objects(&bricks[0], at + 1) > PLACED_MIN
            });
        }
        stop.store(true, Ordering::Relaxed);
        creators.map(|creator| creator.join().unwrap().expect("applications see no error"))
    });
    let info = cluster
        .mortar("gfs01", &format!("volume info {VOLUME}"))
        .ok();
    for expected in [
        "Distributed-Replicate",
        "3 x 2 = 6",
        &format!("Brick5: {}", new[1][0]),
    ] {
        assert!(info.contains(expected), "{expected}: {info}");
    }
    assert_intact(&created[0], one, two);
    assert_intact(&created[1], two, one);
    cluster.wait_in_sync(VOLUME);
    cluster.wait_healed(VOLUME);
    // All sets survive the loss of a host that has bricks in two of them.
    cluster.host("gfs01").kill_brickd();
    writer.wait_for_progress();
    assert_intact(&created[0], one, two);
    cluster.host("gfs01").start_brickd();
    cluster.wait_healed(VOLUME);
    writer.finish();
    cluster.assert_volume_check_clean(VOLUME);
    mounts.into_iter().for_each(|mount| mount.unmount());
    cluster.assert_logs_clean(&[]);
}
