//! `write-behind=full` with real programs. The simulator has the combinations with other features.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use tests::client_processes::{RESTARTED, kill_for_good, kill_worker};
use tests::cluster::{
    Cluster, Mount, RunningCommand, VOLUME, program, shorten_sessions, signal_process, wait_until,
};
use tests::counted::CountedVolume;
use tests::scale;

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

fn make_tree(source: &Path) {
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
}

/// Runs each script on a new mount. Those that mention `$SOURCE` must copy its `tree` to `top/tree`.
/// Each may send `percent` requests for 100 files.
fn assert_few_requests(percent: usize, scripts: &[&str]) {
    let mut volume = CountedVolume::with_options(1, FULL);
    volume.server().mortar(ENABLE).ok();
    let source = volume.client().brick("source");
    make_tree(&source);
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
            requests.len() <= DIRECTORIES * FILES * percent / 100 + aged,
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
    assert_few_requests(
        30,
        &[
            "tar cC $SOURCE tree | tar x",
            "grep -rc 1 tree",
            "rm -rf tree",
            "cp -r $SOURCE/tree .",
        ],
    );
}

#[test(requires("git", "rsync"))]
fn git_and_rsync_need_few_requests() {
    assert_few_requests(
        30,
        &[
            "rsync -a $SOURCE/tree .",
            "rm -rf tree",
            "(cd $SOURCE; git init; git add tree); git --git-dir $SOURCE/.git checkout -- tree",
        ],
    );
    // Without logged links, git needs three requests for each file.
    assert_few_requests(100, &["cp -r $SOURCE/tree .", "git init -q; git add tree"]);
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

/// Kills a client in both fast modes, while it runs `scripts` in loops. Each must check its own result.
fn kill_under_load(kills: u32, scripts: &[&str]) {
    let cluster = Cluster::three_peers_and(2, &["client"]);
    let (mounts, host) = (two_mounts(&cluster), cluster.host("client"));
    let source = cluster.scratch_dir("source");
    make_tree(&source);
    let over = source.join("over");
    let runs = mounts.iter().enumerate().flat_map(|(number, mount)| {
        let source = source.display();
        scripts.iter().enumerate().map(move |(at, script)| {
            let script = format!(
                "SOURCE={source}; mkdir {number}-{at}; cd {number}-{at}; i=0
                 until [ -e $SOURCE/over ]; do mkdir $i; cd $i; {script}; cd ..; sync .; rm -rf $i; i=$((i+1)); done"
            );
            RunningCommand::start(host.script(mount.path(), &script))
        })
    });
    let runs = Vec::from_iter(runs);
    for kill in 0..kills {
        let delay = Duration::from_millis((20 + kill * 37 % 300).into());
        std::thread::scope(|scope| {
            for mount in &mounts {
                scope.spawn(|| kill_worker(mount.path(), "orders", delay));
            }
        });
    }
    fs::write(over, "").unwrap();
    runs.into_iter()
        .for_each(|it| drop(it.finish(2 * TIMEOUT).ok()));
    cluster.assert_volume_check_clean(VOLUME);
    cluster.assert_logs_clean(&[RESTARTED]);
}

const UNPACK: &str = "tar cC $SOURCE tree | tar x; diff -r tree $SOURCE/tree";

#[test(guarantee)]
fn a_killed_client_loses_no_buffered_or_logged_change() {
    kill_under_load(5, &[UNPACK]);
}

#[test(requires("git", "fsx"))]
fn git_and_fsx_see_only_pauses_when_the_client_is_killed() {
    let git = "git init -q; git --work-tree $SOURCE/tree add -A; git fsck --strict 2>/dev/null; \
               git --work-tree $SOURCE/tree diff --exit-code";
    let fsx = "fsx -N 300 -S $i -P $SOURCE fsx >/dev/null";
    kill_under_load(scale::pick(6, 200), &[UNPACK, git, fsx]);
}

/// Makes `mount` lose a logged file in its new directory `name`, which `other` then uses.
fn lose_a_log(cluster: &Cluster, mount: &Mount, other: &Mount, name: &str) {
    let host = cluster.host("client");
    let mut attempts = 0..;
    wait_until(TIMEOUT, "an eviction finds a change in the log", || {
        let directory = format!("{name}{}", attempts.next().unwrap());
        let own = mount.join(&directory);
        fs::create_dir(&own).unwrap();
        (0..20).for_each(|it| publish(&own, it).unwrap());
        let client = mount.pid();
        publish(&own, 20).unwrap();
        signal_process(client, Signal::STOP);
        let arrived = published(&other.join(&directory));
        signal_process(client, Signal::CONT);
        let synced = host.run(&format!("sync {}", own.display()), TIMEOUT);
        assert!(arrived == 21 || !synced.status.success());
        !synced.status.success()
    });
}

#[test(guarantee)]
fn a_loss_is_reported_until_it_is_acknowledged() {
    shorten_sessions();
    let cluster = Cluster::three_peers_and(2, &["client"]);
    let ([mount, other], host) = (two_mounts(&cluster), cluster.host("client"));
    let (at, helper) = (mount.path().display(), program("mount-mortar"));
    let run = |script: &str| tests::cluster::run(host.script(Path::new("/"), script), TIMEOUT);
    let as_ann = |script: &str| {
        run(&format!(
            "setpriv --reuid 1001 --regid 1001 --clear-groups sh -ec '{script}'"
        ))
    };
    run(&format!("mkdir -m 777 {at}/ann")).ok();
    lose_a_log(&cluster, &mount, &other, "first");
    let refused = fs::create_dir(mount.join("later")).unwrap_err();
    assert_eq!(refused.raw_os_error(), Some(libc::EIO));
    as_ann(&format!("echo data >{at}/ann/file; sync {at}/ann")).ok();
    // A server acts for its users with another effective uid.
    let served = run(&format!("setpriv --euid 1001 rm {at}/ann/file"));
    assert!(served.stderr.contains("Input/output error"), "{served}");
    for command in ["doctor", "volume status --check"] {
        wait_until(TIMEOUT, &format!("{command} reports the loss"), || {
            let output = cluster.any_peer().mortar(command);
            !output.status.success()
                && (output.stdout + &output.stderr).contains("has lost logged changes")
        });
    }
    let acknowledge = format!("{} --acknowledge-loss {at}", helper.display());
    assert!(run(&acknowledge).ok().contains(&format!("{at}/first")));
    assert!(run(&acknowledge).ok().contains("has no loss"));
    run(&format!("mkdir {at}/later; sync {at}")).ok();

    // umount(8) looks for its helper only in a few fixed directories.
    lose_a_log(&cluster, &mount, &other, "second");
    let helpers = cluster.scratch_dir("helpers");
    std::os::unix::fs::symlink(helper, helpers.join("umount.mortar")).unwrap();
    let unmounted = run(&format!(
        "unshare -m sh -c 'mount -t overlay -o lowerdir={}:/sbin/ helpers /sbin/ && umount {at}; \
         status=$?; findmnt {at}; exit $status'",
        helpers.display()
    ));
    assert!(unmounted.stdout.is_empty(), "{unmounted}");
    assert_eq!(unmounted.status.code(), Some(32), "{unmounted}");
    assert!(
        unmounted.stderr.contains(&format!("{at}/second")),
        "{unmounted}"
    );
    // That has unmounted only a copy of the mount.
    kill_for_good(mount.pid());
    let dead = run(&format!(
        "unshare -m {}/umount.mortar {at}",
        helpers.display()
    ));
    assert_eq!(dead.status.code(), Some(32), "{dead}");
    assert!(dead.stderr.contains("may be lost"), "{dead}");
}
