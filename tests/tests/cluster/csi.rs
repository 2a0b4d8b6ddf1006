//! The CSI driver.

mod deletion;
pub mod kubelet;
mod snapshots;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use rustix::process::Signal;
use tests::client_processes::{keepers_of, kill_for_good};
use tests::cluster::{Cluster, VOLUME, wait_until};
use tests::scale;
use tonic::Code;

use crate::quota::{errno, quota};
use kubelet::Kubelet;

const SOON: Duration = Duration::from_secs(60);

#[test(guarantee, also(Rebalance))]
fn claim_is_shared_limited_expanded_and_deleted() {
    let cluster = Cluster::three_peers_and(2, &["one", "two"]);
    cluster.secure();
    let keys = mortar_net::KeyDir::new(&cluster.scratch_dir("keys"));
    cluster
        .mortar(
            "gfs01",
            &format!("client add cluster {} v01=admin", keys.new_token().unwrap()),
        )
        .ok();
    let [mut one, mut two] = ["one", "two"].map(|it| Kubelet::start(&cluster, it));
    assert_eq!(one.create("claim", 1 << 20), Err(Code::Unavailable));
    one.secret
        .extend(["host.key", "token"].map(|it| (it.to_owned(), keys.read(it).unwrap().unwrap())));
    two.secret.clone_from(&one.secret);

    let claim = one.create("claim", 1 << 20).unwrap();
    assert_eq!(one.is_valid(&claim), Ok(true));
    assert_eq!(one.create("claim", 2 << 20), Err(Code::AlreadyExists));
    assert_eq!(one.create("..", 1), Err(Code::InvalidArgument));
    one.stage(&claim);
    two.stage(&claim);
    let [here, there] = [&one, &two].map(|it| it.publish(&claim, "writer", false).unwrap());
    let reader = two.publish(&claim, "reader", true).unwrap();
    assert_eq!(
        two.publish(&claim, "reader", false),
        Err(Code::AlreadyExists)
    );
    assert_eq!(errno(fs::write(reader.join("file"), "x")), libc::EROFS);
    let data = vec![7; 2 << 20];
    assert_eq!(errno(fs::write(here.join("file"), &data)), libc::EDQUOT);
    assert_eq!(one.expand(&claim, 3 << 20), Ok(3 << 20));
    assert_eq!(one.expand(&claim, 1), Ok(3 << 20));
    fs::write(there.join("file"), &data).unwrap();
    assert!(
        [&here, &reader]
            .iter()
            .all(|it| fs::read(it.join("file")).unwrap() == data)
    );
    wait_until(SOON, "df is current", || {
        rustix::fs::statvfs(&here).is_ok_and(|it| it.f_bavail * it.f_frsize == 1 << 20)
    });
    let statistics = one.statistics(&claim, &here).unwrap();
    assert_eq!(
        (statistics.amounts[0].total, statistics.amounts[0].used),
        (3 << 20, 2 << 20)
    );
    assert!(!statistics.condition.unwrap().is_abnormal);

    one.release(&claim, &[&here]);
    two.release(&claim, &[&there, &reader]);
    assert_eq!(one.statistics(&claim, &here), Err(Code::NotFound));
    cluster.wait_in_sync(VOLUME);
    cluster.host("gfs01").stop_brickd();
    one.delete(&claim);
    assert_eq!(one.expand(&claim, 1), Err(Code::NotFound));
    let successor = one.create("claim", 1).unwrap();
    one.delete(&claim);
    assert_eq!(one.is_valid(&successor), Ok(true));
}

#[test]
fn killed_plugins_disturb_no_mount() {
    let cluster = Cluster::three_peers_and(2, &["node"]);
    let mut kubelet = Kubelet::start(&cluster, "node");
    let claim = kubelet.create("claim", 1 << 30).unwrap();
    kubelet.stage(&claim);
    let pod = kubelet.publish(&claim, "pod", false).unwrap();
    let (mut log, mut written) = (File::create(pod.join("log")).unwrap(), 0);
    std::thread::scope(|scope| {
        let killer = scope.spawn(|| {
            let turns = ["mounter", "node"]
                .into_iter()
                .cycle()
                .take(tests::scale::pick(4, 20));
            let ends = turns
                .map(|it| (it, Signal::KILL))
                .chain([("mounter", Signal::TERM), ("node", Signal::TERM)]);
            for (role, signal) in ends {
                if signal == Signal::TERM {
                    cluster
                        .mortar("gfs01", "volume set v01 performance.write-behind on")
                        .ok();
                }
                wait_until(SOON, "each pod has a keeper", || {
                    kubelet
                        .clients()
                        .iter()
                        .any(|it| keepers_of(*it).len() == 2)
                });
                kubelet.stop(role, signal);
                fs::write(pod.join("without"), role).unwrap();
                std::thread::sleep(Duration::from_secs(tests::scale::pick(0, 30)));
                kubelet.restart(role);
                kubelet.restart("controller");
                kubelet.stage(&claim);
                kubelet.publish(&claim, "pod", false).unwrap();
            }
        });
        while !killer.is_finished() {
            written += log.write(b"record").unwrap();
            assert_eq!(fs::read(pod.join("log")).unwrap().len(), written);
        }
    });
    drop(log);

    let [client] = kubelet.clients()[..] else {
        panic!("one client should serve the claim")
    };
    kill_for_good(client);
    assert!(
        kubelet
            .statistics(&claim, &pod)
            .unwrap()
            .condition
            .unwrap()
            .is_abnormal
    );
    kubelet.publish(&claim, "pod", false).unwrap();
    let republished = kubelet.statistics(&claim, &pod).unwrap();
    assert!(republished.condition.unwrap().is_abnormal);
    let replacement = kubelet.publish(&claim, "replacement", false).unwrap();
    assert_eq!(fs::read(replacement.join("log")).unwrap().len(), written);
    kubelet.release(&claim, &[&pod, &replacement]);
    kubelet.secret.clear();
    assert_eq!(
        kubelet.publish(&claim, "unstaged", false),
        Err(Code::FailedPrecondition)
    );
}

#[test]
fn claim_follows_a_quota_that_was_set_again() {
    let cluster = Cluster::three_peers_and(2, &["node"]);
    let kubelet = Kubelet::start(&cluster, "node");
    let claim = kubelet.create("claim", 1 << 20).unwrap();
    quota(&cluster, "remove /csi/claim").ok();
    assert_eq!(kubelet.expand(&claim, 2 << 20), Err(Code::NotFound));
    quota(&cluster, "limit-usage /csi/claim 1MB").ok();
    assert_eq!(kubelet.expand(&claim, 2 << 20), Ok(2 << 20));
    kubelet.delete(&claim);
    let listed = quota(&cluster, "list /csi/claim --json").ok();
    assert!(
        listed.contains("2097152") && listed.contains("active"),
        "{listed}"
    );
}

#[test]
fn expansion_applies_to_the_directory_that_pods_mount() {
    let cluster = Cluster::three_peers_and(2, &["node"]);
    let kubelet = Kubelet::start(&cluster, "node");
    let mount = cluster.mount("node", "gfs01:/v01", "");
    let [old, new] = ["old", "new"].map(|it| kubelet.create(it, 1 << 20).unwrap());
    fs::rename(mount.join("csi/old"), mount.join("csi/new")).unwrap();
    fs::create_dir(mount.join("csi/old")).unwrap();
    assert_eq!(kubelet.expand(&new, 2 << 20), Ok(2 << 20));
    fs::write(mount.join("csi/new/file"), vec![1; 2 << 20]).unwrap();
    assert_eq!(kubelet.expand(&old, 3 << 20), Err(Code::NotFound));
}

#[test]
fn quotas_cannot_be_disabled_under_a_claim() {
    let cluster = Cluster::three_peers_and(2, &["node"]);
    let kubelet = Kubelet::start(&cluster, "node");
    let claim = kubelet.create("claim", 1 << 20).unwrap();
    assert!(quota(&cluster, "disable").refused().contains("/csi/claim"));
    quota(&cluster, "remove /csi/claim").ok();
    quota(&cluster, "disable").ok();
    assert_eq!(kubelet.is_valid(&claim), Err(Code::NotFound));
}

#[test]
fn deleted_claims_leave_nothing_behind() {
    let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "node"]);
    cluster.bootstrap_sets(&["gfs01", "gfs02", "gfs03"], 2, 2);
    let kubelet = Kubelet::start(&cluster, "node");
    let names =
        |dir: &Path| BTreeSet::from_iter(fs::read_dir(dir).unwrap().map(|it| it.unwrap().path()));
    let claims = Vec::from_iter(
        (0..scale::pick(40, 200)).map(|it| kubelet.create(&format!("pvc-{it}"), 1 << 20).unwrap()),
    );
    let before = names(&kubelet.dir);
    for claim in claims.iter().step_by(scale::pick(20, 1)) {
        kubelet.stage(claim);
        let pod = kubelet.publish(claim, "pod", false).unwrap();
        fs::create_dir_all(pod.join("a/b")).unwrap();
        fs::write(pod.join("a/b/pvc-data"), "x").unwrap();
        kubelet.release(claim, &[&pod]);
    }
    claims.iter().for_each(|it| kubelet.delete(it));

    wait_until(SOON, "no quota is left", || {
        cluster.volume(VOLUME).quotas.unwrap().projects.is_empty()
    });
    wait_until(SOON, "no client is left", || kubelet.clients().is_empty());
    assert_eq!(names(&kubelet.dir), before);
    wait_until(SOON, "no keeper is left", || {
        names(&kubelet.dir.join("mounts")).is_empty()
    });
    assert!(
        !fs::read_to_string("/proc/self/mounts")
            .unwrap()
            .contains("pvc-")
    );
    let mut pending = [cluster.bricks("gfs01"), cluster.bricks("gfs02")].concat();
    cluster.assert_volume_check_clean(VOLUME);
    while let Some(path) = pending.pop() {
        assert!(!path.display().to_string().contains("pvc-"), "{path:?}");
        if path.symlink_metadata().is_ok_and(|it| it.is_dir()) {
            pending.extend(names(&path));
        }
    }
}

#[test]
fn running_claim_follows_the_keys_in_its_secret() {
    let cluster = Cluster::three_peers_and(2, &["node"]);
    let (mut kubelet, peer) = (Kubelet::start(&cluster, "node"), cluster.host("gfs01"));
    let claim = kubelet.create("claim", 1 << 20).unwrap();
    kubelet.stage(&claim);
    let pod = kubelet.publish(&claim, "pod", false).unwrap();
    for (name, cut_off) in [
        ("first", "pool secure --force"),
        ("second", "client remove first"),
    ] {
        peer.mortar(cut_off).ok();
        let keys = mortar_net::KeyDir::new(&cluster.scratch_dir(name));
        peer.mortar(&format!(
            "client add {name} {} v01=admin",
            keys.new_token().unwrap()
        ))
        .ok();
        kubelet.secret.extend(
            ["host.key", "token"].map(|it| (it.to_owned(), keys.read(it).unwrap().unwrap())),
        );
        wait_until(SOON, "the pod writes with the new key", || {
            kubelet.publish(&claim, "pod", false).is_ok() && fs::write(pod.join(name), name).is_ok()
        });
    }
    kubelet.release(&claim, &[&pod]);
}

#[test]
fn key_in_the_secret_forbids_plaintext() {
    let cluster = Cluster::three_peers_and(2, &["node"]);
    let mut kubelet = Kubelet::start(&cluster, "node");
    let keys = mortar_net::KeyDir::new(&cluster.scratch_dir("keys"));
    keys.new_token().unwrap();
    kubelet
        .secret
        .extend(["host.key", "token"].map(|it| (it.to_owned(), keys.read(it).unwrap().unwrap())));
    assert_eq!(kubelet.create("claim", 1 << 20), Err(Code::Unavailable));
}

#[test]
fn unstaging_waits_for_logged_changes() {
    let cluster = Cluster::three_peers_and(2, &["node"]);
    cluster
        .any_peer()
        .mortar("volume set v01 performance.write-behind on")
        .ok();
    let (mut kubelet, node) = (Kubelet::start(&cluster, "node"), cluster.host("node"));
    kubelet.mount_options.push("write-behind=full".to_owned());
    let claim = kubelet.create("claim", 1 << 30).unwrap();
    kubelet.stage(&claim);
    let pod = kubelet.publish(&claim, "pod", false).unwrap();
    fs::create_dir(pod.join("work")).unwrap();
    (0..20).for_each(|it| fs::write(pod.join(format!("work/{it}")), "data").unwrap());
    File::open(&pod).unwrap().sync_all().unwrap();
    node.cut_link();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            // The length of the outage.
            std::thread::sleep(Duration::from_secs(1));
            node.restore_link();
        });
        fs::write(pod.join("work/last"), "data").unwrap();
        kubelet.release(&claim, &[&pod]);
        let stored = cluster.brick("gfs01").join("csi/claim/work/last");
        assert_eq!(fs::read(stored).unwrap(), b"data");
    });
}
