//! Runs the programs of an earlier release. `tests/releases.sh` builds them first.

use std::path::PathBuf;

use clap::{Parser, ValueEnum};
use tests::releases::{Migration, interrupted, stored, upgrade};

#[derive(Clone, Copy, ValueEnum)]
enum Action {
    /// Archive a volume of the release in tests/stored.
    Store,
    /// Archive a pool of the release with unfinished work in tests/stored.
    Interrupt,
    /// Upgrade a pool of the release to this build, one host at a time.
    Upgrade,
}

/// Needs root.
#[derive(Parser)]
struct Arguments {
    action: Action,
    /// The release, such as 0.2.0.
    version: String,
    /// The directory with the release's brickd, mortar and mount-mortar.
    programs: PathBuf,
}

fn main() {
    let Arguments {
        action,
        version,
        programs,
    } = Arguments::parse();
    match action {
        Action::Store => stored::store(&version, &programs, Migration::Recorded),
        // That release has no snapshots. Its unfinished work is a forwarding record.
        Action::Interrupt if version == "0.2.0" => {
            stored::store("0.2.0-forwarded", &programs, Migration::Left)
        }
        Action::Interrupt => interrupted::store(&version, &programs),
        Action::Upgrade => {
            let rounds = upgrade::run(&version, &programs);
            println!("upgraded from {version} during {rounds} rounds of work");
        }
    }
}
