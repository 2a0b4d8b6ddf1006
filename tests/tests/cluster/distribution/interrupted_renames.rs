//! A cross-set rename is interrupted by a network partition between the two sets, and is resolved
//! later.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;
use tests::cluster::{Cluster, RunningCommand, links_in, run, signal_process, wait_until};

use super::fixture::{SOURCE, cluster, contents, create_dir_in_set, write_synced};

const TIMEOUT: Duration = Duration::from_secs(60);

fn count_rename_intents(cluster: &Cluster) -> usize {
    let leaving = cluster
        .host("gfs01")
        .brick("brick/.mortar-pointers/leaving");
    fs::read_dir(leaving).map_or(0, Iterator::count)
}

/// Partitions the two sets, starts `mv`, and kills it once set 0 has recorded its rename intent.
fn interrupt_rename(cluster: &Cluster, from: &Path, to: &Path) {
    cluster.host("gfs01").drop_between(cluster.host("gfs02"));
    let mut mv = Command::new("mv");
    mv.arg("-T").arg(from).arg(to);
    let mv = RunningCommand::start(mv);
    wait_until(TIMEOUT, "the rename intent is recorded", || {
        count_rename_intents(cluster) == 1
    });
    signal_process(mv.pid(), Signal::KILL);
    mv.finish(TIMEOUT);
}

fn complete_rename(cluster: &Cluster) {
    cluster.host("gfs01").clear_packet_filters();
    // A new primary resolves pending rename intents.
    cluster.host("gfs01").stop_brickd();
    cluster.host("gfs01").start_brickd();
    wait_until(TIMEOUT, "the rename intent is resolved", || {
        count_rename_intents(cluster) == 0
    });
}

#[test]
fn late_rename_does_not_replace_a_newer_file() {
    let cluster = cluster();
    let mount = cluster.mount("client", SOURCE, "");
    let (from, to) = (
        create_dir_in_set(&cluster, &mount, 0, "from"),
        create_dir_in_set(&cluster, &mount, 1, "to"),
    );
    write_synced(&from.join("file"), "old");
    // Create a target first; without one, mv(1) uses RENAME_NOREPLACE.
    write_synced(&to.join("file"), "target");
    interrupt_rename(&cluster, &from.join("file"), &to.join("file"));
    let other = cluster.mount("client", SOURCE, "");
    fs::remove_file(other.join("to/file")).unwrap();
    write_synced(&other.join("to/file"), "new");
    complete_rename(&cluster);
    assert_eq!(
        contents(cluster.mount("client", SOURCE, "").path()),
        ["new", "old"]
    );
}

#[test]
fn late_rename_does_not_create_a_directory_cycle() {
    let cluster = cluster();
    let mount = cluster.mount("client", SOURCE, "");
    let [a, b] = ["a", "b"].map(|name| create_dir_in_set(&cluster, &mount, 0, name));
    fs::rename(create_dir_in_set(&cluster, &mount, 1, "in"), b.join("in")).unwrap();
    write_synced(&a.join("file"), "a");
    write_synced(&b.join("file"), "b");
    interrupt_rename(&cluster, &a, &b.join("in/a"));
    let other = cluster.mount("client", SOURCE, "");
    let mut mv = Command::new("timeout");
    mv.args(["-s", "KILL", "3", "mv"])
        .arg(other.join("b"))
        .arg(other.join("a/"));
    run(mv, TIMEOUT);
    complete_rename(&cluster);
    assert_eq!(
        contents(cluster.mount("client", SOURCE, "").path()),
        ["a", "b"]
    );
}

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
