//! Heals internal symlinks that were created again with the same gfid and another target.

use std::fs;
use std::time::Duration;

use tests::cluster::{Cluster, wait_until};

const WITHIN: Duration = Duration::from_secs(60);

/// Makes the primary retarget a root alias while the backup is offline. Returns with both stopped.
fn cluster_with_an_outdated_alias() -> Cluster {
    let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "client"]);
    cluster.bootstrap_sets(&["gfs01", "gfs02"], 2, 2);
    // A standalone replica does not update aliases.
    cluster.host("gfs03").start_brickd();
    cluster.mortar("gfs01", "peer probe gfs03").ok();
    let mount = cluster.mount("client", "gfs01:/v01", "");
    let names = Vec::from_iter((0..30).map(|it| format!("file{it}")));
    names
        .iter()
        .for_each(|it| fs::write(mount.join(it), "data").unwrap());
    let alias =
        |host, name| fs::read_link(format!("{}-1/{name}", cluster.brick(host).display())).ok();
    let find = || names.iter().find(|it| alias("gfs02", *it).is_some());
    wait_until(WITHIN, "a file has an alias", || find().is_some());
    let name = find().unwrap();
    cluster.host("gfs02").stop_brickd();
    // The file gets another link in its replica set.
    let [path, other] = [mount.join(name), mount.join("other")];
    fs::hard_link(&path, &other).unwrap();
    fs::remove_file(&path).unwrap();
    fs::hard_link(&other, &path).unwrap();
    wait_until(WITHIN, "the alias has a new target", || {
        // The old link is removed in the background, and only a change of the root updates the aliases.
        fs::create_dir(mount.join("tick"))
            .or_else(|_| fs::remove_dir(mount.join("tick")))
            .unwrap();
        ![None, alias("gfs02", name)].contains(&alias("gfs01", name))
    });
    mount.unmount();
    cluster.host("gfs01").stop_brickd();
    cluster
}

fn assert_heals(cluster: &Cluster) {
    cluster.host("gfs01").start_brickd();
    cluster.host("gfs02").start_brickd();
    cluster.assert_healed_and_equal();
}

#[test]
fn a_recreated_symlink_is_healed_from_the_log() {
    assert_heals(&cluster_with_an_outdated_alias());
}

#[test]
fn a_recreated_symlink_is_healed_by_comparison() {
    let cluster = cluster_with_an_outdated_alias();
    let logs = fs::read_dir(format!(
        "{}-1/.mortar/heal",
        cluster.brick("gfs01").display()
    ))
    .unwrap();
    let removed = logs.map(|it| fs::remove_file(it.unwrap().path()));
    assert_ne!(removed.filter(Result::is_ok).count(), 0);
    assert_heals(&cluster);
}
