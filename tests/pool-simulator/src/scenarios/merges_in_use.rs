//! Files are open or being written during a merge. A descriptor reaches the merged file, or returns EIO.

use std::sync::Mutex;
use std::time::Duration;

use mortar_common::FsError;

use super::merges::diverge;
use super::{SPREAD, assert_fails, scenarios};
use crate::kernel::{App, File};
use crate::os::scheduler::sleep;
use crate::random::Random;
use crate::world::{TOP, World};

scenarios! {
    an_open_file_that_replaced_an_identical_one_stays_usable { peers: 2 }
    a_write_to_a_file_that_both_sides_created_is_visible_or_fails { peers: 2 }
    a_staged_file_returns_eio_until_it_is_moved_into_place { peers: 2 }
    a_side_without_changes_is_healed { peers: 2, sets: 2, parts: &[SPREAD] }
}

/// Returns the files that `open` has returned on both sides, after the merge.
fn open_on_both_sides(world: &World, open: impl Fn(&App, usize) -> File + Sync) -> Vec<File> {
    let files = Mutex::new(Vec::new());
    diverge(world, |app, side| {
        let file = open(app, side);
        files.lock().unwrap().push(file);
    });
    sleep(Duration::from_secs(10));
    files.into_inner().unwrap()
}

fn create(app: &App, path: &str, data: &[u8]) -> File {
    let file = app.open(path, libc::O_CREAT | libc::O_RDWR).unwrap();
    file.write(0, data).map(|()| file).unwrap()
}

fn an_open_file_that_replaced_an_identical_one_stays_usable(world: &World, _: &mut Random) {
    let paths = ["/top/0", "/top/1"];
    drop(paths.map(|it| create(&world.apps()[0], it, b"old")));
    let files = open_on_both_sides(world, |app, side| {
        app.remove(paths[side]).unwrap();
        create(app, paths[side], b"old")
    });
    files.iter().for_each(|it| it.write(0, b"new").unwrap());
    assert_eq!(world.contents(TOP).unwrap(), ["new"; 2]);
}

fn a_write_to_a_file_that_both_sides_created_is_visible_or_fails(world: &World, _: &mut Random) {
    let files = open_on_both_sides(world, |app, _| create(app, "/top/log", b"old"));
    for (file, text) in files.iter().zip(["one", "two"]) {
        match file.write(0, text.as_bytes()) {
            Ok(()) => assert_eq!(world.contents(TOP).unwrap(), [text]),
            failed => assert_fails(failed, FsError::Io),
        }
    }
    assert_ne!(world.contents(TOP).unwrap(), ["old"]);
}

/// A merge stages a copy under the gfid of its original. The rename imitates that.
fn a_staged_file_returns_eio_until_it_is_moved_into_place(world: &World, _: &mut Random) {
    const STAGED: &str = "/.split-brain/copy.part";
    // Only a conflict creates that directory.
    open_on_both_sides(world, |app, side| {
        create(app, "/top/conflict", &[side as u8])
    });
    let file = create(&world.apps()[0], "/top/file", b"old");
    let assert_io_fails = || {
        assert_fails(file.read(), FsError::Io);
        assert_fails(file.write(0, b"lost"), FsError::Io);
    };
    file.app.rename(&file.path, STAGED).unwrap();
    assert_io_fails();
    file.app.rename(STAGED, &file.path).unwrap();
    file.write(0, b"new").unwrap();
    assert_eq!(world.apps()[1].load(&file.path).unwrap(), b"new");
    file.app.rename(&file.path, STAGED).unwrap();
    file.app.remove(STAGED).unwrap();
    assert_io_fails();
    file.app.empty("/.split-brain").unwrap();
}

fn a_side_without_changes_is_healed(world: &World, _: &mut Random) {
    let paths = [0, 1].map(|set| world.store_in(set, &format!("/top/{set}-"), b"old"));
    for (busy, text) in ["first", "second"].into_iter().enumerate() {
        // The idle side frees this file when the session of the busy mount expires.
        let unlinked = create(&world.apps()[busy], "/top/scratch", b"old");
        unlinked.app.remove("/top/scratch").unwrap();
        sleep(Duration::from_secs(5));
        // Each primary retains its last change.
        paths
            .iter()
            .for_each(|it| unlinked.app.store(it, b"last").unwrap());
        diverge(world, |app, side| {
            for path in paths.iter().filter(|_| side == busy) {
                app.store(path, text.as_bytes()).unwrap();
            }
            sleep(Duration::from_secs(12));
        });
        world.wait_for_contents(TOP, &[text; 2]);
        world.pool.wait_healed();
        unlinked.write(0, b"still open").unwrap();
    }
}
