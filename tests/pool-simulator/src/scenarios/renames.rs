//! Renames between directories in different replica sets.

use mortar_common::FsError;
use mortar_common::destruction::Site;

use super::{SPREAD, scenarios};
use crate::os::log::reached;
use crate::os::scheduler::sleep;
use crate::random::Random;
use crate::world::World;

scenarios! {
    a_rename_between_sets_replaces_its_target {
        sets: 2,
        parts: &[SPREAD],
        reaches: &[Site::RenameTarget],
    }
    a_rename_that_loses_a_race_with_rmdir_keeps_the_old_name {
        sets: 2,
        parts: &[SPREAD],
        reaches: &[Site::RefusedRenameLink],
    }
}

fn a_rename_between_sets_replaces_its_target(world: &World, _: &mut Random) {
    let [app, observer, _] = world.apps();
    let [from, to] = [0, 1].map(|set| world.mkdir_in(set, &format!("/in{set}-")) + "/file");
    app.store(&from, b"new").unwrap();
    app.store(&to, b"old").unwrap();
    app.rename(&from, &to).unwrap();
    assert_eq!(observer.load(&to).unwrap(), b"new");
    assert_eq!(observer.load(&from).unwrap_err().error, FsError::NotFound);
}

fn a_rename_that_loses_a_race_with_rmdir_keeps_the_old_name(world: &World, random: &mut Random) {
    let [app, remover, observer] = world.apps();
    let source = world.mkdir_in(0, "/source");
    for round in (0..50).take_while(|_| !reached().contains(&Site::RefusedRenameLink)) {
        let from = world.store_in(0, &format!("{source}/{round}-"), b"data");
        let directory = world.mkdir_in(1, &format!("/{round}-"));
        let (to, delay) = (
            format!("{directory}/file"),
            random.millis(0..1 << (round % 5)),
        );
        let (renamed, removed) = std::thread::scope(|scope| {
            let renamed = scope.spawn(|| app.rename(&from, &to));
            sleep(delay);
            let removed = remover.remove(&directory);
            (renamed.join().unwrap(), removed)
        });
        assert_ne!(renamed.is_ok(), removed.is_ok(), "{renamed:?}, {removed:?}");
        let path = if renamed.is_ok() { to } else { from };
        assert_eq!(observer.load(&path).unwrap(), b"data");
        assert_eq!(observer.stat(&path).unwrap().nlink, 1);
    }
}
