//! The runner of the `cluster` test binary. It accepts libtest's arguments, and those of `options`.
//!
//! Each test runs in its own process and sandbox (`tests/sandbox.sh`). A test that cannot run on
//! this machine is reported as ignored, with the reason. With `CI=true` it fails instead.

mod budget;
mod changes;
mod options;
mod prerequisites;
mod schedule;
mod selection;
mod subjects;
mod test;
mod variant;

use std::collections::BTreeSet;
use std::fs;
use std::io::Read;
use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use clap::Parser;
use libtest_mimic::{Completion, Failed, Trial};

use crate::cluster::program;
use crate::faults::holder_process;
use crate::report;
use budget::Budget;
use changes::Changes;
use options::Options;
use prerequisites::{Machine, Verdict, sandbox_script};
use schedule::Schedule;
use selection::Selection;
use test::Case;

pub use test::Test;
pub use variant::Variant;

/// Internal flag that runs the single test named by the next argument, inside its sandbox.
const RUN_ONE: &str = "--run-in-sandbox";
/// Number of slowest tests in the summary.
const SLOWEST_LISTED: usize = 10;

/// Runs the registered tests selected by the command line.
pub fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    if args == [holder_process::FLAG] {
        return holder_process::main();
    }
    let mut cases = test::cases();
    if let [flag, name] = args.as_slice()
        && flag == RUN_ONE
    {
        let case = cases.iter().find(|case| case.name == *name);
        case.expect("no such test").run();
        return ExitCode::SUCCESS;
    }

    let options = Options::parse();
    cases.sort_by_key(Case::start_order);
    if options.changed {
        let changes = match Changes::of_repository() {
            Ok(changes) => changes,
            Err(error) => {
                eprintln!("error: {error}");
                return ExitCode::FAILURE;
            }
        };
        let selection = Selection::new(&changes, &cases);
        cases.retain(|case| !case.is_default());
        eprintln!("{}", selection.describe(&cases));
        selection.apply(&mut cases);
    }
    run(cases, options)
}

/// Runs those of `cases` that libtest's arguments select, in their order.
fn run(cases: Vec<Case>, options: Options) -> ExitCode {
    let mut arguments = options.arguments;
    let schedule = Schedule::new();
    arguments.test_threads.get_or_insert(schedule.jobs_max());
    let budget = options.budget.map_or(Duration::MAX, Duration::from_secs);
    let runner = Arc::new(Runner {
        machine: Machine::probe(&arguments),
        schedule,
        budget: Budget::starting_now(budget),
        shows_output: arguments.nocapture || arguments.show_output,
        times: Mutex::default(),
    });
    let trial = |case: Case| {
        // libtest-mimic prints no reason for the ignored flag, so set it only for `--ignored` and
        // `--list`.
        let flagged = !case.is_default() && (arguments.ignored || arguments.list);
        let runner = Arc::clone(&runner);
        Trial::ignorable_test(case.name.clone(), move || runner.trial(&case))
            .with_ignored_flag(flagged)
    };
    if options.list_programs {
        let will_run = |case: &Case| {
            !case.is_beyond_scale() && !arguments.is_filtered_out(&trial(case.clone()))
        };
        let programs = cases
            .into_iter()
            .filter(will_run)
            .flat_map(|it| it.programs());
        for program in BTreeSet::from_iter(programs) {
            println!("{program}");
        }
        return ExitCode::SUCCESS;
    }
    let conclusion = libtest_mimic::run(&arguments, cases.into_iter().map(trial).collect());
    runner.report_times(if arguments.ignored {
        "external-test-times.txt"
    } else {
        "test-times.txt"
    });
    if let Some(left_out) = runner.budget.report() {
        println!("{left_out}");
    }
    conclusion.exit_code()
}

struct Runner {
    machine: Machine,
    schedule: Schedule,
    budget: Budget,
    shows_output: bool,
    times: Mutex<Vec<Time>>,
}

/// The wall-clock and CPU time of one test.
struct Time {
    name: String,
    elapsed: Duration,
    cpu: Duration,
}

impl Runner {
    fn trial(&self, case: &Case) -> Result<Completion, Failed> {
        match self.machine.verdict(case) {
            Verdict::Run => {}
            Verdict::Ignore(reason) => return Ok(Completion::ignored_with(reason)),
            Verdict::Fail(reason) => return Err(reason.into()),
        }
        let mut command = sandboxed(case)?;
        let (mut reader, writer) = std::io::pipe()?;
        command.stdout(writer.try_clone()?).stderr(writer);
        let _admitted = self.schedule.admit(case.load());
        if !self.budget.admits(case) {
            return Ok(Completion::ignored_with("the time budget is used up"));
        }
        let start = Instant::now();
        let child = command.spawn()?;
        drop(command);
        let mut output = Vec::new();
        reader.read_to_end(&mut output)?;
        let (passed, cpu) = wait(child)?;
        let mut times = self.times.lock().unwrap_or_else(PoisonError::into_inner);
        times.push(Time {
            name: case.name.clone(),
            elapsed: start.elapsed(),
            cpu,
        });
        drop(times);

        let output = String::from_utf8_lossy(&output);
        if !passed {
            return Err(format!("{output}\nto reproduce: {}", case.command_line()).into());
        }
        let shown = |line: &&str| self.shows_output || line.starts_with(report::PREFIX);
        for line in output.lines().filter(shown) {
            println!("{line}");
        }
        Ok(Completion::Completed)
    }

    /// Writes the duration of every test to `file` in the binary directory, and prints the slowest
    /// tests.
    fn report_times(&self, file: &str) {
        let mut times = self.times.lock().unwrap_or_else(PoisonError::into_inner);
        if times.is_empty() {
            return;
        }
        times.sort_by_key(|time| std::cmp::Reverse(time.elapsed));
        let line = |time: &Time| {
            let (elapsed, cpu) = (time.elapsed.as_secs_f64(), time.cpu.as_secs_f64());
            format!("{elapsed:6.1} s {cpu:6.1} s CPU  {}\n", time.name)
        };
        let lines: Vec<String> = times.iter().map(line).collect();
        let file = program(file);
        match fs::write(&file, lines.concat()) {
            Ok(()) => println!("slowest tests (all are in {}):", file.display()),
            Err(error) => println!("slowest tests ({}: {error}):", file.display()),
        }
        println!("{}", lines[..lines.len().min(SLOWEST_LISTED)].concat());
    }
}

/// Returns the command that runs `case` in its sandbox.
fn sandboxed(case: &Case) -> std::io::Result<Command> {
    // This builds Mortar's binaries once, instead of once per test.
    let programs: PathBuf = program("");
    let mut command = Command::new(sandbox_script());
    if case.needs_host_network() {
        command.arg("--host-network");
    }
    command
        .arg(std::env::current_exe()?)
        .args([RUN_ONE, &case.name])
        .envs(case.environment().iter().copied())
        .env("MORTAR_TEST_BIN_DIR", programs)
        .env("PATH", prerequisites::search_path())
        .stdin(Stdio::null());
    Ok(command)
}

/// Reaps a child. Returns whether it succeeded, and the CPU time of its whole process tree.
fn wait(child: std::process::Child) -> std::io::Result<(bool, Duration)> {
    let mut status = 0;
    // SAFETY: `rusage` holds only integers, for which zero is valid.
    let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
    // SAFETY: both pointers are valid for the call, and nothing else waits for this child.
    if unsafe { libc::wait4(child.id() as libc::pid_t, &mut status, 0, &mut usage) } < 0 {
        return Err(std::io::Error::last_os_error());
    }
    let duration = |time: libc::timeval| {
        Duration::from_secs(time.tv_sec as u64) + Duration::from_micros(time.tv_usec as u64)
    };
    Ok((
        status == 0,
        duration(usage.ru_utime) + duration(usage.ru_stime),
    ))
}
