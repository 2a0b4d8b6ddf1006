//! The deletion of a claim, and the ways to cancel it.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use mortar_proto::control::CopyRole;
use mortar_proto::registry::{QuotaState, View};
use rustix::fs::{CWD, Mode};
use tests::cluster::{Cluster, VOLUME, wait_until};

use super::{Kubelet, SOON};
use crate::admin::stale_registry_backup::restore_registry;
use crate::quota::{errno, quota, wait_for_usage};

const PEERS: [&str; 3] = ["gfs01", "gfs02", "gfs03"];
/// Enough files to act before their deletion ends.
const FILES: usize = 1_500;
/// The number of files that a cancelled deletion may still remove.
const OVERRUN: usize = 32;

fn files_in(cluster: &Cluster, dir: &str) -> usize {
    fs::read_dir(cluster.brick("gfs01").join(dir)).map_or(0, Iterator::count)
}

#[test]
fn only_a_provisioned_directory_at_its_own_path_is_deleted() {
    let cluster = Cluster::three_peers_and(2, &["node"]);
    let (kubelet, mount) = (
        Kubelet::start(&cluster, "node"),
        cluster.mount("node", "gfs01:/v01", ""),
    );
    let claim = kubelet.create("claim", 1 << 20).unwrap();
    fs::write(mount.join("csi/claim/file"), "kept").unwrap();
    fs::rename(mount.join("csi/claim"), mount.join("archive")).unwrap();
    fs::create_dir_all(mount.join("csi/claim/foreign")).unwrap();
    kubelet.delete(&claim);
    kubelet.create("claim", 1 << 20).unwrap_err();
    assert!(mount.join("archive/file").exists() && mount.join("csi/claim/foreign").exists());
    assert_eq!(
        errno(fs::write(mount.join("archive/large"), vec![1; 2 << 20])),
        libc::EDQUOT
    );
}

#[test]
fn removing_the_byte_limit_detaches_a_claim_that_has_an_object_limit() {
    let cluster = Cluster::three_peers_and(2, &["node"]);
    let kubelet = Kubelet::start(&cluster, "node");
    let claim = kubelet.create("claim", 1 << 20).unwrap();
    quota(&cluster, "limit-objects /csi/claim 10").ok();
    quota(&cluster, "remove /csi/claim").ok();
    kubelet.delete(&claim);
    assert!(cluster.brick("gfs01").join("csi/claim").exists());
    quota(&cluster, "disable").ok();
}

fn is_marked(cluster: &Cluster, host: &str, dir: &str) -> bool {
    let dir = cluster.brick(host).join(dir);
    match rustix::fs::getxattr(&dir, "trusted.mortar-claim", &mut [0; 8]) {
        Ok(_) => true,
        Err(rustix::io::Errno::NODATA) => false,
        Err(error) => panic!("{}: {error}", dir.display()),
    }
}

#[test]
fn cancellation_fails_unless_every_replica_loses_the_mark() {
    let cluster = Cluster::three_peers_and(2, &["node"]);
    let mortar = |args: &str| cluster.mortar("gfs01", args).ok();
    let kubelet = Kubelet::start(&cluster, "node");
    let claim = kubelet.create("claim", 1 << 20).unwrap();
    let assert_refused = |cause: &str| {
        let before = cluster.volume(VOLUME).quotas;
        let refusal = quota(&cluster, "remove /csi/claim").refused();
        assert!(refusal.contains(cause), "{refusal}");
        assert_eq!(cluster.volume(VOLUME).quotas, before);
        assert!(is_marked(&cluster, "gfs01", "csi/claim"));
    };
    mortar("volume stop v01");
    kubelet.delete(&claim);
    assert_refused("the volume is stopped");

    // The cure that the refusal names must not let the deletion begin.
    mortar("volume set v01 features.read-only on");
    mortar("volume start v01");
    cluster.wait_in_sync(VOLUME);
    cluster.host("gfs02").kill_brickd();
    wait_until(SOON, "the registry has a leader", || {
        quota(&cluster, "default-soft-limit 70").status.success()
    });
    assert_refused("brick gfs02:");
    cluster.host("gfs02").start_brickd();
    cluster.wait_in_sync(VOLUME);
    quota(&cluster, "remove /csi/claim").ok();
    for host in &PEERS[..2] {
        assert!(!is_marked(&cluster, host, "csi/claim"), "{host}");
    }
}

#[test]
fn renamed_directory_loses_its_mark() {
    let cluster = Cluster::three_peers_and(1, &["node"]);
    let kubelet = Kubelet::start(&cluster, "node");
    let mount = cluster.mount("node", "gfs01:/v01", "");
    let claims = ["deleted", "listed"].map(|name| {
        let claim = kubelet.create(name, 1 << 20).unwrap();
        assert!(is_marked(&cluster, "gfs01", &format!("csi/{name}")));
        claim
    });
    for name in ["deleted", "listed"] {
        fs::rename(mount.join("csi").join(name), mount.join(name)).unwrap();
    }
    kubelet.delete(&claims[0]);
    wait_until(SOON, "the deletion has removed the mark", || {
        !is_marked(&cluster, "gfs01", "deleted")
    });
    assert!(quota(&cluster, "list").ok().contains("/listed"));
    assert!(!is_marked(&cluster, "gfs01", "listed"));
}

/// Orders a deletion while the volume is stopped, runs `rebuild`, and starts the volume.
fn assert_deletion_is_cancelled_by(rebuild: impl FnOnce(&Cluster, &Path)) {
    let cluster = Cluster::three_peers_and(1, &["node"]);
    let mortar = |args: &str| cluster.mortar("gfs01", args).ok();
    let kubelet = Kubelet::start(&cluster, "node");
    let claim = kubelet.create("claim", 1 << 20).unwrap();
    let backup = cluster.scratch_dir("backup").join("pool.json");
    mortar(&format!("registry backup {}", backup.display()));
    mortar("volume stop v01");
    kubelet.delete(&claim);
    rebuild(&cluster, &backup);
    mortar("volume start v01 force");
    cluster.wait_in_sync(VOLUME);
    wait_for_usage(&cluster, "/csi/claim", [0, 0, 1]);
}

#[test]
fn registry_backup_is_no_order_to_delete() {
    assert_deletion_is_cancelled_by(|cluster, earlier| {
        let backup = earlier.with_extension("later");
        let command = format!("registry backup {}", backup.display());
        cluster.mortar("gfs01", &command).ok();
        restore_registry(cluster, &PEERS, &backup);
    });
}

#[test]
fn definition_in_a_brick_is_no_order_to_delete() {
    assert_deletion_is_cancelled_by(|cluster, earlier| restore_registry(cluster, &PEERS, earlier));
}

#[test]
fn detached_directory_outlives_its_claim_in_a_restored_registry() {
    let cluster = Cluster::three_peers_and(1, &["node"]);
    let kubelet = Kubelet::start(&cluster, "node");
    let claim = kubelet.create("claim", 1 << 20).unwrap();
    let backup = cluster.scratch_dir("backup").join("pool.json");
    cluster
        .mortar("gfs01", &format!("registry backup {}", backup.display()))
        .ok();
    quota(&cluster, "remove /csi/claim").ok();
    cluster.mortar("gfs01", "volume stop v01").ok();
    // No definition tells the restored registry of the removal.
    for host in &PEERS[..2] {
        cluster.host(host).stop_brickd();
        let _ = fs::remove_file(cluster.brick(host).join(".mortar/definition.json"));
        cluster.host(host).start_brickd();
    }
    restore_registry(&cluster, &PEERS, &backup);
    cluster.wait_in_sync(VOLUME);
    assert!(quota(&cluster, "list").ok().contains("/csi/claim"));
    kubelet.delete(&claim);
    wait_for_usage(&cluster, "/csi/claim", [0, 0, 1]);
}

#[test]
fn mark_on_a_replica_that_missed_a_rename_is_no_order_to_delete() {
    let cluster = Cluster::three_peers_and(2, &["node"]);
    let [current, stale, witness] = PEERS.map(|it| cluster.host(it));
    let mut kubelet = Kubelet::start(&cluster, "node");
    let claim = kubelet.create("claim", 1 << 20).unwrap();
    let mount = cluster.mount("node", "gfs01:/v01", "");
    let file = File::create(mount.join("csi/claim/file")).unwrap();
    file.sync_all().unwrap();
    drop(file);
    let backup = cluster.scratch_dir("backup").join("pool.json");
    let command = format!("registry backup {}", backup.display());
    current.mortar(&command).ok();
    stale.stop_brickd();
    fs::rename(mount.join("csi/claim"), mount.join("rescued")).unwrap();
    mount.unmount();
    witness.kill_brickd();
    current.kill_brickd();

    stale.start_brickd();
    restore_registry(&cluster, &["gfs02"], &backup);
    wait_until(SOON, "the stale replica serves", || {
        let brick = cluster.brick("gfs02");
        stale.mortar(&format!("volume start v01 force gfs02:{}", brick.display()));
        let states = stale.brick_states(VOLUME).unwrap_or_default();
        states.iter().any(|it| it.role() == CopyRole::CopyPrimary)
    });
    kubelet
        .secret
        .insert("servers".to_owned(), "gfs02".to_owned());
    kubelet.delete(&claim);
    let is_kept = || cluster.brick("gfs02").join("csi/claim/file").exists();
    wait_until(SOON, "the deletion waits or runs", || {
        let log = fs::read_to_string(stale.log()).unwrap();
        log.contains("waits until the replicas are in sync") || !is_kept()
    });
    assert!(is_kept());
}

#[test]
fn recovered_registry_is_no_order_to_delete() {
    assert_deletion_is_cancelled_by(|cluster, _| {
        PEERS[1..]
            .iter()
            .for_each(|it| cluster.host(it).kill_brickd());
        wait_until(SOON, "the registry is recovered", || {
            cluster
                .mortar("gfs01", "registry recover --force")
                .status
                .success()
        });
    });
}

#[test]
fn deletion_pauses_on_a_read_only_volume_and_without_a_quorum() {
    let cluster = Cluster::three_peers_and(1, &["node"]);
    let mut kubelet = Kubelet::start(&cluster, "node");
    kubelet
        .secret
        .insert("servers".to_owned(), "gfs02".to_owned());
    let claim = kubelet.create("claim", 1 << 20).unwrap();
    let mount = cluster.mount("node", "gfs01:/v01", "");
    (0..FILES).for_each(|it| drop(File::create(mount.join(format!("csi/claim/{it}"))).unwrap()));
    mount.unmount();
    let (host, count) = (cluster.host("gfs01"), || files_in(&cluster, "csi/claim"));
    let pauses = || {
        fs::read_to_string(host.log())
            .unwrap()
            .matches("QuotaDeleting")
            .count()
    };
    let assert_paused_by = |event: &dyn Fn()| {
        let before = count();
        wait_until(SOON, "the deletion runs", || count() < before);
        host.freeze_brickd();
        let (left, earlier) = (count(), pauses());
        event();
        host.thaw_brickd();
        wait_until(SOON, "the deletion pauses", || {
            pauses() > earlier || count() == 0
        });
        assert!(
            count() > 0 && count() + OVERRUN >= left,
            "{} of {left}",
            count()
        );
    };
    let set_read_only = |value: &str| {
        let command = format!("volume set v01 features.read-only {value}");
        cluster.mortar("gfs02", &command).ok();
    };
    std::thread::scope(|scope| {
        scope.spawn(|| kubelet.delete(&claim));
        assert_paused_by(&|| set_read_only("on"));
    });
    set_read_only("off");
    assert_paused_by(&|| host.cut_link());
    host.restore_link();
    wait_until(SOON, "the deletion ends", || count() == 0);
}

#[test]
fn rename_stops_a_deletion_and_a_rescan_does_not() {
    let cluster = Cluster::three_peers_and(1, &["node"]);
    let (kubelet, mount) = (
        Kubelet::start(&cluster, "node"),
        cluster.mount("node", "gfs01:/v01", ""),
    );
    let claim = kubelet.create("claim", 1 << 20).unwrap();
    (0..FILES).for_each(|it| drop(File::create(mount.join(format!("csi/claim/{it}"))).unwrap()));
    let count = |dir| files_in(&cluster, dir);
    cluster
        .mortar("gfs01", "volume set v01 features.read-only on")
        .ok();
    let left = std::thread::scope(|scope| {
        scope.spawn(|| kubelet.delete(&claim));
        wait_until(SOON, "the deletion is recorded", || {
            quota(&cluster, "list").ok().contains("deleting")
        });
        assert!(
            quota(&cluster, "rescan /csi/claim")
                .refused()
                .contains("being deleted")
        );
        cluster
            .mortar("gfs01", "volume set v01 features.read-only off")
            .ok();

        wait_until(SOON, "the deletion begins", || count("csi/claim") < FILES);
        fs::rename(mount.join("csi/claim"), mount.join("rescued")).unwrap();
        count("rescued")
    });
    wait_until(SOON, "the deletion ends", || {
        quota(&cluster, "list").ok().contains("/rescued")
    });
    assert!(count("rescued") + OVERRUN >= left);
}

#[test]
fn rolled_back_registry_is_no_order_to_delete() {
    let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "node"]);
    let hosts = PEERS.map(|it| cluster.host(it));
    // A sole brick serves as soon as the registry has a quorum.
    cluster.bootstrap_with_bricks(&PEERS, &[hosts[0].brick_spec("sole")], 1);
    let (kubelet, brick) = (Kubelet::start(&cluster, "node"), hosts[0].brick("sole"));
    let claim = kubelet.create("claim", 1 << 20).unwrap();
    let mount = cluster.mount("node", "gfs01:/v01", "");
    (0..FILES).for_each(|it| drop(File::create(mount.join(format!("csi/claim/{it}"))).unwrap()));
    mount.unmount();
    let count = || fs::read_dir(brick.join("csi/claim")).map_or(0, Iterator::count);
    cluster.mortar("gfs01", "volume stop v01").ok();
    kubelet.delete(&claim);
    cluster.mortar("gfs01", "volume start v01").ok();
    wait_until(SOON, "the deletion begins", || count() < FILES);
    hosts.iter().for_each(|it| it.kill_brickd());
    let left = count();

    // Only the brick knows of the later cancellation.
    let file = brick.join(".mortar/definition.json");
    let mut definition: View = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    let volume = definition.volumes.get_mut(VOLUME).unwrap();
    let quotas = volume.quotas.as_mut().unwrap();
    quotas.version += 10;
    for quota in quotas.projects.values_mut() {
        quota.is_provisioned = false;
        quota.set_state(QuotaState::QuotaActive);
    }
    let definition = serde_json::to_vec(&definition).unwrap();
    fs::write(&file, &definition).unwrap();
    let log = || fs::read_to_string(hosts[0].log()).unwrap();
    hosts[0].start_brickd();
    wait_until(SOON, "the brick runs without a quorum", || {
        log().matches("starting brick").count() == 3
    });

    // A FIFO stalls the next read of the definition, as a slow disk would.
    let spare = brick.join(".mortar/spare-definition");
    rustix::fs::mkfifoat(CWD, &spare, Mode::RWXU).unwrap();
    fs::rename(&spare, &file).unwrap();
    let mut stalled = None;
    wait_until(SOON, "the definition is being read", || {
        let mut options = File::options();
        options.write(true).custom_flags(libc::O_NONBLOCK);
        stalled = options.open(&file).ok();
        stalled.is_some()
    });
    fs::write(&spare, &definition).unwrap();
    fs::rename(&spare, &file).unwrap();
    hosts[1..].iter().for_each(|it| it.start_brickd());
    wait_until(SOON, "the deletion waits or resumes", || {
        log().contains("adopted the later quotas") || count() < left
    });
    stalled.unwrap().write_all(&definition).unwrap();
    wait_until(SOON, "the deletion ends", || {
        let quotas = cluster.volume(VOLUME).quotas.unwrap();
        quotas.projects.values().all(|it| !it.needs_walk())
    });
    assert!(left > 0 && count() == left, "{} of {left}", count());
}
