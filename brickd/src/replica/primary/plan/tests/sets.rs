//! Randomized tests of volumes with several replica sets. They compare the behaviour with a
//! single-set volume, and crash a set or the client after any step of a change, with and without
//! losing unsynced state.

mod rebalances;
mod volume;

use std::collections::BTreeMap;

use mortar_proto::data::{Link, Rename, RmDir};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use volume::{BUGS, Bug, Stop, Tree, Volume};

/// A client action, expressed in paths.
#[derive(Clone, Debug)]
enum ClientAction {
    Create(String, u32),
    Link(String, String),
    Remove(String),
    RemoveDirectory(String),
    Rename(String, String),
}

const NAMES: [&str; 3] = ["a", "b", "c"];

fn random_path(random: &mut StdRng, tree: &Tree) -> String {
    let dirs = tree.iter().filter(|(_, (kind, _))| *kind == DIR);
    let mut dirs: Vec<&str> = dirs.map(|(path, _)| path.as_str()).collect();
    dirs.push("");
    let dir = dirs[random.random_range(0..dirs.len())];
    format!("{dir}/{}", NAMES[random.random_range(0..NAMES.len())])
}

fn random_action(random: &mut StdRng, tree: &Tree) -> ClientAction {
    let path = random_path(random, tree);
    match random.random_range(0..12) {
        0..3 => ClientAction::Create(path, FILE),
        3..5 => ClientAction::Create(path, DIR),
        5 => ClientAction::Link(path, random_path(random, tree)),
        6..8 => ClientAction::Remove(path),
        8 => ClientAction::RemoveDirectory(path),
        _ => ClientAction::Rename(path, random_path(random, tree)),
    }
}

/// Converts `act` to an operation and returns it with the directory whose replica set executes it.
/// Returns `None` if the kernel would reject the call itself.
fn op_of(act: &ClientAction, tree: &Tree, gfid: impl Fn() -> Gfid) -> Option<(Gfid, OpKind)> {
    let place = |path: &str| {
        let (dir, name) = path.rsplit_once('/')?;
        let parent = match dir {
            "" => Gfid::ROOT,
            dir => tree.get(dir).filter(|(kind, _)| *kind == DIR)?.1,
        };
        Some((parent, bytes::Bytes::copy_from_slice(name.as_bytes())))
    };
    let there = |path: &String| tree.get(path).map(|(_, gfid)| *gfid);
    Some(match act {
        ClientAction::Create(path, mode) => {
            let (parent, name) = place(path)?;
            let create = Create {
                parent: Some(parent),
                name,
                gfid: Some(gfid()),
                mode: *mode | 0o644,
                exclusive: true,
                ..Create::default()
            };
            (parent, OpKind::Create(create))
        }
        ClientAction::Link(from, to) => {
            let (parent, name) = place(to)?;
            let link = Link {
                gfid: Some(there(from)?),
                parent: Some(parent),
                name,
                unnamed: false,
                home: 0,
                by_name: false,
            };
            (parent, OpKind::Link(link))
        }
        ClientAction::Remove(path) => {
            let (parent, name) = place(path)?;
            let unlink = Unlink {
                parent: Some(parent),
                name,
                gfid: there(path),
            };
            (parent, OpKind::Unlink(unlink))
        }
        ClientAction::RemoveDirectory(path) => {
            let (parent, name) = place(path)?;
            let rmdir = RmDir {
                parent: Some(parent),
                name,
                gfid: there(path),
            };
            (parent, OpKind::Rmdir(rmdir))
        }
        ClientAction::Rename(from, to) => {
            // The kernel rejects renames between a directory and its own subtree.
            if to.starts_with(&format!("{from}/")) || from.starts_with(&format!("{to}/")) {
                return None;
            }
            let ((from_parent, from_name), (to_parent, to_name)) = (place(from)?, place(to)?);
            let rename = Rename {
                from_parent: Some(from_parent),
                from_name,
                gfid: there(from),
                to_parent: Some(to_parent),
                to_name,
                ..Rename::default()
            };
            (from_parent, OpKind::Rename(rename))
        }
    })
}

fn names(tree: &Tree) -> Vec<(&String, u32)> {
    tree.iter().map(|(path, (kind, _))| (path, *kind)).collect()
}

/// Groups the paths in `tree` by the object that they link to.
fn links(tree: &Tree) -> Vec<Vec<&String>> {
    let mut by_object: BTreeMap<Gfid, Vec<&String>> = BTreeMap::new();
    for (path, (_, gfid)) in tree {
        by_object.entry(*gfid).or_default().push(path);
    }
    let mut links: Vec<Vec<&String>> = by_object.into_values().collect();
    links.sort();
    links
}

#[test]
fn multi_set_volume_behaves_like_a_single_set_volume() {
    for seed in 0..40 {
        let mut random = StdRng::seed_from_u64(seed);
        let (mut one, mut many) = (
            Volume::new(1, Bug::None),
            Volume::new(2 + seed as u32 % 3, Bug::None),
        );
        let mut last = String::new();
        for request in 1..150 {
            let (tree, twin) = (one.tree(), many.tree());
            assert_eq!(names(&tree), names(&twin), "seed {seed}: {last}");
            assert_eq!(links(&tree), links(&twin), "seed {seed}: {last}");
            let act = random_action(&mut random, &tree);
            let set = random.random_range(0..many.sets.len());
            let in_many = op_of(&act, &twin, || many.new_gfid(set, request));
            let Some((directory, op)) = in_many else {
                continue;
            };
            let home = many.home(directory);
            let ops = vec![Op { op: Some(op) }];
            let (mut done, mut moved) = (None, None);
            if random.random_bool(0.3) {
                // Run the client's operation in the middle of a file migration.
                let (client, ops) = (&mut done, ops.clone());
                moved = migrate_random_file(&mut many, &mut random, &twin, request, |many| {
                    *client = Some(many.run(home, ops, request));
                });
            }
            let done = done.unwrap_or_else(|| many.run(home, ops, request));
            let name_in = |path: &str| path.rsplit('/').next().unwrap_or_default().to_owned();
            let picked = match &act {
                ClientAction::Create(path, _) => {
                    let (dir, _) = path.rsplit_once('/').unwrap();
                    let parent = tree.get(dir).map_or(Gfid::ROOT, |(_, gfid)| *gfid);
                    pick_gfid(parent, name_in(path).as_bytes())
                }
                _ => Gfid::default(),
            };
            let (_, op) =
                op_of(&act, &tree, || picked).expect("the action is valid in the multi-set volume");
            let expected = one.run(0, vec![Op { op: Some(op) }], request);
            assert_eq!(
                done.as_ref().err(),
                expected.as_ref().err(),
                "seed {seed}, request {request}: {act:?}"
            );
            last = format!("after request {request}: {act:?}, and {moved:?}");
            if random.random_bool(0.1) {
                many.settle();
                many.assert_no_leftovers(&last);
                last += ", and after background work";
            }
        }
    }
}

/// Migrates a random file to a random replica set, calling `meanwhile` after the copy. Returns the
/// path, the target set and the outcome, or `None` if there are no files.
fn migrate_random_file(
    volume: &mut Volume,
    random: &mut StdRng,
    tree: &Tree,
    request: u64,
    meanwhile: impl FnOnce(&mut Volume),
) -> Option<(String, usize, Result<(), Stop>)> {
    let files = tree.iter().filter(|(_, (kind, _))| *kind == FILE);
    let files: Vec<&String> = files.map(|(path, _)| path).collect();
    let path = *files.get(random.random_range(0..files.len().max(1)))?;
    let to = random.random_range(0..volume.sets.len());
    let moved = volume.migrate(path, tree, to, request, meanwhile);
    Some((path.clone(), to, moved))
}

#[test]
fn migrated_file_keeps_its_path() {
    let (moves, crashes) = run_random_migrations(0..300, Bug::None);
    assert!(
        moves > 500 && crashes > 300,
        "{moves} migrations, {crashes} crashes"
    );
}

/// Runs random migrations with injected crashes and checks that the tree is unchanged. Returns the
/// numbers of completed and of crashed migrations.
fn run_random_migrations(seeds: std::ops::Range<u64>, bug: Bug) -> (u32, u32) {
    let (mut moves, mut crashes) = (0, 0);
    for seed in seeds {
        let mut random = StdRng::seed_from_u64(seed);
        let mut volume = Volume::new(2 + seed as u32 % 2, bug);
        for request in 1..60 {
            let before = volume.tree();
            let act = random_action(&mut random, &before);
            let set = random.random_range(0..volume.sets.len());
            let gfid = volume.new_gfid(set, request);
            if let Some((directory, op)) = op_of(&act, &before, || gfid) {
                let _ = volume.run(volume.home(directory), vec![Op { op: Some(op) }], request);
            }
            (0..volume.sets.len()).for_each(|set| volume.sync(set));
            let before = volume.tree();
            volume.steps_left = random.random_bool(0.5).then(|| random.random_range(0..5));
            let moved = migrate_random_file(&mut volume, &mut random, &before, request, |_| ());
            volume.steps_left = None;
            let what = format!("seed {seed}, request {request}: {moved:?}");
            let cut = random
                .random_bool(0.5)
                .then(|| random.random_range(0..volume.sets.len()));
            match moved {
                Some((_, _, Ok(()))) => moves += 1,
                Some((_, _, Err(Stop::Crash))) => crashes += 1,
                Some((_, _, Err(Stop::Refused(_)))) | None => continue,
            }
            if let Some(set) = cut {
                volume.cut_power(set);
            }
            volume.settle();
            assert_eq!(volume.tree(), before, "{what}, power loss in set {cut:?}");
            volume.assert_no_leftovers(&what);
        }
    }
    (moves, crashes)
}

#[test]
fn crash_at_any_step_leaves_the_old_or_the_new_state() {
    let crashes = crash_at_any_step(0..300, Bug::None);
    assert!(crashes > 500, "{crashes} crashes");
}

fn crash_at_any_step(seeds: std::ops::Range<u64>, bug: Bug) -> u32 {
    let mut crashes = 0;
    for seed in seeds {
        let mut random = StdRng::seed_from_u64(seed);
        let mut volume = Volume::new(2 + seed as u32 % 2, bug);
        for request in 1..60 {
            let before = volume.tree();
            let act = random_action(&mut random, &before);
            let set = random.random_range(0..volume.sets.len());
            let gfid = volume.new_gfid(set, request);
            let Some((directory, op)) = op_of(&act, &before, || gfid) else {
                continue;
            };
            let ops = vec![Op { op: Some(op) }];
            let home = volume.home(directory);
            // Sync all sets, so that only this one change can be lost.
            (0..volume.sets.len()).for_each(|set| volume.sync(set));
            volume.steps_left = random.random_bool(0.5).then(|| random.random_range(0..6));
            let done = volume.run(home, ops.clone(), request);
            volume.steps_left = None;
            if done != Err(Stop::Crash) {
                if random.random_bool(0.2) {
                    volume.settle();
                    volume.assert_no_leftovers(&format!("seed {seed}, {request}: {act:?}"));
                }
                continue;
            }
            crashes += 1;
            let cut = random
                .random_bool(0.5)
                .then(|| random.random_range(0..volume.sets.len()));
            if let Some(set) = cut {
                volume.cut_power(set);
            }
            let client_lives = random.random_bool(0.5);
            let what = format!(
                "seed {seed}, request {request}: {act:?} at {home}, power loss in set {cut:?}, \
                 client survives: {client_lives}, before: {before:?}"
            );
            if client_lives {
                let again = volume.run(home, ops, request);
                assert!(!matches!(again, Err(Stop::Crash)), "{what}");
            }
            volume.settle();
            let after = volume.tree();
            let changed: Vec<&String> = (before.keys().chain(after.keys()))
                .filter(|path| before.get(*path) != after.get(*path))
                .collect();
            let named: Vec<&String> = match &act {
                ClientAction::Create(path, _)
                | ClientAction::Remove(path)
                | ClientAction::RemoveDirectory(path) => vec![path],
                ClientAction::Link(_, to) => vec![to],
                ClientAction::Rename(from, to) => vec![from, to],
            };
            for path in changed {
                let is_meant = |it: &&String| path == *it || path.starts_with(&format!("{it}/"));
                assert!(named.iter().any(is_meant), "{what} changed {path}");
            }
            if let ClientAction::Rename(from, to) = &act
                && let Some(moved) = before.get(from)
            {
                // A client crash may leave both names, but never neither.
                let is_there = [from, to]
                    .iter()
                    .any(|path| after.get(*path) == Some(moved));
                assert!(
                    is_there,
                    "{what}: the renamed object has no entry: {after:?}"
                );
                // A replaced empty directory is removed in its home set first, so its name may be
                // missing.
                let replaced = before.get(to).filter(|(kind, _)| *kind != DIR);
                let replaced = replaced.is_none() || after.contains_key(to);
                assert!(
                    replaced,
                    "{what}: the destination has neither the old nor the new object"
                );
            }
            volume.assert_no_leftovers(&what);
        }
    }
    crashes
}

/// Picks a rename of one synced file over another in the same directory, like an editor's atomic
/// save. Returns `None` if there is no such pair.
fn random_atomic_save(
    random: &mut StdRng,
    synced: &BTreeMap<String, Gfid>,
) -> Option<ClientAction> {
    let dir = |path: &str| path.rsplit_once('/').map(|(dir, _)| dir.to_owned());
    let paths: Vec<&String> = synced.keys().collect();
    let pairs = paths
        .iter()
        .flat_map(|one| paths.iter().map(move |other| (*one, *other)));
    let pairs: Vec<_> = pairs
        .filter(|(one, other)| one != other && dir(one) == dir(other))
        .collect();
    let at = random.random_range(0..pairs.len().max(1));
    let (from, to) = pairs.get(at)?;
    Some(ClientAction::Rename((*from).clone(), (*to).clone()))
}

/// Sets sync at random and lose power independently. A file whose fsync has returned must keep its
/// path.
#[test]
fn synced_files_keep_their_paths_after_a_power_loss() {
    let kept = lose_power(0..300, Bug::None);
    assert!(kept > 10_000, "{kept}");
}

/// Runs random operations, fsyncs and power losses, and checks that synced files keep their paths.
/// Returns the number of paths checked.
fn lose_power(seeds: std::ops::Range<u64>, bug: Bug) -> usize {
    let mut kept = 0;
    for seed in seeds {
        let mut random = StdRng::seed_from_u64(seed);
        let mut volume = Volume::new(2 + seed as u32 % 2, bug);
        let mut synced: BTreeMap<String, Gfid> = BTreeMap::new();
        // Paths at which one synced file replaced another. Either version must survive.
        let mut saved: Vec<String> = Vec::new();
        for request in 1..80 {
            let before = volume.tree();
            let what = format!("seed {seed}, request {request}");
            match random.random_range(0..12) {
                0 => volume.cut_power(random.random_range(0..volume.sets.len())),
                1 => {
                    let set = random.random_range(0..volume.sets.len());
                    volume.run_background_work(set);
                    volume.remove_unreferenced(set);
                }
                2 => volume.sync(random.random_range(0..volume.sets.len())),
                3..6 => {
                    let files = before.iter().filter(|(_, (kind, _))| *kind != DIR);
                    let files: Vec<_> = files.collect();
                    if files.is_empty() {
                        continue;
                    }
                    let (path, (_, gfid)) = files[random.random_range(0..files.len())];
                    volume.fsync(*gfid);
                    synced.insert(path.clone(), *gfid);
                }
                _ => {
                    let act = match random.random_bool(0.3) {
                        true => random_atomic_save(&mut random, &synced),
                        false => None,
                    };
                    let act = act.unwrap_or_else(|| random_action(&mut random, &before));
                    let set = random.random_range(0..volume.sets.len());
                    let gfid = volume.new_gfid(set, request);
                    let Some((directory, op)) = op_of(&act, &before, || gfid) else {
                        continue;
                    };
                    let home = volume.home(directory);
                    let done = volume.run(home, vec![Op { op: Some(op) }], request);
                    assert_ne!(done, Err(Stop::Crash));
                    let is_save = match &act {
                        ClientAction::Rename(from, to) if from != to && done.is_ok() => {
                            synced.contains_key(from) && synced.contains_key(to)
                        }
                        _ => false,
                    };
                    let touched: Vec<&String> = match &act {
                        ClientAction::Create(..) => Vec::new(),
                        ClientAction::Link(from, _) => vec![from],
                        ClientAction::Remove(path) | ClientAction::RemoveDirectory(path) => {
                            vec![path]
                        }
                        ClientAction::Rename(from, to) => vec![from, to],
                    };
                    let is_touched = |path: &String| {
                        let in_it = |it: &&String| path.starts_with(&format!("{it}/"));
                        touched.iter().any(|it| path == *it || in_it(it))
                    };
                    synced.retain(|path, _| !is_touched(path));
                    saved.retain(|path| !is_touched(path));
                    if let (true, ClientAction::Rename(_, to)) = (is_save, &act) {
                        saved.push(to.clone());
                    }
                }
            }
            let after = volume.tree();
            for (path, gfid) in &synced {
                let there = after.get(path).map(|(_, gfid)| gfid);
                assert_eq!(there, Some(gfid), "{what}: {path} was synced");
            }
            for path in &saved {
                assert!(
                    after.contains_key(path),
                    "{what}: {path} has neither the old nor the new file"
                );
            }
            kept += synced.len();
        }
        volume.settle();
        volume.assert_no_leftovers(&format!("seed {seed}"));
    }
    kept
}

#[test]
fn every_injected_bug_is_detected() {
    let is_found = |run: &dyn Fn()| {
        let run = std::panic::AssertUnwindSafe(run);
        std::panic::catch_unwind(run).is_err()
    };
    for bug in BUGS {
        let found = is_found(&|| assert!(lose_power(0..300, bug) > 0))
            || is_found(&|| assert!(crash_at_any_step(0..300, bug) > 0))
            || is_found(&|| assert!(run_random_migrations(0..300, bug).0 > 0));
        assert!(found, "injected bug {bug:?} was not detected");
    }
}
