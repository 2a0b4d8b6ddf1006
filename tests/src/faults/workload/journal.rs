//! A workload in which all clients append to one journal and fsync some of the records.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use super::{Workload, decode_token, encode_token, token};
use crate::faults::clients::{MountRoot, WorkerContext};
use crate::faults::history::{Op, OpResult, Token, checksum_of};

const RECORD_BYTES: usize = 96;
const WORKLOAD_ID: u8 = 2;

#[derive(Default)]
pub(super) struct Journal {
    /// The journal and its mount generation. It stays open across failovers until the mount is
    /// killed.
    file: Option<(u64, File)>,
    appended: u64,
}

pub(super) fn prepare(directory: &Path) {
    File::create_new(directory.join("journal")).expect("create the journal");
}

pub(super) fn read_all(context: &WorkerContext, root: &MountRoot) {
    let path = root.path.join(&context.directory).join("journal");
    context.run(Op::ReadJournal, || {
        Ok(parse_records(&fs::read(path)?).map_or_else(OpResult::Torn, OpResult::Records))
    });
}

/// Parses the journal into records, or describes the first torn record.
fn parse_records(bytes: &[u8]) -> Result<Vec<Token>, String> {
    let mut records = Vec::new();
    for (number, bytes) in bytes.chunks(RECORD_BYTES).enumerate() {
        match decode_token(bytes) {
            OpResult::Token(record) => records.push(record),
            other => return Err(format!("record {number} is {other:?}")),
        }
    }
    Ok(records)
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
            context.run(Op::ReadJournal, || match parse_records(&fs::read(path)?) {
                Ok(records) => Ok(OpResult::Prefix {
                    records: records.len(),
                    sum: checksum_of(&records),
                }),
                Err(torn) => Ok(OpResult::Torn(torn)),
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
