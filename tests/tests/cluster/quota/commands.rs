//! The `volume quota` commands, and where usage is reported.

use std::fs;
use std::os::unix::fs::MetadataExt;

use tests::cluster::{VOLUME, wait_until};

use super::{PEERS, SOON, listed, quota, recount, volume, wait_for_usage};
use crate::admin::metrics::get;

#[test]
fn existing_tree_is_counted_and_reported_everywhere() {
    let (cluster, mount) = volume(2);
    fs::create_dir_all(mount.join("tenant/a/b")).unwrap();
    fs::write(mount.join("tenant/a/b/file"), vec![1; 900_000]).unwrap();
    fs::hard_link(mount.join("tenant/a/b/file"), mount.join("tenant/link")).unwrap();
    std::os::unix::fs::symlink("link", mount.join("tenant/symlink")).unwrap();
    let times = || {
        mount
            .join("tenant/link")
            .metadata()
            .map(|it| (it.ctime_nsec(), it.mtime_nsec()))
            .unwrap()
    };
    let before = times();
    quota(&cluster, "limit-usage /tenant/ 1MB 75%").ok();
    quota(&cluster, "limit-objects /tenant 10").ok();
    wait_for_usage(&cluster, "/tenant", [901_120, 2, 3]);
    assert_eq!(times(), before);

    let last_row = |words| {
        Vec::from_iter(
            quota(&cluster, words)
                .ok()
                .lines()
                .last()
                .unwrap()
                .split_whitespace(),
        )
        .join(" ")
    };
    assert_eq!(
        last_row("list"),
        "/tenant 1.0MB 75%(768.0KB) 880.0KB 144.0KB Yes No"
    );
    assert_eq!(last_row("list-objects"), "/tenant 10 80%(8) 2 3 5 No No");
    assert!(
        quota(&cluster, "list --xml")
            .ok()
            .contains("<used_space>901120</used_space>")
    );
    assert!(
        cluster
            .mortar("gfs01", "volume info")
            .ok()
            .contains("features.quota: on")
    );
    let metrics = PEERS.map(|it| get(cluster.host(it), "/metrics").1).concat();
    let used = metrics.lines().filter_map(|it| {
        it.strip_prefix(r#"mortar_quota_used{volume="v01",path="/tenant",resource="bytes"} "#)
    });
    assert_eq!(
        used.map(|it| it.parse::<u64>().unwrap()).sum::<u64>(),
        901_120,
        "{metrics}"
    );
    assert!(
        get(cluster.host("gfs03"), "/pool.json")
            .1
            .contains(r#""used":901120"#)
    );

    cluster.mortar("gfs01", "volume stop v01").ok();
    cluster.mortar("gfs01", "volume start v01").ok();
    cluster.wait_in_sync(VOLUME);
    assert_eq!(
        listed(&cluster, "/tenant"),
        ("active".to_owned(), [901_120, 2, 3])
    );
    cluster.assert_volume_check_clean(VOLUME);
}

#[test]
fn bad_input_changes_nothing() {
    let (cluster, mount) = volume(1);
    fs::write(mount.join("file"), "").unwrap();
    quota(&cluster, "limit-usage /tenant 1GB").ok();
    let before = cluster.volume(VOLUME).quotas;
    for (words, cause) in [
        ("limit-usage /missing 1MB", "no directory"),
        ("limit-usage /file 1MB", "no directory"),
        ("limit-usage tenant 1MB", "start with"),
        ("limit-usage /tenant/.. 1MB", "start with"),
        ("limit-usage /tenant -1", "not a size"),
        ("limit-usage /tenant 1MB 101", "percentage"),
        ("limit-objects /tenant 0", "whole number"),
        ("remove /file", "no quota"),
        ("remove-objects /tenant", "no limit"),
        ("list /file", "no limit"),
        ("limit", "expected"),
    ] {
        let refusal = quota(&cluster, words).refused();
        assert!(
            refusal.contains(cause) && refusal.trim().lines().count() == 1,
            "{words}: {refusal}"
        );
    }
    let switch = cluster.mortar("gfs01", "volume set v01 features.quota off");
    assert!(switch.refused().contains("volume quota NAME"));
    assert_eq!(cluster.volume(VOLUME).quotas, before);
    quota(&cluster, "disable").ok();
    assert!(quota(&cluster, "list").refused().contains("enable"));
}

#[test]
fn quota_follows_its_directory_and_can_be_replaced() {
    let (cluster, mount) = volume(4);
    quota(&cluster, "limit-usage /tenant 1MB").ok();
    fs::write(mount.join("tenant/file"), "x").unwrap();
    fs::create_dir_all(mount.join("a/b")).unwrap();
    fs::rename(mount.join("tenant"), mount.join("a/b/moved")).unwrap();
    quota(&cluster, "limit-usage /a 1GB").ok();
    wait_for_usage(&cluster, "/a", [4096, 1, 3]);
    quota(&cluster, "remove /a").ok();
    wait_for_usage(&cluster, "/a/b/moved", [4096, 1, 1]);

    fs::remove_dir_all(mount.join("a/b/moved")).unwrap();
    fs::create_dir(mount.join("a/b/moved")).unwrap();
    assert_eq!(listed(&cluster, "/a/b/moved").0, "missing");
    wait_until(SOON, "no host exports the limit", || {
        PEERS
            .iter()
            .all(|it| !get(cluster.host(it), "/metrics").1.contains("/a/b/moved"))
    });
    assert!(
        quota(&cluster, "rescan /a/b/moved")
            .refused()
            .contains("not enforced")
    );
    for command in ["doctor", "volume check v01"] {
        assert!(
            cluster
                .mortar("gfs01", command)
                .combined_output()
                .contains("set the limit again")
        );
    }
    quota(&cluster, "limit-usage /a/b/moved 1MB").ok();
    wait_for_usage(&cluster, "/a/b/moved", [0, 0, 1]);
    quota(&cluster, "remove /a/b/moved").ok();
    fs::write(mount.join("a/b/moved/large"), vec![1; 2 << 20]).unwrap();
    fs::rename(mount.join("a/b/moved/large"), mount.join("large")).unwrap();
    quota(&cluster, "limit-usage / 1GB").ok();
    let [bytes, files, directories] = recount(mount.path());
    wait_for_usage(&cluster, "/", [bytes, files, directories - 1]);
    cluster.assert_volume_check_clean(VOLUME);
}

#[test]
fn quota_can_be_removed_after_a_rename_to_a_long_path() {
    let (cluster, mount) = volume(1);
    quota(&cluster, "limit-usage /tenant 1MB").ok();
    let long = vec!["x".repeat(250); 5].join("/");
    fs::create_dir_all(mount.join(&long)).unwrap();
    fs::rename(mount.join("tenant"), mount.join(&long)).unwrap();
    quota(&cluster, &format!("remove /{long}")).ok();
    assert!(
        quota(&cluster, &format!("limit-usage /{long} 1MB"))
            .refused()
            .contains("longer than")
    );
}

#[test]
fn volume_check_finds_wrong_sums_and_missing_tags() {
    let (cluster, mount) = volume(1);
    fs::create_dir(mount.join("other")).unwrap();
    fs::write(mount.join("other/shared"), "x").unwrap();
    fs::hard_link(mount.join("other/shared"), mount.join("tenant/shared")).unwrap();
    for path in ["/other", "/tenant"] {
        quota(&cluster, &format!("limit-usage {path} 1MB")).ok();
    }
    cluster.assert_volume_check_clean(VOLUME);
    fs::remove_file(mount.join("other/shared")).unwrap();
    let check = || {
        cluster
            .mortar("gfs01", "volume check v01")
            .combined_output()
    };
    assert!(check().contains("rescan /tenant"));
    quota(&cluster, "rescan /tenant").ok();
    wait_for_usage(&cluster, "/tenant", [4096, 1, 1]);

    for host in &PEERS[..2] {
        fs::write(cluster.brick(host).join("tenant/shared"), [0; 5_000]).unwrap();
    }
    assert!(check().contains("differed from a recount"));
    wait_for_usage(&cluster, "/tenant", [8192, 1, 1]);
}
