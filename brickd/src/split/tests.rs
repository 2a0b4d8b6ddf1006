//! Tests of the split-brain merge on real bricks, with random changes and arbitrary interruptions.

pub mod side;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use mortar_common::{BrickId, FsError, Gfid};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{EpochRef, SplitWork};

use super::base::{Base, Told};
use super::decide::Favorite;
use super::merge::{MergeError, Merger, Report, Side as Merging};
use super::resolve::resolve_all;
use super::version::Version;
use side::{Entry, Random, Side};

const OTHER: BrickId = BrickId(2);
/// Number of seeds per test, by default and with `MORTAR_TEST_SCALE=full`.
const SEEDS: u64 = 40;
const SEEDS_FULL: u64 = 400;
/// Seed with which the fenced replica renames a directory, then creates and fills another under the
/// old name.
const MADE_WHERE_ONE_WAS_MOVED_AWAY: u64 = 244;
/// Seed with which the fenced replica moves a directory below one of its former children.
const MOVED_IN_A_CIRCLE: u64 = 352;
const COMMON_STEPS: usize = 25;
const ALONE_STEPS: usize = 25;

fn seeds() -> u64 {
    let full = std::env::var_os("MORTAR_TEST_SCALE").is_some_and(|scale| scale == "full");
    if full { SEEDS_FULL } else { SEEDS }
}

/// A surviving replica that times out after a given number of requests.
struct Fragile<'a> {
    base: &'a Side,
    left: Mutex<u32>,
}

impl Base for Fragile<'_> {
    fn call(&self, work: SplitWork, op: OpKind, payload: &[u8]) -> Result<Told, FsError> {
        let mut left = self.left.lock().unwrap();
        *left = left.checked_sub(1).ok_or(FsError::TimedOut)?;
        self.base.call(work, op, payload)
    }
}

/// Creates two replicas with the same random tree and makes both standalone. Returns (survivor,
/// fenced).
fn pair(random: &mut Random) -> (Side, Side) {
    let (base, other) = (Side::new(), Side::new());
    other.keep_files_open(random.0.is_multiple_of(2));
    for _ in 0..COMMON_STEPS {
        if let Some((change, payload)) = base.random_step(random, "") {
            other.apply(&change, &payload);
        }
    }
    base.is_alone();
    other.is_alone();
    (base, other)
}

fn merge(base: &dyn Base, other: &Side, favorite: Favorite) -> Result<Report, MergeError> {
    let side = Merging {
        brick: OTHER,
        epoch: EpochRef { number: 7, id: 77 },
        favorite,
    };
    let is_open = |_| other.files_are_open();
    Merger::new(other.brick(), other.alone(), base, side)
        .with_open(&is_open)
        .run()
}

/// Runs the merge repeatedly, interrupting it after a random number of requests, until it
/// completes.
fn merge_in_pieces(base: &Side, other: &Side, random: &mut Random) {
    for attempt in 1.. {
        let left = Mutex::new(random.below(30 * attempt) as u32);
        match merge(&Fragile { base, left }, other, Favorite::None) {
            Ok(_) => return,
            Err(MergeError::Base(FsError::TimedOut)) => {}
            Err(error) => panic!("{error}"),
        }
    }
}

/// Runs the merge repeatedly, interrupting it one request later each time, until it completes.
fn merge_step_by_step(base: &Side, other: &Side) {
    for requests in 1.. {
        let left = Mutex::new(requests);
        match merge(&Fragile { base, left }, other, Favorite::None) {
            Ok(_) => return,
            Err(MergeError::Base(FsError::TimedOut)) => {}
            Err(error) => panic!("{error}"),
        }
    }
}

fn in_place(tree: &BTreeMap<String, Entry>) -> BTreeMap<String, Entry> {
    let kept = tree
        .iter()
        .filter(|(path, _)| !path.starts_with("/.split-brain"));
    kept.map(|(path, entry)| (path.clone(), entry.clone()))
        .collect()
}

/// Returns the groups of paths that are hard links to the same file, ignoring `/.split-brain`.
fn linked(side: &Side) -> BTreeSet<Vec<String>> {
    let mut names: BTreeMap<Gfid, Vec<String>> = BTreeMap::new();
    for (path, gfid, _) in side.walk() {
        if !path.starts_with("/.split-brain") {
            names.entry(gfid).or_default().push(path);
        }
    }
    names
        .into_values()
        .filter(|paths| paths.len() > 1)
        .collect()
}

fn contents(tree: &BTreeMap<String, Entry>) -> BTreeSet<Vec<u8>> {
    let of = tree.values().filter_map(|entry| entry.content.clone());
    of.filter(|content| !content.is_empty()).collect()
}

fn versions(side: &Side) -> Vec<Version> {
    let tree = side.tree();
    let names = tree
        .keys()
        .filter_map(|path| path.strip_prefix("/.split-brain/"));
    names
        .filter_map(|name| Version::parse(name.as_bytes()))
        .collect()
}

fn nothing_unfinished(side: &Side, seed: u64) {
    let left = |path: &String| path.ends_with(".part") || path.ends_with(".aside");
    let left = side.tree().into_keys().find(left);
    assert_eq!(left, None, "seed {seed}");
}

#[test_macros::needs_root]
#[test]
fn what_only_the_other_side_changed_is_all_brought() {
    for seed in (0..seeds()).chain([MADE_WHERE_ONE_WAS_MOVED_AWAY]) {
        let mut random = Random(seed);
        let (base, other) = pair(&mut random);
        for _ in 0..ALONE_STEPS {
            other.random_step(&mut random, "");
        }
        merge_in_pieces(&base, &other, &mut random);
        assert_eq!(in_place(&base.tree()), other.tree(), "seed {seed}");
        assert_eq!(linked(&base), linked(&other), "seed {seed}");
        assert_eq!(versions(&base), [], "seed {seed}");
        nothing_unfinished(&base, seed);
    }
}

#[test_macros::needs_root]
#[test]
fn what_only_the_base_changed_stays() {
    for seed in 0..seeds() / 2 {
        let mut random = Random(seed);
        let (base, other) = pair(&mut random);
        for _ in 0..ALONE_STEPS {
            base.random_step(&mut random, "");
        }
        let before = base.tree();
        merge_in_pieces(&base, &other, &mut random);
        assert_eq!(base.tree(), before, "seed {seed}");
    }
}

#[test_macros::needs_root]
#[test]
fn changes_in_different_places_are_joined_without_a_conflict() {
    for seed in (0..seeds()).chain([MOVED_IN_A_CIRCLE]) {
        let mut random = Random(seed);
        let (base, other) = (Side::new(), Side::new());
        other.keep_files_open(seed.is_multiple_of(2));
        for name in ["one", "two"] {
            let (change, payload) = base.make_directory(name);
            other.apply(&change, &payload);
        }
        for place in ["/one", "/two"] {
            for _ in 0..COMMON_STEPS / 2 {
                if let Some((change, payload)) = base.random_step(&mut random, place) {
                    other.apply(&change, &payload);
                }
            }
        }
        base.is_alone();
        other.is_alone();
        for _ in 0..ALONE_STEPS {
            base.random_step(&mut random, "/one");
            other.random_step(&mut random, "/two");
        }
        let mut joined = base.tree();
        joined.retain(|path, _| !path.starts_with("/two"));
        let of_other = other.tree().into_iter();
        joined.extend(of_other.filter(|(path, _)| path.starts_with("/two")));
        let mut joined_links = linked(&base);
        joined_links.retain(|paths| paths[0].starts_with("/one"));
        let of_other = linked(&other).into_iter();
        joined_links.extend(of_other.filter(|paths| paths[0].starts_with("/two")));
        merge_in_pieces(&base, &other, &mut random);
        assert_eq!(in_place(&base.tree()), joined, "seed {seed}");
        assert_eq!(linked(&base), joined_links, "seed {seed}");
        assert_eq!(versions(&base), [], "seed {seed}");
        nothing_unfinished(&base, seed);
    }
}

/// An appended log file keeps its gfid, so open handles stay valid, and appends made during the
/// merge cause no conflict.
#[test_macros::needs_root]
#[test]
fn what_one_side_appended_is_appended() {
    let (base, other) = (Side::new(), Side::new());
    let (change, payload) = base.make_file("log");
    other.apply(&change, &payload);
    base.is_alone();
    other.is_alone();
    let log = base.gfid_of("/log");
    other.append("/log", b"of the other\n");
    merge(&base, &other, Favorite::None).unwrap();
    base.append("/log", b"after that\n");
    // The end of the merge was not acknowledged, so it runs again.
    let report = merge(&base, &other, Favorite::None).unwrap();
    assert_eq!(report.conflicts, 0);
    let wanted: &[u8] = b"of the other\nafter that\n";
    assert_eq!(base.tree()["/log"].content.as_deref(), Some(wanted));
    assert_eq!(base.gfid_of("/log"), log);
    nothing_unfinished(&base, 0);
}

/// A file that was overwritten on the fenced replica keeps its gfid in the merge only if it is
/// open.
#[test_macros::needs_root]
#[test]
fn what_is_open_is_overwritten() {
    for is_open in [false, true] {
        let (base, other) = (Side::new(), Side::new());
        other.keep_files_open(is_open);
        for name in ["longer", "shorter", "emptied"] {
            let (change, payload) = base.make_file(name);
            other.apply(&change, &payload);
            let (change, payload) = base.overwrite(&format!("/{name}"), b"of both");
            other.apply(&change, &payload);
        }
        base.is_alone();
        other.is_alone();
        other.overwrite("/longer", b"of the other side");
        other.truncate("/shorter", 0);
        other.overwrite("/shorter", b"short");
        other.truncate("/emptied", 0);
        let before = base.walk();
        let report = merge(&base, &other, Favorite::None).unwrap();
        assert_eq!(report.conflicts, 0);
        assert_eq!(in_place(&base.tree()), other.tree());
        for (path, gfid, _) in before.iter().skip(1) {
            assert_eq!(base.gfid_of(path) == *gfid, is_open, "{path}");
        }
        nothing_unfinished(&base, 0);
    }
}

/// Object that has the destination name of a directory rename before the split-brain.
#[derive(Clone, Copy, Debug)]
enum InTheWay {
    File,
    EmptyDirectory,
    FilledDirectory,
}

/// Simulates log or backup rotation: a directory is renamed over an old entry, and a new directory
/// takes its former name. The new directory's files must not end up in the renamed one.
#[test_macros::needs_root]
#[test]
fn what_is_put_into_a_new_directory_does_not_move_away_with_the_one_that_was_there() {
    use InTheWay::{EmptyDirectory, File, FilledDirectory};
    // Cover every order in which readdir can return the two names.
    let names = ["x", "y", "z", "daily.0", "daily.1", "daily.2"];
    let pairs = names.iter().flat_map(|from| names.map(|to| (*from, to)));
    let pairs: Vec<_> = pairs.filter(|(from, to)| from != to).collect();
    for way in [File, EmptyDirectory, FilledDirectory] {
        for (from, to) in &pairs {
            let (base, other) = (Side::new(), Side::new());
            let mut common = vec![
                base.make_directory(from),
                base.make_file_in(&format!("/{from}"), "old"),
            ];
            match way {
                File => common.push(base.make_file(to)),
                EmptyDirectory => common.push(base.make_directory(to)),
                FilledDirectory => {
                    common.push(base.make_directory(to));
                    common.push(base.make_file_in(&format!("/{to}"), "older"));
                }
            }
            for (change, payload) in common {
                other.apply(&change, &payload);
            }
            base.is_alone();
            other.is_alone();
            if matches!(way, FilledDirectory) {
                other.remove(&format!("/{to}/older"));
            }
            other.remove(&format!("/{to}"));
            other.move_to(&format!("/{from}"), "", to);
            other.make_directory(from);
            other.make_file_in(&format!("/{from}"), "new");
            merge_step_by_step(&base, &other);
            let what = format!("{way:?} {from} {to}");
            assert_eq!(in_place(&base.tree()), other.tree(), "{what}");
            assert_eq!(versions(&base), [], "{what}");
            let paths: Vec<String> = other.tree().into_keys().collect();
            assert!(paths.contains(&format!("/{from}/new")), "{what}: {paths:?}");
            assert!(paths.contains(&format!("/{to}/old")), "{what}: {paths:?}");
        }
    }
}

/// A directory that the fenced replica removed and re-created, as applications do with temporary
/// directories, survives the merge with its contents, even if it is empty.
#[test_macros::needs_root]
#[test]
fn a_directory_that_was_made_anew_stays() {
    for (kept, made) in [(false, false), (false, true), (true, false), (true, true)] {
        let (base, other) = (Side::new(), Side::new());
        let common = [base.make_directory("d"), base.make_file_in("/d", "x")];
        for (change, payload) in common {
            other.apply(&change, &payload);
        }
        base.is_alone();
        other.is_alone();
        match kept {
            true => other.move_to("/d/x", "", "passing"),
            false => other.remove("/d/x"),
        }
        other.remove("/d");
        other.make_directory("d");
        if kept {
            other.move_to("/passing", "/d", "x");
        }
        if made {
            other.make_file_in("/d", "y");
        }
        merge_step_by_step(&base, &other);
        let what = format!("kept {kept}, made {made}");
        assert_eq!(in_place(&base.tree()), other.tree(), "{what}");
    }
}

/// A directory cannot be renamed if the survivor changed the file at its destination, so the new
/// directory of the same name is merged into it.
#[test_macros::needs_root]
#[test]
fn a_new_directory_is_joined_with_one_that_cannot_make_way() {
    let (base, other) = (Side::new(), Side::new());
    let common = [
        base.make_directory("x"),
        base.make_file_in("/x", "old"),
        base.make_file("y"),
    ];
    for (change, payload) in common {
        other.apply(&change, &payload);
    }
    base.is_alone();
    other.is_alone();
    base.overwrite("/y", b"of the base");
    other.remove("/y");
    other.move_to("/x", "", "y");
    other.make_directory("x");
    other.make_file_in("/x", "new");
    merge(&base, &other, Favorite::None).unwrap();
    let tree = base.tree();
    assert_eq!(tree["/y"].content.as_deref(), Some(&b"of the base"[..]));
    assert!(tree.contains_key("/x/old") && tree.contains_key("/x/new"));
    nothing_unfinished(&base, 0);
}

/// The fenced replica replaces a file that the survivor changed with a directory, and moves a
/// shared directory into it. The shared directory must not end up inside the conflict version.
#[test_macros::needs_root]
#[test]
fn no_directory_of_the_base_is_moved_into_a_version() {
    // Cover both readdir orders.
    for (file, moved) in [("y", "x"), ("x", "y")] {
        let (base, other) = (Side::new(), Side::new());
        let common = [
            base.make_directory(moved),
            base.make_file_in(&format!("/{moved}"), "old"),
            base.make_file(file),
        ];
        for (change, payload) in common {
            other.apply(&change, &payload);
        }
        base.is_alone();
        other.is_alone();
        base.overwrite(&format!("/{file}"), b"of the base");
        other.remove(&format!("/{file}"));
        other.make_directory(file);
        other.move_to(&format!("/{moved}"), &format!("/{file}"), "inside");
        other.make_directory(moved);
        other.make_file_in(&format!("/{moved}"), "new");
        let report = merge(&base, &other, Favorite::None).unwrap();
        assert_eq!(report.conflicts, 1);
        let tree = base.tree();
        for name in ["old", "new"] {
            let path = format!("/{moved}/{name}");
            assert!(tree.contains_key(&path), "no {path}: {:?}", tree.keys());
        }
        nothing_unfinished(&base, 0);
    }
}

/// Checks the central guarantee: all content that either replica wrote while standalone, and still
/// had, exists after the merge.
#[test_macros::needs_root]
#[test]
fn whatever_both_changed_nothing_is_lost() {
    let mut conflicts = 0;
    for seed in 0..2 * seeds() {
        let mut random = Random(seed);
        let (base, other) = pair(&mut random);
        let common = contents(&base.tree());
        for _ in 0..ALONE_STEPS {
            base.random_step(&mut random, "");
            other.random_step(&mut random, "");
        }
        let (mine, theirs) = (base.tree(), other.tree());
        merge_in_pieces(&base, &other, &mut random);
        let merged = base.tree();
        let there = contents(&merged);
        for content in contents(&theirs).difference(&common) {
            let text = String::from_utf8_lossy(content);
            assert!(
                there.contains(content),
                "seed {seed}: the merge lost the fenced replica's content {text}"
            );
        }
        // The survivor's content may be renamed, but must not be demoted to a conflict version.
        let served = contents(&in_place(&merged));
        for content in contents(&mine).difference(&common) {
            let text = String::from_utf8_lossy(content);
            assert!(
                served.contains(content),
                "seed {seed}: the merge lost the surviving replica's content {text}"
            );
        }
        nothing_unfinished(&base, seed);
        for version in versions(&base) {
            assert_eq!(version.brick, OTHER, "seed {seed}");
            assert_ne!(version.base, Gfid::default(), "seed {seed}");
            conflicts += 1;
        }
    }
    assert!(
        conflicts > 50,
        "only {conflicts} conflicts occurred, too few for a meaningful test"
    );
}

#[test_macros::needs_root]
#[test]
fn a_policy_leaves_no_conflict_and_a_command_none_that_is_undecided() {
    let mut decided = 0;
    for seed in 0..seeds() / 2 {
        let mut random = Random(seed);
        let (base, other) = (Side::new(), Side::new());
        let (change, payload) = base.make_file("file");
        other.apply(&change, &payload);
        base.is_alone();
        other.is_alone();
        base.overwrite("/file", b"of the base");
        other.overwrite("/file", b"of the other");
        other.overwrite("/file", b"of the other side");
        let favorite = match random.below(3) {
            0 => Favorite::Size,
            1 => Favorite::Mtime,
            _ => Favorite::None,
        };
        let report = merge(&base, &other, favorite).unwrap();
        if favorite == Favorite::None {
            assert_eq!((report.conflicts, versions(&base).len()), (1, 1));
            let chosen = if random.below(2) == 0 {
                OTHER
            } else {
                BrickId(1)
            };
            assert_eq!(resolve_all(&base, &|_| None, chosen).unwrap(), 1);
            let wanted: &[u8] = match chosen {
                OTHER => b"of the other side",
                _ => b"of the base",
            };
            assert_eq!(base.tree()["/file"].content.as_deref(), Some(wanted));
            decided += 1;
        } else {
            let wanted: &[u8] = b"of the other side";
            assert_eq!(base.tree()["/file"].content.as_deref(), Some(wanted));
        }
        assert_eq!(versions(&base), []);
    }
    assert!(decided > 0);
}

/// A conflict is resolved on the renamed file even though its recorded path now refers to another
/// file.
#[test_macros::needs_root]
#[test]
fn a_file_that_has_moved_since_is_decided_where_it_is() {
    let (base, other) = (Side::new(), Side::new());
    let (change, payload) = base.make_file("file");
    other.apply(&change, &payload);
    base.is_alone();
    other.is_alone();
    base.overwrite("/file", b"of the base");
    other.overwrite("/file", b"of the other");
    merge(&base, &other, Favorite::None).unwrap();
    base.move_to("/file", "", "moved");
    base.make_file("file");
    base.overwrite("/file", b"another file");
    let said = resolve_all(&base, &|_| None, OTHER).unwrap_err();
    assert!(said.to_string().contains("has been renamed"), "{said}");
    let where_is = |_| Some("/moved".to_owned());
    assert_eq!(resolve_all(&base, &where_is, OTHER).unwrap(), 1);
    for (path, content) in [("/moved", "of the other"), ("/file", "another file")] {
        let found = base.tree()[path].content.clone();
        assert_eq!(found.as_deref(), Some(content.as_bytes()));
    }
}

/// A conflict that needs manual resolution does not prevent resolving the others.
#[test_macros::needs_root]
#[test]
fn a_command_for_all_decides_all_that_it_can() {
    let (base, other) = (Side::new(), Side::new());
    for name in ["a", "z"] {
        let (change, payload) = base.make_file(name);
        other.apply(&change, &payload);
    }
    base.is_alone();
    other.is_alone();
    base.make_directory("mixed");
    base.make_file_in("/mixed", "inside");
    other.make_file("mixed");
    other.overwrite("/mixed", b"a file there");
    for name in ["/a", "/z"] {
        base.overwrite(name, b"of the base");
        other.overwrite(name, b"of the other");
    }
    merge(&base, &other, Favorite::None).unwrap();
    assert_eq!(versions(&base).len(), 3);
    let said = resolve_all(&base, &|_| None, OTHER)
        .unwrap_err()
        .to_string();
    let begins = "resolved split-brain for 2 files; cannot resolve /mixed: the path is a directory on one \
         replica";
    assert!(said.starts_with(begins), "{said}");
    for name in ["/a", "/z"] {
        let content = &base.tree()[name].content;
        assert_eq!(content.as_deref(), Some(&b"of the other"[..]));
    }
    assert_eq!(versions(&base).len(), 1);
}
