//! No replica can read a part of a snapshot. Restores, clones, rounds and promotions go on without it, and keep what
//! their target has.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::Duration;

use mortar_common::FsError;
use mortar_common::destruction::Site;

use super::geo::{begin_long_round, far, sync, wait_for_stall};
use super::snapshots::{create, run};
use super::{Ending, assert_fails, scenarios};
use crate::geo::cut_link;
use crate::kernel::App;
use crate::os::damage;
use crate::os::scheduler::sleep;
use crate::plan::Part::{Geo, Quota};
use crate::pool::eventually;
use crate::random::Random;
use crate::snapshot_restores::outcome_of;
use crate::workload::content;
use crate::world::World;

scenarios! {
    a_restore_keeps_the_copies_of_damaged_files {}
    a_restore_keeps_the_copies_of_damaged_files as in_place { parts: &[Quota] }
    a_restore_keeps_what_is_below_an_unreadable_directory {}
    a_restore_keeps_what_is_below_an_unreadable_directory as in_place { parts: &[Quota] }
    a_clone_names_its_damaged_files {}
    a_corrupt_version_costs_one_file { reaches: &[Site::CorruptVersion] }
    a_round_keeps_the_copies_of_damaged_files { parts: &[Geo] }
    a_round_keeps_what_moved_into_an_unreadable_directory { parts: &[Geo], ending: Ending::Damaged }
    a_damaged_secondary_fetches_its_block_again { parts: &[Geo] }
    a_promotion_names_what_it_cannot_undo { parts: &[Geo], ending: Ending::Damaged }
}

const BLOCK: usize = 1 << 16;
const BYTES: usize = 24 * BLOCK;
/// A copy reaches this block after it has written others.
const DAMAGED_AT: usize = 20 * BLOCK;

/// Damages each of `files` at `offset`. A second call repairs them.
fn flip(files: &[PathBuf], offset: usize) {
    damage::expect();
    assert!(!files.is_empty());
    for path in files {
        let file = fs::File::options()
            .read(true)
            .write(true)
            .open(path)
            .unwrap();
        let (mtime, mut byte) = (file.metadata().unwrap().modified().unwrap(), [0]);
        file.read_exact_at(&mut byte, offset as u64).unwrap();
        file.write_all_at(&[byte[0] ^ 1], offset as u64).unwrap();
        file.set_modified(mtime).unwrap();
    }
}

/// Returns the replicas of the version of the object at `places`, in the snapshot folder `number`.
fn versions_of(places: &[PathBuf], bricks: &[PathBuf], number: u32) -> Vec<PathBuf> {
    let gfid = damage::gfid_of(&places[0]).to_string();
    let folders = bricks
        .iter()
        .map(|it| it.join(format!(".mortar-history/{number}")));
    let files = folders.flat_map(|it| fs::read_dir(it).unwrap());
    Vec::from_iter(
        files
            .map(|it| it.unwrap().path())
            .filter(|it| it.ends_with(&gfid)),
    )
}

fn overwrite(app: &App, path: &str, seed: u64) {
    let file = app.open(path, libc::O_RDWR).unwrap();
    file.write(0, &content(seed, BYTES)).unwrap();
    file.close().unwrap();
}

fn replace(app: &App, path: &str, seed: u64) {
    app.store("/top/temporary", &content(seed, BYTES)).unwrap();
    app.rename("/top/temporary", path).unwrap();
}

#[track_caller]
fn wait_for_content(app: &App, path: &str, seed: u64) {
    eventually(path, || {
        let seen = app.load(path).map_err(|it| it.error);
        (seen == Ok(content(seed, BYTES)))
            .then_some(())
            .ok_or(seen.map(|it| it.len()))
    });
}

#[track_caller]
fn assert_lacks_one_block(app: &App, path: &str, seed: u64) {
    let file = eventually(path, || app.open(path, libc::O_RDONLY));
    let expected = content(seed, BYTES);
    for offset in [0, BYTES - BLOCK] {
        assert!(
            file.read_at(offset as u64, BLOCK as u32).unwrap() == expected[offset..offset + BLOCK]
        );
    }
    assert_fails(file.read_at(DAMAGED_AT as u64, BLOCK as u32), FsError::Io);
}

/// Runs `command`, a job that reads the snapshot `s`, and checks that it names the `damaged` paths.
#[track_caller]
fn run_incomplete(world: &World, command: &str, damaged: &[&str]) {
    let refusal = world
        .pool
        .mortar(&format!("snapshot {command}"))
        .unwrap_err();
    assert!(damaged.iter().all(|it| refusal.contains(it)), "{refusal}");
    let job = outcome_of(world, "s").unwrap();
    assert_eq!(job["state"], "incomplete", "{job}");
    assert_eq!(job["damage"]["count"], damaged.len(), "{job}");
    world.mounts.iter().for_each(|it| it.drop_caches());
}

fn a_restore_keeps_the_copies_of_damaged_files(world: &World, _: &mut Random) {
    let ([app, ..], damaged) = (
        world.apps(),
        ["/top/changed", "/top/replaced", "/top/removed"],
    );
    for path in damaged.iter().chain(&["/top/sound"]) {
        app.store(path, &content(1, BYTES)).unwrap();
    }
    create(world, "s", "");
    damaged
        .iter()
        .for_each(|it| flip(&world.places_of(it), DAMAGED_AT));
    ["/top/changed", "/top/sound"]
        .iter()
        .for_each(|it| overwrite(&app, it, 2));
    replace(&app, "/top/replaced", 2);
    app.remove("/top/removed").unwrap();
    run_incomplete(world, "restore s --directory /top", &damaged);
    wait_for_content(&app, "/top/sound", 1);
    damaged[..2]
        .iter()
        .for_each(|it| wait_for_content(&app, it, 2));
    assert_lacks_one_block(&app, "/top/removed", 1);
    assert!(!run(world, "info").contains("damaged"));
    app.remove("/top/removed").unwrap();
    crate::snapshots::delete_all(world);
}

fn a_restore_keeps_what_is_below_an_unreadable_directory(world: &World, _: &mut Random) {
    let [app, ..] = world.apps();
    app.mkdir("/top/hit").unwrap();
    for path in ["/top/hit/inside", "/top/sound"] {
        app.store(path, &content(1, BYTES)).unwrap();
    }
    create(world, "s", "");
    app.store("/top/hit/newer", &content(2, BYTES)).unwrap();
    overwrite(&app, "/top/sound", 2);
    app.store("/top/surplus", b"").unwrap();
    let is_in_place = world.plan.has(&Quota);
    // A restore beside the directory goes by paths, and moves what it does not know to the kept tree.
    let now = if is_in_place {
        "/top/renamed"
    } else {
        "/top/hit"
    };
    app.rename("/top/hit", now).unwrap();
    flip(
        &versions_of(&world.places_of(now), &world.pool.brick_paths(), 1),
        0,
    );
    run_incomplete(world, "restore s --directory /top", &["/top/hit"]);
    wait_for_content(&app, "/top/sound", 1);
    wait_for_content(&app, &format!("{now}/inside"), 1);
    wait_for_content(&app, &format!("{now}/newer"), 2);
    assert_fails(app.stat("/top/surplus"), FsError::NotFound);
    crate::snapshots::delete_all(world);
}

fn a_clone_names_its_damaged_files(world: &World, _: &mut Random) {
    let ([app, ..], pool) = (world.apps(), &world.pool);
    for path in ["/top/hit", "/top/sound"] {
        app.store(path, &content(1, BYTES)).unwrap();
    }
    create(world, "s", "");
    flip(&world.places_of("/top/hit"), DAMAGED_AT);
    run_incomplete(world, "clone copy s force", &["/top/hit"]);
    drop(pool.volume("start copy"));
    let copy = App::new(&eventually("the clone is mounted", || pool.mount("/copy")));
    wait_for_content(&copy, "/top/sound", 1);
    assert_lacks_one_block(&copy, "/top/hit", 1);
    copy.remove("/top/hit").unwrap();
    app.remove("/top/hit").unwrap();
    crate::snapshots::delete_all(world);
}

fn a_corrupt_version_costs_one_file(world: &World, _: &mut Random) {
    let ([app, other, _], paths) = (world.apps(), ["/top/hit", "/top/sound"]);
    paths
        .iter()
        .for_each(|it| app.store(it, &content(1, BYTES)).unwrap());
    create(world, "older", "");
    paths.iter().for_each(|it| app.chmod(it, 0o600).unwrap());
    create(world, "s", "");
    paths.iter().for_each(|it| app.chmod(it, 0o640).unwrap());
    let versions = versions_of(&world.places_of(paths[0]), &world.pool.brick_paths(), 2);
    flip(&versions, 0);
    paths.iter().for_each(|it| overwrite(&app, it, 2));
    create(world, "newer", "");
    paths.iter().for_each(|it| overwrite(&app, it, 3));
    let verify = |name: &str| {
        world.mounts[1].drop_caches();
        assert_fails(other.load(&format!("/top/.snaps/{name}/hit")), FsError::Io);
        wait_for_content(&other, &format!("/top/.snaps/{name}/sound"), 1);
        wait_for_content(&other, "/top/.snaps/newer/hit", 2);
    };
    ["s", "older"].into_iter().for_each(verify);
    run(world, "delete s --now");
    eventually("the folder is emptied", || {
        (!versions[0].exists()).then_some(()).ok_or(())
    });
    verify("older");
    assert!(!run(world, "info").contains("damaged"));
}

fn a_round_keeps_the_copies_of_damaged_files(world: &World, _: &mut Random) {
    let ([app, ..], pool, there) = (world.apps(), &world.pool, far(world).app());
    for path in ["/top/changed", "/top/replaced", "/top/sound"] {
        app.store(path, &content(1, BYTES)).unwrap();
    }
    sync(world);
    pool.geo("pause");
    ["/top/changed", "/top/sound"]
        .iter()
        .for_each(|it| overwrite(&app, it, 2));
    replace(&app, "/top/replaced", 2);
    app.store("/top/new", &content(2, BYTES)).unwrap();
    let damaged = ["/top/changed", "/top/replaced", "/top/new"];
    let places = Vec::from_iter(damaged.iter().flat_map(|it| world.places_of(it)));
    flip(&places, DAMAGED_AT);
    pool.geo("config interval 5");
    pool.geo("resume");
    let status = wait_for_stall(pool, "incomplete");
    assert!(damaged.iter().all(|it| status.contains(it)), "{status}");
    for seed in [2, 3] {
        wait_for_content(&there, "/top/sound", seed);
        damaged[..2]
            .iter()
            .for_each(|it| wait_for_content(&there, it, 1));
        assert_lacks_one_block(&there, "/top/new", 2);
        overwrite(&app, "/top/sound", 3);
    }
    pool.volume("geo-replication v demote").unwrap_err();
    // No change on the primary shows that the files are readable again.
    flip(&places, DAMAGED_AT);
    damaged
        .iter()
        .for_each(|it| wait_for_content(&there, it, 2));
    sync(world);
    assert!(pool.session()["damage"].is_null());
}

fn a_round_keeps_what_moved_into_an_unreadable_directory(world: &World, _: &mut Random) {
    let ([app, ..], pool, there) = (world.apps(), &world.pool, far(world).app());
    app.mkdir("/top/hit").unwrap();
    for path in [
        "/top/hit/lost",
        "/top/moved",
        "/top/removed",
        "/top/renamed",
    ] {
        app.store(path, &content(1, BYTES)).unwrap();
    }
    sync(world);
    pool.geo("pause");
    app.rename("/top/moved", "/top/hit/moved").unwrap();
    app.rename("/top/renamed", "/top/other").unwrap();
    app.remove("/top/removed").unwrap();
    app.remove("/top/hit/lost").unwrap();
    app.store("/top/hit/lost", &content(2, BYTES)).unwrap();
    damage::expect();
    let places = world.places_of("/top/hit/lost");
    places
        .iter()
        .for_each(|it| fs::rename(it, it.with_file_name("stray")).unwrap());
    // A failed lookup verifies a directory only once a minute.
    sleep(Duration::from_secs(61));
    pool.geo("config interval 5");
    pool.geo("resume");
    wait_for_stall(pool, "/top/hit");
    for path in ["/top/other", "/top/moved", "/top/hit/lost"] {
        wait_for_content(&there, path, 1);
    }
    for path in ["/top/removed", "/top/renamed"] {
        assert_fails(there.stat(path), FsError::NotFound);
    }
    places
        .iter()
        .for_each(|it| fs::rename(it.with_file_name("stray"), it).unwrap());
    wait_for_content(&there, "/top/hit/lost", 2);
    sync(world);
}

fn a_damaged_secondary_fetches_its_block_again(world: &World, _: &mut Random) {
    let ([app, ..], there) = (world.apps(), far(world).app());
    app.store("/top/hit", &content(1, BYTES)).unwrap();
    world.pool.checkpoint();
    let mut places = far(world).pool.stored_files();
    places.retain(|it| it.metadata().unwrap().len() == BYTES as u64);
    flip(&places, DAMAGED_AT);
    assert_lacks_one_block(&there, "/top/hit", 1);
    assert!(sync(world) < BYTES as u64 / 3);
}

fn a_promotion_names_what_it_cannot_undo(world: &World, random: &mut Random) {
    let pool = &far(world).pool;
    begin_long_round(world, random);
    let _cut = cut_link();
    let folders = pool.brick_paths().into_iter().flat_map(|brick| {
        let folders = fs::read_dir(brick.join(".mortar-history")).unwrap();
        folders.flat_map(|it| fs::read_dir(it.unwrap().path()).into_iter().flatten())
    });
    let files = folders.map(|it| it.unwrap().path());
    let has_data = |it: &PathBuf| it.is_file() && it.metadata().unwrap().len() > 200_000;
    flip(&Vec::from_iter(files.filter(has_data)), 0);
    let reply = pool.geo("promote force");
    assert!(
        reply.contains("incomplete") && reply.contains("/file"),
        "{reply}"
    );
    assert_eq!(pool.session()["role"], "primary");
}
