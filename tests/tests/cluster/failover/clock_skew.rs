//! One host's wall clock is off by three hours. Replication must not depend on the wall clock, and
//! file timestamps go back only to a clock that another peer confirms.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tests::cluster::{Cluster, FAKETIME, Mount, VOLUME, wait_until};
use tests::stall::StallMeter;

const SKEW: Duration = Duration::from_secs(3 * 3600);
const WITHIN: Duration = Duration::from_secs(60);
/// Tolerance for timestamps: longer than a test takes on a slow machine.
const SLACK: Duration = Duration::from_secs(600);

fn now_ns() -> i128 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap()
        .as_nanos() as i128
}

fn mtime_ns(path: &Path) -> i128 {
    let meta = fs::metadata(path).unwrap();
    i128::from(meta.mtime()) * 1_000_000_000 + i128::from(meta.mtime_nsec())
}

/// Writes and fsyncs the file `name`, and returns its mtime in nanoseconds.
fn write(mount: &Mount, name: &str) -> i128 {
    let path = mount.join(name);
    fs::write(&path, name).unwrap();
    File::open(&path).unwrap().sync_all().unwrap();
    mtime_ns(&path)
}

fn assert_off_by(time_ns: i128, off_s: i128, what: &str) {
    let error_s = (time_ns - now_ns()) / 1_000_000_000 - off_s;
    assert!(
        error_s.unsigned_abs() < u128::from(SLACK.as_secs()),
        "{what}: off by {error_s} s"
    );
}

/// Creates a pool of three peers in which gfs01 is the primary and has the clock offset `off`.
fn cluster(off: &str) -> Cluster {
    let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "client"]);
    cluster.host("gfs01").set_clock(off);
    cluster.bootstrap(&["gfs01", "gfs02", "gfs03"], 2);
    if cluster.primary(VOLUME).name != "gfs01" {
        cluster.host("gfs02").kill_brickd();
        wait_until(WITHIN, "gfs01 is the primary", || {
            cluster.primary(VOLUME).name == "gfs01"
        });
        cluster.host("gfs02").start_brickd();
        cluster.wait_healed(VOLUME);
    }
    cluster
}

#[test(requires(FAKETIME))]
fn timestamps_step_back_when_a_primary_three_hours_ahead_fails() {
    let cluster = cluster("+3h");
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    let meter = StallMeter::start(mount.path());
    let ahead = write(&mount, "untouched");
    assert_off_by(
        ahead,
        SKEW.as_secs() as i128,
        "gfs01 uses its own clock for timestamps",
    );
    write(&mount, "rewritten");
    cluster.host("gfs01").kill_brickd();
    meter.wait_for_progress();
    wait_until(WITHIN, "gfs03 has confirmed the clock of gfs02", || {
        write(&mount, "rewritten") < ahead
    });
    assert_off_by(write(&mount, "rewritten"), 0, "mtime after the step");
    let ctime_s = fs::metadata(mount.join("rewritten")).unwrap().ctime();
    assert_off_by(
        i128::from(ctime_s) * 1_000_000_000,
        0,
        "ctime after the step",
    );
    assert_eq!(
        mtime_ns(&mount.join("untouched")),
        ahead,
        "an existing timestamp changed"
    );
    cluster.host("gfs01").set_clock("");
    cluster.host("gfs01").start_brickd();
    let stalls = meter.stop();
    assert!(stalls.errors.is_empty(), "{stalls:?}");
    cluster.assert_healed_and_equal();
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}

#[test(requires(FAKETIME))]
fn timestamps_stay_monotonic_when_a_primary_three_hours_behind_fails() {
    let cluster = cluster("-3h");
    let mount = cluster.mount("client", "gfs01,gfs02:/v01", "");
    let meter = StallMeter::start(mount.path());
    let behind = write(&mount, "source.c");
    assert_off_by(
        behind,
        -(SKEW.as_secs() as i128),
        "gfs01 uses its own clock for timestamps",
    );
    cluster.host("gfs01").kill_brickd();
    meter.wait_for_progress();
    let right = write(&mount, "source.o");
    assert_off_by(right, 0, "gfs02 uses its own clock for timestamps");
    cluster.host("gfs01").start_brickd();
    cluster.wait_healed(VOLUME);
    // Fail back to the host whose clock is behind. It has seen later timestamps and continues after
    // them.
    cluster.host("gfs02").kill_brickd();
    meter.wait_for_progress();
    let after = write(&mount, "program");
    assert!(right < after, "{right} {after}");
    wait_until(WITHIN, "the timestamps advance by 3 s", || {
        let later = write(&mount, "program");
        assert!(after < later, "{after} {later}");
        later - after > 3_000_000_000
    });
    cluster.host("gfs02").start_brickd();
    let stalls = meter.stop();
    assert!(stalls.errors.is_empty(), "{stalls:?}");
    cluster.assert_healed_and_equal();
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}
