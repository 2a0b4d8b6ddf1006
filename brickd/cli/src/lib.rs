//! The command line `mortar`: gluster's grammar and wording over the admin service.
//!
//! It is a library so that `packaging/build-static.sh` can link it anew without building anything.
//!
//! Every command gives a [`Report`] (text for people, JSON for programs) or a [`Failure`] (one
//! sentence on standard error). Only this module prints. The exit status is 0 only on success.
//!
//! With `--json` each command prints one object: `ok` and, when it is false or the command reports
//! nothing else, `message`; what else it holds is written beside each command's code.

mod ask;
mod bench;
mod check;
mod claims;
mod connect;
mod demo;
mod doctor;
mod gluster;
mod grammar;
mod heal;
mod keywords;
mod migrate;
mod peer;
mod profile;
mod rebalance;
mod registry;
mod remove_brick;
mod sets;
mod tools;
mod top;
mod volume;
mod volume_status;

use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use mortar_common::lookup;
use mortar_proto::control::Done;
use serde_json::{Value, json};

use connect::Session;
use grammar::{BrickCommand, Cli, Command, Global, MemberCommand};

/// What a command says when it has something to say.
#[derive(Debug)]
pub struct Report {
    text: String,
    json: Value,
    verdict: Verdict,
    next: Next,
}

/// Whether another report follows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Next {
    /// The command is done.
    End,
    /// It is carried out again after a pause (`--watch`).
    Again,
}

/// Between two reports of `--watch`.
const WATCH_PAUSE: Duration = Duration::from_secs(2);

/// Whether what a report tells is as it should be.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Verdict {
    Good,
    /// The command did what it was to do, and found something wrong: the exit status says so.
    Bad,
}

/// Why a command fails, in one sentence (gluster's wording may put the reason on a second line).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Failure(pub String);

impl Report {
    /// Words alone.
    fn words(text: impl Into<String>) -> Self {
        let text = text.into();
        Report {
            json: json!({ "message": text.trim_end() }),
            text,
            verdict: Verdict::Good,
            next: Next::End,
        }
    }

    /// Words for people and an object for programs.
    fn new(text: String, json: Value) -> Self {
        Report {
            text,
            json,
            verdict: Verdict::Good,
            next: Next::End,
        }
    }

    /// The same, of something that is not as it should be.
    fn of_trouble(self) -> Self {
        Report {
            verdict: Verdict::Bad,
            ..self
        }
    }

    /// The same, with another one after it.
    fn and(self, next: Next) -> Self {
        Report { next, ..self }
    }
}

impl From<brickd::admin::Refusal> for Failure {
    fn from(refusal: brickd::admin::Refusal) -> Self {
        Failure(refusal.0)
    }
}

/// Runs the command line of this process and prints what it says.
pub fn main() -> ExitCode {
    lookup::without_modules();
    if tools::is_mount_helper() {
        return fuse_client::mount::main();
    }
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => return refuse_line(&error),
    };
    if let Command::Mount(mount) = &cli.command {
        return tools::mount(mount); // It forks: before any thread, and with its own exit status.
    }
    let json = cli.global.json;
    match claims::hold(&cli) {
        Some(Ok(status)) => return status,
        Some(Err(failure)) => return fail(&failure, json),
        None => {}
    }
    loop {
        let report = match run(cli.clone()) {
            Ok(report) => report,
            Err(failure) => return fail(&failure, json),
        };
        let is_good = report.verdict == Verdict::Good;
        let text = if json {
            object(report.json, is_good)
        } else {
            report.text
        };
        let printed = print(&mut std::io::stdout(), &text);
        if report.next == Next::End || printed.is_err() {
            return if is_good {
                exit_code(&printed)
            } else {
                ExitCode::FAILURE
            };
        }
        std::thread::sleep(WATCH_PAUSE);
    }
}

/// Tells what goes on while a command runs.
fn tell(words: &str) {
    // It goes on either way.
    let _ = print(&mut std::io::stderr(), words);
}

/// Tells people how far a long command is, in place of what was told last. An empty text takes it away.
fn tell_progress(words: &str) {
    let mut to = std::io::stderr();
    if to.is_terminal() {
        // It goes on either way.
        let _ = write!(to, "\r{words}\x1b[K").and_then(|()| to.flush());
    }
}

fn fail(failure: &Failure, json: bool) -> ExitCode {
    // It fails either way.
    if json {
        let object = object(json!({ "message": failure.0 }), false);
        let _ = print(&mut std::io::stdout(), &object);
    }
    let _ = print(&mut std::io::stderr(), &failure.0);
    ExitCode::FAILURE
}

/// Says what is wrong with a command line; of a command of GlusterFS, what to use instead.
fn refuse_line(error: &clap::Error) -> ExitCode {
    let arguments: Vec<String> = std::env::args_os()
        .skip(1)
        .map(|word| word.to_string_lossy().into_owned())
        .collect();
    match gluster::missing(&arguments) {
        Some(failure) if error.use_stderr() => {
            fail(&failure, arguments.iter().any(|word| word == "--json"))
        }
        _ => error.exit(),
    }
}

fn run(cli: Cli) -> Result<Report, Failure> {
    let global = &cli.global;
    match cli.command {
        Command::Demo(args) => demo::run(&args)
            .map(|()| Report::words(""))
            .map_err(Failure),
        Command::Daemon { options } => tools::daemon(options),
        Command::Completions { shell } => Ok(tools::completions(shell)),
        Command::Man { dir } => tools::man(&dir),
        Command::Migrate { from, to, last } => migrate::run(&from, &to, last, global.json),
        command => {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .map_err(|error| Failure(format!("cannot start: {error}")))?;
            runtime.block_on(administer(command, global))
        }
    }
}

async fn administer(command: Command, global: &Global) -> Result<Report, Failure> {
    let session = Session::new(global);
    match command {
        Command::Peer(command) => peer::run(command, &session).await,
        Command::Pool(command) => peer::pool(command, &session).await,
        Command::Volume(command) => volume::run(command, &session).await,
        Command::Brick(command) => brick(command, &session).await,
        Command::Registry(command) => registry::run(command, &session).await,
        Command::Doctor => doctor::run(&session).await,
        Command::Bench {
            folder,
            others,
            each,
        } => bench::run(&folder, others, each, &session).await,
        Command::Top { name, once } => top::run(name.as_deref(), once, &session).await,
        Command::Lock(lock) if lock.free => claims::free(&lock.name, global).await,
        Command::Lock(lock) => claims::who_holds(&lock.name, global).await,
        Command::Member(MemberCommand::List { group }) => claims::list(&group, global).await,
        // Answered without a brickd, before this is called.
        Command::Mount(_)
        | Command::Demo(_)
        | Command::Member(MemberCommand::Join { .. })
        | Command::Migrate { .. }
        | Command::Supervise { .. }
        | Command::Daemon { .. }
        | Command::Completions { .. }
        | Command::Man { .. } => Ok(Report::words("")),
    }
}

async fn brick(command: BrickCommand, session: &Session<'_>) -> Result<Report, Failure> {
    let (verb, name) = match &command {
        BrickCommand::Stop { brick } => ("stop", brick),
        BrickCommand::Start { brick } => ("start", brick),
    };
    let spec: brickd::admin::BrickSpec = name.parse()?;
    let request = mortar_proto::control::BrickName {
        brick: spec.to_string(),
    };
    let mut client = session.client().await?;
    let done = match command {
        BrickCommand::Stop { .. } => session.call(client.brick_stop(request)).await?,
        BrickCommand::Start { .. } => session.call(client.brick_start(request)).await?,
    };
    finish(&format!("brick {verb}: {spec}"), done)
}

/// `WHAT: success`, `WHAT: success: words`, or `WHAT: failed: why`.
fn finish(what: &str, done: Done) -> Result<Report, Failure> {
    match (done.failed, done.message.as_str()) {
        (true, why) => Err(Failure(format!("{what}: failed: {why}"))),
        (false, "") => Ok(Report::words(format!("{what}: success"))),
        (false, words) => Ok(Report::words(format!("{what}: success: {words}"))),
    }
}

fn object(mut json: Value, ok: bool) -> String {
    if let Value::Object(map) = &mut json {
        map.insert("ok".to_owned(), Value::Bool(ok));
    }
    json.to_string()
}

/// A reader that went away (`| head`) is no failure of the command.
fn exit_code(printed: &io::Result<()>) -> ExitCode {
    match printed {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => ExitCode::FAILURE,
        Ok(()) | Err(_) => ExitCode::SUCCESS,
    }
}

/// Prints with exactly one newline at the end of non-empty text that lacks one.
fn print(to: &mut dyn Write, text: &str) -> io::Result<()> {
    let end = if text.is_empty() || text.ends_with('\n') {
        ""
    } else {
        "\n"
    };
    to.write_all(text.as_bytes())?;
    to.write_all(end.as_bytes())?;
    to.flush()
}

#[cfg(test)]
mod tests;
