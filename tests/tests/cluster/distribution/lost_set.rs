//! All bricks of a replica set are permanently lost, and the administrator abandons the set.

use std::fs;
use std::time::Duration;

use mortar_proto::control::{PrepareBrickRequest, PrepareStep};
use mortar_proto::registry::command::What;
use mortar_proto::registry::{Brick, BrickStatus, Command, ReplaceBrick};
use tests::cluster::{CLI_TIMEOUT, Cluster, VOLUME, run, wait_until};

use super::fixture::{SOURCE, cluster, contents, create_dir_in_set, write_synced};

const TIMEOUT: Duration = Duration::from_secs(120);
const SOURCE_BRICK: &str = "volume heal v01 split-brain source-brick";

#[test]
fn entries_pointing_to_a_lost_set_return_eio_and_can_be_removed() {
    let cluster = cluster();
    let mount = cluster.mount("client", SOURCE, "");
    let (kept, lost) = (
        create_dir_in_set(&cluster, &mount, 0, "kept"),
        create_dir_in_set(&cluster, &mount, 1, "lost"),
    );
    write_synced(&kept.join("file"), "kept");
    write_synced(&lost.join("file"), "lost");
    fs::rename(lost.join("file"), kept.join("remote")).unwrap();
    let host = cluster.host("gfs02");
    let brick = host.brick_spec("brick");
    let reset = |step: &str| host.mortar(&format!("volume reset-brick {VOLUME} {brick} {step}"));

    // A brick that is merely stopped cannot be abandoned.
    host.mortar(&format!("brick stop {brick}")).ok();
    wait_until(TIMEOUT, "the brick has stopped", || {
        host.brick_states(VOLUME)
            .unwrap()
            .iter()
            .any(|it| !it.online)
    });
    let refused = reset(&format!("{brick} commit force")).refused();
    assert!(refused.contains("still holds files"), "{refused}");
    assert!(
        refused.contains("'mortar volume start v01 force'"),
        "{refused}"
    );
    host.mortar("volume start v01 force").ok();
    cluster.wait_in_sync(VOLUME);

    // Neither can a brick whose host may just be rebooting.
    host.kill_brickd();
    let new = cluster.host("gfs03").brick_spec("brick");
    let replace = format!("volume replace-brick {VOLUME} {brick} {new} commit force");
    wait_until(TIMEOUT, "the error suggests reset-brick", || {
        let refused = cluster.mortar("gfs03", &replace).refused();
        refused.contains("reset-brick v01 BRICK start")
    });

    fs::remove_dir_all(host.brick("brick")).unwrap();
    host.start_brickd();
    reset("start").ok();
    let output = reset(&format!("{brick} commit force")).ok();
    assert!(
        output.contains("replica set 1 has been recreated empty"),
        "{output}"
    );
    cluster.wait_in_sync(VOLUME);
    let listed = host.mortar(&format!("volume check {VOLUME}")).refused();
    assert!(
        listed.contains("/lost") && listed.contains("/kept/remote"),
        "{listed}"
    );
    let other = cluster.mount("client", SOURCE, "");
    let error = fs::read(other.join("kept/remote")).unwrap_err();
    assert_eq!(error.raw_os_error(), Some(libc::EIO));
    let script = "ls -l . kept; rm -rf lost; rm kept/remote; find .; touch $(seq 20)";
    run(host.script(other.path(), script), CLI_TIMEOUT).ok();
    assert_eq!(contents(&kept), ["kept"]);
    write_synced(
        &create_dir_in_set(&cluster, &mount, 1, "new").join("file"),
        "new",
    );
    cluster.assert_volume_check_clean(VOLUME);
}

#[test]
fn check_lists_lost_entries_although_a_quota_has_lost_its_parent() {
    let cluster = cluster();
    let mount = cluster.mount("client", SOURCE, "");
    let tenant = create_dir_in_set(&cluster, &mount, 0, "tenant");
    let lost = create_dir_in_set(&cluster, &mount, 1, "lost");
    write_synced(
        &create_dir_in_set(&cluster, &mount, 1, "other").join("file"),
        "lost",
    );
    fs::rename(tenant, lost.join("tenant")).unwrap();
    for words in ["enable", "limit-usage /lost/tenant 1MB"] {
        crate::quota::quota(&cluster, words).ok();
    }
    let host = cluster.host("gfs02");
    let brick = host.brick_spec("brick");
    host.kill_brickd();
    fs::remove_dir_all(host.brick("brick")).unwrap();
    host.start_brickd();
    for step in ["start", &format!("{brick} commit force")] {
        host.mortar(&format!("volume reset-brick {VOLUME} {brick} {step}"))
            .ok();
    }
    cluster.wait_in_sync(VOLUME);
    let listed = host.mortar(&format!("volume check {VOLUME}")).refused();
    assert!(listed.contains("/other"), "{listed}");
}

#[test]
fn remove_brick_force_abandons_only_a_lost_set() {
    let peers = ["gfs01", "gfs02", "gfs03", "gfs04", "gfs05"];
    let cluster = Cluster::new(&[&peers[..], &["client"]].concat());
    let bricks =
        ["gfs01", "gfs02", "gfs03", "gfs05"].map(|it| cluster.host(it).brick_spec("brick"));
    cluster.bootstrap_with_bricks(&peers, &bricks, 2);
    let mount = cluster.mount("client", SOURCE, "");
    write_synced(
        &create_dir_in_set(&cluster, &mount, 0, "kept").join("file"),
        "kept",
    );
    write_synced(
        &create_dir_in_set(&cluster, &mount, 1, "lost").join("file"),
        "lost",
    );
    let remove = |bricks: &[String]| {
        let words = format!("volume remove-brick {VOLUME} {} force", bricks.join(" "));
        cluster.mortar("gfs01", &words)
    };
    let refused = remove(&bricks[2..]).refused();
    assert!(
        refused.contains("'force' would lose the files"),
        "{refused}"
    );

    for host in ["gfs03", "gfs05"] {
        cluster.host(host).kill_brickd();
    }
    let refused = remove(&bricks[2..3]).refused();
    assert!(refused.contains("consists of: "), "{refused}");
    let output = remove(&bricks[2..]).ok();
    assert!(
        output.contains("replica set 1 has been recreated empty"),
        "{output}"
    );
    cluster.wait_healed(VOLUME);
    let mount = cluster.mount("client", SOURCE, "");
    fs::remove_dir(mount.join("lost")).unwrap();
    write_synced(
        &create_dir_in_set(&cluster, &mount, 1, "new").join("file"),
        "new",
    );
    assert_eq!(contents(mount.path()), ["kept", "new"]);
    cluster.assert_volume_check_clean(VOLUME);
}

#[test]
fn interrupted_abandon_is_completed_by_the_command_in_its_error() {
    complete_interrupted_abandon("volume start v01 force");
}

#[test]
fn interrupted_abandon_is_completed_by_the_command_in_volume_status() {
    complete_interrupted_abandon(SOURCE_BRICK);
}

/// Performs the steps of `replace-brick` manually, except the last one, which starts the empty set.
/// Then asserts that the command `cure` completes the replacement.
fn complete_interrupted_abandon(cure: &str) {
    let cluster = cluster();
    let [admin, lost] = ["gfs01", "gfs02"].map(|name| cluster.host(name));
    let [old, new] = ["brick", "new"].map(|path| lost.brick_spec(path));
    admin.mortar(&format!("brick stop {old}")).ok();
    let volume = cluster.volume(VOLUME);
    let with = Brick {
        id: 7,
        path: lost.brick("new").display().to_string(),
        status: BrickStatus::BrickUp.into(),
        ..volume.bricks[1].clone()
    };
    let prepare = PrepareBrickRequest {
        volume: volume.name.clone(),
        volume_id: volume.id.clone(),
        brick: with.id,
        path: with.path.clone(),
        force: true,
        step: PrepareStep::PrepareMake.into(),
        set: 1,
        ..PrepareBrickRequest::default()
    };
    assert_eq!(admin.prepare_at(lost, prepare).refusal, "");
    let what = Some(What::GiveUpSet(ReplaceBrick {
        volume: volume.name,
        brick: volume.bricks[1].id,
        with: Some(with),
        limits: None,
    }));
    let outcome = lost.propose_at(cluster.leader(), Command { what });
    assert_eq!(outcome.unwrap().refusal, "");

    wait_until(TIMEOUT, "volume status suggests source-brick", || {
        let output = admin.mortar("volume status v01").combined_output();
        output.contains(&format!("{SOURCE_BRICK} {new}"))
    });
    admin.mortar(&format!("{cure} {new}")).ok();
    let mount = cluster.mount("client", SOURCE, "");
    let file = create_dir_in_set(&cluster, &mount, 1, "new").join("file");
    write_synced(&file, "new");
    cluster.assert_volume_check_clean(VOLUME);
}

#[test(long)]
fn files_of_other_sets_are_recovered_after_the_root_set_is_lost() {
    let peers = ["gfs01", "gfs02", "gfs03"];
    let cluster = Cluster::new(&["gfs01", "gfs02", "gfs03", "client"]);
    let spec = |host: &str, path: &str| cluster.host(host).brick_spec(path);
    let bricks = [
        spec("gfs01", "brick"),
        spec("gfs02", "brick"),
        spec("gfs02", "b1"),
        spec("gfs03", "b1"),
    ];
    cluster.bootstrap_with_bricks(&peers, &bricks, 2);
    let mount = cluster.mount("client", SOURCE, "");
    write_synced(
        &create_dir_in_set(&cluster, &mount, 1, "tree").join("file"),
        "survivor",
    );
    mount.unmount();
    let mortar = |words: String| cluster.mortar("gfs03", &words);
    mortar(format!("volume stop {VOLUME}")).ok();
    cluster.host("gfs01").kill_brickd();
    cluster.host("gfs02").stop_brickd();
    fs::remove_dir_all(cluster.host("gfs02").brick("brick")).unwrap();
    cluster.host("gfs02").start_brickd();
    wait_until(TIMEOUT, "the volume is started", || {
        mortar(format!("volume start {VOLUME}"))
            .combined_output()
            .contains("already started")
    });

    let new = [spec("gfs03", "new"), spec("gfs02", "new")];
    let replace = |at: usize| {
        mortar(format!(
            "volume replace-brick {VOLUME} {} {} commit force",
            bricks[at], new[at]
        ))
    };
    // The other brick's host may just be rebooting.
    let refused = replace(1).refused();
    assert!(refused.contains("reset-brick v01 BRICK start"), "{refused}");
    let doctor = mortar("doctor".to_owned()).refused();
    assert!(doctor.contains("reset-brick v01 BRICK start"), "{doctor}");
    for brick in &bricks[..2] {
        mortar(format!("volume reset-brick {VOLUME} {brick} start")).ok();
    }
    replace(0).ok();
    replace(1).ok();
    let mount = cluster.mount("client", SOURCE, "");
    wait_until(TIMEOUT, "root can read the surviving file", || {
        contents(mount.path()) == ["survivor"]
    });
    cluster.wait_healed(VOLUME);
}
