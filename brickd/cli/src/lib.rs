//! The `mortar` CLI: gluster's command syntax and wording on top of brickd's admin service.
//!
//! This is a library so that `packaging/build-static.sh` can relink it without rebuilding anything.
//!
//! Every command returns a [`Report`] (text and JSON) or a [`Failure`] (one sentence on standard
//! error), and this module prints the result. The exit status is 0 only on success.
//!
//! With `--xml`, a command prints the element that GlusterFS would, and a change also its text in `output`.
//! With `--json`, each command prints one object. It has `ok`, and also `message` if `ok` is false
//! or the command reports nothing else. The other fields are documented with each command's code.

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

mod bench;
mod bitrot;
mod check;
mod consequences;
mod disk;
mod doctor;
mod enrollment;
mod format;
mod geo;
mod gluster;
mod grammar;
mod heal;
mod keywords;
mod local_commands;
mod locks;
mod migrate;
mod peer;
mod profile;
mod prompt;
mod protection;
mod query;
mod quota;
mod rebalance;
mod registry;
mod remove_brick;
mod rights;
mod salvage;
mod security;
mod service_locks;
mod session;
mod set_headings;
mod snapshot;
mod states;
mod status;
mod top;
mod volume;
mod volume_options;
mod volume_status;

use std::ffi::OsString;
use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use clap::error::ErrorKind;
pub use mortar_admin_client::Failure;
use mortar_common::nss;
use mortar_proto::control::Done;
use serde_json::{Value, json};

use gluster::Dialect;
use gluster::xml::{self, Element};
use grammar::{BrickCommand, Cli, Command, Global, MemberCommand};
use session::Session;

/// The output of a command, as text and as JSON.
#[derive(Debug)]
pub struct Report {
    text: String,
    json: Value,
    xml: Vec<Element>,
    verdict: Verdict,
    next: Next,
}

/// The form of a command's output.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Format {
    Text,
    Json,
    Xml,
}

impl Format {
    fn from_flags(json: bool, xml: bool) -> Self {
        match (json, xml) {
            (true, _) => Format::Json,
            (false, true) => Format::Xml,
            (false, false) => Format::Text,
        }
    }
}

/// Whether another report follows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Next {
    /// The command has finished.
    End,
    /// The command runs again after a pause (`--watch`).
    Again,
}

/// Interval between the reports of `--watch`.
const WATCH_INTERVAL: Duration = Duration::from_secs(2);

/// Whether a report describes a healthy state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Verdict {
    Good,
    /// The command ran, but found a problem. The exit status is nonzero.
    Bad,
}

impl Report {
    /// Creates a successful report from a plain message, whose JSON form is `{"message": text}`.
    fn message(text: impl Into<String>) -> Self {
        let text = text.into();
        Report {
            json: json!({ "message": text.trim_end() }),
            text,
            xml: Vec::new(),
            verdict: Verdict::Good,
            next: Next::End,
        }
    }

    /// Creates a successful report with separate text and JSON forms.
    fn new(text: String, json: Value) -> Self {
        Report {
            text,
            json,
            xml: Vec::new(),
            verdict: Verdict::Good,
            next: Next::End,
        }
    }

    /// Marks the report as having found a problem, so that the command exits nonzero and the JSON
    /// `ok` is false.
    fn unhealthy(self) -> Self {
        Report {
            verdict: Verdict::Bad,
            ..self
        }
    }

    /// Sets the form that `--xml` prints.
    fn with_xml(self, xml: impl Into<Option<Element>>) -> Self {
        Report {
            xml: Vec::from_iter(xml.into()),
            ..self
        }
    }

    /// Makes `--xml` print the report's text in an `output` element, followed by `xml` if given.
    /// Used for commands that change something.
    fn and_xml(mut self, xml: Option<Element>) -> Self {
        self.xml
            .push(Element::with_text("output", self.text.trim_end()));
        self.xml.extend(xml);
        self
    }

    fn render(self, format: Format) -> String {
        let is_good = self.verdict == Verdict::Good;
        match format {
            Format::Text => self.text,
            Format::Json => render_json(self.json, is_good),
            Format::Xml => {
                let text = self.text.trim_end();
                let body = match self.xml.is_empty() {
                    true => vec![Element::with_text("output", text)],
                    false => self.xml,
                };
                xml::document((!is_good).then_some(text), body)
            }
        }
    }

    /// Sets whether the command ends after this report or runs again, as for `--watch`.
    fn with_next(self, next: Next) -> Self {
        Report { next, ..self }
    }
}

/// Runs the `mortar` CLI: parses this process's arguments, runs the command, prints its output, and
/// returns the exit status. If invoked through a link such as `mount.mortar`, acts as the mount(8)
/// helper instead.
pub fn main() -> ExitCode {
    nss::disable_modules_if_static();
    if let Some(status) = fuse_client::keeper::run_role() {
        return status;
    }
    if local_commands::is_mount_helper() {
        return fuse_client::mount::main();
    }
    let arguments = gluster::calls::translate(without_trailing_cr(std::env::args_os().collect()));
    let cli = match Cli::try_parse_from(&arguments) {
        Ok(cli) => cli,
        // Only the help needs the examples, which take time to add.
        Err(error) if error.kind() == ErrorKind::DisplayHelp => {
            let help = Cli::with_examples().try_get_matches_from(arguments).err();
            help.unwrap_or(error).exit()
        }
        Err(error) => return report_usage_error(&error),
    };
    if let Command::Mount(mount) = &cli.command {
        return local_commands::mount(mount, &cli.global.key_dir); // Forks, so it must run before any thread starts.
    }
    let format = Format::from_flags(cli.global.json, cli.global.xml);
    match service_locks::run_holding_lock(&cli) {
        Some(Ok(status)) => return status,
        Some(Err(failure)) => return fail(&failure, format),
        None => {}
    }
    loop {
        let report = match run(cli.clone()) {
            Ok(report) => report,
            Err(failure) => return fail(&failure, format),
        };
        let is_good = report.verdict == Verdict::Good;
        let next = report.next;
        let printed = print(&mut std::io::stdout(), &report.render(format));
        if next == Next::End || printed.is_err() {
            return if is_good {
                exit_code(&printed)
            } else {
                ExitCode::FAILURE
            };
        }
        mortar_sys::sleep(WATCH_INTERVAL);
    }
}

/// Runs one command within this process, and returns its output. `arguments` begins with the name of
/// the program.
pub fn execute<'a>(arguments: impl IntoIterator<Item = &'a str>) -> Result<String, Failure> {
    let cli = Cli::try_parse_from(arguments).map_err(|error| Failure(error.to_string()))?;
    let format = Format::from_flags(cli.global.json, cli.global.xml);
    let report = run(cli)?;
    match report.verdict {
        Verdict::Good => Ok(report.render(format)),
        Verdict::Bad => Err(Failure(report.render(format))),
    }
}

/// Removes the carriage return that a script with Windows line endings leaves on the last of
/// `arguments`. Changes nothing if that argument is an absolute path, or follows `--` and so
/// belongs to another program.
fn without_trailing_cr(mut arguments: Vec<OsString>) -> Vec<OsString> {
    let is_own = !arguments.iter().any(|it| it == "--");
    let last = arguments
        .last()
        .and_then(|it| it.to_str()?.strip_suffix('\r'));
    if let Some(word) = last
        .filter(|it| is_own && !it.starts_with('/'))
        .map(OsString::from)
    {
        arguments.pop();
        arguments.extend(Some(word).filter(|it| !it.is_empty()));
    }
    arguments
}

/// Prints a status message to standard error while a command is running.
fn print_status(message: &str) {
    // A write error must not abort the command.
    let _ = print(&mut std::io::stderr(), message);
}

/// Overwrites the progress line on standard error, if that is a terminal. An empty string clears
/// the line.
fn print_progress(message: &str) {
    let mut to = std::io::stderr();
    if to.is_terminal() {
        // A write error must not abort the command.
        let _ = write!(to, "\r{message}\x1b[K").and_then(|()| to.flush());
    }
}

fn fail(failure: &Failure, format: Format) -> ExitCode {
    // Write errors are ignored: the command fails anyway.
    if format != Format::Text {
        let report = Report::message(&failure.0).unhealthy();
        let _ = print(&mut std::io::stdout(), &report.render(format));
    }
    let _ = print(&mut std::io::stderr(), &failure.0);
    ExitCode::FAILURE
}

/// Reports a command line that clap rejected. For an unsupported GlusterFS command, prints the
/// Mortar alternative; otherwise prints clap's message and exits the process.
fn report_usage_error(error: &clap::Error) -> ExitCode {
    let arguments: Vec<String> = std::env::args_os()
        .skip(1)
        .map(|word| word.to_string_lossy().into_owned())
        .collect();
    match gluster::explain_unsupported(&arguments) {
        _ if arguments == ["--print-logdir"] => {
            exit_code(&print(&mut std::io::stdout(), "/var/log/mortar"))
        }
        Some(failure) if error.use_stderr() => {
            let has = |flag: &str| arguments.iter().any(|word| word == flag);
            fail(&failure, Format::from_flags(has("--json"), has("--xml")))
        }
        _ if error.kind() == ErrorKind::DisplayVersion
            && Dialect::current() == Dialect::Gluster =>
        {
            let text = format!("{}\nThis is the interface of {error}", gluster::VERSION);
            exit_code(&print(&mut std::io::stdout(), &text))
        }
        _ => error.exit(),
    }
}

fn run(cli: Cli) -> Result<Report, Failure> {
    let global = &cli.global;
    if global.xml {
        gluster::calls::check_has_xml(&cli.command)?;
    }
    match cli.command {
        Command::Demo(args) => mortar_demo::run(&args)
            .map(|()| Report::message(""))
            .map_err(Failure),
        Command::Daemon { options } => local_commands::daemon(options),
        Command::Completions { shell } => Ok(local_commands::completions(shell)),
        Command::Token => security::token(global),
        Command::Man { dir } => local_commands::man(&dir),
        Command::Migrate { from, to, last } => migrate::run(&from, &to, last, global.json),
        Command::Salvage {
            bricks,
            destination,
            snapshot,
        } => salvage::run(&bricks, snapshot.as_deref(), &destination),
        command => {
            let runtime = mortar_sys::runtime("cli", 0)
                .map_err(|error| Failure(format!("cannot start the async runtime: {error}")))?;
            let execute = Box::pin(run_admin_command(command.clone(), global));
            runtime.block_on(consequences::guard(
                &command,
                &Session::new(global),
                execute,
            ))
        }
    }
}

async fn run_admin_command(command: Command, global: &Global) -> Result<Report, Failure> {
    let session = Session::new(global);
    match command {
        Command::Peer(command) => peer::run(command, &session).await,
        Command::Pool(command) => peer::pool(command, &session).await,
        Command::Volume(command) => volume::run(command, &session).await,
        Command::Brick(command) => brick(command, &session).await,
        Command::Disk(command) => disk::run(command, &session).await,
        Command::Registry(command) => registry::run(command, &session).await,
        Command::Client(command) => security::client(command, &session).await,
        Command::Csi(args) => mortar_csi::run(args).await.map(|exited| match exited {}),
        Command::Enroll(args) => enrollment::enroll(&args, global).await,
        Command::Status => status::run(&session).await,
        Command::Snapshot(command) => snapshot::run(command, &session).await,
        Command::System { .. } => gluster::calls::own_uuid(&session).await,
        Command::Doctor => doctor::run(&session).await,
        Command::Bench {
            directory,
            others,
            each,
        } => bench::run(&directory, others, each, &session).await,
        Command::Top { name, once } => top::run(name.as_deref(), once, &session).await,
        Command::Lock(lock) if lock.free => service_locks::break_lock(&lock.name, global).await,
        Command::Lock(lock) => service_locks::show_lock_holder(&lock.name, global).await,
        Command::Member(MemberCommand::List { group }) => service_locks::list(&group, global).await,
        // These need no admin connection and were handled earlier.
        Command::Mount(_)
        | Command::Token
        | Command::Demo(_)
        | Command::Member(MemberCommand::Join { .. })
        | Command::Migrate { .. }
        | Command::Salvage { .. }
        | Command::Supervise { .. }
        | Command::Daemon { .. }
        | Command::Completions { .. }
        | Command::Man { .. } => Ok(Report::message("")),
    }
}

async fn brick(command: BrickCommand, session: &Session<'_>) -> Result<Report, Failure> {
    let (verb, name) = match &command {
        BrickCommand::Stop { brick } => ("stop", brick),
        BrickCommand::Start { brick } => ("start", brick),
    };
    let spec: mortar_admin_common::bricks::BrickSpec = name.parse()?;
    let request = mortar_proto::control::BrickName {
        brick: spec.to_string(),
    };
    let mut client = session.client().await?;
    let done = match command {
        BrickCommand::Stop { .. } => session.call(client.brick_stop(request)).await?,
        BrickCommand::Start { .. } => session.call(client.brick_start(request)).await?,
    };
    report_outcome(&format!("brick {verb}: {spec}"), done)
}

/// Converts brickd's reply to the command named `what` into gluster-style output: `WHAT: success`,
/// `WHAT: success: MESSAGE`, or the error `WHAT: failed: CAUSE`.
fn report_outcome(what: &str, done: Done) -> Result<Report, Failure> {
    match (done.failed, done.message.as_str()) {
        (true, why) => Err(Failure(format!("{what}: failed: {why}"))),
        (false, "") => Ok(Report::message(format!("{what}: success"))),
        (false, message) => Ok(Report::message(format!("{what}: success: {message}"))),
    }
}

fn render_json(mut json: Value, ok: bool) -> String {
    if let Value::Object(map) = &mut json {
        map.insert("ok".to_owned(), Value::Bool(ok));
    }
    json.to_string()
}

/// Returns the exit status for the result of printing a report. A broken pipe (`| head`) counts as
/// success.
fn exit_code(printed: &io::Result<()>) -> ExitCode {
    match printed {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => ExitCode::FAILURE,
        Ok(()) | Err(_) => ExitCode::SUCCESS,
    }
}

/// Writes and flushes `text`, appending a newline if it is non-empty and lacks one.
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
