//! A workload that keeps a file open through an eviction, without a lock. The other client changes
//! the file meanwhile. Afterwards the descriptor must work, and show the new data.
//!
//! At other times it also tries to exceed the quota.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{
    Workload, close, decode_token, encode_token, list_long, other_client, token, write_and_close,
};
use crate::faults::clients::{MountRoot, WorkerContext};
use crate::faults::history::{Cell, ClientId, Op, OpResult, Token};
use crate::faults::holds::Stage;
use crate::faults::quota::LIMIT_BYTES;

const WORKLOAD_ID: u8 = 6;
/// The file of each client is one cell. They are numbered from here.
const FIRST_CELL: u16 = 100;
const BYTES: usize = 64;
const DIRECTORY: &str = "kept";
/// The file that is too large for the quota.
const OVERSIZED: &str = "oversized";
/// Range of the delay between two steps, in ms.
const REST_MS: (u64, u64) = (300, 1_200);
const OWNERS: [ClientId; 2] = [ClientId(0), ClientId(1)];

#[derive(Default)]
pub(super) struct Bystander {
    written: u64,
}

fn cell_of(owner: ClientId) -> Cell {
    Cell(FIRST_CELL + u16::from(owner.0))
}

fn path_of(round: &Path, owner: ClientId) -> PathBuf {
    round.join(format!("{DIRECTORY}/{}", owner.0))
}

pub(super) fn prepare(context: &WorkerContext, round: &Path) {
    fs::create_dir(round.join(DIRECTORY)).expect("create the directory of the kept files");
    File::create_new(round.join(OVERSIZED)).expect("create a file");
    for owner in OWNERS {
        let value = token(owner, WORKLOAD_ID, 0);
        context.run(Op::Write(cell_of(owner), value), || {
            write_and_close(
                File::create_new(path_of(round, owner))?,
                &encode_token(value, BYTES),
            )
        });
    }
}

pub(super) fn read_all(context: &WorkerContext, root: &MountRoot) {
    for owner in OWNERS {
        let path = path_of(&root.path.join(&context.directory), owner);
        context.run(Op::Read(cell_of(owner)), || read(&File::open(path)?));
    }
}

fn read(file: &File) -> io::Result<OpResult> {
    let mut bytes = [0; BYTES];
    file.read_exact_at(&mut bytes, 0)?;
    Ok(decode_token(&bytes))
}

/// Tries to extend a file beyond the quota's limit. Holes count, so this needs no data.
fn exceed_quota(context: &WorkerContext, round: &Path) {
    context.run(Op::Other("exceed the quota"), || {
        let file = File::options().write(true).open(round.join(OVERSIZED))?;
        match file.set_len(2 * LIMIT_BYTES) {
            Ok(()) => Err(io::Error::other("the quota was not enforced")),
            Err(error) if error.raw_os_error() == Some(libc::EDQUOT) => {
                context.client.count("quota refusals");
                Ok(OpResult::Done)
            }
            Err(error) => Err(error),
        }
    });
}

impl Bystander {
    fn next(&mut self, context: &WorkerContext) -> Token {
        self.written += 1;
        token(context.client.id, WORKLOAD_ID, self.written)
    }

    fn keep_through_eviction(&mut self, context: &mut WorkerContext, round: &Path) {
        let client = Arc::clone(&context.client);
        let cell = cell_of(client.id);
        let mut opened = None;
        let cached = context.run(Op::Read(cell), || {
            let path = path_of(round, client.id);
            read(opened.insert(File::options().read(true).write(true).open(path)?))
        });
        let (Some(file), Some(_)) = (opened, cached) else {
            return;
        };
        let _kept = client.holds.keep();
        while client.holds.stage() != Stage::Recovered {
            if context.is_stopped() {
                return;
            }
            context.rest(REST_MS, |it| it.holds.stage() == Stage::Recovered);
        }
        list_long(context, &round.join(DIRECTORY));
        let value = self.next(context);
        context.record(Op::Other("reuse a descriptor"), || {
            let was_read = context.run(Op::Read(cell), || read(&file)).is_some();
            let mut was_written = false;
            context.run(Op::Write(cell, value), || {
                file.write_all_at(&encode_token(value, BYTES), 0)?;
                was_written = true;
                close(file)
            });
            // This is not EIO, so the eviction does not excuse it.
            let failure =
                || "a descriptor without a lock does not work after an eviction".to_owned();
            (was_read && (was_written || client.has_failed()))
                .then_some(OpResult::Done)
                .ok_or_else(failure)
        });
        client.count("descriptors reused after an eviction");
    }
}

impl Workload for Bystander {
    fn step(&mut self, context: &mut WorkerContext, root: &MountRoot) {
        let round = root.path.join(&context.directory);
        if context.client.holds.stage() == Stage::Away {
            return self.keep_through_eviction(context, &round);
        }
        let (owner, value) = (other_client(context.client.id), self.next(context));
        context.run(Op::Write(cell_of(owner), value), || {
            let file = File::options().write(true).open(path_of(&round, owner))?;
            write_and_close(file, &encode_token(value, BYTES))
        });
        exceed_quota(context, &round);
        context.rest(REST_MS, |client| client.holds.stage() == Stage::Away);
    }
}
