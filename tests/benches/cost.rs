//! Per-operation cost: latency, plus the system calls, context switches and CPU time of the client,
//! the primary and the backup.
//!
//! `cargo bench -p tests --bench cost` prints one table. The counts come from `perf` (Debian's
//! linux-perf), which needs tracefs: `mount -t tracefs tracefs /sys/kernel/tracing`.

use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Read, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use tests::cluster::{Cluster, VOLUME, run};

/// Iterations per operation.
const ROUNDS: usize = 3_000;
const TIMEOUT: Duration = Duration::from_secs(120);
const BLOCK: [u8; 4096] = [7; 4096];
/// First argument of the child process that runs the workload under `perf`.
const WORKLOAD_ARG: &str = "work";

/// Runs one iteration of an operation, given the directory and the iteration number.
type OperationFn = fn(&Path, usize) -> std::io::Result<()>;

/// The operations in run order: each uses the files left by the previous ones.
const OPERATIONS: [(&str, OperationFn); 9] = [
    (
        "look up a missing name",
        |folder, round| match fs::symlink_metadata(folder.join(format!("missing{round}"))) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            Err(error) => Err(error),
            Ok(_) => Err(ErrorKind::AlreadyExists.into()),
        },
    ),
    ("create a 4 KiB file", |folder, round| {
        File::create_new(file(folder, round))?.write_all(&BLOCK)
    }),
    ("overwrite the file", |folder, round| {
        OpenOptions::new()
            .write(true)
            .open(file(folder, round))?
            .write_all(&BLOCK)
    }),
    ("read the file", |folder, round| {
        File::open(file(folder, round))?.read_exact(&mut [0; 4096])
    }),
    ("rename the file", |folder, round| {
        fs::rename(file(folder, round), folder.join(format!("renamed{round}")))
    }),
    ("unlink the file", |folder, round| {
        fs::remove_file(folder.join(format!("renamed{round}")))
    }),
    ("create a directory", |folder, round| {
        fs::create_dir(file(folder, round))
    }),
    ("list the directory", |folder, round| {
        fs::read_dir(file(folder, round)).map(|entries| assert_eq!(entries.count(), 0))
    }),
    ("remove the directory", |folder, round| {
        fs::remove_dir(file(folder, round))
    }),
];

fn file(dir: &Path, round: usize) -> std::path::PathBuf {
    dir.join(format!("new{round}"))
}

/// One process's average cost per operation.
#[derive(Default)]
struct Cost {
    calls: f64,
    sleeps: f64,
    cpu_us: f64,
}

const EVENTS: &str = "raw_syscalls:sys_enter,context-switches,task-clock";

impl Cost {
    /// Parses the output file of `perf stat -x,`.
    fn read(from: &Path) -> Cost {
        let text = fs::read_to_string(from).expect("read the perf output");
        let mut cost = Cost::default();
        for line in text.lines() {
            let mut fields = line.split(',');
            let (Some(count), _, Some(event)) = (fields.next(), fields.next(), fields.next())
            else {
                continue;
            };
            let Ok(count) = count.parse::<f64>() else {
                continue;
            };
            let per_round = count / ROUNDS as f64;
            match event {
                "raw_syscalls:sys_enter" => cost.calls = per_round,
                "context-switches" => cost.sleeps = per_round,
                // perf reports milliseconds.
                "task-clock" => cost.cpu_us = per_round * 1000.0,
                _ => {}
            }
        }
        assert!(cost.calls > 0.0, "perf counted no system calls: {text}");
        cost
    }
}

/// Runs the operation with index `operation` [`ROUNDS`] times and prints the mean latency in µs.
fn run_workload(operation: &str, dir: &str) {
    let (_, act) = OPERATIONS[operation
        .parse::<usize>()
        .expect("parse the operation index")];
    let began = Instant::now();
    for round in 0..ROUNDS {
        act(Path::new(dir), round).expect("run the operation");
    }
    println!("{}", began.elapsed().as_secs_f64() * 1e6 / ROUNDS as f64);
}

fn main() {
    let args: Vec<String> = std::env::args().collect();
    if let [_, first, operation, dir] = &args[..]
        && first == WORKLOAD_ARG
    {
        return run_workload(operation, dir);
    }
    let cluster = Cluster::two_hosts();
    let mount = cluster.mount("client", "gfs01:/v01", "");
    let brickd = |host: &tests::cluster::Host| host.brickd_pid().expect("brickd is not running");
    let processes = [
        mount.pid(),
        brickd(cluster.primary(VOLUME)),
        brickd(cluster.backup(VOLUME)),
    ];
    let counts = cluster.scratch_dir("counts");
    println!(
        "{:<26}{:>8}   {:^25} {:^25} {:^25}",
        "", "µs", "client", "primary", "backup"
    );
    println!("{:<34}   {}", "", "   calls  sleeps  CPU µs ".repeat(3));
    for (at, (name, _)) in OPERATIONS.iter().enumerate() {
        // Nest the `perf` commands: each counts while the next runs, and the innermost runs the
        // workload.
        let mut args: Vec<String> = Vec::new();
        for (process, pid) in processes.iter().enumerate() {
            let to = counts.join(process.to_string());
            let to = to.to_str().expect("path is not UTF-8");
            let pid = pid.to_string();
            let perf = [
                "perf", "stat", "-x,", "-e", EVENTS, "-o", to, "-p", &pid, "--",
            ];
            args.extend(perf.map(str::to_owned));
        }
        let own = std::env::current_exe().expect("locate this executable");
        let mut command = Command::new(&args[0]);
        command
            .args(&args[1..])
            .arg(own)
            .args([WORKLOAD_ARG, &at.to_string()])
            .arg(mount.path());
        command.stdin(Stdio::null());
        let took = run(command, TIMEOUT).ok();
        let took: f64 = took.trim().parse().expect("parse the latency");
        let costs = [0, 1, 2].map(|process: usize| Cost::read(&counts.join(process.to_string())));
        let columns =
            costs.map(|it| format!("{:>8.1}{:>8.1}{:>8.0} ", it.calls, it.sleeps, it.cpu_us));
        println!("{name:<26}{took:>8.0}   {}", columns.concat());
    }
    mount.unmount();
}
