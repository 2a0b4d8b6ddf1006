//! A workload in which all clients append to one journal and fsync some of the records.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::Path;

use super::{Workload, encode_token, parse_records, token};
use crate::faults::clients::{MountRoot, WorkerContext};
use crate::faults::history::{Op, OpResult, checksum_of, extend_checksum};

const RECORD_BYTES: usize = 96;
/// Number of reads in one step of the follower. More of them overlap more appends.
const FOLLOWER_READS: usize = 4;
const FOLLOWER_READ_BYTES: usize = 8192;
const WORKLOAD_ID: u8 = 2;

#[derive(Default)]
pub(super) struct Journal {
    /// The journal and its mount generation. It stays open across failovers until the mount is
    /// killed.
    file: Option<(u64, File)>,
    appended: u64,
}

/// Follows the journal as `tail -f` does, beside the appender of the same mount.
#[derive(Default)]
pub(super) struct Follower(Option<Position>);

/// An open journal, and what has been read from it.
struct Position {
    generation: u64,
    file: File,
    records: usize,
    sum: u64,
    /// The start of the next record.
    partial: Vec<u8>,
}

pub(super) fn prepare(directory: &Path) {
    File::create_new(directory.join("journal")).expect("create the journal");
}

pub(super) fn read_all(context: &WorkerContext, root: &MountRoot) {
    let path = root.path.join(&context.directory).join("journal");
    context.run(Op::ReadJournal, || {
        Ok(parse_records(&fs::read(path)?, RECORD_BYTES)
            .map_or_else(OpResult::Torn, OpResult::Records))
    });
}

impl Journal {
    fn append(&mut self, context: &mut WorkerContext, root: &MountRoot) -> io::Result<OpResult> {
        let path = root.path.join(&context.directory).join("journal");
        let of_this_mount = self.file.take().filter(|(of, _)| *of == root.generation);
        let file = match of_this_mount {
            Some((_, file)) => file,
            None => File::options().append(true).open(path)?,
        };
        let record = encode_token(
            token(context.client.id, WORKLOAD_ID, self.appended),
            RECORD_BYTES,
        );
        (&file).write_all(&record)?;
        if context.random.chance(50) {
            file.sync_data()?;
        }
        self.file = Some((root.generation, file));
        Ok(OpResult::Done)
    }
}

impl Workload for Journal {
    fn step(&mut self, context: &mut WorkerContext, root: &MountRoot) {
        if context.random.chance(30) {
            let path = root.path.join(&context.directory).join("journal");
            context.run(Op::ReadJournal, || {
                match parse_records(&fs::read(path)?, RECORD_BYTES) {
                    Ok(records) => Ok(OpResult::Prefix {
                        records: records.len(),
                        sum: checksum_of(&records),
                    }),
                    Err(torn) => Ok(OpResult::Torn(torn)),
                }
            });
            return;
        }
        self.appended += 1;
        let record = token(context.client.id, WORKLOAD_ID, self.appended);
        let id = context.history.begin(context.client.id, Op::Append(record));
        let outcome = self.append(context, root);
        context.record_outcome(id, outcome.map_err(|error| error.to_string()));
    }
}

impl Position {
    /// Reads to the end of the journal.
    fn advance(&mut self) -> io::Result<OpResult> {
        let mut buffer = [0; FOLLOWER_READ_BYTES];
        let mut short_reads = 0;
        while short_reads < FOLLOWER_READS {
            let len = self.file.read(&mut buffer)?;
            short_reads += usize::from(len < buffer.len());
            self.partial.extend(&buffer[..len]);
        }
        let complete = self.partial.len() - self.partial.len() % RECORD_BYTES;
        let records = match parse_records(&self.partial[..complete], RECORD_BYTES) {
            Ok(records) => records,
            Err(torn) => {
                return Ok(OpResult::Torn(format!(
                    "after {} records, {torn}",
                    self.records
                )));
            }
        };
        self.partial.drain(..complete);
        self.records += records.len();
        self.sum = records.into_iter().fold(self.sum, extend_checksum);
        Ok(OpResult::Prefix {
            records: self.records,
            sum: self.sum,
        })
    }
}

impl Workload for Follower {
    fn step(&mut self, context: &mut WorkerContext, root: &MountRoot) {
        let known = self.0.take().filter(|it| it.generation == root.generation);
        context.run(Op::FollowJournal, || {
            let mut position = match known {
                Some(position) => position,
                None => Position {
                    generation: root.generation,
                    file: File::open(root.path.join(&context.directory).join("journal"))?,
                    records: 0,
                    sum: checksum_of(&[]),
                    partial: Vec::new(),
                },
            };
            let result = position.advance()?;
            self.0 = matches!(result, OpResult::Prefix { .. }).then_some(position);
            Ok(result)
        });
        context.pace();
    }
}
