//! A brick's folder that is moved away, with another one or none at its place, or emptied, under a running
//! brickd: the copy goes out by itself, applications go on, and `volume status` says why.

use std::fs;
use std::time::Duration;

use tests::cluster::{Allowed, Cluster, VOLUME, wait_until};
use tests::stall::StallMeter;

const NOTICED_WITHIN: Duration = Duration::from_secs(30);
const FILES: usize = 200;

#[test]
fn a_brick_that_is_moved_away_under_brickd_is_out() {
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
        wait_until(NOTICED_WITHIN, "the other copy has taken over", || {
            cluster.primary(VOLUME).name != host.name
        });
        meter.wait_for_progress();
        let said = host.mortar(&format!("volume status {VOLUME}")).ok();
        assert!(said.contains("was deleted, moved or unmounted"), "{said}");
        host.kill_brickd();
        if empty_one_instead {
            fs::remove_dir(&brick).expect("nothing was written to the other folder");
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
        Allowed {
            text: "another folder or none is at the brick's place",
            why: "it was moved away",
        },
        Allowed {
            text: "was deleted, moved or unmounted",
            why: "it was moved away",
        },
        Allowed {
            text: "this copy is closed",
            why: "it was moved away",
        },
    ]);
}

/// What users of GlusterFS do to have a brick filled anew, and what happens on the wrong host.
#[test]
fn a_brick_that_is_emptied_loses_nothing_and_is_healed() {
    let cluster = Cluster::three_peers();
    // So that this test ends if no copy is left that serves.
    let patience = format!("volume set {VOLUME} client.io-timeout 20");
    cluster.host("gfs01").mortar(&patience).ok();
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    let path = |at: usize| mount.path().join(format!("d{}/f{at}", at % 5));
    (0..5).for_each(|at| fs::create_dir(mount.path().join(format!("d{at}"))).unwrap());
    (0..FILES).for_each(|at| fs::write(path(at), format!("{at}")).unwrap());
    cluster.wait_in_sync(VOLUME);
    for emptied in [Emptied::Primary, Emptied::Backup, Emptied::WhileDown] {
        // A backup notices the loss when a change fails on it. A meter stops after a few errors,
        // which an emptied primary causes, so each round has its own.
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
        if emptied == Emptied::WhileDown {
            host.stop_brickd();
        }
        for entry in fs::read_dir(cluster.brick(&name)).unwrap() {
            let entry = entry.unwrap();
            match entry.file_name() {
                name if name == ".mortar" => {}
                _ if entry.file_type().unwrap().is_dir() => {
                    // The meter makes files meanwhile.
                    let _ = fs::remove_dir_all(entry.path());
                }
                _ => fs::remove_file(entry.path()).unwrap_or(()),
            }
        }
        if emptied == Emptied::WhileDown {
            host.start_brickd();
        }
        wait_until(NOTICED_WITHIN, "the files are there again", || {
            (0..FILES).all(|at| fs::read(path(at)).is_ok_and(|it| it == format!("{at}").as_bytes()))
        });
        meter.wait_for_progress();
        cluster.wait_healed(VOLUME);
        cluster.assert_check_finds_nothing(VOLUME);
        meter.stop();
    }
    cluster.assert_healed_and_equal();
    mount.unmount();
    cluster.assert_logs_clean(&[
        Allowed {
            text: "files were removed from the",
            why: "they were",
        },
        Allowed {
            text: "this copy is closed",
            why: "its brick was emptied",
        },
        Allowed {
            text: "could not be applied",
            why: "its folder had been removed",
        },
        Allowed {
            text: "a copy failed at a change",
            why: "its folder had been removed",
        },
        Allowed {
            text: "a copy was rolled back",
            why: "that has it healed whole",
        },
    ]);
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Emptied {
    Primary,
    Backup,
    WhileDown,
}
