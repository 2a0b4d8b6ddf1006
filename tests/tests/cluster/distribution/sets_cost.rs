//! What an operation costs does not grow with the number of replica sets.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{Mode, OFlags};
use tests::counted::Counted;
use tests::report;

/// Entries of a directory whose listing takes one page, and of one that takes several.
const SMALL: usize = 10;
const LARGE: usize = 1_000;
/// Files made in the root: with two sets some live in each of them.
const IN_ROOT: usize = 24;

/// Requests and ordered changes.
type Cost = (Vec<String>, u64);

/// Keeps a dentry in the kernel's cache, which may otherwise reclaim it between two measurements.
fn pin(path: &Path) -> OwnedFd {
    rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).unwrap()
}

/// What work in a folder costs.
fn in_a_folder(counted: Counted) -> BTreeMap<&'static str, Cost> {
    let folder = counted.mount.join("folder");
    for (name, count) in [("small", SMALL), ("large", LARGE)] {
        fs::create_dir_all(folder.join(name)).unwrap();
        for number in 0..count {
            File::create(folder.join(name).join(number.to_string())).unwrap();
        }
    }
    fs::write(folder.join("there"), "there").unwrap();
    let counted = counted.again();
    let folder = counted.mount.join("folder");
    let at = |name: &str| folder.join(name);
    let _folder = pin(&folder);
    let mut costs = BTreeMap::new();
    let mut costs_of = |what, work: &dyn Fn()| {
        let (mut asked, changes) = counted.cost(work);
        // The first page comes again when a listing begins too long after its open.
        asked.dedup_by(|next, last| next == last && next == "Getattr+Readdir");
        costs.insert(what, (asked, changes));
    };
    let pinned = RefCell::new(Vec::new());
    let keep = |name: &str| pinned.borrow_mut().push(pin(&at(name)));
    costs_of("stat", &|| {
        keep("there");
        assert!(fs::metadata(at("there")).unwrap().is_file());
    });
    costs_of("open and read", &|| drop(fs::read(at("there")).unwrap()));
    costs_of("mkdir", &|| fs::create_dir(at("new")).unwrap());
    costs_of("create", &|| {
        drop(File::create(at("file")).unwrap());
        keep("file");
    });
    costs_of("rename", &|| fs::rename(at("file"), at("moved")).unwrap());
    costs_of("unlink", &|| fs::remove_file(at("moved")).unwrap());
    for (what, folder, entries) in [("list 10", "small", SMALL), ("list 1000", "large", LARGE)] {
        keep(folder);
        costs_of(what, &|| {
            assert_eq!(fs::read_dir(at(folder)).unwrap().count(), entries);
        });
    }
    costs
}

/// A file of the root that lives in another set takes one change more.
fn in_the_root(counted: &Counted, sets: usize) {
    let (mut asked, changes) = counted.cost(|| {
        for number in 0..IN_ROOT {
            File::create(counted.mount.join(format!("file{number}"))).unwrap();
        }
    });
    // The room of the sets is looked at from time to time. A session begins when a set is first used.
    asked.retain(|ops| ops != "Statfs");
    let all = asked.len();
    asked.retain(|ops| ops != "SessionOpen");
    let sessions = all - asked.len();
    let of_clients: Vec<&String> = asked
        .iter()
        .filter(|ops| !ops.starts_with("set:"))
        .collect();
    let expected = ["Lookup", "Create"].repeat(IN_ROOT);
    assert_eq!(of_clients, expected, "{sets} sets");
    let far = asked.iter().filter(|ops| *ops == "set:MakeAway").count();
    assert_eq!(
        asked.len(),
        of_clients.len() + far,
        "{sets} sets: {asked:?}"
    );
    assert_eq!(
        far > 0,
        sets > 1,
        "{far} of {IN_ROOT} files live in other sets"
    );
    // Each is made, and released when it was closed. Two folders for pointers are made once, and one in each
    // other set for what has its name here.
    let once = (changes as usize).checked_sub(2 * IN_ROOT + far + sessions);
    let folders = if sets == 1 { 0..=0 } else { 3..=sets + 1 };
    assert!(
        once.is_some_and(|once| folders.contains(&once)),
        "{sets} sets: {once:?}"
    );
}

#[test(busy, long)]
fn it_does_not_matter_how_many_sets_there_are() {
    let mut first = None;
    for sets in [1, 2, 5, 20] {
        let counted = Counted::new(sets);
        in_the_root(&counted, sets);
        let costs = in_a_folder(counted);
        let expected = first.get_or_insert_with(|| {
            for (what, (asked, changes)) in &costs {
                report::say(&format!(
                    "{what}: {} requests, {changes} changes",
                    asked.len()
                ));
            }
            costs.clone()
        });
        assert_eq!(costs, *expected, "{sets} sets");
    }
}
