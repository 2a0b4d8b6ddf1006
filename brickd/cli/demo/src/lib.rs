//! `mortar demo`: starts a pool of three peers on loopback and kills one of them under load.
//!
//! Every process that the demo starts is this same executable, and all state is under one
//! directory. Everything is removed afterwards, also after Ctrl-C or a failure, unless `--keep` is
//! given.

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

mod compare;
mod interruption;
mod pool;
mod rebuild;
mod steps;
mod workload;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use compare::Comparison;
use pool::Pool;
use steps::StepLog;
use workload::{LatencyProbe, TreeSize, copy_tree, read_tree, source_tree};

/// Options of `mortar demo`.
#[derive(Clone, Debug, clap::Args)]
pub struct DemoArgs {
    /// Leave the pool running afterwards, and print commands to try
    #[arg(long)]
    pub keep: bool,
    /// Working directory to create, and remove afterwards [default: a new temporary directory]
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Number of replica sets in the volume, each with two bricks
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=8))]
    pub sets: u8,
    /// Let the pool place the bricks on three disks, lose one host for good, and watch its rebuild
    #[arg(long, conflicts_with_all = ["sets", "keep"])]
    pub rebuild: bool,
}

/// Timeout for healing the restarted brick.
const HEAL_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the killed brick stays offline after the writes.
const OFFLINE_TIME: Duration = Duration::from_secs(3);
const LETTER: &str = "This is the only copy.\n";
/// How often the demo checks whether the mount has learned of its snapshot.
const SNAPSHOT_POLLS_MAX: u32 = 200;

/// Maximum time after the last change for both bricks to become identical.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs `mortar demo`: starts three local peers, mounts a volume, kills a brick under load and
/// heals it. Prints each step with its duration. Requires root. Removes all processes and files
/// afterwards, unless the demo succeeds and `--keep` is given.
///
/// # Errors
/// Returns a message describing the failure.
pub fn run(args: &DemoArgs) -> Result<(), String> {
    if !rustix::process::geteuid().is_root() {
        return Err(format!(
            "the demo needs root to mount a file system and set trusted.* xattrs; run:\n\n    {}",
            sudo_command_line()
        ));
    }
    let args = args.clone();
    // A thread blocked on a FUSE mount handles no signals, so the main thread must never access the
    // mount.
    let demo_thread = mortar_sys::spawn("demo", move || run_and_clean_up(&args));
    let demo_thread =
        demo_thread.map_err(|error| format!("cannot spawn the demo thread: {error}"))?;
    demo_thread
        .join()
        .unwrap_or_else(|_| Err("the demo thread panicked".to_owned()))
}

/// Returns this process's command line prefixed with `sudo` and quoted for a shell. Uses the
/// executable's full path, because it may not be in root's `PATH`.
fn sudo_command_line() -> String {
    let mut words: Vec<OsString> = std::env::args_os().collect();
    if let (Ok(executable), Some(first)) = (std::env::current_exe(), words.first_mut()) {
        *first = executable.into();
    }
    let quoted = words
        .iter()
        .map(|word| shell_quote(&word.to_string_lossy()));
    format!("sudo {}", quoted.collect::<Vec<_>>().join(" "))
}

fn shell_quote(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/._-=:,+@".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}

fn run_and_clean_up(args: &DemoArgs) -> Result<(), String> {
    let mut steps = StepLog::begin();
    let mut pool = Pool::new(args.dir.as_deref(), usize::from(args.sets))?;
    let outcome = if args.rebuild {
        println!("A pool of three peers on loopback, each with one disk.\n");
        rebuild::run_scenario(&mut pool, &mut steps)
    } else {
        println!(
            "A pool of three peers on loopback: {} bricks and a witness.\n",
            2 * args.sets
        );
        run_scenario(&mut pool, &mut steps)
    };
    if let Err(reason) = outcome {
        pool.show_logs();
        return Err(reason);
    }
    if args.keep {
        pool.keep()?;
    } else {
        drop(pool);
        steps.report("stopped all processes and removed all files");
    }
    Ok(())
}

fn run_scenario(pool: &mut Pool, steps: &mut StepLog) -> Result<(), String> {
    set_up_pool(pool, steps)?;
    let source = source_tree();
    let copied = copy_in(pool, &source, "tree")?;
    steps.report(&format!(
        "copied {} to the volume: {} files, {:.1} MiB",
        source.display(),
        copied.files,
        copied.bytes as f64 / 1_048_576.0
    ));
    if pool.sets() > 1 {
        let bricks = (0..pool.sets()).map(|set| pool.brick_path(0, set));
        let held = bricks.map(|brick| Ok(compare::entries(&brick)?.len().to_string()));
        let held: Vec<String> = held.collect::<Result<_, String>>()?;
        steps.report(&format!(
            "directories in the root are distributed over the replica sets, which hold {} files \
             and directories respectively",
            held.join(" and ")
        ));
    }

    recover_from_snapshot(pool, steps)?;
    let victim = kill_primary_under_load(pool, &source, steps)?;
    heal(pool, victim, steps)?;
    compare_bricks(pool, steps)
}

/// Starts three peers, and joins them into a pool.
fn start_peers(pool: &mut Pool, steps: &mut StepLog) -> Result<(), String> {
    for peer in 0..3 {
        pool.start_peer(peer)?;
    }
    steps.report(&format!(
        "three brickd started: {}",
        pool.hosts().join(", ")
    ));
    let hosts = pool.hosts();
    pool.mortar(&["peer", "probe", &hosts[1]])?;
    pool.mortar(&["peer", "probe", &hosts[2]])?;
    steps.report("the three peers form a trusted pool");
    Ok(())
}

/// Starts the pool, then creates, starts and mounts the demo volume.
fn set_up_pool(pool: &mut Pool, steps: &mut StepLog) -> Result<(), String> {
    start_peers(pool, steps)?;
    let of_set = |set| [pool.brick_spec(0, set), pool.brick_spec(1, set)];
    let bricks: Vec<String> = (0..pool.sets()).flat_map(of_set).collect();
    let mut create = vec!["volume", "create", "v01", "replica", "2"];
    create.extend(bricks.iter().map(String::as_str));
    create.push("force");
    pool.mortar(&create)?;
    pool.mortar(&["volume", "start", "v01"])?;
    steps.report("volume v01 is started, with two replicas of every file");
    pool.mount()?;
    steps.report(&format!("mounted on {}", pool.mount_point().display()));
    Ok(())
}

/// Copies the tree `source` into the demo volume as `name`, and returns the file and byte counts.
/// With several replica sets, copies only the subdirectories of `source`, each to `name-SUBDIR` in
/// the volume root. This spreads even a small tree, because top-level entries are always hashed.
fn copy_in(pool: &Pool, source: &Path, name: &str) -> Result<TreeSize, String> {
    let root = pool.mount_point();
    if pool.sets() == 1 {
        return copy_tree(source, &root.join(name), pool.interruption());
    }
    let mut copied = TreeSize::default();
    for dir in workload::subdirectories(source)? {
        let inner = dir.file_name().unwrap_or_default().to_string_lossy();
        let copy = root.join(format!("{name}-{inner}"));
        copied += copy_tree(&dir, &copy, pool.interruption())?;
    }
    Ok(copied)
}

/// Demonstrates snapshots: takes one, removes a directory, and copies the directory back from
/// `.snaps`.
fn recover_from_snapshot(pool: &Pool, steps: &mut StepLog) -> Result<(), String> {
    let (root, interruption) = (pool.mount_point(), pool.interruption());
    let (directory, saved) = (root.join("letters"), root.join(".snaps/before/letters"));
    let failed = |error| format!("cannot change {}: {error}", directory.display());
    std::fs::create_dir(&directory)
        .and_then(|()| std::fs::write(directory.join("only-copy"), LETTER))
        .map_err(failed)?;
    pool.mortar(&[
        "snapshot",
        "create",
        "before",
        "v01",
        "no-timestamp",
        "force",
    ])?;
    std::fs::remove_dir_all(&directory).map_err(failed)?;
    steps.report("took a snapshot, and then removed the directory 'letters'");
    for _ in (0..SNAPSHOT_POLLS_MAX).take_while(|_| !saved.exists()) {
        interruption.wait(Duration::from_millis(50))?;
    }
    copy_tree(&saved, &directory, interruption)?;
    if std::fs::read_to_string(directory.join("only-copy")).map_err(failed)? != LETTER {
        return Err("the snapshot has returned other content".to_owned());
    }
    steps.report("copied it back from .snaps/before/letters");
    Ok(())
}

/// Kills the primary's brickd under write load. Then verifies that the volume still works, by
/// reading the copied files and copying the tree `source` into it again. Returns the index of the
/// killed peer, which is left offline.
fn kill_primary_under_load(
    pool: &mut Pool,
    source: &Path,
    steps: &mut StepLog,
) -> Result<usize, String> {
    let hosts = pool.hosts();
    let meter = LatencyProbe::start(&pool.mount_point().join("log"))?;
    let victim = pool.primary()?;
    pool.interruption().wait(Duration::from_millis(500))?;
    pool.kill_peer(victim)?;
    steps.report(&format!(
        "killed brickd on {} (the primary) with SIGKILL",
        hosts[victim]
    ));
    let mut read = TreeSize::default();
    for dir in workload::subdirectories(&pool.mount_point())? {
        read += read_tree(&dir, pool.interruption())?;
    }
    steps.report(&format!("read all {} files again", read.files));
    let again = copy_in(pool, source, "while-away")?;
    steps.report(&format!(
        "wrote {} more files with one brick offline",
        again.files
    ));
    pool.interruption().wait(OFFLINE_TIME)?;
    let stall = meter.stop()?;
    steps.report(&format!(
        "a writer that syncs every record saw a maximum latency of {} ms and {} errors in {} \
         records",
        stall.max_latency.as_millis(),
        stall.errors,
        stall.records
    ));
    if stall.errors > 0 {
        return Err("the demo's writer got an I/O error during the failover".to_owned());
    }
    Ok(victim)
}

fn heal(pool: &mut Pool, victim: usize, steps: &mut StepLog) -> Result<(), String> {
    pool.start_peer(victim)?;
    steps.report(&format!(
        "brickd on {} is back online",
        pool.hosts()[victim]
    ));
    let began = mortar_sys::now();
    while pool.out_of_sync_bricks()? > 0 {
        if began.elapsed() > HEAL_TIMEOUT {
            return Err(format!(
                "the restarted brick was not healed within {} s",
                HEAL_TIMEOUT.as_secs()
            ));
        }
        pool.interruption().wait(Duration::from_millis(200))?;
    }
    steps.report("healed: all replicas are in sync");
    Ok(())
}

fn compare_bricks(pool: &Pool, steps: &mut StepLog) -> Result<(), String> {
    let (mut files, mut bytes) = (0, 0);
    for set in 0..pool.sets() {
        let compare = || compare::directories(&pool.brick_path(0, set), &pool.brick_path(1, set));
        // A brick writes back the latest timestamps only after a short idle period.
        let began = mortar_sys::now();
        let mut compared = compare()?;
        while matches!(compared, Comparison::Different(_)) && began.elapsed() < SETTLE_TIMEOUT {
            pool.interruption().wait(Duration::from_millis(200))?;
            compared = compare()?;
        }
        match compared {
            Comparison::Equal(amount) => {
                files += amount.files;
                bytes += amount.bytes;
            }
            Comparison::Different(what) => return Err(format!("the bricks differ: {what}")),
        }
    }
    let of_set = match pool.sets() {
        1 => "",
        _ => " of each set",
    };
    steps.report(&format!(
        "both bricks{of_set} are equal, byte for byte: {files} files, {:.1} MiB",
        bytes as f64 / 1_048_576.0
    ));
    Ok(())
}
