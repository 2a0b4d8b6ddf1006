//! One mount lists a directory while the other creates and removes files in it.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::mem::MaybeUninit;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::fs::{RawDir, SeekFrom, seek};
use tests::scale;

use super::*;

/// Number of files that exist throughout the test.
const STAYING: usize = 300;

#[test]
fn a_listing_has_all_that_stays_once_while_others_come_and_go() {
    let passing = scale::pick(400, 10_000);
    let pair = Pair::new();
    let [here, there] = pair.paths("d");
    fs::create_dir(&here).unwrap();
    for number in 0..STAYING {
        File::create(here.join(format!("stays-{number}"))).unwrap();
    }
    let over = AtomicBool::new(false);
    let (mut listings, mut met) = (0, 0);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            // Set the flag on panic too, so that the listing loop does not run forever.
            let _over = Over(&over);
            for number in 0..passing {
                File::create(here.join(format!("passes-{number}"))).unwrap();
                if number >= 50 {
                    fs::remove_file(here.join(format!("passes-{}", number - 50))).unwrap();
                }
            }
        });
        while !over.load(Ordering::SeqCst) {
            met += look(&there);
            listings += 1;
        }
    });
    assert!(listings > 3 && met > 0, "{listings} listings saw {met} transient files");
    for number in passing - 50..passing {
        fs::remove_file(here.join(format!("passes-{number}"))).unwrap();
    }
    assert_eq!(look(&there), 0, "the last listing shows removed files");
    pair.end();
}

struct Over<'a>(&'a AtomicBool);

impl Drop for Over<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// Lists a directory, asserts that it has no duplicates and every stable file, and returns the
/// number of transient files seen.
fn look(folder: &Path) -> usize {
    let mut seen: BTreeMap<OsString, usize> = BTreeMap::new();
    for entry in fs::read_dir(folder).unwrap() {
        *seen.entry(entry.unwrap().file_name()).or_default() += 1;
    }
    let twice: Vec<_> = seen.iter().filter(|(_, times)| **times > 1).collect();
    assert!(twice.is_empty(), "listed more than once: {twice:?}");
    let missed: Vec<_> = (0..STAYING)
        .map(|number| OsString::from(format!("stays-{number}")))
        .filter(|name| !seen.contains_key(name))
        .collect();
    assert!(missed.is_empty(), "not listed: {missed:?}");
    seen.len() - STAYING
}

/// Rewinds an open directory and returns the names of its entries.
fn listed(folder: &File) -> BTreeSet<String> {
    seek(folder, SeekFrom::Start(0)).unwrap();
    let mut buffer = [MaybeUninit::uninit(); 32 << 10];
    let mut entries = RawDir::new(folder, &mut buffer);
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
fn a_listing_that_begins_shows_what_is_there() {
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
        let folder = File::open(&here).unwrap();
        for (round, changer) in [&here, &there, &there, &here, &there].iter().enumerate() {
            let (made, gone) = (format!("new{round}"), format!("f{round}"));
            File::create(changer.join(&made)).unwrap();
            expected.insert(made);
            if expected.remove(&gone) {
                fs::remove_file(changer.join(&gone)).unwrap();
            }
            assert_eq!(listed(&folder), expected, "{size} files, change {round}");
            // This listing may be served from the cache of the previous one.
            assert_eq!(listed(&folder), expected, "{size} files, again {round}");
            let opened = listed(&File::open(&here).unwrap());
            assert_eq!(opened, expected, "{size} files, opened {round}");
        }
    }
    pair.end();
}
