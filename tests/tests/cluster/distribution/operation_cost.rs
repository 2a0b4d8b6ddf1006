//! The cost of an operation does not grow with the number of replica sets.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{Mode, OFlags};
use tests::counted::CountedVolume;
use tests::report;

/// Entry counts of a directory whose listing fits in one page, and of one that needs several.
const SMALL: usize = 10;
const LARGE: usize = 256;
/// Number of files created in the root directory; enough for each of two sets to get some.
const IN_ROOT: usize = 24;

/// The requests sent and the number of ordered changes.
type Cost = (Vec<String>, u64);

/// Keeps a dentry in the kernel's cache, which may otherwise reclaim it between two measurements.
fn pin(path: &Path) -> OwnedFd {
    rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).unwrap()
}

/// Measures the cost of each basic operation in a subdirectory, keyed by operation name.
fn subdirectory_costs(counted: CountedVolume) -> BTreeMap<&'static str, Cost> {
    let dir = counted.mount.join("folder");
    for (name, count) in [("small", SMALL), ("large", LARGE)] {
        fs::create_dir_all(dir.join(name)).unwrap();
        for number in 0..count {
            File::create(dir.join(name).join(number.to_string())).unwrap();
        }
    }
    fs::write(dir.join("there"), "there").unwrap();
    let counted = counted.remount();
    let dir = counted.mount.join("folder");
    let at = |name: &str| dir.join(name);
    let _dir = pin(&dir);
    let mut costs = BTreeMap::new();
    let mut costs_of = |what, work: &dyn Fn()| {
        let (mut requests, changes) = counted.cost(work);
        // The first page is fetched again if the listing starts too long after the open.
        requests.dedup_by(|next, last| next == last && next == "Getattr+Readdir");
        costs.insert(what, (requests, changes));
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
    for (what, dir, entries) in [("list 10", "small", SMALL), ("list 256", "large", LARGE)] {
        keep(dir);
        costs_of(what, &|| {
            assert_eq!(fs::read_dir(at(dir)).unwrap().count(), entries);
        });
    }
    costs
}

/// Asserts the cost of creating files in the root directory: a file placed in another set needs one
/// extra change.
fn assert_root_create_cost(counted: &CountedVolume, sets: usize) {
    let (mut requests, changes) = counted.cost(|| {
        for number in 0..IN_ROOT {
            File::create(counted.mount.join(format!("file{number}"))).unwrap();
        }
    });
    // Ignore the periodic free-space queries, and the session that is opened on the first use of
    // each set.
    requests.retain(|ops| ops != "Statfs");
    let all = requests.len();
    requests.retain(|ops| ops != "SessionOpen");
    let sessions = all - requests.len();
    let of_clients: Vec<&String> = requests
        .iter()
        .filter(|ops| !ops.starts_with("set:"))
        .collect();
    let expected = ["Lookup", "Create"].repeat(IN_ROOT);
    assert_eq!(of_clients, expected, "{sets} sets");
    let remote = requests.iter().filter(|ops| *ops == "set:MakeAway").count();
    assert_eq!(
        requests.len(),
        of_clients.len() + remote,
        "{sets} sets: {requests:?}"
    );
    assert_eq!(
        remote > 0,
        sets > 1,
        "{remote} of {IN_ROOT} files are stored in other sets"
    );
    // Each file costs a create, and a release on close. The one-time changes create two directories
    // for pointers, and a directory for remote objects in each other set.
    let once = (changes as usize).checked_sub(2 * IN_ROOT + remote + sessions);
    let dirs = if sets == 1 { 0..=0 } else { 3..=sets + 1 };
    assert!(
        once.is_some_and(|once| dirs.contains(&once)),
        "{sets} sets: {once:?}"
    );
}

#[test(busy, long)]
fn operation_cost_is_independent_of_the_number_of_sets() {
    let mut first = None;
    for sets in [1, 2, tests::scale::pick(6, 20)] {
        let counted = CountedVolume::new(sets);
        assert_root_create_cost(&counted, sets);
        let costs = subdirectory_costs(counted);
        let expected = first.get_or_insert_with(|| {
            for (what, (requests, changes)) in &costs {
                report::measurement(&format!(
                    "{what}: {} requests, {changes} changes",
                    requests.len()
                ));
            }
            costs.clone()
        });
        assert_eq!(costs, *expected, "{sets} sets");
    }
}
