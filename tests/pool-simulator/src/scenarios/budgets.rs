//! The locks, allocations and copied bytes that an operation may cost each process.
//!
//! They grow by a few with each feature, which no timing shows. Raise a budget only for a cost that every
//! volume must pay. `MORTAR_SIM_COSTS=1` lists the functions that cause the costs.
//! The copied bytes include moves of large values, so they depend on the `opt-level` of the test profile.

use std::time::Duration;

use super::scenarios;
use crate::os::costs::{self, Cost};
use crate::os::network::set_latency;
use crate::os::scheduler::{Process, end_preemption, sleep};
use crate::random::Random;
use crate::world::{TOP, World};

scenarios! {
    operations_stay_within_their_budgets {}
}

/// How often each operation runs. With so many on so fast a network, the timers of an idle pool add
/// little.
const ROUNDS: u64 = 384;
const LATENCY: Duration = Duration::from_micros(5);
/// A mount has released its closed files after this time.
const UNTIL_RELEASED: Duration = Duration::from_millis(160);

const ROLES: [&str; 3] = ["client", "primary", "backup"];
const COSTS: [Cost; 3] = [Cost::Locks, Cost::Allocations, Cost::BytesCopied];

/// For each of [`ROLES`], the limit of each of [`COSTS`] per operation.
type Budget = [[u64; COSTS.len()]; ROLES.len()];

/// An empty file, with the lookup before it and its close.
const CREATE: Budget = [[60, 36, 15_300], [90, 62, 21_600], [42, 23, 16_900]];
/// An overwrite of 4 KiB through an open descriptor.
const WRITE: Budget = [[34, 18, 4_800], [70, 35, 16_600], [33, 13, 9_700]];
const UNLINK: Budget = [[64, 23, 12_200], [83, 38, 12_000], [44, 14, 6_300]];

fn operations_stay_within_their_budgets(world: &World, _: &mut Random) {
    let [app, ..] = world.apps();
    let replicas = world.pool.replicas_of(0);
    let primary = world.pool.primary_of(0);
    let backup = replicas.iter().find(|it| it.host != primary).unwrap().host;
    let processes = [
        app.mount.process(),
        world.pool.process(primary),
        world.pool.process(backup),
    ];
    end_preemption();
    set_latency(LATENCY);
    let block = [7; 4096];
    app.store("/top/data", &block).unwrap();

    let mut excesses = check("create", CREATE, processes, |number| {
        let path = format!("{TOP}/{number}");
        let file = app.open(&path, libc::O_CREAT | libc::O_EXCL | libc::O_WRONLY);
        file.unwrap().close().unwrap();
    });
    let file = app.open("/top/data", libc::O_WRONLY).unwrap();
    excesses.extend(check("write", WRITE, processes, |_| {
        file.write(0, &block).unwrap();
    }));
    file.close().unwrap();
    excesses.extend(check("unlink", UNLINK, processes, |number| {
        app.remove(&format!("{TOP}/{number}")).unwrap();
    }));
    assert!(excesses.is_empty(), "over budget: {}", excesses.join("; "));
}

/// Measures `operation`, which is passed a new number each time. Prints its costs, and returns those
/// that exceed `budget`.
fn check(
    name: &str,
    budget: Budget,
    processes: [Process; ROLES.len()],
    operation: impl Fn(u64),
) -> Vec<String> {
    // The bricks have written back and synced the earlier changes.
    sleep(Duration::from_secs(5));
    let measurement = costs::measure(|| {
        (0..ROUNDS).for_each(operation);
        sleep(UNTIL_RELEASED);
    });
    let mut excesses = Vec::new();
    for ((role, process), limits) in ROLES.into_iter().zip(processes).zip(budget) {
        for (cost, limit) in COSTS.into_iter().zip(limits) {
            let mean = measurement.total(process, cost).div_ceil(ROUNDS);
            let line = format!("{name}, {role}, {cost:?}: {mean} of {limit}");
            println!("{line}");
            for (callers, total) in measurement.callers(process, cost) {
                let mean = total as f64 / ROUNDS as f64;
                println!("{mean:9.1} {callers}");
            }
            assert!(mean > 0, "nothing was counted: {line}");
            if mean > limit {
                excesses.push(line);
            }
        }
    }
    excesses
}
