//! One mount lists a directory while the other creates and removes files in it.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::mem::MaybeUninit;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::fs::{RawDir, SeekFrom, seek};
use tests::scale;

use super::*;

/// Number of files that exist throughout the test.
const STABLE_FILES: usize = 300;

#[test]
fn listing_has_each_stable_file_once_during_concurrent_changes() {
    let transient = scale::pick(400, 10_000);
    let pair = Pair::new();
    let [here, there] = pair.paths("d");
    fs::create_dir(&here).unwrap();
    for number in 0..STABLE_FILES {
        File::create(here.join(format!("stays-{number}"))).unwrap();
    }
    let done = AtomicBool::new(false);
    let (mut listings, mut met) = (0, 0);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            // Set the flag on panic too, so that the listing loop does not run forever.
            let _over = SetOnDrop(&done);
            for number in 0..transient {
                File::create(here.join(format!("passes-{number}"))).unwrap();
                if number >= 50 {
                    fs::remove_file(here.join(format!("passes-{}", number - 50))).unwrap();
                }
            }
        });
        while !done.load(Ordering::SeqCst) {
            met += check_listing(&there);
            listings += 1;
        }
    });
    assert!(
        listings > 3 && met > 0,
        "{listings} listings saw {met} transient files"
    );
    for number in transient - 50..transient {
        fs::remove_file(here.join(format!("passes-{number}"))).unwrap();
    }
    assert_eq!(
        check_listing(&there),
        0,
        "the last listing shows removed files"
    );
    pair.verify_and_unmount();
}

struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// Lists a directory, asserts that it has no duplicates and every stable file, and returns the
/// number of transient files seen.
fn check_listing(dir: &Path) -> usize {
    let mut seen: BTreeMap<OsString, usize> = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap() {
        *seen.entry(entry.unwrap().file_name()).or_default() += 1;
    }
    let twice: Vec<_> = seen.iter().filter(|(_, times)| **times > 1).collect();
    assert!(twice.is_empty(), "listed more than once: {twice:?}");
    let missed: Vec<_> = (0..STABLE_FILES)
        .map(|number| OsString::from(format!("stays-{number}")))
        .filter(|name| !seen.contains_key(name))
        .collect();
    assert!(missed.is_empty(), "not listed: {missed:?}");
    seen.len() - STABLE_FILES
}

/// Rewinds an open directory and returns the names of its entries.
fn rewind_and_list(dir: &File) -> BTreeSet<String> {
    seek(dir, SeekFrom::Start(0)).unwrap();
    let mut buffer = [MaybeUninit::uninit(); 32 << 10];
    let mut entries = RawDir::new(dir, &mut buffer);
    let mut names = BTreeSet::new();
    while let Some(entry) = entries.next() {
        let name = entry.unwrap().file_name().to_str().unwrap().to_owned();
        assert!(names.insert(name.clone()), "{name} is listed twice");
    }
    names.retain(|name| name != "." && name != "..");
    names
}

/// A listing from offset 0 shows the current contents, however long the directory has been open and
/// whichever mount changed it. File servers keep directories open.
#[test]
fn rewound_listing_shows_the_current_entries() {
    // One readdir page, and several.
    const SIZES: [usize; 2] = [3, 700];
    let pair = Pair::new();
    for size in SIZES {
        let [here, there] = pair.paths(format!("d{size}"));
        fs::create_dir(&here).unwrap();
        let mut expected = BTreeSet::new();
        for number in 0..size {
            File::create(here.join(format!("f{number}"))).unwrap();
            expected.insert(format!("f{number}"));
        }
        let dir = File::open(&here).unwrap();
        for (round, changer) in [&here, &there, &there, &here, &there].iter().enumerate() {
            let (made, gone) = (format!("new{round}"), format!("f{round}"));
            File::create(changer.join(&made)).unwrap();
            expected.insert(made);
            if expected.remove(&gone) {
                fs::remove_file(changer.join(&gone)).unwrap();
            }
            assert_eq!(
                rewind_and_list(&dir),
                expected,
                "{size} files, change {round}"
            );
            // This listing may be served from the cache of the previous one.
            assert_eq!(
                rewind_and_list(&dir),
                expected,
                "{size} files, again {round}"
            );
            let opened = rewind_and_list(&File::open(&here).unwrap());
            assert_eq!(opened, expected, "{size} files, opened {round}");
        }
    }
    pair.verify_and_unmount();
}
