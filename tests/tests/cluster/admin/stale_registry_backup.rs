//! Restoring a pool from a registry backup, or from data directories, older than the volume.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use tests::cluster::{Cluster, VOLUME, wait_until};

const PEERS: [&str; 4] = ["gfs01", "gfs02", "gfs03", "gfs04"];
const SOURCE: &str = "gfs01,gfs02:/v01";
const FILES: usize = 40;
const WITHIN: Duration = Duration::from_secs(60);

/// Empties the data directories of `peers`, and restores the pool on the first.
pub fn restore_registry(cluster: &Cluster, peers: &[&str], file: &Path) {
    let hosts = peers.iter().map(|it| cluster.host(it));
    for host in hosts.clone() {
        host.stop_brickd();
        fs::remove_dir_all(host.data_dir()).unwrap();
    }
    hosts.for_each(|it| it.start_brickd());
    let mortar = |args: String| cluster.mortar(peers[0], &args).ok();
    mortar(format!("registry restore {}", file.display()));
    for host in &peers[1..] {
        mortar(format!("peer probe {host}"));
    }
}

fn restore(cluster: &Cluster, file: &Path) {
    restore_registry(cluster, &PEERS, file);
    cluster.wait_in_sync(VOLUME);
    let info = cluster.mortar("gfs01", "volume info").ok();
    assert!(info.contains("network.ping-timeout: 7"), "{info}");
    let mount = cluster.mount("client", SOURCE, "");
    for name in (0..FILES).map(|number| number.to_string()) {
        assert_eq!(fs::read_to_string(mount.join(&name)).unwrap(), name);
    }
    mount.unmount();
    cluster.wait_healed(VOLUME);
    cluster.assert_volume_check_clean(VOLUME);
}

#[test(long)]
fn bricks_update_a_registry_restored_from_a_stale_backup() {
    let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "gfs04", "client"]);
    let spec = |host: &str, path: &str| cluster.host(host).brick_spec(path);
    let mortar = |args: String| cluster.mortar("gfs01", &args).ok();
    let bricks = [spec("gfs01", "a"), spec("gfs02", "a")];
    cluster.bootstrap_with_bricks(&PEERS[..3], &bricks, 2);
    let backup = cluster.scratch_dir("backup").join("pool.json");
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
    let known = fs::read_to_string(cluster.host("gfs01").brick("a/.mortar/definition.json"));
    let new_brick = cluster.host("gfs04").brick("b");
    assert!(known.unwrap().contains(new_brick.to_str().unwrap()));
    mount.unmount();

    restore(&cluster, &backup);
    // Restore without any backup, from a brick's copy of the volume definition.
    restore(
        &cluster,
        &cluster.host("gfs04").brick("b/.mortar/definition.json"),
    );
}

/// Restarts three peers, and meanwhile passes each data directory and its backup to `offline`.
fn restart_all(cluster: &Cluster, offline: fn(&Path, &Path)) {
    let peers = PEERS[..3].iter().map(|host| cluster.host(host));
    for host in peers.clone() {
        host.stop_brickd();
        offline(&host.data_dir(), &host.data_dir().with_extension("old"));
    }
    peers.for_each(|host| host.start_brickd());
}

fn back_up(data: &Path, backup: &Path) {
    let copied = Command::new("cp").arg("-a").args([data, backup]).status();
    assert!(copied.unwrap().success());
}

fn roll_back(data: &Path, backup: &Path) {
    fs::remove_dir_all(data).unwrap();
    fs::rename(backup, data).unwrap();
}

#[test]
fn mount_follows_the_options_of_a_rolled_back_registry() {
    let cluster = Cluster::three_peers();
    let mortar = |args: &str| cluster.mortar("gfs01", args).ok();
    mortar("pool admin-allow peers");
    restart_all(&cluster, back_up);
    cluster.wait_in_sync(VOLUME);
    let mount = cluster.mount("client", SOURCE, "");
    fs::write(mount.join("before"), "kept").unwrap();
    // The restored registry must not reach this index by itself.
    for seconds in 10..40 {
        mortar(&format!("volume set v01 network.ping-timeout {seconds}"));
    }
    mortar("volume set v01 features.read-only on");
    let is_writable = || fs::write(mount.join("probe"), "x").is_ok();
    wait_until(WITHIN, "the mount is read-only", || !is_writable());
    wait_until(WITHIN, "the bricks have stored the option", || {
        let mut bricks = ["gfs01", "gfs02"]
            .into_iter()
            .flat_map(|it| cluster.bricks(it));
        bricks.all(|brick| {
            let definition = fs::read_to_string(brick.join(".mortar/definition.json"));
            definition.is_ok_and(|it| it.contains("features.read-only"))
        })
    });

    restart_all(&cluster, roll_back);
    wait_until(WITHIN, "the bricks have restored the options", || {
        cluster
            .mortar("gfs01", "volume info v01")
            .stdout
            .contains("features.read-only: on")
    });
    mortar("volume set v01 features.read-only off");
    wait_until(WITHIN, "the mount is writable", is_writable);
    assert_eq!(fs::read(mount.join("before")).unwrap(), b"kept");
}

#[test]
fn bricks_update_a_registry_whose_data_directories_were_all_rolled_back() {
    let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "client"]);
    let spec = |host: &str, path: &str| cluster.host(host).brick_spec(path);
    cluster.bootstrap_with_bricks(&PEERS[..3], &[spec("gfs01", "a"), spec("gfs02", "a")], 2);
    restart_all(&cluster, back_up);
    cluster.wait_in_sync(VOLUME);
    let more = [spec("gfs02", "b"), spec("gfs03", "b")].join(" ");
    let add = format!("volume add-brick {VOLUME} {more} force");
    cluster.mortar("gfs01", &add).ok();
    let names = || (0..FILES).map(|number| number.to_string());
    let mount = cluster.mount("client", SOURCE, "");
    names().for_each(|name| fs::write(mount.join(&name), &name).unwrap());
    mount.unmount();

    restart_all(&cluster, roll_back);
    wait_until(WITHIN, "the registry has both sets again", || {
        let view = cluster.host("gfs01").view();
        view.is_ok_and(|view| {
            view.volumes
                .get(VOLUME)
                .is_some_and(|it| it.sets.len() == 2)
        })
    });
    cluster.wait_in_sync(VOLUME);
    let mount = cluster.mount("client", SOURCE, "");
    for name in names() {
        assert_eq!(fs::read_to_string(mount.join(&name)).unwrap(), name);
    }
    mount.unmount();
    cluster.wait_healed(VOLUME);
    cluster.assert_volume_check_clean(VOLUME);
}

/// The backup is taken either before or after the first epoch. In both cases it lacks the stale
/// replica's epoch.
#[test]
fn a_replica_that_was_down_is_healed_after_a_restore_and_not_merged() {
    for is_started in [false, true] {
        let cluster = Cluster::three_peers();
        let [stale, current] = ["gfs01", "gfs02"].map(|host| cluster.host(host));
        let backup = cluster.scratch_dir("backup").join("pool.json");
        let mut view = stale.view().unwrap();
        if !is_started {
            let set = &mut view.volumes.get_mut(VOLUME).unwrap().sets[0];
            (set.epoch, set.history) = (Some(Default::default()), Vec::new());
        }
        fs::write(&backup, serde_json::to_vec(&view).unwrap()).unwrap();
        current.stop_brickd();
        current.start_brickd();
        cluster.wait_in_sync(VOLUME);
        let mount = cluster.mount("client", SOURCE, "");
        for name in ["changed", "removed"] {
            fs::write(mount.join(name), "old").unwrap();
        }
        stale.stop_brickd();
        fs::write(mount.join("changed"), "new").unwrap();
        fs::remove_file(mount.join("removed")).unwrap();
        mount.unmount();

        let peers = PEERS[..3].iter().map(|host| cluster.host(host));
        for host in peers.clone().skip(1) {
            host.stop_brickd();
        }
        for host in peers {
            fs::remove_dir_all(host.data_dir()).unwrap();
            host.start_brickd();
        }
        current
            .mortar(&format!("registry restore {}", backup.display()))
            .ok();
        current.mortar("peer probe gfs03").ok();
        current.mortar("peer probe gfs01").ok();
        cluster.wait_in_sync(VOLUME);
        let mount = cluster.mount("client", SOURCE, "");
        assert_eq!(fs::read_to_string(mount.join("changed")).unwrap(), "new");
        assert!(!mount.join("removed").exists());
        mount.unmount();
        cluster.assert_healed_and_equal();
    }
}

/// Waits until the first brick's definition has `text` in its current settings.
fn wait_for_definition(cluster: &Cluster, text: &str) {
    let file = cluster.brick("gfs01").join(".mortar/definition.json");
    wait_until(WITHIN, &format!("the brick stores {text}"), || {
        let stored: serde_json::Value =
            serde_json::from_slice(&fs::read(&file).unwrap_or_default()).unwrap_or_default();
        ["name", "options", "quotas"]
            .iter()
            .any(|it| stored["volumes"][VOLUME][it].to_string().contains(text))
    });
}

#[test]
fn quotas_survive_a_rollback_and_repeated_restores() {
    let cluster = Cluster::three_peers();
    let mortar = |args: &str| cluster.mortar("gfs01", args).ok();
    let backups = cluster.scratch_dir("backup");
    restart_all(&cluster, back_up);
    cluster.wait_in_sync(VOLUME);
    mortar("volume quota v01 enable");
    for round in 0..3 {
        let (backup, limit) = (
            backups.join(round.to_string()),
            (987_654_321 + round).to_string(),
        );
        mortar(&format!("registry backup {}", backup.display()));
        mortar(&format!("volume quota v01 limit-objects / {limit}"));
        wait_for_definition(&cluster, &limit);
        if round == 0 {
            restart_all(&cluster, roll_back);
        } else {
            restore_registry(&cluster, &PEERS[..3], &backup);
        }
        cluster.wait_in_sync(VOLUME);
        wait_until(
            WITHIN,
            &format!("the limit of round {round} is back"),
            || {
                cluster
                    .mortar("gfs01", "volume quota v01 list-objects")
                    .combined_output()
                    .contains(&limit)
            },
        );
    }
}

/// Each round restores a backup that lacks the last change, which returns to an earlier value.
fn assert_options_survive_restores(cluster: &Cluster) {
    let mortar = |args: &str| cluster.mortar("gfs01", args).ok();
    let backups = cluster.scratch_dir("backup");
    let set = |hosts: &str| {
        mortar(&format!("volume set v01 auth.reject {hosts}"));
        wait_for_definition(cluster, hosts);
    };
    for round in 0..3 {
        let backup = backups.join(round.to_string());
        set("192.0.2.1");
        mortar(&format!("registry backup {}", backup.display()));
        set("192.0.2.2");
        restore_registry(cluster, &PEERS[..3], &backup);
        wait_until(WITHIN, "the option is back", || {
            mortar("volume info").contains("192.0.2.2")
        });
    }
}

#[test]
fn options_survive_repeated_restores() {
    assert_options_survive_restores(&Cluster::three_peers());
}

#[test]
fn options_of_a_stopped_volume_survive_repeated_restores() {
    let cluster = Cluster::three_peers();
    wait_for_definition(&cluster, VOLUME);
    cluster.mortar("gfs01", "volume stop v01").ok();
    assert_options_survive_restores(&cluster);
}
