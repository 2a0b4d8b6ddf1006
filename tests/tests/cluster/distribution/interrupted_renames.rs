//! A cross-set rename is interrupted by a network partition between the two sets, and is resolved
//! later.

use std::fs;
use std::process::Command;
use std::time::Duration;

use tests::cluster::{links_in, run, wait_until};

use super::fixture::{SOURCE, cluster, contents, create_dir_in_set, write_synced};

const TIMEOUT: Duration = Duration::from_secs(60);

/// The source set abandons its request after 2 s. TCP would deliver that request at 3 s, after the
/// retry has completed the rename and the entry has been renamed again.
#[test]
fn a_request_delayed_by_a_partition_does_not_bring_back_a_name() {
    const PARTITION: Duration = Duration::from_millis(1_800);
    const RETRANSMITTED_WITHIN: Duration = Duration::from_secs(4);
    let cluster = cluster();
    let mount = cluster.mount("client", SOURCE, "");
    let from = create_dir_in_set(&cluster, &mount, 0, "from");
    let to = create_dir_in_set(&cluster, &mount, 1, "to");
    for name in ["first", "file"] {
        write_synced(&from.join(name), name);
    }
    // Leaves an idle connection between the sets.
    fs::rename(from.join("first"), to.join("first")).unwrap();
    let source = cluster.host("gfs01");
    // A removed pointer identifies a duplicate until its deferred unlink, and those start late.
    fs::remove_file(to.join("first")).unwrap();
    wait_until(TIMEOUT, "deferred unlinks are running", || {
        links_in(source.brick("brick/.mortar-set-0")).count() == 0
    });
    source.drop_between(cluster.host("gfs02"));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            std::thread::sleep(PARTITION);
            source.clear_packet_filters();
        });
        fs::rename(from.join("file"), to.join("file")).unwrap();
    });
    fs::rename(to.join("file"), from.join("final")).unwrap();
    std::thread::sleep(RETRANSMITTED_WITHIN);
    let mount = cluster.mount("client", SOURCE, "");
    assert_eq!(contents(mount.path()), ["file"]);
}

#[test]
fn a_directory_rename_that_times_out_does_not_block_later_ones() {
    let cluster = cluster();
    let other = cluster.mount("client", SOURCE, "");
    let [a, _, c] = ["a", "b", "c"].map(|name| create_dir_in_set(&cluster, &other, 1, name));
    // The lock request is then the first one that the rename sends to the root's set.
    fs::create_dir(a.join("directory")).unwrap();
    let options = "io-timeout=3,entry-timeout=60,attribute-timeout=60";
    let mount = cluster.mount("client", SOURCE, options);
    let [a, b] = ["a", "b"].map(|name| mount.join(name));
    fs::metadata(a.join("directory")).unwrap();
    let [from, to] = [a, b].map(|path| fs::File::open(path).unwrap());
    cluster.host("gfs01").freeze_brickd();
    let renamed = rustix::fs::renameat(&from, "directory", &to, "directory");
    cluster.host("gfs01").thaw_brickd();
    assert_eq!(renamed, Err(rustix::io::Errno::TIMEDOUT));
    let mut mv = Command::new("mv");
    mv.arg(other.join("a/directory")).arg(other.join("c"));
    run(mv, TIMEOUT).ok();
    assert!(c.join("directory").exists());
}
