//! A mount still holds locks, files or directories of a replica set that has been removed.

use std::fs;
use std::time::Duration;

use mortar_common::FsError;
use mortar_proto::data::LockType;

use super::{SPREAD, assert_fails, scenarios};
use crate::faults::isolate;
use crate::kernel::{App, File};
use crate::os::scheduler::sleep;
use crate::random::Random;
use crate::world::World;

scenarios! {
    an_evicted_lock_holder_is_fenced { sets: 2, replicas: 1, parts: &[SPREAD] }
    an_evicted_lock_holder_is_fenced_although_a_lookup_finds_the_file_first { sets: 2, replicas: 1, parts: &[SPREAD] }
    an_evicted_lock_holder_is_fenced_although_no_set_has_the_file { sets: 2, replicas: 1, parts: &[SPREAD] }
    the_handle_of_a_removed_directory_holds_up_no_drain { sets: 2, replicas: 1 }
    a_migrated_file_is_not_missing_while_its_new_set_is_down { sets: 2, replicas: 1, parts: &[SPREAD] }
}

/// The brick was killed between the removal of a directory that had migrated to it, and that of its handle.
/// That was long ago, so no sweep after a crash finds the handle.
fn the_handle_of_a_removed_directory_holds_up_no_drain(world: &World, _: &mut Random) {
    let [app, ..] = world.apps();
    let bricks = [0, 1].map(|it| world.pool.replicas_of(it).remove(0));
    // Returns the name of a directory's handle below the brick, and its content.
    let removed_handle = |set: u32| {
        let brick = &bricks[set as usize].path;
        let directory = world.mkdir_in(set, &format!("/top/gone-{set}"));
        let buckets = fs::read_dir(brick.join(".mortar/handle")).unwrap();
        let all = buckets.flat_map(|it| fs::read_dir(it.unwrap().path()).unwrap());
        let paths = all.map(|it| it.unwrap().path());
        let handles = Vec::from_iter(paths.filter_map(|it| Some((it.read_link().ok()?, it))));
        app.remove(&directory).unwrap();
        sleep(Duration::from_secs(5));
        let (content, path) = handles.into_iter().find(|it| !it.1.is_symlink()).unwrap();
        (path.strip_prefix(brick).unwrap().to_owned(), content)
    };
    let (path, content) = (
        bricks[1].path.join(removed_handle(0).0),
        removed_handle(1).1,
    );
    world.pool.while_stopped(&[bricks[1].host], || {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::os::unix::fs::symlink(content, path).unwrap();
    });
    world.remove_set(1);
}

/// Cuts off an application that has locked a file in set 1, until another has the lock. Then removes set 1,
/// and calls `last` with the other application and the path. Returns the locked file and one in set 0.
fn evict_holder_and_remove_its_set(world: &World, last: impl FnOnce(&App, &str)) -> [File; 2] {
    let [holder, rival, _] = world.apps();
    let files = [1, 0].map(|set| {
        holder
            .open(
                &world.store_in(set, &format!("/top/{set}-"), b""),
                libc::O_RDWR,
            )
            .unwrap()
    });
    files[0].lock(LockType::LockWrite).unwrap();
    let _cut = isolate(holder.host());
    rival
        .open(&files[0].path, libc::O_RDWR)
        .unwrap()
        .lock(LockType::LockWrite)
        .unwrap();
    world.remove_set(1);
    last(&rival, &files[0].path);
    files
}

fn assert_fenced(world: &World, files: [File; 2]) {
    files
        .iter()
        .for_each(|it| assert_fails(it.write(0, b"late"), FsError::Io));
    assert_eq!(world.contents("/top").unwrap(), ["", ""]);
}

fn an_evicted_lock_holder_is_fenced(world: &World, _: &mut Random) {
    assert_fenced(world, evict_holder_and_remove_its_set(world, |_, _| {}));
}

fn an_evicted_lock_holder_is_fenced_although_a_lookup_finds_the_file_first(
    world: &World,
    _: &mut Random,
) {
    let files = evict_holder_and_remove_its_set(world, |_, _| {});
    files[0].app.stat(&files[0].path).unwrap();
    assert_fenced(world, files);
}

fn an_evicted_lock_holder_is_fenced_although_no_set_has_the_file(world: &World, _: &mut Random) {
    let [_locked, journal] =
        evict_holder_and_remove_its_set(world, |app, path| app.remove(path).unwrap());
    assert_fails(journal.write(0, b"late"), FsError::Io);
}

fn a_migrated_file_is_not_missing_while_its_new_set_is_down(world: &World, _: &mut Random) {
    let ([app, ..], host) = (world.apps(), world.pool.primary_of(0));
    let directory = world.mkdir_in(1, "/top/directory");
    let path = world.store_in(1, &format!("{directory}/file"), b"kept");
    world.remove_set(1);
    world.pool.kill(host);
    std::thread::scope(|scope| {
        let (listed, loaded) = (
            scope.spawn(|| app.list(&directory)),
            scope.spawn(|| app.load(&path)),
        );
        sleep(Duration::from_secs(8));
        world.pool.start(host);
        assert_eq!(listed.join().unwrap().unwrap().len(), 1);
        assert_eq!(loaded.join().unwrap().unwrap(), b"kept");
    });
}
