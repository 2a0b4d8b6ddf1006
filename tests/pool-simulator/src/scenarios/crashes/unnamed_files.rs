//! Files that are created with `O_TMPFILE` in another replica set than their directory, and then linked.

use std::collections::BTreeSet;
use std::time::Duration;

use mortar_common::FsError;

use super::{Crash, ROUNDS};
use crate::kernel::{App, Failed};
use crate::os::network::{slow_down_link, wait_for_packets};
use crate::os::scheduler::sleep;
use crate::pool::eventually;
use crate::random::Random;
use crate::world::{TOP, World};

/// Writes and syncs an unnamed file whose content is `path`, and gives it that name.
fn publish(app: &App, path: &str) -> Result<(), Failed> {
    let file = app.open_unnamed(TOP)?;
    file.write(0, path.as_bytes())?;
    file.fsync()?;
    file.link(path)
}

/// Waits until the bricks store each file of [`TOP`] once per replica, and nothing else. Some of the files
/// must be in another replica set than their directory.
fn assert_only_named_files_are_stored(world: &World) {
    let [.., observer] = world.apps();
    let names = observer.list(TOP).unwrap();
    let paths = Vec::from_iter(names.iter().map(|name| format!("{TOP}/{name}")));
    eventually("every stored file has exactly one name", || {
        let stored = world.pool.stored_files();
        let is_exact = stored.len() == paths.len() * world.plan.replicas;
        is_exact.then_some(()).ok_or(stored)
    });
    for path in &paths {
        assert_eq!(observer.load(path).unwrap(), path.as_bytes());
        assert_eq!(observer.stat(path).unwrap().nlink, 1, "{path}");
    }
    let sets = BTreeSet::from_iter(paths.iter().map(|it| world.set_of(it)));
    assert!(sets.iter().any(|it| *it != world.set_of(TOP)), "{sets:?}");
}

pub(super) fn unnamed_files_are_placed_like_named_ones(world: &World, _: &mut Random) {
    let [app, ..] = world.apps();
    for number in 0..ROUNDS {
        publish(&app, &format!("{TOP}/{number}")).unwrap();
        let discarded = app.open_unnamed(TOP).unwrap();
        discarded.write(0, b"discarded").unwrap();
        assert_eq!(discarded.stat().unwrap().nlink, 0);
    }
    assert_only_named_files_are_stored(world);
}

pub(super) fn unnamed_files_that_lose_the_race_for_a_name_are_freed(world: &World, _: &mut Random) {
    let apps = world.apps();
    for path in (0..ROUNDS).map(|it| format!("{TOP}/{it}")) {
        let files = apps.each_ref().map(|it| it.open_unnamed(TOP).unwrap());
        for file in &files {
            file.write(0, path.as_bytes()).unwrap();
        }
        let outcomes = std::thread::scope(|scope| {
            let links = files.each_ref().map(|it| scope.spawn(|| it.link(&path)));
            links.map(|it| it.join().unwrap())
        });
        let errors = Vec::from_iter(outcomes.into_iter().filter_map(|it| Some(it.err()?.error)));
        assert_eq!(errors, [FsError::Exists; 2]);
    }
    assert_only_named_files_are_stored(world);
}

/// Even rounds interrupt the create, odd rounds the link. The caller is often killed too.
pub(super) fn unnamed_files_are_linked_or_freed_after_a_crash(world: &World, random: &mut Random) {
    let mut linked = Vec::new();
    for round in 0..ROUNDS {
        let ([app, ..], path) = (world.apps(), format!("{TOP}/{round}"));
        let prepared = (round % 2 == 1).then(|| {
            let file = app.open_unnamed(TOP).unwrap();
            file.write(0, path.as_bytes()).unwrap();
            file.fsync().unwrap();
            file
        });
        let (crash, is_killed) = (Crash::draw(world, random), random.percent(50));
        let outcome = std::thread::scope(|scope| {
            let call = scope.spawn(|| match &prepared {
                Some(file) => file.link(&path),
                None => publish(&app, &path),
            });
            wait_for_packets(random.within(1..14), 0, Duration::from_millis(700));
            crash.run(world, random, || _ = is_killed.then(|| app.kill()));
            call.join().unwrap()
        });
        tracing::info!("round {round}: {crash:?}, {outcome:?}");
        // A link within one set is not durable until its directory is synced.
        linked.extend((outcome.is_ok() && crash != Crash::PowerLoss).then_some(path));
        world.sync_disks();
    }
    let [.., observer] = world.apps();
    for number in 0..ROUNDS {
        publish(&observer, &format!("{TOP}/late{number}")).unwrap();
    }
    for path in linked {
        observer.stat(&path).unwrap();
    }
    assert_only_named_files_are_stored(world);
}

/// The directory's set forwards the create slowly, so the mount's release reaches the file's set first.
pub(super) fn a_killed_callers_late_create_is_released(world: &World, _: &mut Random) {
    for number in 0..ROUNDS {
        publish(&world.apps()[0], &format!("{TOP}/{number}")).unwrap();
    }
    let top = world.set_of(TOP);
    let link = [top, 1 - top].map(|it| world.pool.primary_of(it));
    slow_down_link(link, Duration::from_millis(1_500));
    let mut interrupted = 0;
    for _ in 0..ROUNDS {
        let [app, ..] = world.apps();
        std::thread::scope(|scope| {
            let call = scope.spawn(|| app.open_unnamed(TOP).is_err());
            sleep(Duration::from_millis(200));
            app.kill();
            interrupted += usize::from(call.join().unwrap());
        });
        sleep(Duration::from_secs(2));
    }
    slow_down_link(link, Duration::ZERO);
    assert!(interrupted > 0);
    assert_only_named_files_are_stored(world);
}
