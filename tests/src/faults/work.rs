//! The workloads of the fault suite. Each runs in one thread per mount.

mod cells;
mod journal;
mod names;
mod rows;
mod sections;

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Barrier};
use std::thread::JoinHandle;

use rustix::thread::UnshareFlags;

use super::history::{Answer, ClientId, History, Token};
use super::seats::{Client, Root, Seat};
use crate::runner::Variant;
use crate::simulator::Random;

/// One kind of workload.
trait Program: Send {
    /// Runs and records one step of the workload. The mount may disappear at any time.
    fn step(&mut self, seat: &mut Seat, root: &Root);
}

/// Returns a new instance of each workload that a client runs.
fn programs() -> Vec<Box<dyn Program>> {
    let mut programs: Vec<Box<dyn Program>> = vec![
        Box::new(names::Names::default()),
        Box::new(cells::Cells::default()),
        Box::new(journal::Journal::default()),
        Box::new(sections::Sections::default()),
    ];
    if Variant::Sqlite.is_active() {
        programs.push(Box::new(rows::Rows::default()));
    }
    programs
}

/// The running worker threads of a round.
pub(super) struct Works {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Works {
    /// Creates the round's directory through the first client and starts every workload on every
    /// client.
    ///
    /// # Panics
    /// Panics if the directory cannot be created.
    pub fn start(
        clients: &[Arc<Client>],
        history: &Arc<History>,
        folder: &str,
        random: &mut Random,
    ) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let seat = |client: &Arc<Client>, random: &mut Random| Seat {
            client: Arc::clone(client),
            history: Arc::clone(history),
            random: Random::new(random.id()),
            folder: folder.to_owned(),
            stop: Arc::clone(&stop),
        };
        // A spawned process closes the descriptors it inherits, and close blocks on a mount that a
        // fault has stalled. The nemesis spawns brickds, so it must not share the workers'
        // descriptors.
        let apart = Arc::new(Barrier::new(clients.len() * programs().len() + 1));
        let first = clients[0].root().expect("the first client is mounted");
        prepare(&seat(&clients[0], random), &first.path.join(folder));
        let mut threads = Vec::new();
        for client in clients {
            for mut program in programs() {
                let mut seat = seat(client, random);
                let apart = Arc::clone(&apart);
                threads.push(std::thread::spawn(move || {
                    keep_descriptors_apart();
                    apart.wait();
                    while let Some(root) = seat.root() {
                        program.step(&mut seat, &root);
                        seat.pace();
                    }
                }));
            }
        }
        apart.wait();
        Works { stop, threads }
    }

    /// Signals each worker to exit after its current step.
    pub fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    pub fn have_ended(&self) -> bool {
        self.threads.iter().all(JoinHandle::is_finished)
    }

    /// Waits for all worker threads to exit.
    ///
    /// # Panics
    /// Panics if a worker panicked.
    pub fn join(self) {
        for thread in self.threads {
            thread.join().expect("a worker panicked");
        }
    }
}

/// Gives the calling thread its own file descriptor table.
///
/// # Panics
/// Panics if `unshare` fails.
fn keep_descriptors_apart() {
    // SAFETY: no other thread closes a descriptor of the old table that this thread uses: the
    // workloads open their own descriptors afterwards.
    let apart = unsafe { rustix::thread::unshare_unsafe(UnshareFlags::FILES) };
    apart.expect("unshare the descriptor table");
}

fn prepare(seat: &Seat, folder: &Path) {
    fs::create_dir(folder).expect("create the round's directory");
    names::prepare(folder);
    cells::prepare(seat, folder);
    journal::prepare(folder);
    sections::prepare(folder);
    if Variant::Sqlite.is_active() {
        rows::prepare(folder);
    }
}

/// Reads the names, cells, journal and database through every mount, and records the reads as the
/// end of `history`.
pub(super) fn read_all(clients: &[Arc<Client>], history: &Arc<History>, folder: &str) {
    for client in clients {
        let Some(root) = client.root() else { continue };
        let seat = Seat {
            client: Arc::clone(client),
            history: Arc::clone(history),
            random: Random::new(1),
            folder: folder.to_owned(),
            stop: Arc::default(),
        };
        names::read_all(&seat, &root);
        cells::read_all(&seat, &root);
        journal::read_all(&seat, &root);
        if Variant::Sqlite.is_active() {
            rows::read_all(&seat, &root);
        }
    }
}

/// Builds a unique token from a client id, a workload id and a counter.
fn token(client: ClientId, program: u8, count: u64) -> Token {
    Token(u64::from(client.0) << 56 | u64::from(program) << 48 | count)
}

/// Returns `len` pseudo-random bytes that start with `token` and end with a checksum.
fn bytes_of(token: Token, len: usize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(len);
    bytes.extend(token.0.to_le_bytes());
    let mut word = token.0;
    while bytes.len() + 8 < len {
        word = word.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(17) ^ token.0;
        bytes.extend(&word.to_le_bytes()[..(len - 8 - bytes.len()).min(8)]);
    }
    let sum = xxhash_rust::xxh3::xxh3_64(&bytes);
    bytes.extend(sum.to_le_bytes());
    bytes
}

/// Decodes the token from data produced by [`bytes_of`], or describes the data as torn if the
/// checksum does not match.
fn token_in(bytes: &[u8]) -> Answer {
    let Some((body, sum)) = bytes.split_last_chunk::<8>() else {
        return Answer::Torn(format!("{} bytes", bytes.len()));
    };
    let token = body
        .first_chunk::<8>()
        .map(|first| u64::from_le_bytes(*first));
    match token {
        Some(token) if xxhash_rust::xxh3::xxh3_64(body) == u64::from_le_bytes(*sum) => {
            Answer::Token(Token(token))
        }
        _ => Answer::Torn(format!(
            "{} bytes starting with {:02x?}",
            bytes.len(),
            &bytes[..bytes.len().min(8)]
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_hold_their_token_and_nothing_else_does() {
        for len in [16, 17, 64, 4096, 9001] {
            let bytes = bytes_of(Token(77), len);
            assert_eq!(bytes.len(), len);
            assert_eq!(token_in(&bytes), Answer::Token(Token(77)));
            let mut torn = bytes.clone();
            torn[len / 2] ^= 1;
            assert!(matches!(token_in(&torn), Answer::Torn(_)));
            assert!(matches!(token_in(&bytes[..len - 1]), Answer::Torn(_)));
        }
        assert!(matches!(token_in(&[0; 4096]), Answer::Torn(_)));
        assert!(matches!(token_in(&[]), Answer::Torn(_)));
    }
}
