//! All data directories are lost, and the registry's backup is older than the volume.

use std::fs;
use std::path::Path;
use std::time::Duration;

use tests::cluster::{Cluster, VOLUME, wait_until};

const PEERS: [&str; 4] = ["gfs01", "gfs02", "gfs03", "gfs04"];
const SOURCE: &str = "gfs01,gfs02:/v01";
const FILES: usize = 40;
const WITHIN: Duration = Duration::from_secs(60);

fn restore(cluster: &Cluster, file: &Path) {
    for host in PEERS.map(|host| cluster.host(host)) {
        host.stop_brickd();
        fs::remove_dir_all(host.data_dir()).unwrap();
    }
    PEERS
        .into_iter()
        .for_each(|it| cluster.host(it).start_brickd());
    let mortar = |words: String| cluster.mortar("gfs01", &words).ok();
    mortar(format!("registry restore {}", file.display()));
    for host in &PEERS[1..] {
        mortar(format!("peer probe {host}"));
    }
    cluster.wait_in_sync(VOLUME);
    let info = mortar(format!("volume info {VOLUME}"));
    assert!(info.contains("network.ping-timeout: 7"), "{info}");
    let mount = cluster.mount("client", SOURCE, "");
    for name in (0..FILES).map(|number| number.to_string()) {
        assert_eq!(fs::read_to_string(mount.join(&name)).unwrap(), name);
    }
    mount.unmount();
    cluster.wait_healed(VOLUME);
    cluster.assert_check_finds_nothing(VOLUME);
}

#[test(long)]
fn bricks_bring_an_old_backup_of_the_registry_forward() {
    let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "gfs04", "client"]);
    let spec = |host: &str, path: &str| cluster.host(host).brick_spec(path);
    let mortar = |words: String| cluster.mortar("gfs01", &words).ok();
    let bricks = [spec("gfs01", "a"), spec("gfs02", "a")];
    cluster.found_with(&PEERS[..3], &bricks, 2);
    let backup = cluster.folder("backup").join("pool.json");
    mortar(format!("registry backup {}", backup.display()));

    cluster.host("gfs04").start_brickd();
    mortar("peer probe gfs04".to_owned());
    mortar(format!("volume set {VOLUME} network.ping-timeout 7"));
    let (new, more) = (spec("gfs03", "a"), [spec("gfs02", "b"), spec("gfs04", "b")]);
    mortar(format!(
        "volume replace-brick {VOLUME} {} {new} commit force",
        bricks[1]
    ));
    cluster.wait_healed(VOLUME);
    mortar(format!(
        "volume add-brick {VOLUME} {} force",
        more.join(" ")
    ));
    let mount = cluster.mount("client", SOURCE, "");
    let in_new_set = cluster.host("gfs04").brick("b/.mortar-set-1");
    wait_until(WITHIN, "the new set has files", || {
        for name in (0..FILES).map(|number| number.to_string()) {
            let _ = fs::remove_file(mount.join(&name));
            fs::write(mount.join(&name), &name).unwrap();
        }
        fs::read_dir(&in_new_set).is_ok_and(|names| names.count() > 0)
    });
    mount.unmount();

    restore(&cluster, &backup);
    // Without any backup.
    restore(
        &cluster,
        &cluster.host("gfs04").brick("b/.mortar/definition.json"),
    );
}
