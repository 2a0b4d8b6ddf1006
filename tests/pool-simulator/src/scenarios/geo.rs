//! Geo-replication, where it meets other features.

use std::time::Duration;

use libc::{O_CREAT, O_RDWR};
use mortar_common::FsError;
use mortar_common::destruction::Site;

use super::disasters::{REGISTRY_BACKUP, restore_registry};
use super::snapshots::churn;
use super::{SPREAD, assert_fails, scenarios};
use crate::faults::black_out;
use crate::geo::{Secondary, cut_link, exact_image, fail_over_and_back, wait_for_image};
use crate::kernel::App;
use crate::os::disk::{Backup, Disk, corrupt, home};
use crate::os::scheduler::sleep;
use crate::plan::Part::{Geo, Quota, VolumeOption};
use crate::plan::{FAR_PEERS, PEERS, WRITE_BEHIND};
use crate::pool::{Pool, eventually};
use crate::random::Random;
use crate::snapshots::{Image, assert_same};
use crate::workload::content;
use crate::world::World;

scenarios! {
    a_secondary_follows_fails_over_and_back { sets: 2, parts: &[Geo, SPREAD, Quota], reaches: &[Site::ReplicatedEntry], seeds: 2 }
    a_round_sends_no_data_twice { sets: 2, parts: &[Geo, SPREAD] }
    half_a_round_is_hidden_and_survives_a_power_loss { parts: &[Geo] }
    a_round_repeats_what_another_set_has_lost { parts: &[Geo] }
    a_revived_session_erases_nothing { parts: &[Geo] }
    a_demotion_keeps_buffered_writes_and_ends_open_files { parts: &[Geo, VolumeOption(WRITE_BEHIND)] }
    a_full_secondary_says_so_and_can_be_promoted { parts: &[Geo] }
    a_full_former_primary_can_make_room_and_follow { parts: &[Geo] }
    a_named_round_outlives_its_expiry_and_its_registry { parts: &[Geo] }
    a_primary_that_has_lost_data_stops_its_session { replicas: 1, parts: &[Geo] }
    a_round_sends_no_rotten_block { parts: &[Geo] }
    a_drill_replaces_no_real_data { parts: &[Geo] }
    a_session_continues_after_a_split_brain { peers: 2, parts: &[Geo] }
}

pub(super) fn far(world: &World) -> &Secondary {
    world.secondary.as_ref().unwrap()
}

fn image(app: &App) -> Image {
    exact_image(app, "", None).unwrap()
}

/// Completes a round, and compares the sites. Returns the bytes that the round has sent.
pub(super) fn sync(world: &World) -> u64 {
    world.pool.checkpoint();
    far(world).wait_for(&image(&world.apps()[0]));
    far(world).pool.session()["last_round"]["bytes"]
        .as_u64()
        .unwrap()
}

pub(super) fn wait_for_stall(pool: &Pool, text: &str) -> String {
    pool.wait_for_text(pool.hosts[0], "volume geo-replication status", text)
}

/// Returns in the middle of a round that sends 3 MB, with the tree of the last complete one.
pub(super) fn begin_long_round(world: &World, random: &mut Random) -> Image {
    let [app, ..] = world.apps();
    let fill = |random: &mut Random| {
        for at in 0..10 {
            drop(app.mkdir(&format!("/top/{at}")));
            app.store(&format!("/top/{at}/file"), &content(random.next(), 300_000))
                .unwrap();
        }
    };
    churn(world, random, 40);
    fill(random);
    sync(world);
    let before = image(&app);
    churn(world, random, 40);
    fill(random);
    world.pool.geo("config bandwidth-limit 300KB");
    world.pool.geo("config checkpoint now");
    eventually("half of the round has arrived", || {
        far(world).pool.session()["running_round"]["bytes"]
            .as_u64()
            .filter(|it| *it > 1_200_000)
            .ok_or(())
    });
    before
}

fn a_secondary_follows_fails_over_and_back(world: &World, random: &mut Random) {
    for _ in 0..4 {
        churn(world, random, 50);
        sync(world);
    }
    assert_fails(far(world).app().mkdir("/new"), FsError::ReadOnly);
    fail_over_and_back(world, random);
    churn(world, random, 50);
    sync(world);
    far(world).pool.run("check v");
}

fn a_round_sends_no_data_twice(world: &World, random: &mut Random) {
    let ([app, ..], pool) = (world.apps(), &far(world).pool);
    ["/top/a", "/top/a/b", "/top/a/b/c", "/top/many"]
        .iter()
        .for_each(|it| app.mkdir(it).unwrap());
    app.store("/top/many/0", b"").unwrap();
    app.store("/top/many/1", b"").unwrap();
    app.store("/top/a/b/c/file", &content(random.next(), 1_500_000))
        .unwrap();
    let (file, sparse) = (
        app.open("/top/a/b/c/file", O_RDWR).unwrap(),
        app.open("/top/sparse", O_CREAT | O_RDWR).unwrap(),
    );
    sparse.write(10 << 30, b"far").unwrap();
    assert!(sync(world) < 2_000_000);
    for (from, to) in [
        ("/top/a/b/c", "/top/c"),
        ("/top/a/b", "/top/c/b"),
        ("/top/a", "/top/c/b/a"),
        ("/top/c/file", "/top/many/0"),
    ] {
        app.rename(from, to).unwrap();
    }
    app.link("/top/many/0", "/top/link")
        .and_then(|()| app.empty("/top/c/b/a"))
        .unwrap();
    file.write(700_000, b"one block")
        .and_then(|()| {
            file.fallocate(
                libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE,
                0,
                1 << 19,
            )
        })
        .unwrap();
    assert!(sync(world) < 80_000);
    world.pool.geo("pause");
    file.write(1_500_000, b"appended")
        .and_then(|()| app.remove("/top/many/1"))
        .unwrap();
    // A file in another set than its name is removed in the background. The volume is not idle until then.
    sleep(Duration::from_secs(10));
    world.pool.geo("resume");
    assert!(sync(world) < 80_000);
    let rounds =
        [&world.pool, pool].map(|it| it.session()["rounds"].as_array().unwrap().last().cloned());
    let synced = pool.session()["last_synced_secs"].take();
    world.pool.geo("config interval 2");
    eventually("an idle round ends", || {
        (pool.session()["last_synced_secs"] != synced)
            .then_some(())
            .ok_or(())
    });
    assert_eq!(
        [&world.pool, pool].map(|it| it.session()["rounds"].as_array().unwrap().last().cloned()),
        rounds
    );
}

fn half_a_round_is_hidden_and_survives_a_power_loss(world: &World, random: &mut Random) {
    let (before, secondary) = (begin_long_round(world, random), far(world));
    let cut = cut_link();
    assert!(wait_for_stall(&world.pool, "is unreachable").contains("delete force"));
    assert_same("the secondary", &image(&secondary.app()), &before);
    secondary
        .pool
        .mortar("snapshot create named v no-timestamp")
        .unwrap();
    FAR_PEERS.iter().for_each(|it| Disk(*it).sync());
    black_out(&secondary.pool, Duration::ZERO);
    drop(cut);
    secondary.wait_for(&image(&world.apps()[0]));
    eventually("only the rest was sent", || {
        secondary.pool.session()["last_round"]["bytes"]
            .as_u64()
            .filter(|it| *it < 2_800_000)
            .ok_or(())
    });
    assert_same(
        "its snapshot",
        &exact_image(&secondary.app(), "/.snaps/named", None).unwrap(),
        &before,
    );
}

fn a_round_repeats_what_another_set_has_lost(world: &World, random: &mut Random) {
    let pool = &far(world).pool;
    pool.run(&format!("add-brick v {} force", pool.new_set(1, 2)));
    begin_long_round(world, random);
    world.pool.geo("pause");
    FAR_PEERS[1..].iter().for_each(|it| pool.power_off(*it));
    FAR_PEERS[1..].iter().for_each(|it| pool.start(*it));
    pool.wait_healed();
    world.pool.geo("resume");
    sync(world);
    // Migrations at both sites change nothing.
    pool.run(&format!("remove-brick v {} start", pool.bricks_of(0)));
    world
        .pool
        .run(&format!("add-brick v {} force", world.pool.new_set(1, 2)));
    world.remove_set(0);
    pool.run(&format!("remove-brick v {} commit", pool.bricks_of(0)));
    assert!(sync(world) < 5_000);
}

fn a_revived_session_erases_nothing(world: &World, random: &mut Random) {
    let (before, Secondary { pool, .. }) = (begin_long_round(world, random), far(world));
    let cut = cut_link();
    let backups = pool.while_killed(&FAR_PEERS, || {
        FAR_PEERS.map(|it| Backup::of(home(it).join("data")))
    });
    pool.geo("promote force");
    eventually("the mount is writable", || {
        far(world).app().mkdir("/top/new")
    });
    let later = image(&far(world).app());
    assert_eq!(later["/top/0/file"], before["/top/0/file"]);
    pool.while_stopped(&FAR_PEERS, || {
        backups.into_iter().for_each(Backup::restore);
        // The definitions on the bricks would roll the registry forward.
        FAR_PEERS
            .iter()
            .flat_map(|it| Disk(*it).bricks())
            .for_each(|it| std::fs::remove_file(it.join(".mortar/definition.json")).unwrap());
    });
    drop(cut);
    wait_for_stall(pool, "both volumes are primaries");
    far(world).wait_for(&later);
}

fn a_demotion_keeps_buffered_writes_and_ends_open_files(world: &World, _: &mut Random) {
    let ([app, ..], secondary) = (world.apps(), far(world));
    sync(world);
    assert!(
        secondary
            .pool
            .volume("geo-replication v promote")
            .unwrap_err()
            .contains("is still the primary")
    );
    world.pool.geo("pause");
    let file = app.open("/top/file", O_CREAT | O_RDWR).unwrap();
    file.write(0, b"buffered").unwrap();
    world.pool.geo("demote");
    secondary.pool.geo("promote");
    assert_eq!(secondary.app().load("/top/file").unwrap(), b"buffered");
    eventually("the mount is writable", || {
        secondary.app().store("/top/file", b"newer")
    });
    secondary.pool.geo("resume");
    secondary.pool.checkpoint();
    wait_for_image(&app, &image(&secondary.app()));
    secondary.pool.geo("demote");
    world.pool.geo("promote");
    eventually("the mount is writable", || app.mkdir("/top/new"));
    assert_fails(file.write(0, b"stale"), FsError::Io);
    assert_eq!(app.load("/top/file").unwrap(), b"newer");
}

fn a_full_secondary_says_so_and_can_be_promoted(world: &World, random: &mut Random) {
    let (before, secondary) = (begin_long_round(world, random), far(world));
    world.pool.geo("stop");
    eventually("the round ends", || {
        secondary.pool.session()["running_round"]
            .as_null()
            .ok_or(())
    });
    // The reserve, the room for an undo, and a little more.
    FAR_PEERS
        .iter()
        .for_each(|it| Disk(*it).fill((256 + 32 + 1) << 20));
    world.apps()[0]
        .store("/top/large", &content(1, 6 << 20))
        .unwrap();
    world.pool.geo("config bandwidth-limit 0");
    world.pool.geo("start");
    wait_for_stall(
        &world.pool,
        "the secondary is full, and frees its old rounds",
    );
    let refusal = world.pool.volume("geo-replication v demote").unwrap_err();
    assert!(refusal.contains("once a round has succeeded"), "{refusal}");
    secondary.pool.geo("promote force");
    eventually("the mount is writable", || {
        secondary.app().open("/top/0/file", O_RDWR).map(drop)
    });
    secondary.wait_for(&before);
}

fn a_full_former_primary_can_make_room_and_follow(world: &World, _: &mut Random) {
    let ([app, ..], near, secondary) = (world.apps(), &world.pool, far(world));
    near.checkpoint();
    let cut = cut_link();
    app.store("/top/runaway", &vec![1; 48 << 20]).unwrap();
    PEERS.iter().for_each(|it| Disk(*it).fill(256 << 20));
    secondary.pool.geo("promote force");
    eventually("the new primary is writable", || {
        secondary.app().store("/top/new", b"new")
    });
    drop(cut);
    near.geo("demote");
    wait_for_stall(near, "run 'promote force' there");
    let kept = near.mortar("snapshot list v").unwrap();
    near.geo("promote force");
    eventually("the file is removed", || app.remove("/top/runaway"));
    near.geo("demote");
    for name in kept.lines().filter(|it| it.starts_with("before-demote-")) {
        near.run_on(PEERS[0], &format!("snapshot delete {name} --now"));
    }
    secondary.pool.checkpoint();
    assert_eq!(
        eventually("it has followed", || app.load("/top/new")),
        b"new"
    );
    PEERS.iter().for_each(|it| Disk(*it).free());
    secondary.pool.geo("demote");
    near.geo("promote");
}

fn a_named_round_outlives_its_expiry_and_its_registry(world: &World, random: &mut Random) {
    let (pool, app) = (&far(world).pool, far(world).app());
    pool.run_on(FAR_PEERS[0], &format!("registry backup {REGISTRY_BACKUP}"));
    churn(world, random, 30);
    sync(world);
    let named = image(&app);
    [
        "create one v no-timestamp",
        "create two v no-timestamp",
        "delete one",
    ]
    .iter()
    .for_each(|it| _ = pool.run_on(FAR_PEERS[0], &format!("snapshot {it}")));
    churn(world, random, 30);
    sync(world);
    pool.geo("promote force");
    pool.geo("delete force");
    let promoted = pool.run_on(FAR_PEERS[0], "snapshot list");
    pool.run_on(
        FAR_PEERS[0],
        &format!("snapshot delete {} --now", promoted.lines().last().unwrap()),
    );
    eventually("only the named round is left", || {
        (std::fs::read_dir(pool.brick_paths()[0].join(".mortar-history"))
            .unwrap()
            .count()
            == 1)
            .then_some(())
            .ok_or(())
    });
    assert_same(
        "two",
        &exact_image(&app, "/.snaps/two", None).unwrap(),
        &named,
    );
    restore_registry(pool);
    drop(pool.volume("start v"));
    let name = pool.wait_for_text(FAR_PEERS[0], "snapshot list", "unknown-geo-");
    let mount = eventually("it can be mounted", || {
        pool.mount(&format!("/snaps/{}/v", name.trim()))
    });
    wait_for_image(&App::new(&mount), &named);
}

fn a_primary_that_has_lost_data_stops_its_session(world: &World, _: &mut Random) {
    let (pool, [app, ..]) = (&world.pool, world.apps());
    sync(world);
    let backups = pool.while_stopped(&PEERS, || {
        Vec::from_iter(
            PEERS
                .map(|it| home(it).join("data"))
                .into_iter()
                .chain(Disk(PEERS[0]).bricks())
                .map(Backup::of),
        )
    });
    world.pool.geo("start force");
    app.commit("later");
    sync(world);
    pool.while_stopped(&PEERS, || backups.into_iter().for_each(Backup::restore));
    wait_for_stall(pool, "no sound snapshot in common");
    assert_eq!(far(world).app().load("/top/later").unwrap(), b"later");
    pool.geo("start force");
    sync(world);
    let kept = far(world)
        .pool
        .wait_for_text(FAR_PEERS[0], "snapshot list", "before-resync");
    let kept = kept.lines().last().unwrap();
    assert_eq!(
        far(world)
            .app()
            .load(&format!("/top/.snaps/{kept}/later"))
            .unwrap(),
        b"later"
    );
}

fn a_round_sends_no_rotten_block(world: &World, _: &mut Random) {
    world.pool.geo("pause");
    world.apps()[0].commit("file");
    world.pool.scrub();
    corrupt(&world.pool.replicas_of(0)[0].path.join("top/file"), 1);
    world.pool.geo("resume");
    world.pool.checkpoint();
    assert_eq!(far(world).app().load("/top/file").unwrap(), b"file");
}

fn a_drill_replaces_no_real_data(world: &World, _: &mut Random) {
    let (pool, app) = (&far(world).pool, far(world).app());
    world.apps()[0].commit("file");
    sync(world);
    world.pool.geo("pause");
    pool.geo("promote force");
    eventually("the mount is writable", || app.store("/top/file", b"drill"));
    pool.geo("demote");
    world.pool.geo("demote force");
    assert!(
        pool.volume("geo-replication v promote")
            .unwrap_err()
            .contains("each site has")
    );
    for words in [
        "config auto-delete enable",
        "config snap-max-soft-limit 1",
        "create one v",
        "create two v",
    ] {
        pool.run_on(FAR_PEERS[0], &format!("snapshot {words}"));
    }
    let names = pool.run_on(FAR_PEERS[0], "snapshot list");
    let kept = Vec::from_iter(
        names
            .lines()
            .take(2)
            .map(|it| app.load(&format!("/top/.snaps/{it}/file")).unwrap()),
    );
    assert_eq!(kept, [&b"file"[..], b"drill"]);
    world.pool.geo("promote force");
}

fn a_session_continues_after_a_split_brain(world: &World, _: &mut Random) {
    world.apps()[0].commit("old");
    sync(world);
    world.pool.geo("config interval 2");
    super::merges::diverge(world, |app, side| app.commit(&side.to_string()));
    world.wait_for_contents("/top", &["0", "1", "old"]);
    world.pool.wait_healed();
    sync(world);
}
