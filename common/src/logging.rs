//! Logging: one line per event, to standard error or a file, filtered by level.
//!
//! SIGHUP reopens the log file, as logrotate expects. It never terminates the process, because
//! closing a terminal also sends it.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mortar_sys::RwLock;
use signal_hook::consts::SIGHUP;
use signal_hook::iterator::Signals;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::prelude::*;

/// The beginnings of the log targets that a filter may name without a level.
const TARGETS: [&str; 7] = [
    "brickd", "mortar", "fuse", "openraft", "h2", "hyper", "tonic",
];

/// Returns the level that `word` names, in Mortar's or GlusterFS's terms.
pub fn level_named(word: &str) -> Option<&'static str> {
    Some(match crate::values::keyword(word).as_str() {
        "off" | "none" | "0" => "off",
        "error" | "critical" | "1" => "error",
        "warn" | "warning" | "2" => "warn",
        "info" | "3" => "info",
        "debug" | "4" => "debug",
        "trace" | "5" => "trace",
        _ => return None,
    })
}

/// Converts the log level `level` to a tracing-subscriber filter. Rejects a misspelled level,
/// because tracing-subscriber would take it for a module name, and log nothing.
fn filter_of(level: &str) -> Result<String, String> {
    let directives = level.split(',').map(str::trim).map(|directive| {
        let is_target = TARGETS.iter().any(|it| directive.starts_with(it));
        match (level_named(directive), directive.rsplit_once('=')) {
            (Some(level), _) => Ok(level.to_owned()),
            (None, Some((target, level))) => {
                Ok(format!("{target}={}", level_named(level).unwrap_or(level)))
            }
            (None, None) if is_target || directive.is_empty() => Ok(directive.to_owned()),
            (None, None) => Err(format!(
                "'{}' is not a log level: use error, warn, info, debug or trace",
                directive.escape_debug()
            )),
        }
    });
    Ok(directives.collect::<Result<Vec<_>, _>>()?.join(","))
}

/// Parses `filter`. An empty directive is left out, because it would set the default level.
fn targets_of(filter: &str) -> Result<Targets, tracing_subscriber::filter::ParseError> {
    let directives = filter.split(',').filter(|it| !it.is_empty());
    Vec::from_iter(directives).join(",").parse()
}

/// Initializes logging to `file`, or to standard error if `None`, and spawns a thread that reopens
/// the file on SIGHUP. Call it once, after the last fork.
///
/// `level` is `error`, `warn`, `info`, `debug`, `trace` or a tracing-subscriber filter. Unless it
/// names them, `openraft` is silenced and `h2` logs only errors.
///
/// # Errors
/// Returns a message if the level is invalid, the file cannot be opened, or the SIGHUP handler
/// cannot be installed.
pub fn start(level: &str, file: Option<&Path>) -> Result<(), String> {
    // openraft warns about every late message, and h2 about a peer that resumes after a freeze and
    // cancels many calls at once. The registry logs the important cases itself. Naming either crate
    // in `level` enables it again.
    let filter = targets_of(&format!("openraft=off,h2=error,{}", filter_of(level)?))
        .map_err(|error| format!("'{level}' is not a valid log level: {error}"))?;
    let file = file.map(LogFile::open).transpose()?.map(Arc::new);
    let writer = match file.clone() {
        None => BoxMakeWriter::new(io::stderr),
        Some(file) => BoxMakeWriter::new(move || file.current()),
    };
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(writer)
        .with_target(true)
        // Otherwise a write error on a closed terminal is reported to that same terminal, which
        // panics.
        .log_internal_errors(false);
    tracing_subscriber::registry()
        .with(lines)
        .with(filter)
        .init();
    if file.is_some() {
        log_panics();
    }
    reopen_on_hangup(file).map_err(|error| format!("cannot install the SIGHUP handler: {error}"))
}

/// Installs a panic hook that also writes each panic to the log, because the standard error of a
/// daemon is usually /dev/null.
fn log_panics() {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print(panic);
        tracing::error!(
            thread = std::thread::current().name(),
            "{}",
            panic.to_string().replace('\n', " ")
        );
    }));
}

/// A log file that can be reopened by path after rotation.
#[derive(Debug)]
struct LogFile {
    path: PathBuf,
    file: RwLock<Arc<File>>,
}

impl LogFile {
    fn open(path: &Path) -> Result<LogFile, String> {
        let describe = |error| format!("cannot write to the log file {}: {error}", path.display());
        // A daemon changes its working directory after it starts.
        let path = std::path::absolute(path).map_err(describe)?;
        let file = RwLock::new(Arc::new(append_to(&path).map_err(describe)?));
        Ok(LogFile { path, file })
    }

    fn current(&self) -> Arc<File> {
        let file = self.file.read();
        Arc::clone(&file)
    }

    /// Reopens the log file by path. Logging continues to the old file until the new one is open.
    fn reopen(&self) -> io::Result<()> {
        let new = Arc::new(append_to(&self.path)?);
        *self.file.write() = new;
        Ok(())
    }
}

fn append_to(path: &Path) -> io::Result<File> {
    // Ignore failure: the log may be a shared file that belongs to another user.
    let _ = crate::private::restrict(path);
    let mut options = OpenOptions::new();
    options.create(true).append(true).mode(0o644).open(path)
}

fn reopen_on_hangup(file: Option<Arc<LogFile>>) -> io::Result<()> {
    let mut hangups = Signals::new([SIGHUP])?;
    mortar_sys::spawn("hangup", move || {
        for _ in hangups.forever() {
            match file.as_deref().map(LogFile::reopen) {
                None => tracing::info!("SIGHUP ignored: there is no log file to reopen"),
                Some(Ok(())) => tracing::info!("SIGHUP: reopened the log file"),
                Some(Err(error)) => {
                    tracing::warn!("SIGHUP: cannot reopen the log file: {error}");
                }
            }
        }
    })?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn levels_are_translated_and_typos_refused() {
        assert_eq!(filter_of("WARNING\r").unwrap(), "warn");
        let filter = filter_of("None,brickd_repair::heal=WARNING,openraft");
        assert_eq!(filter.unwrap(), "off,brickd_repair::heal=warn,openraft");
        assert!(
            filter_of("wraning")
                .unwrap_err()
                .contains("use error, warn")
        );
    }

    #[test]
    fn later_directive_wins_and_a_stray_comma_changes_nothing() {
        let targets = targets_of("openraft=off,h2=error,info,openraft=debug,").unwrap();
        assert!(targets.would_enable("openraft::core", &tracing::Level::DEBUG));
        assert!(targets.would_enable("brickd", &tracing::Level::INFO));
        assert!(!targets.would_enable("brickd", &tracing::Level::DEBUG));
        assert!(!targets.would_enable("h2::proto", &tracing::Level::WARN));
    }

    #[test]
    fn panic_of_any_thread_is_logged() {
        let path = std::env::temp_dir().join(format!("mortar-panic-{}", std::process::id()));
        start("error", Some(&path)).unwrap();
        std::thread::spawn(|| panic!("on purpose"))
            .join()
            .unwrap_err();
        let text = std::fs::read_to_string(&path).unwrap();
        std::fs::remove_file(&path).unwrap();
        assert!(
            text.contains("logging.rs") && text.contains("on purpose"),
            "{text}"
        );
    }

    #[test]
    fn rotated_log_is_recreated_on_reopen() {
        let name = format!("mortar-log-{}", std::process::id());
        let (path, moved) = (
            std::env::temp_dir().join(&name),
            std::env::temp_dir().join(format!("{name}.1")),
        );
        let log = LogFile::open(&path).unwrap();
        log.current().write_all(b"one\n").unwrap();
        std::fs::rename(&path, &moved).unwrap();
        log.current().write_all(b"two\n").unwrap();
        log.reopen().unwrap();
        log.current().write_all(b"three\n").unwrap();
        let texts = [&moved, &path].map(|path| std::fs::read_to_string(path).unwrap());
        for path in [&moved, &path] {
            std::fs::remove_file(path).unwrap();
        }
        assert_eq!(texts, ["one\ntwo\n", "three\n"]);
    }
}
