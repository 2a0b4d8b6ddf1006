//! Keeps the decision logic free of clocks, threads and I/O. Cargo enforces the other layering rules.

use std::fs;
use std::path::{Path, PathBuf};

use tests::trees::repository;

/// The modules and crates that get the time and all other events as arguments.
const PURE: [&str; 6] = [
    "brickd/snapshots/src",
    "brickd/namespace/src",
    "brickd/replica/src/core",
    "brickd/replica/src/primary/times",
    "brickd/distribute/src/core",
    "common/client/src/lease",
];
const IMPURE_NAMES: [&str; 11] = [
    "tokio",
    "Instant",
    "now_ms()",
    "std::fs",
    "std::net",
    "ids::random_id",
    "mortar_sys::now",
    "mortar_sys::random",
    "mortar_sys::sleep",
    "mortar_sys::spawn",
    "mortar_sys::wall_clock",
];
const TEST_MODULES: [&str; 3] = ["tests", "testing", "scenarios"];

#[test]
fn decision_logic_reads_no_clock_and_does_no_io() {
    for module in PURE {
        let mut files = sources(&repository().join(module));
        files.extend(sources(&repository().join(module).with_extension("rs")));
        assert!(!files.is_empty(), "{module} no longer exists");
        for file in files {
            let text = fs::read_to_string(&file).unwrap();
            for line in text.lines().take_while(|it| *it != "mod tests {") {
                let code = line.split("//").next().unwrap();
                let name = IMPURE_NAMES.iter().find(|it| code.contains(*it));
                assert_eq!(name, None, "{}: {line}", file.display());
            }
        }
    }
}

fn sources(path: &Path) -> Vec<PathBuf> {
    if TEST_MODULES
        .iter()
        .any(|it| path.file_stem().unwrap() == *it)
    {
        return Vec::new();
    }
    match fs::read_dir(path) {
        Ok(entries) => entries
            .flat_map(|it| sources(&it.unwrap().path()))
            .collect(),
        Err(_) => Vec::from_iter(path.is_file().then(|| path.to_owned())),
    }
}
