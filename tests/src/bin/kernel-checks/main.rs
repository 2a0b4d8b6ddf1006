//! Checks the behaviour that depends on the kernel's page cache, on two mounts of one volume. This is
//! a program of its own, so that it can also run in a virtual machine with another kernel.

mod appends;
mod kills;
mod two_mounts;

use std::path::PathBuf;
use std::time::Instant;

use clap::Parser;

/// The two mounts, and the size of the checks.
#[derive(Parser)]
struct Setup {
    /// A mount point.
    one: PathBuf,
    /// Another mount point of the same volume.
    two: PathBuf,
    /// The number of records that each appender writes.
    records: usize,
    /// Runs only the checks whose names start with this text.
    #[arg(default_value = "")]
    prefix: String,
}

/// A check, which gets the paths of one new file on both mounts.
type Check = fn(&[PathBuf; 2], usize);

const CHECKS: [(&str, Check); 8] = [
    ("kills", kills::programs_see_only_pauses),
    ("own-mapping", appends::mapping_shows_own_appends),
    ("own-readers", appends::readers_follow_own_appends),
    ("own-stores", appends::stores_and_appends_share_a_page),
    ("other-readers", appends::readers_follow_another_mount),
    ("both-append", appends::both_mounts_append),
    ("other-changes", two_mounts::changes_are_visible),
    ("other-locks", two_mounts::locks_protect_a_mapping),
];

fn main() {
    let setup = Setup::parse();
    let checks = CHECKS.iter().filter(|it| it.0.starts_with(&setup.prefix));
    let mut passed = 0;
    for (name, check) in checks {
        let began = Instant::now();
        check(&[setup.one.join(name), setup.two.join(name)], setup.records);
        println!("{name}: ok in {:.1?}", began.elapsed());
        passed += 1;
    }
    assert!(passed > 0, "no check starts with {:?}", setup.prefix);
}
