//! Restores and clones of snapshots, where they meet other features.

use std::time::Duration;

use libc::{O_CREAT, O_RDWR};
use mortar_common::FsError;
use mortar_common::destruction::Site;

use super::disasters::{REGISTRY_BACKUP, restore_registry};
use super::snapshots::{churn, create, run};
use super::{NO_SPILL, SPREAD, assert_fails, scenarios};
use crate::faults::{Fault, isolate};
use crate::kernel::{App, Mount};
use crate::os::disk::{Backup, home};
use crate::os::network::{Cut, address_of, wait_for_packets};
use crate::os::scheduler::sleep;
use crate::plan::Part::{Quota, VolumeOption};
use crate::plan::{PEERS, WRITE_BEHIND};
use crate::pool::eventually;
use crate::random::Random;
use crate::snapshot_restores::outcome_of;
use crate::snapshots::{Image, OWN, assert_same, image};
use crate::workload::content;
use crate::world::{TOP, World};

scenarios! {
    a_restore_returns_a_tree_and_keeps_the_replaced_one { parts: &[Quota], reaches: &[Site::RestoredEntry] }
    a_restore_returns_a_tree_and_keeps_the_replaced_one as spread { sets: 3, parts: &[SPREAD, Quota] }
    a_restore_fences_open_files { sets: 2, parts: &[SPREAD, Quota] }
    a_restore_fences_open_files as buffering { parts: &[VolumeOption(WRITE_BEHIND), Quota] }
    a_restore_fences_the_opens_of_a_lost_session { sets: 2, parts: &[SPREAD, Quota] }
    a_restore_fences_the_opens_of_a_lost_session as buffering { sets: 2, parts: &[VolumeOption(WRITE_BEHIND), SPREAD, Quota] }
    a_fenced_open_outlives_its_quota_and_the_registry { parts: &[Quota] }
    a_fenced_descriptor_that_cannot_map_stops_no_writeback { parts: &[Quota] }
    a_restore_resumes_after_a_power_loss { sets: 2, parts: &[SPREAD, Quota] }
    a_restore_repeats_what_another_set_has_lost { sets: 2, replicas: 1, parts: &[SPREAD, Quota] }
    an_aborted_restore_is_undone { sets: 2, parts: &[SPREAD, Quota] }
    a_revived_restore_erases_nothing { parts: &[Quota] }
    an_old_registry_backup_loses_no_snapshot_and_no_fence { parts: &[Quota] }
    a_restore_without_space_changes_nothing { parts: &[Quota] }
    a_restore_spares_the_file_of_another_quota { parts: &[Quota] }
    a_removed_directory_returns_with_its_quota { sets: 2, parts: &[SPREAD, Quota] }
    a_restore_overwrites_no_file_with_a_name_outside { parts: &[Quota] }
    a_restore_needs_space_in_the_set_of_each_changed_file { sets: 2, replicas: 1, parts: &[SPREAD, NO_SPILL, Quota] }
    a_restore_reads_no_holes { parts: &[Quota] }
    a_restore_to_a_path_spares_the_renamed_directory { parts: &[Quota] }
    a_restore_does_not_stop_auto_delete { parts: &[Quota] }
    a_clone_omits_no_name { parts: &[Quota] }
    a_volume_is_restored_and_cloned { sets: 2, parts: &[SPREAD, Quota] }
}

#[track_caller]
fn assert_is(world: &World, path: &str, expected: &Image) {
    assert_same(path, &image(&world.apps()[1], path).unwrap(), expected);
}

#[track_caller]
fn mortar(world: &World, words: &str) -> String {
    world
        .pool
        .mortar_on(PEERS[2], &format!("snapshot {words}"))
        .unwrap()
}

/// Fills [`OWN`], gives it a quota, and takes the snapshot `s` of it.
fn prepare(world: &World, random: &mut Random) -> Image {
    churn(world, random, 60);
    ["own/kept", "own/changed"]
        .iter()
        .for_each(|it| world.apps()[0].commit(it));
    world.pool.run("quota v limit-usage /top/own 1GB");
    create(world, "s", "--directory /top/own");
    image(&world.apps()[0], OWN).unwrap()
}

/// Leaves less than 2 MiB.
fn fill_disk(filler: &crate::kernel::File) {
    for len in (21..30).rev().map(|it| 1 << it) {
        while filler
            .fallocate(0, filler.stat().unwrap().size, len)
            .is_ok()
        {}
    }
}

fn safety_of(world: &World) -> String {
    format!(
        "{OWN}/.snaps/{}",
        run(world, "list").lines().last().unwrap()
    )
}

/// Returns in the middle of a restore, with the wanted and the replaced tree.
fn begin_long_restore(world: &World, random: &mut Random) -> [Image; 2] {
    let ([app, ..], paths) = (
        world.apps(),
        Vec::from_iter((0..60).map(|it| format!("{OWN}/large{it}"))),
    );
    app.mkdir(OWN).unwrap();
    paths
        .iter()
        .for_each(|it| app.store(it, &content(random.next(), 70_000)).unwrap());
    let wanted = prepare(world, random);
    paths.chunks(2).for_each(|it| {
        app.remove(&it[0])
            .and_then(|()| app.store(&it[1], b"new"))
            .unwrap()
    });
    churn(world, random, 30);
    let replaced = image(&app, OWN).unwrap();
    sleep(Duration::from_secs(6));
    mortar(world, "restore s --no-wait");
    wait_for_packets(random.within(10..25), 4_000, Duration::from_secs(10));
    assert_fails(app.mkdir("/top/own/new"), FsError::Busy);
    [wanted, replaced]
}

fn a_restore_returns_a_tree_and_keeps_the_replaced_one(world: &World, random: &mut Random) {
    let ([app, ..], wanted) = (world.apps(), prepare(world, random));
    let inodes = || ["/top/own/kept", "/top/own/changed"].map(|it| app.stat(it).unwrap().ino);
    let before = inodes();
    for _ in 0..3 {
        churn(world, random, 40);
        app.store("/top/own/changed", b"new")
            .and_then(|()| app.rename("/top/own/kept", "/top/own/moved"))
            .unwrap();
        let replaced = image(&app, OWN).unwrap();
        // The mounts report their closes.
        sleep(Duration::from_secs(3));
        mortar(world, "restore s");
        assert_is(world, OWN, &wanted);
        assert_is(world, &safety_of(world), &replaced);
    }
    assert_is(world, "/top/own/.snaps/s", &wanted);
    assert_eq!(inodes(), before);
    crate::quotas::verify(world, false);
}

fn a_restore_fences_open_files(world: &World, random: &mut Random) {
    let ([app, _, silent], wanted) = (world.apps(), prepare(world, random));
    let files = [
        (&app, "own/changed"),
        (&app, "own/new"),
        (&silent, "own/kept"),
        (&app, "outside"),
    ]
    .map(|(app, name)| {
        app.open(&format!("{TOP}/{name}"), O_CREAT | O_RDWR)
            .unwrap()
    });
    let cut = isolate(silent.host());
    sleep(Duration::from_secs(15));
    [b"the first", b"the later"]
        .iter()
        .for_each(|it| files[0].write(0, *it).unwrap());
    mortar(world, "restore s");
    drop(cut);
    files[..3]
        .iter()
        .for_each(|it| assert_fails(it.write(0, b"stale"), FsError::Io));
    files[3].write(0, b"fine").unwrap();
    assert_is(world, OWN, &wanted);
    assert!(
        app.load(&(safety_of(world) + "/changed"))
            .unwrap()
            .starts_with(b"the later")
    );
}

/// Restores `s` while the mount of `absent` is unreachable, and no replica knows its session.
fn restore_without(world: &World, absent: &App) -> Cut {
    let cut = isolate(absent.host());
    world.pool.while_killed(&PEERS, || ());
    world.pool.wait_healed();
    mortar(world, "restore s");
    cut
}

fn a_fenced_descriptor_that_cannot_map_stops_no_writeback(world: &World, random: &mut Random) {
    let ([app, _, absent], _) = (world.apps(), prepare(world, random));
    let old = absent.open("/top/own/kept", libc::O_WRONLY).unwrap();
    drop(restore_without(world, &absent));
    assert_fails(old.write(0, b"stale"), FsError::Io);
    let new = absent.open("/top/own/kept", O_RDWR).unwrap();
    new.store(0, b'O').unwrap();
    new.write_back(0, Duration::ZERO).unwrap();
    assert_eq!(app.load("/top/own/kept").unwrap(), b"Own/kept");
}

fn a_fenced_open_outlives_its_quota_and_the_registry(world: &World, random: &mut Random) {
    let ([.., absent], wanted) = (world.apps(), prepare(world, random));
    let file = absent.open("/top/own/kept", O_RDWR).unwrap();
    world
        .pool
        .run_on(PEERS[0], &format!("registry backup {REGISTRY_BACKUP}"));
    // The bricks' definitions then no longer list the backup's revision.
    for size in 1_001..1_070 {
        world
            .pool
            .run(&format!("quota v limit-usage /top/own {size}MB"));
    }
    let cut = restore_without(world, &absent);
    world.pool.run("quota v remove /top/own");
    world.pool.run("quota v limit-usage /top/own 2GB");
    create(world, "retagged", "--directory /top/own");
    drop(cut);
    assert_fails(file.write(0, b"stale"), FsError::Io);
    restore_registry(&world.pool);
    drop(world.pool.volume("start v"));
    eventually("the mount has returned", || absent.store("/top/probe", b""));
    assert_fails(file.write(0, b"stale"), FsError::Io);
    assert_is(world, OWN, &wanted);
}

/// The files are opened before their directory has a quota, and one migrates before the mount returns.
fn a_restore_fences_the_opens_of_a_lost_session(world: &World, random: &mut Random) {
    let [app, _, absent] = world.apps();
    world.mount_on(absent.host()).allow_kills();
    app.mkdir(OWN).unwrap();
    let paths = [0, 1].map(|it| world.store_in(it, &format!("{OWN}/in{it}-"), b"saved"));
    let open = |path: &String| absent.open(path, O_CREAT | O_RDWR).unwrap();
    let (files, outside) = (paths.each_ref().map(open), open(&format!("{TOP}/outside")));
    let wanted = prepare(world, random);
    let cut = restore_without(world, &absent);
    world.remove_set(1);
    drop(cut);
    let assert_fenced = || {
        files
            .iter()
            .for_each(|it| assert_fails(it.write(0, b"stale"), FsError::Io))
    };
    assert_fenced();
    outside.write(0, b"fine").unwrap();
    assert_is(world, OWN, &wanted);
    // New descriptors work, also after another lost session, and revive no old one.
    let new = paths.each_ref().map(open);
    world.pool.while_killed(&PEERS, || ());
    new.iter().for_each(|it| it.write(0, b"fresh").unwrap());
    assert_fenced();
    Fault::KillClient(absent.host(), random.next()).run(world, Duration::ZERO);
    assert_fenced();
}

fn a_restore_resumes_after_a_power_loss(world: &World, random: &mut Random) {
    let [wanted, replaced] = begin_long_restore(world, random);
    Fault::Blackout.run(world, Duration::ZERO);
    assert!(world.pool.mortar("snapshot delete s").is_err());
    assert_eq!(outcome_of(world, "s").unwrap()["state"], "completed");
    Fault::Blackout.run(world, Duration::ZERO);
    assert_is(world, OWN, &wanted);
    assert_is(world, &safety_of(world), &replaced);
}

/// The host that runs the job keeps its power.
fn a_restore_repeats_what_another_set_has_lost(world: &World, random: &mut Random) {
    let [wanted, _] = begin_long_restore(world, random);
    Fault::Server(PEERS[1], crate::faults::ServerFault::PowerLoss).run(world, Duration::ZERO);
    assert_eq!(outcome_of(world, "s").unwrap()["state"], "completed");
    assert_is(world, OWN, &wanted);
}

/// The host that runs the job is stalled, and continues after its successor has finished.
fn an_aborted_restore_is_undone(world: &World, random: &mut Random) {
    let runner = world.pool.primary_of(0);
    let [_, replaced] = begin_long_restore(world, random);
    let cut = isolate(runner);
    world.pool.run_on(PEERS[2], "snapshot abort v");
    drop(cut);
    sleep(Duration::from_secs(10));
    assert_is(world, OWN, &replaced);
}

fn a_revived_restore_erases_nothing(world: &World, random: &mut Random) {
    begin_long_restore(world, random);
    let registries = world
        .pool
        .while_killed(&PEERS, || PEERS.map(|it| Backup::of(home(it).join("data"))));
    assert_eq!(outcome_of(world, "s").unwrap()["state"], "completed");
    world.apps()[0].commit("own/later");
    let later = image(&world.apps()[0], OWN).unwrap();
    world
        .pool
        .while_stopped(&PEERS, || registries.into_iter().for_each(Backup::restore));
    outcome_of(world, "s");
    assert_is(world, OWN, &later);
}

fn an_old_registry_backup_loses_no_snapshot_and_no_fence(world: &World, random: &mut Random) {
    world
        .pool
        .run_on(PEERS[0], &format!("registry backup {REGISTRY_BACKUP}"));
    let [wanted, replaced] = begin_long_restore(world, random);
    restore_registry(&world.pool);
    drop(world.pool.volume("start v"));
    world
        .pool
        .wait_for_text(PEERS[2], "snapshot jobs", "the registry has lost it");
    assert_fails(world.apps()[1].load("/top/own/kept"), FsError::Busy);
    mortar(world, "abort v force");
    assert_is(world, &safety_of(world), &replaced);
    run(world, "restore s");
    assert_is(world, OWN, &wanted);
}

fn a_restore_without_space_changes_nothing(world: &World, random: &mut Random) {
    let [app, ..] = world.apps();
    app.mkdir(OWN)
        .and_then(|()| app.store("/top/own/large", &content(1, 4 << 20)))
        .unwrap();
    let wanted = prepare(world, random);
    app.remove("/top/own/large").unwrap();
    let (before, filler) = (
        image(&app, OWN).unwrap(),
        app.open("/top/filler", O_CREAT | O_RDWR).unwrap(),
    );
    fill_disk(&filler);
    assert!(
        world
            .pool
            .mortar("snapshot restore s")
            .unwrap_err()
            .contains("MiB are free")
    );
    assert_is(world, OWN, &before);
    assert_eq!(run(world, "list").trim(), "s");
    filler.truncate(0).unwrap();
    run(world, "restore s");
    assert_is(world, OWN, &wanted);
}

/// The file has its tag through a link that is gone, so no snapshot of [`OWN`] covers it.
fn a_restore_spares_the_file_of_another_quota(world: &World, random: &mut Random) {
    let [app, ..] = world.apps();
    [OWN, "/top/other"]
        .iter()
        .for_each(|it| app.mkdir(it).unwrap());
    app.store("/top/other/f", b"only copy")
        .and_then(|()| app.link("/top/other/f", "/top/own/f"))
        .unwrap();
    world.pool.run("quota v limit-usage /top/other 1GB");
    prepare(world, random);
    app.remove("/top/other/f")
        .and_then(|()| app.rename("/top/own/f", "/top/own/g"))
        .unwrap();
    assert!(mortar(world, "restore s").contains("another quota"));
    assert_eq!(app.load("/top/own/g").unwrap(), b"only copy");
    app.remove("/top/own/g").unwrap();
}

fn a_removed_directory_returns_with_its_quota(world: &World, random: &mut Random) {
    let ([app, ..], wanted) = (world.apps(), prepare(world, random));
    app.empty(TOP).and_then(|()| app.mkdir(OWN)).unwrap();
    app.commit("own/successor");
    mortar(world, "restore s");
    assert_is(world, OWN, &wanted);
    let kept = app
        .list(TOP)
        .unwrap()
        .into_iter()
        .find(|it| it.starts_with("own.before-restore-"))
        .unwrap();
    assert_eq!(app.list(&format!("{TOP}/{kept}")).unwrap(), ["successor"]);
    assert_ne!(crate::quotas::list(world)[1]["state"], "missing");
    crate::quotas::verify(world, false);
}

fn a_volume_is_restored_and_cloned(world: &World, random: &mut Random) {
    let ([app, ..], own) = (world.apps(), prepare(world, random));
    let wanted = image(&app, "").unwrap();
    create(world, "whole", "");
    app.empty(TOP).unwrap();
    let open = app.open("/top/open", O_CREAT | O_RDWR).unwrap();
    world.remove_set(0);
    assert!(
        world
            .pool
            .mortar("snapshot restore whole")
            .unwrap_err()
            .contains("needs to be stopped")
    );
    world.pool.run_on(PEERS[2], "volume stop v");
    mortar(world, "restore whole");
    world.pool.run_on(PEERS[2], "volume start v");
    assert_fails(open.write(0, b"stale"), FsError::Io);
    assert_is(world, "", &wanted);
    assert_ne!(crate::quotas::list(world)[1]["state"], "missing");
    mortar(world, "clone copy s force");
    world.pool.run("start copy");
    for source in ["copy", "snaps/s/v", "snaps/whole/v/top/own"] {
        let mount = eventually("it can be mounted", || {
            Mount::new(
                app.host(),
                &format!("{}:/{source}", address_of(PEERS[2])),
                "",
            )
        });
        assert_same(source, &image(&App::new(&mount), "").unwrap(), &own);
    }
}

fn a_restore_overwrites_no_file_with_a_name_outside(world: &World, _: &mut Random) {
    let [app, ..] = world.apps();
    app.mkdir(OWN).unwrap();
    app.commit("own/f");
    create(world, "s", "");
    app.commit("outside");
    app.remove("/top/own/f")
        .and_then(|()| app.link("/top/outside", "/top/own/f"))
        .unwrap();
    world.pool.run("quota v limit-usage /top/own 1GB");
    sleep(Duration::from_secs(6));
    mortar(world, "restore s --directory /top/own");
    assert_eq!(app.load("/top/outside").unwrap(), b"outside");
    assert_eq!(app.load("/top/own/f").unwrap(), b"own/f");
    app.remove("/top/outside").unwrap();
}

fn a_restore_needs_space_in_the_set_of_each_changed_file(world: &World, random: &mut Random) {
    let [app, ..] = world.apps();
    app.mkdir(OWN).unwrap();
    let [path, filler] = ["/top/own/f", "/top/filler"].map(|it| world.store_in(1, it, b"old"));
    prepare(world, random);
    app.store(&path, &content(1, 4 << 20)).unwrap();
    let filler = app.open(&filler, O_RDWR).unwrap();
    fill_disk(&filler);
    sleep(Duration::from_secs(6));
    assert!(
        world
            .pool
            .mortar("snapshot restore s")
            .unwrap_err()
            .contains("MiB are free")
    );
    filler.truncate(0).unwrap();
}

fn a_restore_reads_no_holes(world: &World, random: &mut Random) {
    let resize = |size| {
        world.apps()[0]
            .open("/top/own/sparse", O_CREAT | O_RDWR)
            .unwrap()
            .truncate(size)
            .unwrap()
    };
    world.apps()[0].mkdir(OWN).unwrap();
    resize(64 << 20);
    let wanted = prepare(world, random);
    resize(0);
    sleep(Duration::from_secs(6));
    mortar(world, "restore s");
    assert!(
        outcome_of(world, "s").unwrap()["progress"]["bytes"]
            .as_u64()
            .unwrap()
            < 4 << 20
    );
    assert_is(world, OWN, &wanted);
}

fn a_restore_to_a_path_spares_the_renamed_directory(world: &World, random: &mut Random) {
    let ([app, ..], wanted) = (world.apps(), prepare(world, random));
    app.commit("own/later");
    app.rename(OWN, "/top/aside").unwrap();
    mortar(world, "restore s --directory /top/own");
    app.stat("/top/aside/later").unwrap();
    assert_is(world, OWN, &wanted);
}

fn a_restore_does_not_stop_auto_delete(world: &World, random: &mut Random) {
    prepare(world, random);
    for words in [
        "config v snap-max-hard-limit 2",
        "config auto-delete enable",
        "restore s",
        "create t v --directory /top/own",
    ] {
        mortar(world, words);
    }
    assert_eq!(mortar(world, "list").lines().count(), 2);
}

fn a_clone_omits_no_name(world: &World, random: &mut Random) {
    world.apps()[0].mkdir(OWN).unwrap();
    world.apps()[0].commit("own/.split-brain");
    prepare(world, random);
    assert!(
        world
            .pool
            .mortar("snapshot clone copy s force")
            .unwrap_err()
            .contains(".split-brain")
    );
}
