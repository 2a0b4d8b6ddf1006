//! Keeps the decision logic free of clocks, threads and I/O, and the migrations of old data in
//! `upgrade` modules. Cargo enforces the other layering rules.

use std::fs;
use std::path::{Path, PathBuf};

use tests::trees::repository;

/// The modules and crates that get the time and all other events as arguments.
const PURE: [&str; 7] = [
    "brickd/planner/src",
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

/// The directories that hold the product's code.
const PRODUCT: [&str; 4] = ["brickd", "common", "fuse-client", "proto"];
/// The files that describe the wire protocol or a stored format, release by release.
const FORMAT_DESCRIPTIONS: [&str; 6] = [
    "brickd/store/src/brick/disk_format.rs",
    "brickd/store/src/brick/volume_file.rs",
    "common/src/ids.rs",
    "common/src/link_dir.rs",
    "fuse-client/src/fs/file_io/handles.rs",
    "proto/src/wire.rs",
];
/// The phrases that precede a release's number. They lack their first letter, which may be a capital.
const RELEASE_PHRASES: [&str; 2] = ["elease ", "eleases up to "];
/// The releases whose programs no longer work with this one.
const OLD_RELEASES: [&str; 4] = ["0.1.", "0.2.", "0.3.", "0.4."];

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

#[test]
fn only_upgrade_modules_and_format_descriptions_name_an_old_release() {
    let root = repository();
    for file in FORMAT_DESCRIPTIONS {
        assert!(root.join(file).is_file(), "{file} no longer exists");
    }
    let mut found = Vec::new();
    for file in PRODUCT.iter().flat_map(|it| sources(&root.join(it))) {
        let path = file.strip_prefix(&root).unwrap();
        if path.extension().is_none_or(|it| it != "rs") || may_name_a_release(path) {
            continue;
        }
        for comment in comments(&fs::read_to_string(&file).unwrap()) {
            if names_an_old_release(&comment) {
                found.push(format!("{}: {comment}", path.display()));
            }
        }
    }
    assert!(
        found.is_empty(),
        "move the migration of an older release's data into an `upgrade` module, or name the \
         format instead of the release:\n{}",
        found.join("\n")
    );
}

fn names_an_old_release(comment: &str) -> bool {
    let mut rests = RELEASE_PHRASES
        .iter()
        .flat_map(|it| comment.split(it).skip(1));
    rests.any(|rest| OLD_RELEASES.iter().any(|it| rest.starts_with(it)))
}

/// Returns whether the file at `path`, relative to the repository, may name an old release.
fn may_name_a_release(path: &Path) -> bool {
    let is_upgrade = path.with_extension("").iter().any(|it| it == "upgrade");
    is_upgrade || FORMAT_DESCRIPTIONS.iter().any(|it| path == Path::new(it))
}

/// Returns the comments in the source `text` that precede its tests. Adjacent lines are joined,
/// because a phrase may span two of them.
fn comments(text: &str) -> Vec<String> {
    let lines = text.lines().take_while(|it| *it != "mod tests {");
    let parts = Vec::from_iter(lines.map(|line| {
        let (_, comment) = line.split_once("//")?;
        Some(comment.trim_start_matches(['/', '!']).trim())
    }));
    parts
        .split(Option::is_none)
        .filter(|block| !block.is_empty())
        .map(|block| Vec::from_iter(block.iter().flatten().copied()).join(" "))
        .collect()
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
