//! A workload that detects split-brain immediately. Clients take numbered tickets by creating files
//! exclusively. If both sides of a network partition acknowledge writes, both issue the same
//! ticket.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::cluster::wait_until;

/// Pause after a client has taken a ticket.
const PACE: Duration = Duration::from_millis(50);
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);

/// The state of one run of the ticket workload, which has its own directory.
pub struct Tickets {
    dir: PathBuf,
    /// The issued tickets by number.
    taken: Mutex<BTreeMap<u64, Ticket>>,
    violations: Mutex<Vec<String>>,
    stop: AtomicBool,
    /// Number of completed attempts per client.
    done: Vec<AtomicU64>,
}

/// An issued ticket: its holder, and whether its content was fsynced.
#[derive(Clone, Copy, Debug)]
struct Ticket {
    client: usize,
    synced: bool,
}

impl Tickets {
    /// Prepares a run for `clients` clients in the existing top-level directory `name` of a volume.
    pub fn new(name: &str, clients: usize) -> Self {
        Tickets {
            dir: name.into(),
            taken: Mutex::default(),
            violations: Mutex::default(),
            stop: AtomicBool::new(false),
            done: (0..clients).map(|_| AtomicU64::new(0)).collect(),
        }
    }

    /// Takes tickets through `mount` as client number `client`, until the workload is stopped.
    pub fn run_client(&self, client: usize, mount: &Path) {
        for number in 0.. {
            if self.stop.load(Ordering::Relaxed) {
                return;
            }
            let path = mount.join(&self.dir).join(number.to_string());
            match File::create_new(&path) {
                Ok(file) => {
                    self.record_ticket(number, client);
                    self.write_content(number, client, file);
                    std::thread::sleep(PACE);
                }
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                Err(error) => self.record_violation(format!("client {client}, {number}: {error}")),
            }
            self.done[client].fetch_add(1, Ordering::Relaxed);
        }
    }

    fn record_ticket(&self, number: u64, client: usize) {
        let ticket = Ticket {
            client,
            synced: false,
        };
        if let Some(other) = lock(&self.taken).insert(number, ticket) {
            self.record_violation(format!(
                "ticket {number} was issued to both client {} and client {client}",
                other.client
            ));
        }
    }

    fn write_content(&self, number: u64, client: usize, mut file: File) {
        let written = file
            .write_all(text(number, client).as_bytes())
            .and_then(|()| file.sync_all());
        match written {
            Ok(()) => {
                if let Some(ticket) = lock(&self.taken).get_mut(&number) {
                    ticket.synced = true;
                }
            }
            Err(error) => {
                self.record_violation(format!("client {client}, writing ticket {number}: {error}"))
            }
        }
    }

    /// Returns the number of tickets issued so far.
    pub fn issued(&self) -> u64 {
        lock(&self.taken).len() as u64
    }

    /// Waits until every client has completed a few more attempts.
    ///
    /// # Panics
    /// If a client has not done so within a minute.
    #[track_caller]
    pub fn wait_for_all(&self) {
        let attempts = || -> Vec<u64> {
            self.done
                .iter()
                .map(|one| one.load(Ordering::Relaxed))
                .collect()
        };
        let before = attempts();
        wait_until(PROGRESS_TIMEOUT, "every client makes progress", || {
            attempts()
                .iter()
                .zip(&before)
                .all(|(now, before)| *now > before + 2)
        });
    }

    /// Signals the clients to stop after their current attempt.
    pub fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// Returns the violations recorded so far, plus one for each issued ticket that is missing on
    /// `mount` or does not have its fsynced content.
    pub fn violations(&self, mount: &Path) -> Vec<String> {
        let mut found = lock(&self.violations).clone();
        for (number, ticket) in lock(&self.taken).iter() {
            let path = mount.join(&self.dir).join(number.to_string());
            let wanted = text(*number, ticket.client);
            // This must hold immediately, even on a mount other than the writer's.
            match fs::read_to_string(&path) {
                Ok(read) if !ticket.synced || read == wanted => {}
                other => found.push(format!("ticket {number} ({ticket:?}) reads as {other:?}")),
            }
        }
        found
    }

    fn record_violation(&self, what: String) {
        lock(&self.violations).push(what);
    }
}

fn text(number: u64, client: usize) -> String {
    format!("ticket {number} of client {client}")
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(dirs: [&Path; 2]) -> Tickets {
        let tickets = Tickets::new("round", 2);
        for dir in dirs {
            fs::create_dir_all(dir.join("round")).unwrap();
        }
        std::thread::scope(|scope| {
            for (client, dir) in dirs.into_iter().enumerate() {
                let tickets = &tickets;
                scope.spawn(move || tickets.run_client(client, dir));
            }
            tickets.wait_for_all();
            tickets.stop();
        });
        tickets
    }

    #[test]
    fn shared_directory_issues_unique_tickets_and_split_is_detected() {
        let (one, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let tickets = run([one.path(), one.path()]);
        assert!(tickets.issued() > 0);
        assert_eq!(tickets.violations(one.path()), Vec::<String>::new());
        fs::write(one.path().join("round/0"), "lost").unwrap();
        assert_eq!(tickets.violations(one.path()).len(), 1);

        let split = run([one.path(), other.path()]).violations(other.path());
        assert!(!split.is_empty(), "the split-brain was not detected");
    }
}
