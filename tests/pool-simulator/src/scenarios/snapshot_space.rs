//! The space that snapshots take, and what still works when there is none.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use libc::{
    FALLOC_FL_KEEP_SIZE, FALLOC_FL_PUNCH_HOLE, FALLOC_FL_ZERO_RANGE, O_CREAT, O_RDWR, O_TRUNC,
};
use mortar_common::FsError;
use mortar_common::destruction::Site;

use super::former_holders::take_service_lock;
use super::sessions::during;
use super::snapshots::{create, run};
use super::{SPREAD, assert_fails, scenarios};
use crate::faults::isolate;
use crate::geo::exact_image;
use crate::os::disk::Disk;
use crate::os::network::slow_down_link;
use crate::os::scheduler::sleep;
use crate::plan::Part::Geo;
use crate::plan::{CLIENTS, PEERS};
use crate::pool::eventually;
use crate::random::Random;
use crate::snapshots::{assert_same, image};
use crate::workload::content;
use crate::world::{TOP, World};

scenarios! {
    a_full_primary_releases_its_base { parts: &[Geo] }
    deleted_snapshots_are_merged_without_space_or_inodes { replicas: 1 }
    a_removed_file_keeps_only_what_snapshots_show { reaches: &[Site::UnseenBlocks] }
    a_kept_file_shrinks_when_its_newest_snapshot_is_deleted {}
    a_kept_file_shrinks_after_a_failover_or_a_migration { sets: 2, parts: &[SPREAD] }
    a_snapshot_keeps_no_file_that_had_no_name {}
    old_data_can_be_cut_off_on_a_full_volume {}
    a_truncation_that_has_begun_waits_for_space { replicas: 1 }
    a_truncation_that_has_begun_follows_a_rename {}
    a_truncation_that_has_begun_survives_a_failover {}
    a_truncation_that_waits_holds_up_no_service_lock { replicas: 1 }
    a_lost_service_lock_stops_the_next_piece {}
    a_truncation_ends_with_its_killed_caller {}
    a_truncation_ends_with_its_killed_caller as cut_off { replicas: 3 }
    a_lost_service_lock_stops_a_change_that_has_its_keys { replicas: 1 }
    a_refused_change_leaves_no_saved_blocks { reaches: &[Site::NeedlessCopies] }
    a_large_folder_is_divided { sets: 2 }
    a_round_finds_the_changes_in_a_divided_folder { parts: &[Geo] }
    a_snapshot_counts_no_removed_link { sets: 2, parts: &[SPREAD], seeds: 2 }
}

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
/// With this much free space, a disk has used the part of its reserve that removals may take.
const TOO_FULL_FOR_REMOVALS: u64 = 190 * MIB;
/// With this much, nothing can be saved any more.
const TOO_FULL_FOR_PIECES: u64 = 150 * MIB;
/// The size of a file that a full volume cuts off in about ten pieces.
const LOG_BYTES: u64 = 48 * MIB;
const LOG: &str = "/top/log";
/// Enough changed files to divide a folder.
const MANY_FILES: usize = 240;

fn data(seed: u64, len: u64) -> Vec<u8> {
    content(seed, len as usize)
}

fn history_of(brick: &Path) -> PathBuf {
    brick.join(".mortar-history")
}

/// Waits until all removed files are freed or kept, and no brick has more history than `bytes_max`.
#[track_caller]
fn wait_for_history_below(world: &World, bytes_max: u64) {
    eventually(
        &format!("the history fits in {bytes_max} bytes"),
        || match (world.pool.orphans(), world.pool.history_bytes()) {
            (0, bytes) if bytes <= bytes_max => Ok(()),
            left => Err(left),
        },
    );
}

fn append(world: &World, path: &str, len: u64) {
    let file = world.apps()[0].open(path, O_RDWR).unwrap();
    file.write(file.stat().unwrap().size, &data(len, len))
        .and_then(|()| file.close())
        .unwrap();
}

/// Takes a snapshot. Returns a check that it still shows the tree of this moment.
fn take<'a>(world: &'a World, name: &'a str) -> impl Fn() + 'a {
    let expected = image(&world.apps()[0], TOP).unwrap();
    create(world, name, "");
    move || {
        world.mounts[1].drop_caches();
        let path = format!("{TOP}/.snaps/{name}");
        let seen = eventually("the snapshot is read", || image(&world.apps()[1], &path));
        assert_same(name, &seen, &expected);
    }
}

fn a_full_primary_releases_its_base(world: &World, _: &mut Random) {
    let [app, ..] = world.apps();
    app.store("/top/old", &data(1, 2 * MIB)).unwrap();
    world.pool.checkpoint();
    world.pool.geo("pause");
    let disks = PEERS.map(Disk);
    disks.iter().for_each(|it| it.fill(220 * MIB));
    sleep(Duration::from_secs(1));
    assert_fails(app.mkdir("/top/new"), FsError::NoSpace);
    app.remove("/top/old").unwrap();
    for disk in disks {
        disk.free();
        disk.fill(TOO_FULL_FOR_REMOVALS);
    }
    world.pool.geo("resume");
    wait_for_history_below(world, 100 * KIB);
    disks.iter().for_each(|it| it.free());
}

fn deleted_snapshots_are_merged_without_space_or_inodes(world: &World, _: &mut Random) {
    let ([app, ..], brick) = (world.apps(), &world.pool.replicas_of(0)[0]);
    app.store("/top/f", &data(1, 3 * MIB)).unwrap();
    let file = app.open("/top/f", O_RDWR).unwrap();
    let verify = take(world, "older");
    file.write(0, b"first").unwrap();
    create(world, "newer", "");
    file.write(0, &data(2, 3 * MIB)).unwrap();
    let disk = Disk(brick.host);
    let hoard = disk.path().join("hoard");
    fs::create_dir(&hoard).unwrap();
    let free_inodes = rustix::fs::statvfs(&hoard).unwrap().f_ffree;
    (100..free_inodes).for_each(|it| drop(fs::File::create(hoard.join(it.to_string())).unwrap()));
    disk.fill(170 * MIB);
    run(world, "delete newer --now");
    eventually("the folder is removed", || {
        let is_left = history_of(&brick.path).join("2").exists();
        (!is_left).then_some(()).ok_or(())
    });
    verify();
    run(world, "delete older --now");
    wait_for_history_below(world, 0);
    fs::remove_dir_all(hoard).unwrap();
    disk.free();
}

fn a_removed_file_keeps_only_what_snapshots_show(world: &World, _: &mut Random) {
    let [app, ..] = world.apps();
    ["unlinked", "replaced", "open", "extended"]
        .iter()
        .for_each(|it| app.commit(it));
    let open = |name: &str| app.open(&format!("/top/{name}"), O_CREAT | O_RDWR).unwrap();
    open("sparse").truncate(2 * MIB).unwrap();
    open("rewritten").write(0, &data(1, MIB + 5)).unwrap();
    open("preallocated").fallocate(0, 0, 4 * MIB).unwrap();
    open("preallocated").write(MIB, b"data").unwrap();
    open("preallocated").fsync().unwrap();

    create(world, "before", "");
    let expected = image(&app, TOP).unwrap();
    ["/top/unlinked", "/top/replaced"]
        .iter()
        .for_each(|it| append(world, it, MIB));
    open("extended")
        .fallocate(FALLOC_FL_KEEP_SIZE, 0, 8 * MIB)
        .unwrap();
    open("sparse").write(0, &data(2, 2 * MIB)).unwrap();
    open("rewritten").write(0, &data(3, MIB - 99_000)).unwrap();
    let orphan = open("open");
    app.store("/top/new", b"new").unwrap();
    app.rename("/top/new", "/top/replaced").unwrap();
    app.empty(TOP).unwrap();
    orphan.write(4, &data(4, MIB)).unwrap();
    orphan.close().unwrap();
    wait_for_history_below(world, MIB + 200 * KIB);
    world.mounts[1].drop_caches();
    let seen = image(&world.apps()[1], "/top/.snaps/before").unwrap();
    assert_same("before", &seen, &expected);
}

fn a_kept_file_shrinks_when_its_newest_snapshot_is_deleted(world: &World, _: &mut Random) {
    let [app, ..] = world.apps();
    app.commit("log");
    app.commit("idle");
    let verify_oldest = take(world, "oldest");
    append(world, "/top/log", MIB);
    append(world, "/top/idle", MIB);
    let verify_middle = take(world, "middle");
    append(world, "/top/log", MIB);
    let verify_newest = take(world, "newest");
    append(world, "/top/log", MIB);
    app.empty(TOP).unwrap();
    wait_for_history_below(world, 3 * MIB + 300 * KIB);
    verify_newest();
    run(world, "delete newest --now");
    wait_for_history_below(world, 2 * MIB + 200 * KIB);
    verify_middle();
    run(world, "delete middle --now");
    wait_for_history_below(world, 100 * KIB);
    verify_oldest();
}

fn a_kept_file_shrinks_after_a_failover_or_a_migration(world: &World, _: &mut Random) {
    let [app, ..] = world.apps();
    let paths = ["/top/a", "/top/b"].map(|it| world.store_in(0, it, b"small"));
    let verify = take(world, "s");
    append(world, &paths[0], MIB);
    app.remove(&paths[0]).unwrap();
    world.pool.kill_and_restart(world.pool.primary_of(0));
    world.pool.wait_healed();
    wait_for_history_below(world, 100 * KIB);
    append(world, &paths[1], MIB);
    app.remove(&paths[1]).unwrap();
    world.remove_set(0);
    wait_for_history_below(world, 100 * KIB);
    verify();
}

fn a_snapshot_keeps_no_file_that_had_no_name(world: &World, _: &mut Random) {
    let [app, ..] = world.apps();
    app.commit("once named");
    let verify = take(world, "older");
    let files = ["/top/once named", "/top/scratch"].map(|path| {
        let file = app.open(path, O_CREAT | O_RDWR).unwrap();
        app.remove(path).unwrap();
        file.write(0, &data(1, MIB)).unwrap();
        file
    });
    create(world, "newer", "");
    for file in files {
        file.write(0, &data(2, MIB / 2)).unwrap();
        file.close().unwrap();
    }
    wait_for_history_below(world, 100 * KIB);
    verify();
}

fn old_data_can_be_cut_off_on_a_full_volume(world: &World, _: &mut Random) {
    const BYTES: u64 = 15 * MIB;
    let [app, other, _] = world.apps();
    let names = ["/top/emptied", "/top/shortened", "/top/punched"];
    names
        .iter()
        .for_each(|it| app.store(it, &data(1, BYTES)).unwrap());
    let verify = take(world, "s");
    world.fill_volume();
    let disk = Disk(world.pool.primary_of(0));
    let free_before = disk.free_bytes();
    app.open(names[0], O_RDWR | O_TRUNC).unwrap();
    let [shortened, punched] = [1, 2].map(|it| app.open(names[it], O_RDWR).unwrap());
    shortened.truncate(5).unwrap();
    punched
        .fallocate(FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, 5, BYTES - 10)
        .unwrap();
    let mut expected = data(1, BYTES);
    assert_eq!(other.load(names[0]).unwrap(), b"");
    assert_eq!(other.load(names[1]).unwrap(), expected[..5]);
    expected[5..BYTES as usize - 5].fill(0);
    assert!(other.load(names[2]).unwrap() == expected);
    disk.sync();
    assert!(disk.free_bytes() + MIB > free_before);
    verify();
}

/// Fills the disks of the only replica set until they have `bytes` left. No simulated time passes.
fn leave(world: &World, bytes: u64) {
    free(world);
    let hosts = &PEERS[..world.plan.replicas];
    hosts.iter().for_each(|it| Disk(*it).fill(bytes));
}

fn free(world: &World) {
    let hosts = &PEERS[..world.plan.replicas];
    hosts.iter().for_each(|it| Disk(*it).free());
}

/// Stores [`LOG`], takes a snapshot, and fills the volume. Returns the check of that snapshot.
fn store_log_and_fill(world: &World) -> impl Fn() + '_ {
    world.apps()[0].store(LOG, &data(1, LOG_BYTES)).unwrap();
    let verify = take(world, "s");
    leave(world, 200 * MIB);
    sleep(Duration::from_secs(1));
    verify
}

/// Runs `change`, and `meanwhile` as soon as that has freed a piece of [`LOG`]. The change must not have ended by
/// the time at which `meanwhile` calls its argument.
fn after_first_piece<T: Send>(
    world: &World,
    change: impl FnOnce() -> T + Send,
    meanwhile: impl FnOnce(&dyn Fn()),
) -> T {
    let stored = world.pool.replicas_of(0)[0].path.join(&LOG[1..]);
    std::thread::scope(|scope| {
        let change = scope.spawn(change);
        let is_whole = || stored.metadata().unwrap().blocks() * 512 > LOG_BYTES - MIB;
        while is_whole() && !change.is_finished() {
            sleep(Duration::from_micros(50));
        }
        meanwhile(&|| assert!(!change.is_finished(), "the change has ended"));
        change.join().unwrap()
    })
}

fn a_truncation_that_has_begun_waits_for_space(world: &World, _: &mut Random) {
    let ([app, ..], verify) = (world.apps(), store_log_and_fill(world));
    let truncate = || app.open(LOG, O_RDWR | O_TRUNC).map(drop);
    let truncated = after_first_piece(world, truncate, |assert_running| {
        leave(world, TOO_FULL_FOR_PIECES);
        sleep(Duration::from_secs(3));
        assert_running();
        free(world);
    });
    truncated.unwrap();
    assert_eq!(app.load(LOG).unwrap(), b"");
    verify();
}

fn a_truncation_that_has_begun_follows_a_rename(world: &World, _: &mut Random) {
    let ([app, other, _], verify) = (world.apps(), store_log_and_fill(world));
    let truncate = || app.open(LOG, O_RDWR | O_TRUNC).map(drop);
    let truncated = after_first_piece(world, truncate, |assert_running| {
        other.rename(LOG, "/top/rotated").unwrap();
        assert_running();
    });
    truncated.unwrap();
    assert_eq!(app.stat("/top/rotated").unwrap().size, 0);
    free(world);
    verify();
}

fn a_truncation_that_has_begun_survives_a_failover(world: &World, _: &mut Random) {
    let ([app, ..], verify) = (world.apps(), store_log_and_fill(world));
    let (file, primary) = (app.open(LOG, O_RDWR).unwrap(), world.pool.primary_of(0));
    let punch = || file.fallocate(FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, 0, LOG_BYTES);
    let punched = after_first_piece(world, punch, |assert_running| {
        leave(world, TOO_FULL_FOR_PIECES);
        world.pool.while_killed(&[primary], || {
            sleep(Duration::from_secs(15));
            assert_running();
            world.pool.run("set v features.read-only on");
            sleep(Duration::from_secs(5));
            assert_running();
            free(world);
        });
    });
    punched.unwrap();
    world.pool.run("set v features.read-only off");
    assert!(app.load(LOG).unwrap() == vec![0; LOG_BYTES as usize]);
    verify();
}

fn a_truncation_that_waits_holds_up_no_service_lock(world: &World, _: &mut Random) {
    let ([app, other, _], verify) = (world.apps(), store_log_and_fill(world));
    let service = app.fork_service(take_service_lock(PEERS[0], 1));
    let truncate = || service.open(LOG, O_RDWR | O_TRUNC).map(drop);
    let truncated = after_first_piece(world, truncate, |assert_running| {
        leave(world, TOO_FULL_FOR_PIECES);
        sleep(Duration::from_secs(10));
        assert_running();
        let successor = other.fork_service(take_service_lock(PEERS[1], 2));
        free(world);
        eventually("there is room", || {
            successor.open(LOG, O_RDWR)?.write(0, b"new")
        });
    });
    assert_fails(truncated, FsError::Io);
    assert_eq!(other.load(LOG).unwrap()[..3], *b"new");
    verify();
}

fn a_lost_service_lock_stops_the_next_piece(world: &World, _: &mut Random) {
    let ([app, other, _], verify) = (world.apps(), store_log_and_fill(world));
    let service = app.fork_service(take_service_lock(PEERS[0], 1));
    let link = [PEERS[0], PEERS[1]];
    // A piece takes many more round trips than a takeover.
    slow_down_link(link, Duration::from_millis(10));
    let truncate = || service.open(LOG, O_RDWR | O_TRUNC).map(drop);
    let truncated = after_first_piece(world, truncate, |_| {
        take_service_lock(PEERS[2], 2);
    });
    slow_down_link(link, Duration::ZERO);
    assert_fails(truncated, FsError::Io);
    assert!(other.stat(LOG).unwrap().size > LOG_BYTES / 2);
    free(world);
    verify();
}

fn a_truncation_ends_with_its_killed_caller(world: &World, _: &mut Random) {
    let ([app, other, _], verify) = (world.apps(), store_log_and_fill(world));
    let link = [PEERS[0], PEERS[1]];
    slow_down_link(link, Duration::from_millis(200));
    let (file, mut cut) = (app.open(LOG, O_RDWR).unwrap(), None);
    let kill = |_: &dyn Fn()| {
        app.kill();
        // With three replicas, the first cancellation is lost.
        cut = (world.plan.replicas == 3).then(|| isolate(CLIENTS[0]));
    };
    assert_fails(
        after_first_piece(world, || file.truncate(0), kill),
        FsError::Interrupted,
    );
    if cut.take().is_some() {
        sleep(Duration::from_millis(1_500));
    }
    // A change waits for the piece that is in flight.
    other.chmod(LOG, 0o600).unwrap();
    let size = other.stat(LOG).unwrap().size;
    sleep(Duration::from_secs(20));
    assert!(size > 0 && other.stat(LOG).unwrap().size == size);
    free(world);
    eventually("there is room", || {
        other.open(LOG, O_RDWR)?.write(0, b"new")
    });
    slow_down_link(link, Duration::ZERO);
    assert!(other.load(LOG).unwrap().starts_with(b"new"));
    verify();
}

/// The change has passed its first check, and waits for the lease of an unreachable reader.
fn a_lost_service_lock_stops_a_change_that_has_its_keys(world: &World, _: &mut Random) {
    let [app, reader, other] = world.apps();
    let service = app.fork_service(take_service_lock(PEERS[0], 1));
    service.store(LOG, b"old").unwrap();
    let file = service.open(LOG, O_RDWR).unwrap();
    (0..3).for_each(|_| drop(reader.load(LOG).unwrap()));
    let cut = isolate(CLIENTS[1]);
    let truncated = during(
        || file.truncate(0),
        || {
            take_service_lock(PEERS[1], 2);
        },
    );
    drop(cut);
    assert_fails(truncated, FsError::Io);
    assert_eq!(other.load(LOG).unwrap(), b"old");
}

fn a_refused_change_leaves_no_saved_blocks(world: &World, _: &mut Random) {
    let [app, ..] = world.apps();
    app.store("/top/f", &data(1, 12 * MIB)).unwrap();
    app.store("/top/limited", &data(2, MIB)).unwrap();
    let verify = take(world, "s");
    let file = app.open("/top/f", O_RDWR).unwrap();
    // The first copy does not fit.
    PEERS[..2].iter().for_each(|it| Disk(*it).fill(234 * MIB));
    sleep(Duration::from_secs(1));
    assert_fails(
        file.fallocate(FALLOC_FL_ZERO_RANGE, 0, 12 * MIB),
        FsError::NoSpace,
    );
    assert!(world.pool.history_bytes() < 50 * KIB);
    // The copy fits, and so does the change, but not both.
    assert_fails(
        file.fallocate(FALLOC_FL_ZERO_RANGE, 6 * MIB, 7 * MIB),
        FsError::NoSpace,
    );
    assert!(world.pool.history_bytes() < 50 * KIB);
    PEERS[..2].iter().for_each(|it| Disk(*it).free());
    for words in ["enable", "limit-usage /top 13MB"] {
        world.pool.run(&format!("quota v {words}"));
        sleep(Duration::from_secs(3));
    }
    let limited = app.open("/top/limited", O_RDWR).unwrap();
    assert_fails(
        limited.fallocate(FALLOC_FL_ZERO_RANGE, 0, 9 * MIB),
        FsError::Quota,
    );
    assert!(world.pool.history_bytes() < 50 * KIB);
    world.pool.run("quota v disable");
    file.write(7 * MIB, b"new").unwrap();
    verify();
}

fn numbered(at: usize) -> String {
    format!("/top/{at}")
}

fn a_large_folder_is_divided(world: &World, _: &mut Random) {
    let ([app, ..], pool, set) = (world.apps(), &world.pool, world.set_of(TOP));
    (0..MANY_FILES).for_each(|it| app.store(&numbered(it), b"old").unwrap());
    let verify = take(world, "older");
    (0..MANY_FILES / 2).for_each(|it| append(world, &numbered(it), 1));
    create(world, "newer", "");
    pool.while_killed(&[pool.replicas_of(set)[1].host], || {
        (0..MANY_FILES / 4).for_each(|it| app.store(&numbered(it * 4), b"new").unwrap());
        app.empty(TOP).unwrap();
    });
    pool.wait_healed();
    let assert_divided = |number: &str| {
        for brick in pool.brick_paths() {
            let names = fs::read_dir(history_of(&brick).join(number));
            assert!(names.into_iter().flatten().count() < MANY_FILES * 2 / 3);
        }
    };
    assert_divided("2");
    verify();
    pool.scrub();
    pool.run("check v");
    run(world, "delete newer --now");
    world.remove_set(set);
    assert_divided("1");
    verify();
    let brick = &pool.replicas_of(1 - set)[0];
    let copy = brick.path.with_extension("salvaged");
    let paths = format!("{} {}", brick.path.display(), copy.display());
    let helper = PEERS.into_iter().find(|it| *it != brick.host).unwrap();
    pool.while_stopped(&[brick.host], || {
        pool.mortar_on(helper, &format!("salvage --snapshot older {paths}"))
            .unwrap()
    });
    for at in 0..MANY_FILES {
        assert_eq!(fs::read(copy.join(&numbered(at)[1..])).unwrap(), b"old");
    }
}

fn a_round_finds_the_changes_in_a_divided_folder(world: &World, _: &mut Random) {
    let [app, ..] = world.apps();
    for content in [b"old", b"new"] {
        world.pool.geo("pause");
        (0..MANY_FILES).for_each(|it| app.store(&numbered(it), content).unwrap());
        world.pool.geo("resume");
        world.pool.checkpoint();
        let expected = exact_image(&app, "", None).unwrap();
        world.secondary.as_ref().unwrap().wait_for(&expected);
    }
}

fn a_snapshot_counts_no_removed_link(world: &World, _: &mut Random) {
    const LINKS: usize = 150;
    let ([app, reader, _], is_done) = (world.apps(), AtomicBool::new(false));
    let file = world.store_in(1 - world.set_of(TOP), "/top/file", b"data");
    (0..LINKS).for_each(|it| app.link(&file, &numbered(it)).unwrap());
    create(world, "0", "");
    (0..5).for_each(|it| app.remove(&numbered(it)).unwrap());
    create(world, "1", "");
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for at in (5..LINKS).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                app.remove(&numbered(at)).unwrap();
                sleep(Duration::from_millis(10));
            }
        });
        (2..5).for_each(|it| create(world, &it.to_string(), ""));
        is_done.store(true, Ordering::Relaxed);
    });
    sleep(Duration::from_secs(5));
    for name in 0..5 {
        let names = reader.list(&format!("/.snaps/{name}{TOP}")).unwrap();
        let links = reader.stat(&format!("/.snaps/{name}{file}")).unwrap().nlink;
        assert_eq!(links as usize, names.len(), "in snapshot {name}");
    }
}
