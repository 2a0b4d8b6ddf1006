//! Seeded fuzzing of running servers, with messages that are derived from the `.proto` files.

mod generator;
pub mod grpc;

use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::{Duration, Instant};

pub use generator::{Generator, enum_values, message_fields};
use rustix::process::{Pid, Resource, Rlimit, prlimit};

use crate::cluster::{Cluster, Host};
use crate::{report, scale};

/// Limit on each brickd's heap and stacks. An allocation beyond it aborts the process.
const MEMORY_BYTES_MAX: u64 = 1 << 30;
/// A dying process closes its connections before it has an exit status.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Calls `round` with a new cluster from `set_up` and a new seed: once, or for `MORTAR_FUZZ_SECONDS`.
/// The seeds in `regressions`, which have found faults, run first.
/// `round` returns the number of messages that it sent.
///
/// # Panics
/// If a round fails, or a brickd has panicked or ended. The message has the seed, and the exit status
/// or signal.
pub fn run(
    regressions: &[u64],
    set_up: fn() -> Cluster,
    round: impl Fn(&Cluster, &mut Generator) -> usize,
) {
    repeat(regressions, |mut generator| {
        let cluster = set_up();
        let servers = Vec::from_iter(
            cluster
                .hosts()
                .iter()
                .filter(|it| it.brickd_pid().is_some()),
        );
        servers.iter().copied().for_each(cap_memory);
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            let sent = round(&cluster, &mut generator);
            servers.iter().copied().for_each(assert_alive);
            sent
        }));
        // The death of any server explains whatever the round has noticed first.
        outcome.unwrap_or_else(|failure| match deaths(&servers) {
            Some(deaths) => panic!("MORTAR_FUZZ_SEED={}: {deaths}", generator.seed),
            None => resume_unwind(failure),
        })
    });
}

/// Describes how the servers on `hosts` have ended, if any has.
fn deaths(hosts: &[&Host]) -> Option<String> {
    let began = Instant::now();
    loop {
        let describe = |it: &&Host| {
            Some(format!(
                "brickd on {} ended with {}",
                it.name,
                it.brickd_exit()?
            ))
        };
        let deaths = Vec::from_iter(hosts.iter().filter_map(describe));
        if !deaths.is_empty() || began.elapsed() >= EXIT_TIMEOUT {
            return (!deaths.is_empty()).then(|| deaths.join("; "));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Like [`run`], for a round that sets up and checks its own processes.
pub fn repeat(regressions: &[u64], round: impl Fn(Generator) -> usize) {
    let seconds = std::env::var("MORTAR_FUZZ_SECONDS");
    let seconds = seconds.map_or(0, |it| it.parse().expect("a number of seconds"));
    let deadline = Instant::now() + Duration::from_secs(seconds);
    let seeds = regressions
        .iter()
        .copied()
        .chain(scale::seed("MORTAR_FUZZ_SEED")..);
    let mut sent = 0;
    for (done, seed) in seeds.enumerate() {
        println!("to repeat this round, set MORTAR_FUZZ_SEED={seed}");
        sent += round(Generator::new(seed));
        if done >= regressions.len() && Instant::now() >= deadline {
            return report::measurement(&format!("{sent} messages"));
        }
    }
}

/// Limits the memory of the brickd on `host`.
pub fn cap_memory(host: &Host) {
    cap_memory_of(host.brickd_pid().expect("a brickd"));
}

/// Limits the memory of a process.
pub fn cap_memory_of(pid: u32) {
    let pid = Pid::from_raw(pid as i32);
    let limit = Rlimit {
        current: Some(MEMORY_BYTES_MAX),
        maximum: Some(MEMORY_BYTES_MAX),
    };
    prlimit(Some(pid.expect("a process")), Resource::Data, limit).expect("limit the memory");
}

/// Asserts that the brickd on `host` accepts connections and has logged no panic.
pub fn assert_alive(host: &Host) {
    let log = fs::read(host.log()).expect("read the log");
    let log = String::from_utf8_lossy(&log);
    let panic = log.lines().skip_while(|it| !it.contains("panicked"));
    let panic = Vec::from_iter(panic.take(2)).join("\n");
    assert!(panic.is_empty(), "brickd on {}: {panic}", host.name);
    if let Err(error) = host.connect(Duration::from_secs(20)) {
        let alive = || {
            format!(
                "brickd on {} runs, but accepts no connection: {error}",
                host.name
            )
        };
        panic!("{}", deaths(&[host]).unwrap_or_else(alive));
    }
}
