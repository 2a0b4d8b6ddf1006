//! Quotas after a split-brain merge.

use std::fs;
use std::path::{Path, PathBuf};

use super::SplitBrain;
use crate::csi::kubelet::Kubelet;
use crate::quota::{quota, wait_for_usage};

#[test]
fn merge_exceeds_a_quota_and_is_counted() {
    let split = SplitBrain::new(|root| fs::create_dir(root.join("tenant")).unwrap());
    for words in ["enable", "limit-usage /tenant 1MB"] {
        quota(&split.cluster, words).ok();
    }
    let fill = |dir: PathBuf| {
        fs::create_dir(&dir)
            .and_then(|()| fs::write(dir.join("file"), vec![1; 1 << 20]))
            .unwrap()
    };
    split.diverge(
        |root| fill(root.join("tenant/one")),
        |root| fill(root.join("tenant/two")),
    );
    split.wait_merged();
    wait_for_usage(&split.cluster, "/tenant", [2 << 20, 2, 3]);
    split.finish();
}

#[test]
fn deletion_waits_for_the_merge_of_a_rename() {
    let split = SplitBrain::new(|_| {});
    let (cluster, mount) = (&split.cluster, &split.mounts[0]);
    let kubelet = Kubelet::start(cluster, "client");
    let claims = ["a", "b"].map(|name| {
        let claim = kubelet.create(name, 1 << 20).unwrap();
        fs::write(mount.join(format!("csi/{name}/file")), name).unwrap();
        claim
    });
    let set_unit = |unit| {
        let command = format!("volume set v01 cluster.split-unit {unit}");
        cluster.mortar("gfs01", &command).ok()
    };
    set_unit("volume");
    let keep =
        |root: &Path, name| fs::rename(root.join("csi").join(name), root.join(name)).unwrap();
    split.diverge(|root| keep(root, "a"), |root| keep(root, "b"));
    tests::cluster::wait_until(super::MERGE_TIMEOUT, "one side is fenced", || {
        let status = cluster.mortar("gfs01", "volume status").combined_output();
        status.contains("fenced") && !status.contains("stale")
    });
    std::thread::scope(|scope| {
        for claim in &claims {
            scope.spawn(|| kubelet.delete(claim));
        }
    });
    set_unit("file");
    split.wait_merged();
    tests::cluster::wait_until(super::MERGE_TIMEOUT, "the deletions end", || {
        !quota(cluster, "list").ok().contains("deleting")
    });
    for name in ["a", "b"] {
        let kept = super::read(mount.join(name).join("file"));
        assert_eq!(kept.as_deref(), Some(name));
        wait_for_usage(cluster, &format!("/{name}"), [4096, 1, 1]);
    }
}
