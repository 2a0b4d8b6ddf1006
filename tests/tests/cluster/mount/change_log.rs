//! `write-behind=full` with real programs. The simulator has the combinations with other features.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use tests::cluster::{Cluster, Mount, VOLUME, program, signal_process, wait_until};
use tests::counted::CountedVolume;

const FULL: &str = "write-behind=full";
const ENABLE: &str = "volume set v01 performance.write-behind on";
const DIRECTORIES: usize = 12;
const FILES: usize = 40;
const BATCH_AGE: Duration = Duration::from_millis(10);
const TIMEOUT: Duration = Duration::from_secs(60);

fn sh(directory: &Path, source: &Path, script: &str) {
    let output = Command::new("sh")
        .args(["-ec", script])
        .env("SOURCE", source)
        .current_dir(directory)
        .output()
        .unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
}

/// Runs each script on a new mount. Those that mention `$SOURCE` must copy its `tree` to `top/tree`.
fn assert_few_requests(scripts: &[&str]) {
    let mut volume = CountedVolume::with_options(1, FULL);
    volume.server().mortar(ENABLE).ok();
    let source = volume.client().brick("source");
    for (directory, file) in
        (0..DIRECTORIES * FILES).map(|it| (source.join(format!("tree/{}", it / FILES)), it))
    {
        fs::create_dir_all(&directory)
            .and_then(|()| {
                fs::write(
                    directory.join(file.to_string()),
                    file.to_string().repeat(9 * file),
                )
            })
            .unwrap();
    }
    fs::create_dir(volume.mount.join("top")).unwrap();
    for script in scripts {
        let began = Instant::now();
        let requests = volume.counter.during(|| {
            sh(
                &volume.mount.join("top"),
                &source,
                &format!("{script}; sync ."),
            )
        });
        // On a busy machine, batches leave before they are full.
        let aged = began
            .elapsed()
            .saturating_sub(50 * BATCH_AGE)
            .div_duration_f32(BATCH_AGE) as usize;
        tests::report::measurement(&format!("{script}: {} requests", requests.len()));
        assert!(
            requests.len() <= DIRECTORIES * FILES * 3 / 10 + aged,
            "{script}: {requests:?}"
        );
        if script.contains("$SOURCE") {
            sh(
                &volume.server().brick("brick0"),
                &source,
                "diff -r top/tree $SOURCE/tree",
            );
        }
        volume = volume.remount();
    }
}

#[test]
fn tar_cp_grep_and_rm_need_few_requests() {
    assert_few_requests(&[
        "tar cC $SOURCE tree | tar x",
        "grep -rc 1 tree",
        "rm -rf tree",
        "cp -r $SOURCE/tree .",
    ]);
}

#[test(requires("git", "rsync"))]
fn git_and_rsync_need_few_requests() {
    assert_few_requests(&[
        "rsync -a $SOURCE/tree .",
        "rm -rf tree",
        "(cd $SOURCE; git init; git add tree); git --git-dir $SOURCE/.git checkout -- tree",
    ]);
}

fn two_mounts(cluster: &Cluster) -> [Mount; 2] {
    cluster.any_peer().mortar(ENABLE).ok();
    [FULL, ""].map(|it| cluster.mount("client", "gfs01,gfs02:/v01", it))
}

fn publish(directory: &Path, number: usize) -> std::io::Result<()> {
    fs::write(directory.join(".part"), number.to_string())?;
    fs::rename(directory.join(".part"), directory.join(number.to_string()))
}

/// Asserts that the published files are complete and have no gap. Returns their number.
fn published(directory: &Path) -> usize {
    let count = fs::read_dir(directory)
        .unwrap()
        .filter(|it| it.as_ref().unwrap().file_name() != ".part")
        .count();
    (0..count).for_each(|it| {
        assert_eq!(
            fs::read_to_string(directory.join(it.to_string())).unwrap(),
            it.to_string()
        )
    });
    count
}

#[test(also(Fuser))]
fn a_killed_primary_loses_no_logged_change() {
    let cluster = Cluster::three_peers_and(2, &["client"]);
    let (mounts, primary) = (two_mounts(&cluster), cluster.primary(VOLUME));
    let [own, other] = mounts.each_ref().map(|it| it.join("top"));
    fs::create_dir(&own).unwrap();
    (0..200).for_each(|it| publish(&own, it).unwrap());
    primary.kill_brickd();
    (200..400).for_each(|it| publish(&own, it).unwrap());
    assert_eq!(published(&other), 400);
    primary.start_brickd();
    cluster.assert_healed_and_equal();
}

#[test]
fn a_mount_with_a_log_refuses_synchronous_options() {
    let cluster = Cluster::three_peers_and(2, &["client"]);
    let [full, plain] = two_mounts(&cluster);
    let mount = |at: &Mount, options: &str| {
        cluster.host("client").run(
            &format!(
                "{} gfs01:/v01 {} -o {options}",
                program("mount-mortar").display(),
                at.path().display()
            ),
            TIMEOUT,
        )
    };
    for options in [
        "write-behind=full,sync",
        "remount,dirsync",
        "remount,write-behind=off",
    ] {
        assert!(mount(&full, options).refused().contains(FULL), "{options}");
    }
    mount(&full, "remount,noatime").ok();
    let synced = cluster.mount("client", "gfs01,gfs02:/v01", "sync,dirsync");
    for (at, options) in [
        (&plain, "remount,dirsync"),
        (&plain, "remount,sync"),
        (&synced, "remount,async"),
    ] {
        assert!(
            mount(at, options)
                .refused()
                .contains("a remount cannot change"),
            "{options}"
        );
    }
    mount(&synced, "remount,sync,dirsync,noatime").ok();
}

#[test(guarantee)]
fn a_killed_client_leaves_a_prefix_and_its_mount_fails() {
    let cluster = Cluster::three_peers_and(2, &["client"]);
    let (mounts, mut attempts) = (two_mounts(&cluster), 0..);
    wait_until(TIMEOUT, "a kill finds changes in the log", || {
        let name = attempts.next().unwrap().to_string();
        let [own, other] = mounts.each_ref().map(|it| it.join(&name));
        fs::create_dir(&own).unwrap();
        let (sync, client) = (|| File::open(&own)?.sync_all(), mounts[0].pid());
        (0..50)
            .try_for_each(|it| publish(&own, it))
            .and_then(|()| sync())
            .unwrap();
        (50..200).for_each(|it| publish(&own, it).unwrap());
        signal_process(client, Signal::KILL);
        let synced = sync();
        assert!(published(&other) >= if synced.is_ok() { 200 } else { 50 });
        synced.is_err()
    });
    assert_eq!(
        fs::create_dir(mounts[0].join("later"))
            .unwrap_err()
            .raw_os_error(),
        Some(libc::EIO)
    );
    for command in ["doctor", "volume status --check"] {
        wait_until(TIMEOUT, &format!("{command} reports the loss"), || {
            let output = cluster.any_peer().mortar(command);
            !output.status.success()
                && (output.stdout + &output.stderr).contains("has lost logged changes")
        });
    }
}
