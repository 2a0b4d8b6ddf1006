//! Renames, exchanges, links and unlinks that involve several replica sets.

use std::collections::BTreeMap;
use std::time::Duration;

use mortar_common::FsError;

use super::{Crash, ROUNDS};
use crate::kernel::{App, Failed};
use crate::os::network::{Cut, wait_for_packets};
use crate::os::scheduler::sleep;
use crate::plan::PEERS;
use crate::pool::eventually;
use crate::random::Random;
use crate::world::{TOP, World};

/// The content of each file, by its path. A directory is known by the file in it.
type Tree = BTreeMap<String, String>;

#[derive(Clone, Copy, Debug)]
enum Change<'a> {
    Rename(&'a str, &'a str),
    Exchange(&'a str, &'a str),
    Link(&'a str, &'a str),
    Unlink(&'a str),
}

impl Change<'_> {
    fn run(self, app: &App) -> Result<(), Failed> {
        match self {
            Change::Rename(from, to) => app.rename(from, to),
            Change::Exchange(from, to) => app.rename_with(from, to, libc::RENAME_EXCHANGE),
            Change::Link(from, to) => app.link(from, to),
            Change::Unlink(path) => app.remove(path),
        }
    }

    /// Returns what a local disk would make of `tree`, or `None` if the change fails.
    fn apply(self, tree: &Tree) -> Option<Tree> {
        let mut tree = tree.clone();
        let mut take = |path: &str| {
            let taken = tree.extract_if(.., |it, _| it.starts_with(path));
            Some(Vec::from_iter(
                taken.map(|(it, content)| (it[path.len()..].to_owned(), content)),
            ))
            .filter(|it| !it.is_empty())
        };
        let placed = match self {
            Change::Rename(from, to) => vec![(to, (take(from)?, take(to)).0)],
            Change::Exchange(from, to) => vec![(to, take(from)?), (from, take(to)?)],
            Change::Link(from, to) => take(from)
                .filter(|_| take(to).is_none())
                .map(|it| vec![(from, it.clone()), (to, it)])?,
            Change::Unlink(path) => take(path).map(|_| Vec::new())?,
        };
        for (path, files) in placed {
            tree.extend(
                files
                    .into_iter()
                    .map(|(rest, content)| (format!("{path}{rest}"), content)),
            );
        }
        Some(tree)
    }
}

/// Returns the files at or below `paths`. Fails if a link count is wrong.
fn observe(app: &App, paths: &[String]) -> Result<Tree, String> {
    let (mut tree, mut counts) = (Tree::new(), Vec::new());
    for path in paths {
        let (directory, name) = path.rsplit_once('/').unwrap();
        let mut look = || {
            if app.list(directory)?.iter().any(|it| it == name) {
                let is_directory = app.stat(path)?.file_type() == libc::S_IFDIR;
                let path = if is_directory {
                    format!("{path}/file")
                } else {
                    path.clone()
                };
                let content = String::from_utf8(app.load(&path)?).unwrap();
                counts.push((content.clone(), app.stat(&path)?.nlink as usize));
                tree.insert(path, content);
            }
            Ok(())
        };
        look().map_err(|failed: Failed| format!("{failed:?}"))?;
    }
    match counts
        .iter()
        .all(|(content, links)| tree.values().filter(|it| *it == content).count() == *links)
    {
        true => Ok(tree),
        false => Err(format!("{tree:?} has the link counts {counts:?}")),
    }
}

/// The caller is usually killed, and another mount changes the same names while the outcome is open.
pub(super) fn name_changes_are_all_or_nothing(world: &World, random: &mut Random) {
    let directories = [0, 1, 2].map(|set| world.mkdir_in(set, &format!("{TOP}/set{set}-")));
    let [_, other, observer] = world.apps();
    let mut rounds = Vec::new();
    for round in 0..ROUNDS {
        let paths =
            ["a", "b", "c"].map(|name| format!("{}/{round:02}{name}", random.pick(&directories)));
        let [a, b, c] = paths.each_ref().map(String::as_str);
        let (is_directory, has_target) = (random.percent(25), random.percent(50));
        let existing = [(a, true), (b, has_target), (c, !is_directory)];
        for (path, _) in existing.into_iter().filter(|it| it.1) {
            let file = if is_directory {
                other.mkdir(path).map(|()| format!("{path}/file")).unwrap()
            } else {
                path.to_owned()
            };
            other.store(&file, path.as_bytes()).unwrap();
        }
        world.sync_disks();
        let before = observe(&observer, &paths).unwrap();
        let (rename, exchange) = (Change::Rename(a, b), Change::Exchange(a, b));
        let change = match (is_directory, has_target) {
            (true, true) => exchange,
            (true, false) => rename,
            (false, true) => random.pick(&[rename, rename, exchange, Change::Unlink(a)]),
            (false, false) => random.pick(&[rename, rename, Change::Link(a, b), Change::Unlink(a)]),
        };
        let (crash, is_killed, [app, ..]) =
            (Crash::draw(world, random), random.percent(70), world.apps());
        let meddling = match is_directory {
            true => Change::Rename(b, c),
            false => random.pick(&[
                Change::Rename(c, b),
                Change::Rename(b, c),
                Change::Unlink(b),
            ]),
        };
        let meddling =
            (is_killed && crash != Crash::PowerLoss && random.percent(70)).then_some(meddling);
        tracing::info!("round {round}: {change:?}, then {meddling:?}");
        let (outcome, meddled) = std::thread::scope(|scope| {
            let calls = scope.spawn(|| (change.run(&app), meddling.map(|it| it.run(&other))));
            wait_for_packets(random.within(1..20), 0, Duration::from_millis(700));
            crash.run(world, random, || _ = is_killed.then(|| app.kill()));
            calls.join().unwrap()
        });
        match outcome.as_ref().map_err(|it| it.error) {
            Ok(()) => {}
            Err(FsError::Interrupted) if is_killed => {}
            Err(FsError::Io) if is_killed || world.plan.replicas == 1 => {}
            Err(_) => panic!("{outcome:?}"),
        }
        let mut allowed = vec![change.apply(&before).unwrap()];
        allowed.extend((outcome.is_err() || crash == Crash::PowerLoss).then(|| before.clone()));
        if let Some((meddling, meddled)) = meddling.zip(meddled) {
            let mut changed = Vec::from_iter(allowed.iter().filter_map(|it| meddling.apply(it)));
            // The change may come late, but must not replace a newer file.
            let is_late =
                outcome.is_err() && !matches!(meddling, Change::Rename(from, _) if from == c);
            changed.extend(
                meddling
                    .apply(&before)
                    .and_then(|it| change.apply(&it))
                    .filter(|_| is_late),
            );
            match meddled.map_err(|it| it.error) {
                Ok(()) => allowed = changed,
                Err(FsError::NotFound) => {}
                Err(_) => allowed.extend(changed),
            }
        }
        rounds.push((paths, allowed));
    }
    sleep(Duration::from_secs(10));
    for (paths, allowed) in rounds {
        eventually(&format!("the names are one of {allowed:?}"), || {
            observe(&observer, &paths)
                .and_then(|it| allowed.contains(&it).then_some(()).ok_or(format!("{it:?}")))
        });
    }
}

/// Each of two mounts moves one directory below the other.
pub(super) fn directory_moves_make_no_cycle(world: &World, random: &mut Random) {
    for round in 0..ROUNDS {
        let ([first, second, app], top) = (world.apps(), format!("{TOP}/{round}"));
        app.mkdir(&top).unwrap();
        for name in ["a", "a/in", "b", "b/in"] {
            let directory = world.mkdir_in(random.within(0..3) as u32, "/new");
            app.rename(&directory, &format!("{top}/{name}")).unwrap();
            app.store(&format!("{top}/{name}/file"), name.as_bytes())
                .unwrap();
        }
        let (crash, delay) = (
            random.pick(&[Crash::Kill, Crash::Partition]),
            random.pick(&[1, 3_000]),
        );
        let delay = random.millis(0..delay);
        std::thread::scope(|scope| {
            scope.spawn(|| first.rename(&format!("{top}/a"), &format!("{top}/b/in/a")));
            scope.spawn(|| {
                sleep(delay);
                second.rename(&format!("{top}/b"), &format!("{top}/a/in/b"))
            });
            wait_for_packets(random.within(1..50), 0, Duration::from_millis(700));
            // The request itself may be held up, after its locks were granted.
            let _cut = random
                .percent(50)
                .then(|| Cut::new([(first.host(), random.pick(&PEERS))]));
            crash.run(world, random, || first.kill());
        });
    }
    sleep(Duration::from_secs(10));
    for round in 0..ROUNDS {
        eventually("no directory is cut off", || {
            let seen = world.contents(&format!("{TOP}/{round}"));
            seen.as_ref()
                .is_ok_and(|it| *it == ["a", "a/in", "b", "b/in"])
                .then_some(())
                .ok_or(seen)
        });
    }
}
