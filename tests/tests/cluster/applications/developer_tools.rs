//! Runs git, tar, rsync, SQLite and cargo on realistic input, each with a brick killed and
//! restarted midway.

use std::fs;
use std::path::Path;
use std::process::Command;

use tests::cluster::run;
use tests::outage::{
    files_below, mounted, run_with_outage, size_of, verify_and_unmount, workload_timeout,
};
use tests::{scale, trees};

fn shell(script: &str, dir: &Path) -> Command {
    let mut command = Command::new("/bin/sh");
    command.args(["-c", script]).current_dir(dir);
    // Allow git to clone a repository owned by another user.
    command.env("GIT_CONFIG_COUNT", "1");
    command
        .env("GIT_CONFIG_KEY_0", "safe.directory")
        .env("GIT_CONFIG_VALUE_0", "*");
    for name in [
        "CARGO_TARGET_DIR",
        "CARGO_BUILD_TARGET_DIR",
        "RUSTFLAGS",
        "GIT_DIR",
    ] {
        command.env_remove(name);
    }
    command
}

#[test(requires("git"))]
fn git_clone_of_this_repository_passes_fsck() {
    let (cluster, mount) = mounted();
    let (clones, depth) = scale::pick((2, 20), (10, 1_000));
    let script = format!(
        "set -e; i=0; while [ $i -lt {clones} ]; do git clone -q --no-local --depth {depth} '{}' w$i; \
         git -C w$i fsck --full --strict; git -C w$i status --porcelain; i=$((i+1)); done",
        trees::repository().display()
    );
    let seen = cluster.brick("gfs02").join("w1");
    let cloned = shell(&script, mount.path());
    let ran = run_with_outage(&cluster, "gfs01", cloned, workload_timeout(), || {
        seen.exists()
    });
    assert_eq!(ran.stdout, "", "git status sees changes in a fresh clone");
    for number in 0..clones {
        let check = "git fsck --full --strict && git status --porcelain";
        let checked = run(
            shell(check, &mount.join(format!("w{number}"))),
            workload_timeout(),
        );
        assert_eq!(checked.ok(), "");
    }
    verify_and_unmount(&cluster, mount);
}

#[test(busy, long)]
fn tar_round_trips_a_source_tree() {
    let files = scale::pick(800, 20_000);
    let (cluster, mount) = mounted();
    let (input, output) = (cluster.scratch_dir("input"), cluster.scratch_dir("output"));
    trees::copy_sources(&input, files);
    let script = format!("tar -C '{}' -cf - . | tar -xf -", input.display());
    let brick = cluster.brick("gfs02");
    run_with_outage(
        &cluster,
        "gfs01",
        shell(&script, mount.path()),
        workload_timeout(),
        || files_below(&brick) > files / 4,
    );
    let back = format!("tar -C '{}' -cf - . | tar -xf -", mount.path().display());
    run(shell(&back, &output), workload_timeout()).ok();
    let diff = format!("diff -r '{}' '{}'", input.display(), output.display());
    run(shell(&diff, &input), workload_timeout()).ok();
    verify_and_unmount(&cluster, mount);
}

#[test(requires("rsync"))]
fn rsync_copy_has_no_differences() {
    let files = scale::pick(800, 20_000);
    let (cluster, mount) = mounted();
    let input = cluster.scratch_dir("input");
    trees::copy_sources(&input, files);
    let copy = format!("rsync -a '{}/' ./", input.display());
    let brick = cluster.brick("gfs01");
    run_with_outage(
        &cluster,
        "gfs02",
        shell(&copy, mount.path()),
        workload_timeout(),
        || files_below(&brick) > files / 4,
    );
    let check = format!(
        "rsync -a --checksum --dry-run --itemize-changes '{}/' ./",
        input.display()
    );
    assert_eq!(
        run(shell(&check, mount.path()), workload_timeout()).ok(),
        "",
        "rsync finds differences"
    );
    verify_and_unmount(&cluster, mount);
}

/// Runs many small SQLite transactions in the given journal mode, and kills a brick once the named
/// file has grown. Then verifies the database.
fn sqlite(journal: &str, growing_file: &str) {
    let transactions = scale::pick(400, 5_000);
    let (cluster, mount) = mounted();
    let script = format!(
        "set -e; {{ echo 'PRAGMA journal_mode={journal}; CREATE TABLE t(n INTEGER, text BLOB);'; \
         i=0; while [ $i -lt {transactions} ]; do \
         echo \"BEGIN; INSERT INTO t VALUES($i, randomblob(2000)); COMMIT;\"; i=$((i+1)); done; }} \
         | sqlite3 -bail db"
    );
    let file = cluster.brick("gfs02").join(growing_file);
    let ran = run_with_outage(
        &cluster,
        "gfs01",
        shell(&script, mount.path()),
        workload_timeout(),
        || size_of(&file) > 100_000,
    );
    assert_eq!(ran.stdout.trim(), journal);
    let check = "sqlite3 db 'PRAGMA integrity_check; SELECT count(*), max(n) FROM t;'";
    let output = run(shell(check, mount.path()), workload_timeout()).ok();
    assert_eq!(
        output.trim(),
        format!("ok\n{transactions}|{}", transactions - 1)
    );
    verify_and_unmount(&cluster, mount);
}

#[test(requires("sqlite3"))]
fn sqlite_with_a_rollback_journal() {
    sqlite("delete", "db");
}

#[test(requires("sqlite3"))]
fn sqlite_with_a_write_ahead_log() {
    sqlite("wal", "db-wal");
}

#[test(requires("git"))]
fn cargo_builds_in_the_mount() {
    let (cluster, mount) = mounted();
    let script = if scale::is_full() {
        format!(
            "set -e; git clone -q --no-local '{}' w; cd w; cargo build --offline --quiet",
            trees::repository().display()
        )
    } else {
        small_crate(&mount.join("w"));
        "set -e; cd w; for n in 1 2 3; do cargo build --offline --quiet; touch src/*.rs; done; \
         cargo run --offline --quiet"
            .to_owned()
    };
    let target = cluster.brick("gfs02").join("w/target/debug");
    let ran = run_with_outage(
        &cluster,
        "gfs01",
        shell(&script, mount.path()),
        workload_timeout(),
        || files_below(&target) > 2,
    );
    if !scale::is_full() {
        assert_eq!(ran.stdout.trim(), "3240");
    }
    verify_and_unmount(&cluster, mount);
}

/// Generates a crate without dependencies that has enough modules for rustc to work in parallel.
fn small_crate(dir: &Path) {
    const MODULES: usize = 40;
    fs::create_dir_all(dir.join("src")).unwrap();
    let manifest =
        "[package]\nname = \"small\"\nversion = \"0.1.0\"\nedition = \"2024\"\n\n[workspace]\n";
    fs::write(dir.join("Cargo.toml"), manifest).unwrap();
    let mut main = String::new();
    for number in 0..MODULES {
        let module = format!(
            "pub fn value(seed: u64) -> u64 {{\n    let words: Vec<String> = (0..seed).map(|n| \
             format!(\"{{n}}\")).collect();\n    words.len() as u64 + {number}\n}}\n"
        );
        fs::write(dir.join(format!("src/m{number}.rs")), module).unwrap();
        main.push_str(&format!("mod m{number};\n"));
    }
    let calls: Vec<String> = (0..MODULES)
        .map(|number| format!("m{number}::value({number} + 42)"))
        .collect();
    main.push_str(&format!(
        "fn main() {{\n    println!(\"{{}}\", {});\n}}\n",
        calls.join(" + ")
    ));
    fs::write(dir.join("src/main.rs"), main).unwrap();
}
