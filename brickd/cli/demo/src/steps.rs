//! Prints each demo step with its duration. On a terminal, a long step also shows how far it has got.

use std::io::{IsTerminal, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mortar_sys::Mutex;

const TICK: Duration = Duration::from_secs(1);

/// The files that the current step has copied or read.
static FILES: AtomicU64 = AtomicU64::new(0);

pub fn count_file() {
    FILES.fetch_add(1, Ordering::Relaxed);
}

/// Holds when the current step began.
pub struct StepLog(Arc<Mutex<Instant>>);

impl StepLog {
    pub fn begin() -> Self {
        let began = Arc::new(Mutex::new(mortar_sys::now()));
        let watched = Arc::downgrade(&began);
        // The demo works without this thread.
        let _ = mortar_sys::spawn("progress", move || {
            while let Some(elapsed) = watched.upgrade().map(|it| it.lock().elapsed()) {
                match (elapsed.as_secs(), FILES.load(Ordering::Relaxed)) {
                    (0, _) => {}
                    (secs, 0) => show(&format!("{secs:>5}    s  working")),
                    (secs, files) => show(&format!("{secs:>5}    s  working: {files} files")),
                }
                mortar_sys::sleep(TICK);
            }
        });
        StepLog(began)
    }

    pub fn report(&mut self, what: &str) {
        let began = std::mem::replace(&mut *self.0.lock(), mortar_sys::now());
        FILES.store(0, Ordering::Relaxed);
        show("");
        println!("{:>8.2} s  {what}", began.elapsed().as_secs_f64());
    }
}

/// Writes a progress line to standard error, if that is a terminal. The next output overwrites it.
fn show(line: &str) {
    if std::io::stderr().is_terminal() {
        // The terminal may be gone.
        let _ = write!(std::io::stderr(), "{line}\x1b[K\r");
    }
}
