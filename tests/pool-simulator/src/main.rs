//! A deterministic simulator of a whole pool. It runs the shipped server, client and CLI in one process,
//! on a simulated operating system (`os`) and below a model of the kernel's FUSE driver (`kernel`).
//!
//! A seed draws the schedule of all threads, and either many short `episodes` or one long `plan` of features,
//! workloads and faults. `scenarios` follow a script instead. Each history runs in a child process. `development/pool-simulator.md` lists the variables that select and replay histories.

mod checker;
mod cures;
mod diffs;
mod episodes;
mod faults;
mod geo;
mod kernel;
mod maintenance;
mod managed;
mod os;
mod pauses;
mod plan;
mod planted_bugs;
mod pool;
mod quotas;
mod random;
mod raw_session;
mod scenarios;
mod scope;
mod search;
mod slowest;
mod snapshot_restores;
mod snapshots;
mod split_brain;
mod workload;
mod world;

use libtest_mimic::{Arguments, Trial};

use episodes::Theme;
use os::disk::Disks;
use plan::Plan;
use random::Random;
use scope::Scope;
use search::{History, Script};
use world::World;

fn main() {
    planted_bugs::check_selected();
    if let Some(history) = History::of_this_process() {
        run(&history);
    }
    let arguments = Arguments::from_args();
    let wanted_bugs = planted_bugs::wanted(arguments.filter.as_deref());
    let may_use_real_disks = arguments.include_ignored && wanted_bugs.is_none();
    if !may_use_real_disks && std::env::var_os(plan::DISKS).is_none() {
        // SAFETY: no other thread exists.
        unsafe { std::env::set_var(plan::DISKS, plan::ANY_SIMULATED) };
    }
    if let Some(wanted) = wanted_bugs {
        planted_bugs::hunt::find_all(wanted);
    }
    let scope = Scope::of(&arguments);
    let mut trials = vec![
        Trial::test("simulator_seeds_keep_the_promises", move || {
            search::search(Script::Plan, scope.plans())
        }),
        Trial::test("simulator_episodes_keep_the_promises", move || {
            search::search(Script::Episodes, scope.episodes())
        }),
        Trial::test("simulator_replays_a_seed_exactly", search::replay),
        Trial::test(
            "scenarios_reach_the_places_that_destroy_data",
            scenarios::check_coverage,
        ),
        Trial::test(
            "every_planted_bug_has_a_finder",
            planted_bugs::finders::check,
        ),
    ];
    // Real disks need root. `tests/cargo-runner.sh` includes the ignored tests where they can run.
    let comparison = Trial::test("simulated_disks_behave_like_ext4", || {
        search::run_seeds(Script::DiskComparison, 1)
    });
    trials.push(comparison.with_ignored_flag(true));
    trials.extend(scope.scenarios().into_iter().map(|it| {
        let run = move || search::run_seeds(Script::Scenario(it), it.seeds);
        Trial::test(it.name, run).with_ignored_flag(it.disks == Disks::Real)
    }));
    let conclusion = libtest_mimic::run(&arguments, trials);
    slowest::print();
    if !arguments.list {
        scope.print_omissions();
    }
    conclusion.exit();
}

/// Runs one history. Prints its plan, and then its verdict as the last line.
fn run(history: &History) -> ! {
    // The product survives a panic, but it is a bug all the same.
    std::panic::set_hook(Box::new(|panic| {
        let (what, place) = (
            panic.payload_as_str().unwrap_or_default(),
            panic.location().unwrap(),
        );
        println!("{} ({place})", what.replace('\n', " | "));
        if std::env::var_os("RUST_BACKTRACE").is_some() {
            eprintln!("{}", std::backtrace::Backtrace::capture());
        }
        if std::env::var_os("MORTAR_SIM_FILES").is_some() {
            os::disk::print_files();
        }
        exit(1);
    }));
    let mut random = Random::new(history.seed);
    let plan = match history.script {
        Script::Plan => Plan::draw(&mut random, &history.skipped),
        Script::Episodes => {
            Plan::draw_for_episodes(Theme::of(history.seed), &mut random, &history.skipped)
        }
        Script::Scenario(scenario) => Plan::of(scenario, &mut random),
        Script::DiskComparison => {
            os::disk::comparison::run(&mut random);
            exit(0)
        }
    };
    print!("{plan}");
    os::boot(plan.disks, &mut random);
    // Dropping it would shut the servers down.
    let world = std::mem::ManuallyDrop::new(World::create(plan, &mut random));
    let mut faults = world.plan.fault_times().count();
    match history.script {
        Script::Plan => world.run_plan(),
        Script::Episodes => faults += episodes::run(&world, Theme::of(history.seed), &mut random),
        Script::Scenario(scenario) => scenario.run(&world, &mut random),
        Script::DiskComparison => unreachable!("it has no plan"),
    }
    println!("{}{faults}", search::FAULTS_LABEL);
    println!("consulted {:?}", planted_bugs::consulted());
    println!("reached {:?}", os::log::reached());
    println!(
        "passed after {:?} with schedule {:016x}",
        os::scheduler::elapsed(),
        os::scheduler::digest()
    );
    exit(0)
}

/// Ends the process without running destructors, which would wait for simulated threads.
fn exit(status: i32) -> ! {
    // SAFETY: the call has no preconditions.
    unsafe { libc::_exit(status) }
}
