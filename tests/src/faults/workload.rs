//! The workloads of the fault suite. Each runs in one thread per mount.

mod buffered;
mod bystander;
mod cells;
pub(crate) mod holder_process;
mod holders;
mod journal;
mod logged;
mod names;
mod rows;
mod sections;

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::IntoRawFd;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Barrier};
use std::thread::JoinHandle;
use std::time::Instant;

use rustix::thread::UnshareFlags;

use super::Features;
use super::clients::{Client, MountRoot, Pacing, WorkerContext};
use super::history::{ClientId, History, Op, OpResult, Token};
use crate::random::Random;
use crate::runner::Variant;

/// One kind of workload.
trait Workload: Send {
    /// Runs and records one step of the workload. The mount may disappear at any time.
    fn step(&mut self, context: &mut WorkerContext, root: &MountRoot);

    /// Runs the checks that are still due when the round stops.
    fn finish(&mut self, _context: &WorkerContext, _root: &MountRoot) {}
}

/// Returns a new instance of each workload that a client runs.
fn workloads(features: Features) -> Vec<Box<dyn Workload>> {
    let mut workloads: Vec<Box<dyn Workload>> = vec![
        Box::new(names::Names::default()),
        Box::new(cells::Cells::default()),
        Box::new(journal::Journal::default()),
    ];
    match features {
        Features::Plain => workloads.push(Box::new(sections::Sections::default())),
        // This process takes no lock, because a lost one would fence all of its workloads.
        Features::Combined => {
            workloads.push(Box::new(journal::Follower::default()));
            workloads.push(Box::new(bystander::Bystander::default()));
            workloads.extend(buffered::workloads());
            workloads.extend(holders::workloads());
        }
    }
    if Variant::ChangeLog.is_active() {
        workloads.push(Box::new(logged::Logged::default()));
    }
    if Variant::Sqlite.is_active() {
        workloads.push(Box::new(rows::Rows::default()));
    }
    workloads
}

/// The running worker threads of a round.
pub(super) struct Workers {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Workers {
    /// Creates the round's directory through the first client and starts every workload on every
    /// client.
    ///
    /// # Panics
    /// Panics if the directory cannot be created.
    pub fn start(
        clients: &[Arc<Client>],
        history: &Arc<History>,
        directory: &str,
        features: Features,
        random: &mut Random,
    ) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let context = |client: &Arc<Client>, random: &mut Random| WorkerContext {
            client: Arc::clone(client),
            history: Arc::clone(history),
            random: Random::new(random.id()),
            directory: directory.to_owned(),
            stop: Arc::clone(&stop),
            pacing: match features {
                Features::Plain => Pacing::Fixed,
                Features::Combined => Pacing::Adaptive(Instant::now()),
            },
        };
        // A spawned process closes the descriptors it inherits, and close blocks on a mount that a
        // fault has stalled. The nemesis spawns brickds, so it must not share the workers'
        // descriptors.
        let unshared = Arc::new(Barrier::new(clients.len() * workloads(features).len() + 1));
        let first = clients[0].root().expect("the first client is mounted");
        let (preparer, path) = (context(&clients[0], random), first.path.join(directory));
        prepare(&preparer, &path, features);
        let mut threads = Vec::new();
        for client in clients {
            for mut workload in workloads(features) {
                let mut context = context(client, random);
                let unshared = Arc::clone(&unshared);
                threads.push(std::thread::spawn(move || {
                    unshare_descriptors();
                    unshared.wait();
                    while let Some(root) = context.root() {
                        workload.step(&mut context, &root);
                        context.pace();
                    }
                    if let Some(root) = context.client.root() {
                        workload.finish(&context, &root);
                    }
                }));
            }
        }
        unshared.wait();
        Workers { stop, threads }
    }

    /// Signals each worker to exit after its current step.
    pub fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    pub fn have_exited(&self) -> bool {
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
pub(super) fn unshare_descriptors() {
    // SAFETY: no other thread closes a descriptor of the old table that this thread uses: the
    // workloads open their own descriptors afterwards.
    let unshared = unsafe { rustix::thread::unshare_unsafe(UnshareFlags::FILES) };
    unshared.expect("unshare the descriptor table");
}

fn prepare(context: &WorkerContext, directory: &Path, features: Features) {
    fs::create_dir(directory).expect("create the round's directory");
    names::prepare(directory);
    cells::prepare(context, directory);
    journal::prepare(directory);
    match features {
        Features::Plain => sections::prepare(directory),
        Features::Combined => {
            buffered::prepare(context, directory);
            bystander::prepare(context, directory);
            holders::prepare(directory);
        }
    }
    if Variant::Sqlite.is_active() {
        rows::prepare(directory);
    }
}

/// Reads the data of all workloads through every mount, and records the reads as the end of
/// `history`.
pub(super) fn read_all(
    clients: &[Arc<Client>],
    history: &Arc<History>,
    directory: &str,
    features: Features,
) {
    for client in clients {
        let Some(root) = client.root() else { continue };
        let context = WorkerContext {
            client: Arc::clone(client),
            history: Arc::clone(history),
            random: Random::new(1),
            directory: directory.to_owned(),
            stop: Arc::default(),
            pacing: Pacing::Fixed,
        };
        names::read_all(&context, &root);
        cells::read_all(&context, &root);
        journal::read_all(&context, &root);
        if features == Features::Combined {
            buffered::read_all(&context, &root);
            bystander::read_all(&context, &root);
            holders::read_all(&context, &root);
        }
        if Variant::Sqlite.is_active() {
            rows::read_all(&context, &root);
        }
    }
}

/// Closes `file` and returns the error that `drop` would ignore. It reports lost buffered writes.
fn close(file: File) -> io::Result<OpResult> {
    // SAFETY: the descriptor is owned, and is not used again.
    match unsafe { libc::close(file.into_raw_fd()) } {
        0 => Ok(OpResult::Done),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Writes `bytes` to `file` and closes it.
fn write_and_close(mut file: File, bytes: &[u8]) -> io::Result<OpResult> {
    file.write_all(bytes)?;
    close(file)
}

/// Looks up every entry of `directory`, as `ls -l` does.
fn list_long(context: &WorkerContext, directory: &Path) {
    context.run(Op::Other("ls -l"), || {
        for entry in fs::read_dir(directory)? {
            entry?.metadata()?;
        }
        Ok(OpResult::Done)
    });
}

/// Returns the id of the other one of the two clients.
fn other_client(client: ClientId) -> ClientId {
    ClientId(client.0 ^ 1)
}

/// Parses `bytes` into records of `len` bytes, or describes the first torn record.
fn parse_records(bytes: &[u8], len: usize) -> Result<Vec<Token>, String> {
    let mut records = Vec::new();
    for (number, bytes) in bytes.chunks(len).enumerate() {
        match decode_token(bytes) {
            OpResult::Token(record) => records.push(record),
            other => return Err(format!("record {number} is {other:?}")),
        }
    }
    Ok(records)
}

/// Builds a unique token from a client id, a workload id and a counter.
fn token(client: ClientId, workload: u8, count: u64) -> Token {
    Token(u64::from(client.0) << 56 | u64::from(workload) << 48 | count)
}

/// Returns `len` pseudo-random bytes that start with `token` and end with a checksum.
fn encode_token(token: Token, len: usize) -> Vec<u8> {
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

/// Decodes the token from data produced by [`encode_token`], or describes the data as torn if the
/// checksum does not match.
fn decode_token(bytes: &[u8]) -> OpResult {
    let Some((body, sum)) = bytes.split_last_chunk::<8>() else {
        return OpResult::Torn(format!("{} bytes", bytes.len()));
    };
    let token = body
        .first_chunk::<8>()
        .map(|first| u64::from_le_bytes(*first));
    match token {
        Some(token) if xxhash_rust::xxh3::xxh3_64(body) == u64::from_le_bytes(*sum) => {
            OpResult::Token(Token(token))
        }
        _ => OpResult::Torn(format!(
            "{} bytes starting with {:02x?}",
            bytes.len(),
            &bytes[..bytes.len().min(8)]
        )),
    }
}

/// Returns whether all clients now only read the shared names and cells. Keys that keep changing are
/// never leased, so the changes pause for longer than the primary's cooldown.
fn is_read_phase() -> bool {
    const CYCLE_MS: u64 = 4_000;
    const READ_PHASE_MS: u64 = 1_500;
    mortar_sys::now_ms() % CYCLE_MS < READ_PHASE_MS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_round_trip_and_corruption_is_detected() {
        for len in [16, 17, 64, 4096, 9001] {
            let bytes = encode_token(Token(77), len);
            assert_eq!(bytes.len(), len);
            assert_eq!(decode_token(&bytes), OpResult::Token(Token(77)));
            let mut torn = bytes.clone();
            torn[len / 2] ^= 1;
            assert!(matches!(decode_token(&torn), OpResult::Torn(_)));
            assert!(matches!(decode_token(&bytes[..len - 1]), OpResult::Torn(_)));
        }
        assert!(matches!(decode_token(&[0; 4096]), OpResult::Torn(_)));
        assert!(matches!(decode_token(&[]), OpResult::Torn(_)));
    }
}
