//! Tests of the split-brain merge on real bricks, with random changes and arbitrary interruptions.

mod conflict_resolution;
pub mod test_replica;

use std::collections::{BTreeMap, BTreeSet};

use brickd_options::FavoriteChildPolicy;
use mortar_common::{BrickId, FsError, Gfid};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{EpochRef, SplitBrainWork};
use mortar_sys::Mutex;

use super::merge::{MergeError, MergeParams as Merging, MergeStats, Merger};
use super::survivor::{OpReply, Survivor};
use super::version::Version;
use test_replica::{Entry, Random, TestSide};

const FENCED_BRICK: BrickId = BrickId(2);
/// Number of seeds per test, by default and with `MORTAR_TEST_SCALE=full`.
const SEEDS: u64 = 40;
const SEEDS_FULL: u64 = 400;
/// Seed with which the fenced replica renames a directory, then creates and fills another under the
/// old name.
const SEED_DIRECTORY_NAME_REUSED: u64 = 244;
/// Seed with which the fenced replica moves a directory below one of its former children.
const SEED_RENAME_CYCLE: u64 = 352;
const COMMON_STEPS: usize = 25;
const STANDALONE_STEPS: usize = 25;

fn seeds() -> u64 {
    let full = std::env::var_os("MORTAR_TEST_SCALE").is_some_and(|scale| scale == "full");
    if full { SEEDS_FULL } else { SEEDS }
}

/// A surviving replica that times out after a given number of requests.
struct FailingSurvivor<'a> {
    survivor: &'a TestSide,
    requests_left: Mutex<u32>,
}

impl Survivor for FailingSurvivor<'_> {
    fn call(&self, work: SplitBrainWork, op: OpKind, payload: &[u8]) -> Result<OpReply, FsError> {
        let mut left = self.requests_left.lock();
        *left = left.checked_sub(1).ok_or(FsError::TimedOut)?;
        self.survivor.call(work, op, payload)
    }
}

/// Creates two replicas with the same random tree and makes both standalone. Returns (survivor,
/// fenced).
fn pair(random: &mut Random) -> (TestSide, TestSide) {
    let (survivor, fenced) = (TestSide::new(), TestSide::new());
    fenced.set_files_open(random.0.is_multiple_of(2));
    for _ in 0..COMMON_STEPS {
        if let Some((change, payload)) = survivor.random_step(random, "") {
            fenced.apply(&change, &payload);
        }
    }
    survivor.enter_standalone();
    fenced.enter_standalone();
    (survivor, fenced)
}

fn merge(
    survivor: &dyn Survivor,
    fenced: &TestSide,
    policy: FavoriteChildPolicy,
) -> Result<MergeStats, MergeError> {
    let side = Merging {
        brick: FENCED_BRICK,
        epoch: EpochRef { number: 7, id: 77 },
        policy,
    };
    let is_open = |_| fenced.files_are_open();
    Merger::new(fenced.brick(), fenced.standalone_changes(), survivor, side)
        .with_open_files(&is_open)
        .run()
}

/// Runs the merge repeatedly, interrupting it after a random number of requests, until it
/// completes.
fn merge_with_random_interruptions(survivor: &TestSide, fenced: &TestSide, random: &mut Random) {
    for attempt in 1.. {
        let left = Mutex::new(random.below(30 * attempt) as u32);
        match merge(
            &FailingSurvivor {
                survivor,
                requests_left: left,
            },
            fenced,
            FavoriteChildPolicy::None,
        ) {
            Ok(_) => return,
            Err(MergeError::Survivor(FsError::TimedOut)) => {}
            Err(error) => panic!("{error}"),
        }
    }
}

/// Runs the merge repeatedly, interrupting it one request later each time, until it completes.
fn merge_interrupted_at_every_request(survivor: &TestSide, fenced: &TestSide) {
    for requests in 1.. {
        let left = Mutex::new(requests);
        match merge(
            &FailingSurvivor {
                survivor,
                requests_left: left,
            },
            fenced,
            FavoriteChildPolicy::None,
        ) {
            Ok(_) => return,
            Err(MergeError::Survivor(FsError::TimedOut)) => {}
            Err(error) => panic!("{error}"),
        }
    }
}

fn without_versions_dir(tree: &BTreeMap<String, Entry>) -> BTreeMap<String, Entry> {
    let kept = tree
        .iter()
        .filter(|(path, _)| !path.starts_with("/.split-brain"));
    kept.map(|(path, entry)| (path.clone(), entry.clone()))
        .collect()
}

/// Returns the groups of paths that are hard links to the same file, ignoring `/.split-brain`.
fn hard_link_groups(side: &TestSide) -> BTreeSet<Vec<String>> {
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

fn versions(side: &TestSide) -> Vec<Version> {
    let tree = side.tree();
    let names = tree
        .keys()
        .filter_map(|path| path.strip_prefix("/.split-brain/"));
    names
        .filter_map(|name| Version::parse(name.as_bytes()))
        .collect()
}

fn assert_no_temporary_entries(side: &TestSide, seed: u64) {
    let left = |path: &String| path.ends_with(".part") || path.ends_with(".aside");
    let left = side.tree().into_keys().find(left);
    assert_eq!(left, None, "seed {seed}");
}

#[test_macros::needs_root]
#[test]
fn all_changes_of_the_fenced_replica_are_merged() {
    for seed in (0..seeds()).chain([SEED_DIRECTORY_NAME_REUSED]) {
        let mut random = Random(seed);
        let (survivor, fenced) = pair(&mut random);
        for _ in 0..STANDALONE_STEPS {
            fenced.random_step(&mut random, "");
        }
        merge_with_random_interruptions(&survivor, &fenced, &mut random);
        assert_eq!(
            without_versions_dir(&survivor.tree()),
            fenced.tree(),
            "seed {seed}"
        );
        assert_eq!(
            hard_link_groups(&survivor),
            hard_link_groups(&fenced),
            "seed {seed}"
        );
        assert_eq!(versions(&survivor), [], "seed {seed}");
        assert_no_temporary_entries(&survivor, seed);
    }
}

#[test_macros::needs_root]
#[test]
fn changes_of_the_survivor_are_preserved() {
    for seed in 0..seeds() / 2 {
        let mut random = Random(seed);
        let (survivor, fenced) = pair(&mut random);
        for _ in 0..STANDALONE_STEPS {
            survivor.random_step(&mut random, "");
        }
        let before = survivor.tree();
        merge_with_random_interruptions(&survivor, &fenced, &mut random);
        assert_eq!(survivor.tree(), before, "seed {seed}");
    }
}

#[test_macros::needs_root]
#[test]
fn changes_in_disjoint_subtrees_merge_without_conflict() {
    for seed in (0..seeds()).chain([SEED_RENAME_CYCLE]) {
        let mut random = Random(seed);
        let (survivor, fenced) = (TestSide::new(), TestSide::new());
        fenced.set_files_open(seed.is_multiple_of(2));
        for name in ["one", "two"] {
            let (change, payload) = survivor.create_directory(name);
            fenced.apply(&change, &payload);
        }
        for place in ["/one", "/two"] {
            for _ in 0..COMMON_STEPS / 2 {
                if let Some((change, payload)) = survivor.random_step(&mut random, place) {
                    fenced.apply(&change, &payload);
                }
            }
        }
        survivor.enter_standalone();
        fenced.enter_standalone();
        for _ in 0..STANDALONE_STEPS {
            survivor.random_step(&mut random, "/one");
            fenced.random_step(&mut random, "/two");
        }
        let mut joined = survivor.tree();
        joined.retain(|path, _| !path.starts_with("/two"));
        let of_other = fenced.tree().into_iter();
        joined.extend(of_other.filter(|(path, _)| path.starts_with("/two")));
        let mut joined_links = hard_link_groups(&survivor);
        joined_links.retain(|paths| paths[0].starts_with("/one"));
        let of_other = hard_link_groups(&fenced).into_iter();
        joined_links.extend(of_other.filter(|paths| paths[0].starts_with("/two")));
        merge_with_random_interruptions(&survivor, &fenced, &mut random);
        assert_eq!(
            without_versions_dir(&survivor.tree()),
            joined,
            "seed {seed}"
        );
        assert_eq!(hard_link_groups(&survivor), joined_links, "seed {seed}");
        assert_eq!(versions(&survivor), [], "seed {seed}");
        assert_no_temporary_entries(&survivor, seed);
    }
}

/// An appended log file keeps its gfid, so open handles stay valid, and appends made during the
/// merge cause no conflict.
#[test_macros::needs_root]
#[test]
fn appended_data_is_merged_in_place() {
    let (survivor, fenced) = (TestSide::new(), TestSide::new());
    let (change, payload) = survivor.create_file("log");
    fenced.apply(&change, &payload);
    survivor.enter_standalone();
    fenced.enter_standalone();
    let log = survivor.gfid_of("/log");
    fenced.append("/log", b"of the other\n");
    merge(&survivor, &fenced, FavoriteChildPolicy::None).unwrap();
    survivor.append("/log", b"after that\n");
    // The end of the merge was not acknowledged, so it runs again.
    let report = merge(&survivor, &fenced, FavoriteChildPolicy::None).unwrap();
    assert_eq!(report.conflicts, 0);
    let wanted: &[u8] = b"of the other\nafter that\n";
    assert_eq!(survivor.tree()["/log"].content.as_deref(), Some(wanted));
    assert_eq!(survivor.gfid_of("/log"), log);
    assert_no_temporary_entries(&survivor, 0);
}

/// A file that was overwritten on the fenced replica keeps its gfid in the merge only if it is
/// open.
#[test_macros::needs_root]
#[test]
fn open_files_are_overwritten_in_place() {
    for is_open in [false, true] {
        let (survivor, fenced) = (TestSide::new(), TestSide::new());
        fenced.set_files_open(is_open);
        for name in ["longer", "shorter", "emptied"] {
            let (change, payload) = survivor.create_file(name);
            fenced.apply(&change, &payload);
            let (change, payload) = survivor.overwrite(&format!("/{name}"), b"of both");
            fenced.apply(&change, &payload);
        }
        survivor.enter_standalone();
        fenced.enter_standalone();
        fenced.overwrite("/longer", b"of the other side");
        fenced.truncate("/shorter", 0);
        fenced.overwrite("/shorter", b"short");
        fenced.truncate("/emptied", 0);
        let before = survivor.walk();
        let report = merge(&survivor, &fenced, FavoriteChildPolicy::None).unwrap();
        assert_eq!(report.conflicts, 0);
        assert_eq!(without_versions_dir(&survivor.tree()), fenced.tree());
        for (path, gfid, _) in before.iter().skip(1) {
            assert_eq!(survivor.gfid_of(path) == *gfid, is_open, "{path}");
        }
        assert_no_temporary_entries(&survivor, 0);
    }
}

/// Object that has the destination name of a directory rename before the split-brain.
#[derive(Clone, Copy, Debug)]
enum Obstacle {
    File,
    EmptyDirectory,
    FilledDirectory,
}

/// Simulates log or backup rotation: a directory is renamed over an old entry, and a new directory
/// takes its former name. The new directory's files must not end up in the renamed one.
#[test_macros::needs_root]
#[test]
fn directory_rotation_keeps_new_files_in_the_new_directory() {
    use Obstacle::{EmptyDirectory, File, FilledDirectory};
    // Cover every order in which readdir can return the two names.
    let names = ["x", "y", "z", "daily.0", "daily.1", "daily.2"];
    let pairs = names.iter().flat_map(|from| names.map(|to| (*from, to)));
    let pairs: Vec<_> = pairs.filter(|(from, to)| from != to).collect();
    for way in [File, EmptyDirectory, FilledDirectory] {
        for (from, to) in &pairs {
            let (survivor, fenced) = (TestSide::new(), TestSide::new());
            let mut common = vec![
                survivor.create_directory(from),
                survivor.create_file_in(&format!("/{from}"), "old"),
            ];
            match way {
                File => common.push(survivor.create_file(to)),
                EmptyDirectory => common.push(survivor.create_directory(to)),
                FilledDirectory => {
                    common.push(survivor.create_directory(to));
                    common.push(survivor.create_file_in(&format!("/{to}"), "older"));
                }
            }
            for (change, payload) in common {
                fenced.apply(&change, &payload);
            }
            survivor.enter_standalone();
            fenced.enter_standalone();
            if matches!(way, FilledDirectory) {
                fenced.remove(&format!("/{to}/older"));
            }
            fenced.remove(&format!("/{to}"));
            fenced.move_to(&format!("/{from}"), "", to);
            fenced.create_directory(from);
            fenced.create_file_in(&format!("/{from}"), "new");
            merge_interrupted_at_every_request(&survivor, &fenced);
            let what = format!("{way:?} {from} {to}");
            assert_eq!(
                without_versions_dir(&survivor.tree()),
                fenced.tree(),
                "{what}"
            );
            assert_eq!(versions(&survivor), [], "{what}");
            let paths: Vec<String> = fenced.tree().into_keys().collect();
            assert!(paths.contains(&format!("/{from}/new")), "{what}: {paths:?}");
            assert!(paths.contains(&format!("/{to}/old")), "{what}: {paths:?}");
        }
    }
}

/// A directory that the fenced replica removed and re-created, as applications do with temporary
/// directories, survives the merge with its contents, even if it is empty.
#[test_macros::needs_root]
#[test]
fn recreated_directory_is_preserved() {
    for (kept, made) in [(false, false), (false, true), (true, false), (true, true)] {
        let (survivor, fenced) = (TestSide::new(), TestSide::new());
        let common = [
            survivor.create_directory("d"),
            survivor.create_file_in("/d", "x"),
        ];
        for (change, payload) in common {
            fenced.apply(&change, &payload);
        }
        survivor.enter_standalone();
        fenced.enter_standalone();
        match kept {
            true => fenced.move_to("/d/x", "", "passing"),
            false => fenced.remove("/d/x"),
        }
        fenced.remove("/d");
        fenced.create_directory("d");
        if kept {
            fenced.move_to("/passing", "/d", "x");
        }
        if made {
            fenced.create_file_in("/d", "y");
        }
        merge_interrupted_at_every_request(&survivor, &fenced);
        let what = format!("kept {kept}, made {made}");
        assert_eq!(
            without_versions_dir(&survivor.tree()),
            fenced.tree(),
            "{what}"
        );
    }
}

/// A directory cannot be renamed if the survivor changed the file at its destination, so the new
/// directory of the same name is merged into it.
#[test_macros::needs_root]
#[test]
fn new_directory_is_merged_into_one_that_cannot_be_renamed() {
    let (survivor, fenced) = (TestSide::new(), TestSide::new());
    let common = [
        survivor.create_directory("x"),
        survivor.create_file_in("/x", "old"),
        survivor.create_file("y"),
    ];
    for (change, payload) in common {
        fenced.apply(&change, &payload);
    }
    survivor.enter_standalone();
    fenced.enter_standalone();
    survivor.overwrite("/y", b"of the base");
    fenced.remove("/y");
    fenced.move_to("/x", "", "y");
    fenced.create_directory("x");
    fenced.create_file_in("/x", "new");
    merge(&survivor, &fenced, FavoriteChildPolicy::None).unwrap();
    let tree = survivor.tree();
    assert_eq!(tree["/y"].content.as_deref(), Some(&b"of the base"[..]));
    assert!(tree.contains_key("/x/old") && tree.contains_key("/x/new"));
    assert_no_temporary_entries(&survivor, 0);
}

/// The fenced replica replaces a file that the survivor changed with a directory, and moves a
/// shared directory into it. The shared directory must not end up inside the conflict version.
#[test_macros::needs_root]
#[test]
fn survivor_directory_is_never_moved_into_a_conflict_version() {
    // Cover both readdir orders.
    for (file, moved) in [("y", "x"), ("x", "y")] {
        let (survivor, fenced) = (TestSide::new(), TestSide::new());
        let common = [
            survivor.create_directory(moved),
            survivor.create_file_in(&format!("/{moved}"), "old"),
            survivor.create_file(file),
        ];
        for (change, payload) in common {
            fenced.apply(&change, &payload);
        }
        survivor.enter_standalone();
        fenced.enter_standalone();
        survivor.overwrite(&format!("/{file}"), b"of the base");
        fenced.remove(&format!("/{file}"));
        fenced.create_directory(file);
        fenced.move_to(&format!("/{moved}"), &format!("/{file}"), "inside");
        fenced.create_directory(moved);
        fenced.create_file_in(&format!("/{moved}"), "new");
        let report = merge(&survivor, &fenced, FavoriteChildPolicy::None).unwrap();
        assert_eq!(report.conflicts, 1);
        let tree = survivor.tree();
        for name in ["old", "new"] {
            let path = format!("/{moved}/{name}");
            assert!(tree.contains_key(&path), "no {path}: {:?}", tree.keys());
        }
        assert_no_temporary_entries(&survivor, 0);
    }
}

#[test_macros::needs_root]
#[test]
fn objects_without_space_for_another_xattr_are_merged() {
    // Cover both orders in which xattrs are listed.
    for (grows, shrinks) in [("user.a", "user.b"), ("user.b", "user.a")] {
        let (survivor, fenced) = (TestSide::new(), TestSide::new());
        let common = [
            survivor.create_file("file"),
            survivor.set_xattr("/file", "user.a", 1_000),
            survivor.create_directory("dir"),
            survivor.set_xattr("/dir", grows, 20),
            survivor.set_xattr("/dir", shrinks, 900),
        ];
        for (change, payload) in common {
            fenced.apply(&change, &payload);
        }
        survivor.enter_standalone();
        fenced.enter_standalone();
        survivor.overwrite("/file", b"of the survivor");
        fenced.overwrite("/file", b"of the fenced replica");
        fenced.set_xattr("/dir", shrinks, 20);
        fenced.set_xattr("/dir", grows, 900);
        let report = merge(&survivor, &fenced, FavoriteChildPolicy::None).unwrap();
        assert_eq!(report.conflicts, 1);
        let dir = survivor.gfid_of("/dir");
        let grown = brickd_store::brick::Store::get_xattr(survivor.brick(), dir, grows.as_bytes());
        assert_eq!(grown.unwrap().len(), 900);
    }
}

/// Checks the central guarantee: all content that either replica wrote while standalone, and still
/// had, exists after the merge.
#[test_macros::needs_root]
#[test]
fn random_changes_on_both_replicas_lose_no_data() {
    let mut conflicts = 0;
    for seed in 0..2 * seeds() {
        let mut random = Random(seed);
        let (survivor, fenced) = pair(&mut random);
        let common = contents(&survivor.tree());
        for _ in 0..STANDALONE_STEPS {
            survivor.random_step(&mut random, "");
            fenced.random_step(&mut random, "");
        }
        let (mine, theirs) = (survivor.tree(), fenced.tree());
        merge_with_random_interruptions(&survivor, &fenced, &mut random);
        let merged = survivor.tree();
        let there = contents(&merged);
        for content in contents(&theirs).difference(&common) {
            let text = String::from_utf8_lossy(content);
            assert!(
                there.contains(content),
                "seed {seed}: the merge lost the fenced replica's content {text}"
            );
        }
        // The survivor's content may be renamed, but must not be demoted to a conflict version.
        let served = contents(&without_versions_dir(&merged));
        for content in contents(&mine).difference(&common) {
            let text = String::from_utf8_lossy(content);
            assert!(
                served.contains(content),
                "seed {seed}: the merge lost the surviving replica's content {text}"
            );
        }
        assert_no_temporary_entries(&survivor, seed);
        for version in versions(&survivor) {
            assert_eq!(version.brick, FENCED_BRICK, "seed {seed}");
            assert_ne!(version.survivor, Gfid::default(), "seed {seed}");
            conflicts += 1;
        }
    }
    assert!(
        conflicts > 50,
        "only {conflicts} conflicts occurred, too few for a meaningful test"
    );
}
