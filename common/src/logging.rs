//! Logging: one line an event on standard error or in a file, level by flag.
//!
//! SIGHUP opens the log file anew, as logrotate expects, and ends nobody: a closed terminal sends it
//! too.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock};

use signal_hook::consts::SIGHUP;
use signal_hook::iterator::Signals;
use tracing_subscriber::EnvFilter;

/// Starts logging for this process, and a thread that waits for SIGHUP. Call once, after the last
/// fork.
///
/// `level` is `error`, `warn`, `info`, `debug`, `trace` or a filter as tracing-subscriber takes it.
///
/// # Errors
/// When the level cannot be read or the file cannot be opened, in words.
pub fn start(level: &str, file: Option<&Path>) -> Result<(), String> {
    // openraft warns of every late message, and h2 of a peer that was frozen and gives up many calls
    // at once; what matters of either the registry says itself. Naming one in the level switches it
    // on.
    let filter = EnvFilter::try_new(format!("openraft=off,h2=error,{level}"))
        .map_err(|error| format!("'{level}' is not a log level: {error}"))?;
    let subscriber = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_target(true)
        .with_ansi(false)
        // It would tell of a closed terminal on that very terminal, and panic.
        .log_internal_errors(false);
    let file = file.map(LogFile::open).transpose()?.map(Arc::new);
    match file.clone() {
        None => subscriber.with_writer(io::stderr).init(),
        Some(file) => subscriber.with_writer(move || file.current()).init(),
    }
    reopen_on_hangup(file).map_err(|error| format!("cannot wait for SIGHUP: {error}"))
}

/// A log file that can be opened anew under its name.
#[derive(Debug)]
struct LogFile {
    path: PathBuf,
    file: RwLock<Arc<File>>,
}

impl LogFile {
    fn open(path: &Path) -> Result<LogFile, String> {
        let words = |error| format!("cannot write the log {}: {error}", path.display());
        // A daemon leaves the folder that it was started in.
        let path = std::path::absolute(path).map_err(words)?;
        let file = RwLock::new(Arc::new(append_to(&path).map_err(words)?));
        Ok(LogFile { path, file })
    }

    fn current(&self) -> Arc<File> {
        let file = self.file.read().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(&file)
    }

    /// The old file is written to until the new one is open.
    fn reopen(&self) -> io::Result<()> {
        let new = Arc::new(append_to(&self.path)?);
        *self.file.write().unwrap_or_else(PoisonError::into_inner) = new;
        Ok(())
    }
}

fn append_to(path: &Path) -> io::Result<File> {
    // The log may belong to another user, who has shared it.
    let _ = crate::private::restrict(path);
    let mut options = OpenOptions::new();
    options.create(true).append(true).mode(0o644).open(path)
}

fn reopen_on_hangup(file: Option<Arc<LogFile>>) -> io::Result<()> {
    let mut hangups = Signals::new([SIGHUP])?;
    let thread = std::thread::Builder::new().name("hangup".to_owned());
    thread.spawn(move || {
        for _ in hangups.forever() {
            match file.as_deref().map(LogFile::reopen) {
                None => tracing::info!("SIGHUP: the log is not a file, nothing to do"),
                Some(Ok(())) => tracing::info!("SIGHUP: the log file was opened anew"),
                Some(Err(error)) => {
                    tracing::warn!("SIGHUP: the log file cannot be opened anew: {error}");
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
    fn a_log_that_was_moved_away_is_begun_anew() {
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
