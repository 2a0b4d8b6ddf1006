//! Bricks are replaced under write load: no acknowledged data is lost, applications see no error,
//! the new replica is fully healed, and the old brick is no longer served.

use std::fs;
use std::path::Path;

use tests::cluster::{Cluster, Host, VOLUME, assert_bricks_equal, wait_until};
use tests::scale::pick;

use super::writer::{TIMEOUT, Writer, brick_dir, populate};

/// Base number of files that are healed to a new brick.
const FILES: usize = 800;

/// Runs `replace-brick` on host `via_host`. Returns whether the command also removed the old brick's
/// `.mortar` directory; on a slow disk it may not, and reports that.
fn replace(cluster: &Cluster, volume: &str, via_host: &str, old: &str, new: &str) -> bool {
    let message = cluster
        .mortar(
            via_host,
            &format!("volume replace-brick {volume} {old} {new} commit force"),
        )
        .ok();
    assert!(
        message.starts_with(
            "volume replace-brick: success: replace-brick commit force operation successful"
        ),
        "{message}"
    );
    !message.contains("could not be removed")
}

/// Asserts that the volume consists of exactly `bricks`, and that they are healed and identical.
fn assert_bricks_are(cluster: &Cluster, writer: &Writer, bricks: [&str; 2]) {
    cluster.wait_healed(VOLUME);
    wait_until(TIMEOUT, "the replaced brick has left the volume", || {
        cluster.volume(VOLUME).bricks.len() == 2
    });
    let info = cluster
        .any_peer()
        .mortar(&format!("volume info {VOLUME}"))
        .ok();
    for brick in bricks {
        assert!(info.contains(&format!(": {brick}\n")), "{brick}: {info}");
    }
    writer.while_paused(|| assert_bricks_equal(&brick_dir(bricks[0]), &brick_dir(bricks[1])));
    cluster.assert_volume_check_clean(VOLUME);
    writer.wait_for_progress();
}

fn id_of(cluster: &Cluster, volume: &str, brick: &str) -> u64 {
    let path = brick_dir(brick);
    let volume = cluster.volume(volume);
    let found = volume
        .bricks
        .iter()
        .find(|one| Path::new(&one.path) == path);
    found.expect("the brick belongs to the volume").id
}

fn is_brick(dir: &Path) -> bool {
    dir.join(".mortar/volume").exists()
}

fn initial_brick_spec(host: &Host, cluster: &Cluster) -> String {
    format!("{}:{}", host.name, cluster.brick(&host.name).display())
}

/// Kills brickd on `dead` and replaces its brick with one on `other`. Asserts that the restarted
/// host no longer serves the old brick and can be detached.
fn replace_dead(
    cluster: &Cluster,
    writer: &Writer,
    (dead, old): (&Host, &str),
    remaining: &str,
    other: &Host,
) {
    let new = other.brick_spec("third");
    let gone = id_of(cluster, VOLUME, old);
    dead.kill_brickd();
    replace(cluster, VOLUME, &other.name, old, &new);
    writer.wait_for_progress();
    assert_bricks_are(cluster, writer, [remaining, &new]);
    dead.start_brickd();
    writer.wait_for_progress();
    assert!(
        is_brick(&brick_dir(old)),
        "the old brick could not be cleaned up while its host was down"
    );
    wait_until(TIMEOUT, "the old brick is not served", || {
        let states = dead.brick_states(VOLUME).unwrap_or_default();
        !states.is_empty() && states.iter().all(|state| state.id != gone)
    });
    let again = format!("volume replace-brick {VOLUME} {new} {old} commit force");
    let again = other.mortar(&again).refused();
    assert!(again.contains("is already part of a volume"), "{again}");
    assert_bricks_are(cluster, writer, [remaining, &new]);
    other.mortar(&format!("peer detach {}", dead.name)).ok();
    writer.wait_for_progress();
}

#[test(busy)]
fn a_backup_a_primary_and_a_dead_brick_are_replaced_under_load() {
    let cluster = Cluster::three_peers();
    let mount = cluster.mount("client", "gfs01,gfs02,gfs03:/v01", "");
    populate(mount.path(), pick(FILES / 4, FILES * 4));
    let writer = Writer::start(mount.path());

    // Replace a running backup.
    let (primary, backup) = (cluster.primary(VOLUME), cluster.backup(VOLUME));
    let (first, old) = (
        initial_brick_spec(primary, &cluster),
        initial_brick_spec(backup, &cluster),
    );
    let spare = cluster.host("gfs03").brick_spec("spare");
    let freed = replace(&cluster, VOLUME, "gfs03", &old, &spare);
    writer.wait_for_progress();
    assert_bricks_are(&cluster, &writer, [&first, &spare]);
    assert_eq!(is_brick(&brick_dir(&old)), !freed);
    assert!(
        brick_dir(&old).join("big").exists(),
        "the replaced brick must keep its files"
    );

    // Replace the running primary.
    let primary = cluster.primary(VOLUME).name.clone();
    let (old, remaining) = if primary == "gfs03" {
        (spare, first)
    } else {
        (first, spare)
    };
    let second = backup.brick_spec("second");
    let freed = replace(&cluster, VOLUME, &primary, &old, &second);
    writer.wait_for_progress();
    assert_bricks_are(&cluster, &writer, [&remaining, &second]);
    assert_eq!(is_brick(&brick_dir(&old)), !freed);

    // Replace the current primary while its host is down.
    let dead = cluster.host(remaining.split(':').next().unwrap());
    let names = ["gfs01", "gfs02", "gfs03"];
    let other = |name: &&str| **name != *dead.name && **name != *backup.name;
    let third = cluster.host(names.iter().find(|name| other(name)).unwrap());
    replace_dead(&cluster, &writer, (dead, &remaining), &second, third);

    writer.finish();
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}

#[test]
fn a_healthy_brick_stays_until_its_replacement_is_in_sync() {
    let cluster = Cluster::three_peers();
    let mount = cluster.mount("client", "gfs01,gfs02,gfs03:/v01", "");
    let writer = Writer::start(mount.path());
    let [old, kept] = ["gfs01", "gfs02"].map(|it| initial_brick_spec(cluster.host(it), &cluster));
    let [new, other] = ["new", "other"].map(|it| cluster.host("gfs03").brick_spec(it));
    let first_epoch = cluster.volume(VOLUME).sets[0].epoch.clone().unwrap().number;
    cluster.mortar("gfs03", "volume heal v01 disable").ok();
    replace(&cluster, VOLUME, "gfs02", &old, &new);
    assert_refused(
        &cluster,
        &format!("replace-brick v01 {kept} {other} commit force"),
        "is still being filled",
    );
    cluster.mortar("gfs03", "volume heal v01 enable").ok();
    wait_until(TIMEOUT, "the old brick has left", || {
        cluster.volume(VOLUME).bricks.len() == 2
    });
    assert_bricks_are(&cluster, &writer, [&new, &kept]);
    let set = &cluster.volume(VOLUME).sets[0];
    assert_eq!(set.bricks[0], id_of(&cluster, VOLUME, &new));
    let mut epochs = set
        .history
        .iter()
        .chain(&set.epoch)
        .filter(|it| it.number >= first_epoch);
    assert!(epochs.all(|it| it.in_sync.len() >= 2), "{set:?}");
    writer.finish();
}

/// Asserts that `mortar volume` with the arguments `args` fails with a message containing
/// `reason`, and leaves the volume's bricks and sets unchanged.
#[track_caller]
fn assert_refused(cluster: &Cluster, args: &str, reason: &str) {
    let before = cluster.volume(VOLUME);
    let message = cluster.mortar("gfs03", &format!("volume {args}")).refused();
    assert!(message.contains(reason), "{args}: {message}");
    assert!(message.contains(": failed: "), "{args}: {message}");
    let now = cluster.volume(VOLUME);
    let (now, before) = ((now.bricks, now.sets), (before.bricks, before.sets));
    assert_eq!(now, before, "{args}");
}

/// Asserts that `mortar volume` with the arguments `args` prints exactly the success message for
/// the `reset-brick` step `message`.
#[track_caller]
fn assert_reset_succeeds(cluster: &Cluster, args: &str, message: &str) {
    let done = cluster.mortar("gfs03", &format!("volume {args}")).ok();
    let expected =
        format!("volume reset-brick: success: reset-brick {message} operation successful");
    assert_eq!(done.trim(), expected);
}

#[test(busy, long)]
fn reset_brick_rebuilds_a_brick_and_unsafe_commands_are_rejected() {
    let cluster = Cluster::three_peers();
    let mount = cluster.mount("client", "gfs01,gfs02,gfs03:/v01", "");
    populate(mount.path(), FILES / 4);
    let writer = Writer::start(mount.path());
    let kept = initial_brick_spec(cluster.primary(VOLUME), &cluster);
    let emptied = initial_brick_spec(cluster.backup(VOLUME), &cluster);
    let spare = cluster.host("gfs03").brick_spec("spare");
    let refused = |args: &str, reason: &str| assert_refused(&cluster, args, reason);
    let replace = format!("replace-brick {VOLUME}");
    refused(
        &format!("{replace} gfs01:/none {spare} commit force"),
        "does not exist in volume: v01",
    );
    refused(
        &format!("{replace} {emptied} {kept} commit force"),
        "is already part of a volume",
    );
    refused(
        &format!("{replace} {emptied} {spare} commit"),
        "commit force",
    );
    let reset = format!("reset-brick {VOLUME} {emptied}");
    refused(
        &format!("{reset} {emptied} commit force"),
        "Source brick must be stopped",
    );

    assert_reset_succeeds(&cluster, &format!("{reset} start"), "start");
    refused(
        &format!("reset-brick {VOLUME} {kept} start"),
        "no in-sync replica would remain",
    );
    assert!(
        !brick_dir(&spare).exists(),
        "a rejected command must not leave a brick directory"
    );
    refused(
        &format!("{reset} {spare} commit force"),
        "please use replace-brick command",
    );
    refused(
        &format!("{reset} {emptied} commit"),
        "is already part of a volume",
    );
    let old = id_of(&cluster, VOLUME, &emptied);
    fs::remove_dir_all(brick_dir(&emptied)).unwrap();
    fs::create_dir(brick_dir(&emptied)).unwrap();
    writer.wait_for_progress();
    let commit = format!("{reset} {emptied} commit force");
    assert_reset_succeeds(&cluster, &commit, "commit force");
    assert_ne!(
        id_of(&cluster, VOLUME, &emptied),
        old,
        "the reset brick must have a new id"
    );
    assert_bricks_are(&cluster, &writer, [&kept, &emptied]);

    // Reset the brick three more times: with its old contents ('force' discards them), with its
    // directory emptied, and with a manual copy of the other brick.
    let leave = |_: &Path| {};
    let empty = |dir: &Path| {
        for entry in fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            let removed = if path.is_dir() {
                fs::remove_dir_all
            } else {
                fs::remove_file
            };
            removed(&path).unwrap();
        }
    };
    let copy = |to: &Path| {
        let from = brick_dir(&kept);
        writer.while_paused(|| {
            fs::remove_dir_all(to).unwrap();
            let mut cp = std::process::Command::new("cp");
            // A running brickd renames temporary files, which makes cp fail.
            let host = cluster.host(kept.split_once(':').unwrap().0);
            host.freeze_brickd();
            let copied = cp.arg("-a").args([&from, to]).status().unwrap();
            host.thaw_brickd();
            assert!(copied.success(), "{copied}");
        });
    };
    for change in [&leave as &dyn Fn(&Path), &empty, &copy] {
        assert_reset_succeeds(&cluster, &format!("{reset} start"), "start");
        writer.wait_for_progress();
        change(&brick_dir(&emptied));
        assert_reset_succeeds(&cluster, &commit, "commit force");
        assert_bricks_are(&cluster, &writer, [&kept, &emptied]);
    }
    writer.finish();
    mount.unmount();
    cluster.assert_logs_clean(&[]);
}
