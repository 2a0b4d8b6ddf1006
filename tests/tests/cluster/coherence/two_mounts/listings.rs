//! A directory is listed by one mount while files come and go through the other.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::mem::MaybeUninit;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::fs::{RawDir, SeekFrom, seek};
use tests::scale;

use super::*;

/// Files that stay.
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
            // Ended by a panic too: the other side must not wait for ever.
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
    assert!(listings > 3 && met > 0, "{listings} listings met {met}");
    for number in passing - 50..passing {
        fs::remove_file(here.join(format!("passes-{number}"))).unwrap();
    }
    assert_eq!(look(&there), 0, "the last listing shows what is gone");
    pair.end();
}

struct Over<'a>(&'a AtomicBool);

impl Drop for Over<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// Lists the folder; returns how many of those that come and go were met.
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

/// What an open directory holds, listed from its beginning.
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

/// A listing that begins shows the directory as it is then, however long ago it was opened and
/// whichever mount has changed it since: a server of files holds its folders open.
#[test]
fn a_listing_that_begins_shows_what_is_there() {
    // One page of names, and several.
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
            // From whatever was kept of the one before.
            assert_eq!(listed(&folder), expected, "{size} files, again {round}");
            let opened = listed(&File::open(&here).unwrap());
            assert_eq!(opened, expected, "{size} files, opened {round}");
        }
    }
    pair.end();
}
