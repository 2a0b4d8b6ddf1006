//! A brick directory is moved away, replaced or emptied under a running brickd. The replica is
//! evicted automatically, applications continue, and `volume status` gives the reason.

use std::fs;
use std::time::Duration;

use tests::cluster::{AllowedLogLine, Cluster, VOLUME, wait_until};
use tests::stall::StallMeter;

const NOTICED_WITHIN: Duration = Duration::from_secs(30);
const FILES: usize = 200;

#[test]
fn brick_moved_away_under_brickd_is_evicted() {
    let cluster = Cluster::three_peers();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    let meter = StallMeter::start(mount.path());
    for empty_one_instead in [true, false] {
        let host = cluster.primary(VOLUME);
        let brick = cluster.brick(&host.name);
        let away = brick.with_extension("away");
        fs::rename(&brick, &away).unwrap();
        if empty_one_instead {
            fs::create_dir(&brick).unwrap();
        }
        wait_until(NOTICED_WITHIN, "the other replica has taken over", || {
            cluster.primary(VOLUME).name != host.name
        });
        meter.wait_for_progress();
        let status = host.mortar(&format!("volume status {VOLUME}")).ok();
        assert!(
            status.contains("was deleted, moved or unmounted"),
            "{status}"
        );
        host.kill_brickd();
        if empty_one_instead {
            fs::remove_dir(&brick).expect("the replacement directory is still empty");
        }
        fs::rename(&away, &brick).unwrap();
        host.start_brickd();
        cluster.wait_healed(VOLUME);
    }
    let stalls = meter.stop();
    assert!(stalls.errors.is_empty(), "{stalls:?}");
    cluster.assert_healed_and_equal();
    mount.unmount();
    cluster.assert_logs_clean(&[
        AllowedLogLine {
            text: "the brick directory is missing or was replaced",
            why: "the brick directory was moved away",
        },
        AllowedLogLine {
            text: "was deleted, moved or unmounted",
            why: "the brick directory was moved away",
        },
        AllowedLogLine {
            text: "replica does not serve clients",
            why: "the brick directory was moved away",
        },
    ]);
}

/// GlusterFS users empty a brick to force a full heal, and sometimes do so on the wrong host.
#[test]
fn a_brick_that_is_emptied_loses_nothing_and_is_healed() {
    let cluster = Cluster::three_peers();
    // Makes the test fail instead of hanging if no replica is left to serve.
    let set_timeout = format!("volume set {VOLUME} client.io-timeout 20");
    cluster.host("gfs01").mortar(&set_timeout).ok();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    let path = |at: usize| mount.path().join(format!("d{}/f{at}", at % 5));
    (0..5).for_each(|at| fs::create_dir(mount.path().join(format!("d{at}"))).unwrap());
    (0..FILES).for_each(|at| fs::write(path(at), format!("{at}")).unwrap());
    cluster.wait_in_sync(VOLUME);
    for emptied in [Emptied::Primary, Emptied::Backup, Emptied::WhileDown] {
        // A backup notices the loss when it fails to apply a change. A stall meter stops after a
        // few errors, which an emptied primary causes, so each round has its own meter.
        let metered = mount.join(format!("{emptied:?}"));
        fs::create_dir(&metered).unwrap();
        let meter = StallMeter::start(&metered);
        let primary = cluster.primary(VOLUME).name.clone();
        let name = match emptied {
            Emptied::Primary | Emptied::WhileDown => primary,
            Emptied::Backup => {
                let others = ["gfs01", "gfs02"].into_iter();
                others.filter(|name| *name != primary).collect()
            }
        };
        let host = cluster.host(&name);
        let epoch = || cluster.volume(VOLUME).sets[0].epoch.clone();
        let before = epoch();
        if emptied == Emptied::WhileDown {
            host.stop_brickd();
        }
        for entry in fs::read_dir(cluster.brick(&name)).unwrap() {
            let entry = entry.unwrap();
            match entry.file_name() {
                name if name == ".mortar" => {}
                _ if entry.file_type().unwrap().is_dir() => {
                    // This may fail, because the stall meter creates files concurrently.
                    let _ = fs::remove_dir_all(entry.path());
                }
                _ => fs::remove_file(entry.path()).unwrap_or(()),
            }
        }
        if emptied == Emptied::WhileDown {
            host.start_brickd();
        }
        // Reads do not show that the loss was noticed: leases serve them from the cache.
        wait_until(NOTICED_WITHIN, "the brick is evicted", || epoch() != before);
        wait_until(NOTICED_WITHIN, "all files are readable again", || {
            (0..FILES).all(|at| fs::read(path(at)).is_ok_and(|it| it == format!("{at}").as_bytes()))
        });
        meter.wait_for_progress();
        cluster.wait_healed(VOLUME);
        cluster.assert_volume_check_clean(VOLUME);
        meter.stop();
    }
    cluster.assert_healed_and_equal();
    mount.unmount();
    cluster.assert_logs_clean(&[
        AllowedLogLine {
            text: "files were deleted from",
            why: "the brick was emptied",
        },
        AllowedLogLine {
            text: "replica does not serve clients",
            why: "the brick was emptied",
        },
        AllowedLogLine {
            text: "cannot apply a replicated change",
            why: "the change's directory was removed from the brick",
        },
        AllowedLogLine {
            text: "another replica failed to apply a replicated change",
            why: "the change's directory was removed from the brick",
        },
        AllowedLogLine {
            text: "replica was rolled back",
            why: "an emptied brick is treated as rolled back, which forces a full heal",
        },
    ]);
}

/// The out-of-sync brick has the last copy of the files.
#[test]
fn an_emptied_sole_replica_does_not_heal_its_partner() {
    for emptied in [Emptied::Primary, Emptied::WhileDown] {
        let cluster = Cluster::three_peers();
        let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
        let [sole, partner] = [cluster.primary(VOLUME), cluster.backup(VOLUME)];
        fs::create_dir(mount.join("d")).unwrap();
        (0..FILES).for_each(|at| fs::write(mount.join(format!("d/{at}")), "text").unwrap());
        partner.stop_brickd();
        fs::write(mount.join("d/after-the-eviction"), "").unwrap();
        mount.unmount();
        if emptied == Emptied::WhileDown {
            sole.stop_brickd();
        }
        fs::remove_dir_all(cluster.brick(&sole.name).join("d")).unwrap();
        if emptied == Emptied::WhileDown {
            sole.start_brickd();
        }
        partner.start_brickd();

        let force = format!(
            "volume start {VOLUME} force {}:{}",
            partner.name,
            cluster.brick(&partner.name).display()
        );
        wait_until(
            NOTICED_WITHIN,
            "the status names the fault and the fix",
            || {
                let status = partner.mortar(&format!("volume status {VOLUME}")).stdout;
                status.contains("has lost files") && status.contains(&force)
            },
        );
        partner.mortar(&force).ok();
        cluster.wait_in_sync(VOLUME);
        let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
        for at in 0..FILES {
            assert_eq!(fs::read(mount.join(format!("d/{at}"))).unwrap(), b"text");
        }
        mount.unmount();
        cluster.assert_healed_and_equal();
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Emptied {
    Primary,
    Backup,
    WhileDown,
}

/// An open unlinked file stands in for one that an interrupted heal has left without a name.
#[test]
fn forced_brick_keeps_its_files_that_have_no_name() {
    let cluster = Cluster::three_peers();
    let (one, two) = (cluster.host("gfs01"), cluster.host("gfs02"));
    one.mortar("volume heal v01 disable").ok();
    let mount = cluster.mount("client", "gfs03:/v01", "io-timeout=20");
    fs::write(mount.join("file"), "only copy").unwrap();
    let _open = fs::File::open(mount.join("file")).unwrap();
    fs::remove_file(mount.join("file")).unwrap();
    two.kill_brickd();
    fs::write(mount.join("missed"), "").unwrap();
    two.start_brickd();
    let status = || two.mortar("volume status v01").ok();
    wait_until(NOTICED_WITHIN, "the brick awaits its heal", || {
        status().contains("self-heal is disabled")
    });

    one.kill_brickd();
    let brick = cluster.brick("gfs02");
    let force = format!("volume start v01 force gfs02:{}", brick.display());
    wait_until(NOTICED_WITHIN, "the status advises force", || {
        status().contains(&force)
    });
    two.mortar(&force).ok();

    let strays = fs::read_dir(brick.join(".mortar/stray")).unwrap();
    let contents = Vec::from_iter(strays.map(|it| fs::read(it.unwrap().path()).unwrap()));
    assert_eq!(contents, [b"only copy"]);
}
