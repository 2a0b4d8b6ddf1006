//! A brick whose disk is rolled back, for example by a restore from backup, never serves the old
//! state. The other replica detects the rollback, even if both were restarted, and heals the brick.

use std::fs::{self, File};
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use tests::cluster::{
    AllowedLogLine, CLI_TIMEOUT, Cluster, Host, Mount, VOLUME, assert_bricks_equal, run, wait_until,
};

const NAME: &str = "v05";
const DISK_MIB: u32 = 512;
/// An idle volume syncs after three seconds, and each replica reports its sync to the other.
const SYNCED_WITHIN: Duration = Duration::from_secs(60);
const ROLLBACK_DETECTED: &str = "replica was rolled back";

#[test]
fn brick_restored_while_the_other_replica_runs_is_fully_compared() {
    let pool = Pool::new();
    let mount = pool.mount();
    write(&mount, "changed", "old");
    write(&mount, "removed", "old");
    let restored = pool.host("gfs02");
    restored.stop_brickd();
    pool.save(restored);
    restored.start_brickd();
    pool.cluster.wait_in_sync(NAME);
    pool.make_durable_changes(&mount);
    restored.stop_brickd();
    pool.restore(restored);
    restored.start_brickd();
    pool.assert_new_everywhere(&mount);
}

/// The snapshot is newer than the brick's last sync, so no replica can detect the rollback.
#[test]
fn fsynced_writes_are_healed_on_a_brick_restored_from_a_recent_snapshot() {
    let pool = Pool::new();
    let mount = pool.mount();
    write(&mount, "removed", "old");
    pool.make_durable_changes(&mount);
    let primary = pool.cluster.primary(NAME);
    let backup = pool.hosts().into_iter().find(|it| it.name != primary.name);
    let restored = backup.expect("there is a second host");
    run_on_host(restored, "fsfreeze --freeze DIR/disk");
    run_on_host(restored, "cp --sparse=always DIR/disk.img DIR/backup.img");
    run_on_host(restored, "fsfreeze --unfreeze DIR/disk");
    write(&mount, "changed", "newest");
    restored.stop_brickd();
    pool.restore(restored);
    restored.start_brickd();
    pool.cluster.wait_healed(NAME);
    let [one, other] = pool.bricks();
    assert_bricks_equal(&one, &other);
}

#[test]
fn a_brick_restored_while_all_were_down_does_not_take_over() {
    let pool = Pool::new();
    let mount = pool.mount();
    write(&mount, "changed", "old");
    write(&mount, "removed", "old");
    mount.unmount();
    for host in pool.hosts() {
        host.stop_brickd();
    }
    for host in pool.hosts() {
        pool.save(host);
        host.start_brickd();
    }
    pool.cluster.wait_in_sync(NAME);
    let mount = pool.mount();
    pool.make_durable_changes(&mount);
    mount.unmount();
    // Neither replica sees the other die, so both stay in the epoch and the old primary is the
    // first candidate to take over.
    let restored = pool.cluster.primary(NAME);
    pool.hosts().iter().for_each(|host| host.freeze_brickd());
    pool.hosts().iter().for_each(|host| host.kill_brickd());
    pool.restore(restored);
    restored.start_brickd();
    let others = pool.hosts();
    let other = others.iter().find(|host| host.name != restored.name);
    other.expect("there is a second host").start_brickd();
    pool.cluster.wait_healed(NAME);
    assert!(
        pool.cluster.primary(NAME).name != restored.name,
        "the restored replica took over"
    );
    pool.assert_new_everywhere(&pool.mount());
}

#[test]
fn healed_copy_is_an_ordinary_replica_as_soon_as_it_joins() {
    let pool = Pool::new();
    let [original, restored] = pool.hosts();
    let count = |host: &Host, line| {
        fs::read_to_string(host.log())
            .unwrap()
            .matches(line)
            .count()
    };
    restored.stop_brickd();
    run_on_host(restored, "mv DIR/disk/brick DIR/disk/old");
    run_on_host(restored, "cp -a DIR/disk/old DIR/disk/brick");
    for _ in 0..2 {
        let joins = count(restored, "role=Backup");
        restored.start_brickd();
        wait_until(SYNCED_WITHIN, "the brick joins", || {
            count(restored, "role=Backup") > joins
        });
        restored.stop_brickd();
    }
    assert_eq!(count(original, "heal: comparing everything"), 1);
}

#[test]
fn a_set_is_restored_from_the_backup_of_one_brick() {
    let pool = Pool::new();
    let (mount, [empty, restored]) = (pool.mount(), pool.hosts());
    write(&mount, "file", "saved");
    // A running brickd renames temporary files, which makes cp fail.
    restored.freeze_brickd();
    run_on_host(restored, "cp -a DIR/disk/brick DIR/snapshot");
    restored.thaw_brickd();
    write(&mount, "file", "later");
    mount.unmount();
    pool.hosts().iter().for_each(|host| host.freeze_brickd());
    for host in pool.hosts() {
        host.kill_brickd();
        run_on_host(host, "rm -r DIR/disk/brick");
    }
    run_on_host(restored, "cp -a DIR/snapshot DIR/disk/brick");
    pool.hosts().iter().for_each(|host| host.start_brickd());

    let [new, good] = [empty, restored].map(|host| host.brick_spec("disk/brick"));
    let mortar = |command: String| restored.mortar(&format!("volume {command}"));
    wait_until(SYNCED_WITHIN, "the registry has a leader", || {
        mortar(format!("set {NAME} network.ping-timeout 5"))
            .status
            .success()
    });
    mortar(format!("start {NAME} force {good}")).ok();
    mortar(format!("reset-brick {NAME} {new} start")).ok();
    mortar(format!("reset-brick {NAME} {new} {new} commit force")).ok();
    pool.cluster.wait_healed(NAME);
    for brick in pool.bricks() {
        assert_eq!(fs::read_to_string(brick.join("file")).unwrap(), "saved");
    }
}

#[test]
fn rolled_back_sole_in_sync_brick_waits_for_the_newer_data() {
    let cluster = Cluster::three_peers();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    let (sole, partner) = (cluster.primary(VOLUME), cluster.backup(VOLUME));
    let brick = cluster.brick(&sole.name);
    let with_brick = |script: &str| {
        let script = format!("b={}; {script}", brick.display());
        run(sole.script(&sole.dir, &script), CLI_TIMEOUT).ok();
    };
    let recorded = || {
        cluster.volume(VOLUME).sets[0]
            .sole_sync
            .map(|sync| sync.number)
    };
    partner.stop_brickd();
    write(&mount, "file", "old");
    wait_until(SYNCED_WITHIN, "the registry has recorded a sync", || {
        recorded().is_some()
    });
    sole.stop_brickd();
    with_brick("cp -a $b $b.old");
    sole.start_brickd();
    write(&mount, "file", "new");
    let takeover = cluster.volume(VOLUME).sets[0]
        .epoch
        .as_ref()
        .unwrap()
        .number
        << 40;
    wait_until(
        SYNCED_WITHIN,
        "the registry has recorded a sync in the new epoch",
        || recorded() > Some(takeover),
    );
    mount.unmount();

    sole.kill_brickd();
    with_brick("mv $b $b.new; mv $b.old $b");
    partner.start_brickd();
    sole.start_brickd();
    let cure = format!("volume start v01 force {}:{}", sole.name, brick.display());
    wait_until(
        SYNCED_WITHIN,
        "the rolled-back brick refuses to serve",
        || {
            let status = cluster
                .mortar("gfs03", "volume status v01")
                .combined_output();
            status.contains("disk was rolled back to an older state") && status.contains(&cure)
        },
    );
    sole.stop_brickd();
    with_brick("mv $b $b.old; mv $b.new $b");
    sole.start_brickd();
    cluster.wait_healed(VOLUME);
    let stored = cluster.brick(&partner.name).join("file");
    assert_eq!(fs::read_to_string(stored).unwrap(), "new");
}

/// Restores the primary from before its partner's eviction, of which the registry has no sync yet.
/// Only the partner then has the file `kept`. Returns the restored host and the partner, both down.
fn restore_from_before_an_eviction<'p>(pool: &'p Pool, save: &str, restore: &str) -> [&'p Host; 2] {
    let mount = pool.mount();
    let (restored, partner) = (pool.cluster.primary(NAME), pool.cluster.backup(NAME));
    let script = |text| run(restored.script(&restored.dir, text), CLI_TIMEOUT).ok();
    write(&mount, "first", "old");
    restored.freeze_brickd();
    script(save);
    restored.thaw_brickd();
    write(&mount, "kept", "new");
    partner.kill_brickd();
    fs::write(mount.join("late"), "").unwrap();
    mount.unmount();
    restored.kill_brickd();
    script(restore);
    [restored, partner]
}

#[test(guarantee)]
fn snapshot_from_before_an_eviction_does_not_overwrite_the_evicted_replica() {
    let pool = Pool::with_witness();
    let save = "fsfreeze -f disk; cp --sparse=always disk.img saved; fsfreeze -u disk";
    let restore =
        "umount disk; mv disk.img original; mv saved disk.img; mount -o loop disk.img disk";
    let [restored, partner] = restore_from_before_an_eviction(&pool, save, restore);
    restored.start_brickd();
    partner.start_brickd();
    // If a sync was recorded in time, the rollback is proven and the set waits for a command.
    let force = format!(
        "volume start {NAME} force {}",
        partner.brick_spec("disk/brick")
    );
    wait_until(SYNCED_WITHIN, "the partner serves", || {
        if pool.status().contains("this brick may be more complete") {
            partner.mortar(&force);
        }
        pool.bricks().iter().all(|it| it.join("kept").exists())
    });
    pool.assert_kept();

    restored.stop_brickd();
    run_on_host(restored, "umount DIR/disk");
    run_on_host(restored, "mount -o loop DIR/original DIR/disk");
    restored.start_brickd();
    wait_until(SYNCED_WITHIN, "the original disk is merged", || {
        pool.bricks().iter().all(|it| it.join("late").exists())
    });
    pool.assert_kept();
}

/// A volume of two replicas, each brick on its own disk.
struct Pool {
    cluster: Cluster,
}

impl Pool {
    fn new() -> Self {
        let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "client"]);
        let bricks = ["gfs01", "gfs02"].map(|name| {
            cluster.host(name).start_brickd();
            cluster.host(name).small_disk(DISK_MIB, "rw")
        });
        let bricks = bricks.join(" ");
        let first = cluster.host("gfs01");
        first.mortar("peer probe gfs02").ok();
        first
            .mortar(&format!("volume create {NAME} replica 2 {bricks} force"))
            .ok();
        first.mortar(&format!("volume start {NAME}")).ok();
        cluster.wait_in_sync(NAME);
        Pool { cluster }
    }

    fn with_witness() -> Self {
        let pool = Pool::new();
        pool.host("gfs03").start_brickd();
        pool.host("gfs01").mortar("peer probe gfs03").ok();
        pool
    }

    fn status(&self) -> String {
        let command = format!("volume status {NAME}");
        self.host("gfs03").mortar(&command).combined_output()
    }

    fn assert_kept(&self) {
        self.cluster.wait_healed(NAME);
        let [one, other] = self.bricks();
        assert_bricks_equal(&one, &other);
        assert_eq!(fs::read_to_string(one.join("kept")).unwrap(), "new");
    }

    fn mount(&self) -> Mount {
        let source = format!("gfs01,gfs02:/{NAME}");
        self.cluster.mount("client", &source, "")
    }

    fn host(&self, name: &str) -> &Host {
        self.cluster.host(name)
    }

    fn hosts(&self) -> [&Host; 2] {
        ["gfs01", "gfs02"].map(|name| self.host(name))
    }

    fn bricks(&self) -> [PathBuf; 2] {
        self.hosts().map(|host| host.brick("disk/brick"))
    }

    /// Saves a copy of the disk image of `host`. Its brickd must be stopped.
    fn save(&self, host: &Host) {
        run_on_host(host, "umount DIR/disk");
        run_on_host(host, "cp --sparse=always DIR/disk.img DIR/backup.img");
        run_on_host(host, "mount -o loop DIR/disk.img DIR/disk");
    }

    /// Restores the saved disk image of `host`.
    fn restore(&self, host: &Host) {
        run_on_host(host, "umount DIR/disk");
        run_on_host(host, "cp --sparse=always DIR/backup.img DIR/disk.img");
        run_on_host(host, "mount -o loop DIR/disk.img DIR/disk");
    }

    /// Makes changes and waits until each replica has recorded on disk that both hold them durably.
    /// This takes several rounds, because each sync reports the earlier ones.
    fn make_durable_changes(&self, mount: &Mount) {
        write(mount, "changed", "new");
        fs::remove_file(mount.join("removed")).unwrap();
        for round in 0..3 {
            write(mount, &format!("new-{round}"), "new");
            let since = SystemTime::now();
            for brick in self.bricks() {
                wait_until(SYNCED_WITHIN, "both replicas have synced", || {
                    let written = fs::metadata(brick.join(".mortar/volume"));
                    written.and_then(|file| file.modified()).unwrap() > since
                });
            }
        }
    }

    fn assert_new_everywhere(&self, mount: &Mount) {
        self.cluster.wait_healed(NAME);
        assert_eq!(fs::read_to_string(mount.join("changed")).unwrap(), "new");
        assert!(!mount.join("removed").exists());
        for round in 0..3 {
            let path = mount.join(format!("new-{round}"));
            assert_eq!(fs::read_to_string(path).unwrap(), "new");
        }
        let [one, other] = self.bricks();
        assert_bricks_equal(&one, &other);
        self.cluster.assert_volume_check_clean(NAME);
        let logs = self.hosts().map(|host| fs::read_to_string(host.log()));
        assert!(
            logs.into_iter()
                .any(|log| log.unwrap().contains(ROLLBACK_DETECTED)),
            "no replica detected the rollback"
        );
        self.cluster.assert_logs_clean(&[AllowedLogLine {
            text: ROLLBACK_DETECTED,
            why: "a brick was restored",
        }]);
    }
}

fn run_on_host(host: &Host, command: &str) {
    let dir = host.dir.display().to_string();
    host.run(&command.replace("DIR", &dir), CLI_TIMEOUT).ok();
}

fn write(mount: &Mount, name: &str, text: &str) {
    let path = mount.join(name);
    fs::write(&path, text).unwrap();
    File::open(&path).unwrap().sync_all().unwrap();
    File::open(mount.path()).unwrap().sync_all().unwrap();
}
