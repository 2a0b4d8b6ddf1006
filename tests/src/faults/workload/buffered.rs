//! A workload for write-behind. One client overwrites the cells of a file that it keeps open. The
//! other visits the file so seldom that the writer gets its write lease back in between. A visit reads
//! all cells and writes behind them, after which a late buffered write is refused.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::{Workload, close, decode_token, encode_token, other_client, token};
use crate::faults::clients::{MountRoot, WorkerContext};
use crate::faults::history::{Batch, Cell, ClientId, Op, OpResult, Outcome, Token};

/// The id of the first file's workload. The others follow.
const WORKLOAD_ID: u8 = 0x20;
const FILES_PER_CLIENT: u8 = 2;
/// Number of cells in a file. A batch writes each at most once, so that no write hides a lost one.
const CELLS: u16 = 32;
const CELL_BYTES: usize = 64;
const FILE_BYTES: usize = CELLS as usize * CELL_BYTES;
/// The cells of all files are numbered from here.
const FIRST_CELL: u16 = 1_000;
/// Range of the delay between two visits, in ms.
const VISIT_MS: (u64, u64) = (1_500, 5_000);
const PATHINFO_BYTES: usize = 4096;

/// One of the files, which only `writer` overwrites.
#[derive(Clone, Copy)]
struct CellFile {
    writer: ClientId,
    number: u8,
}

struct Writer {
    number: u8,
    /// The open file and its mount generation.
    file: Option<(u64, File)>,
    tokens_issued: u64,
}

/// Visits the other client's file of this number.
struct Visitor(u8);

pub(super) fn workloads() -> impl Iterator<Item = Box<dyn Workload>> {
    (0..FILES_PER_CLIENT).flat_map(|number| -> [Box<dyn Workload>; 2] {
        let writer = Writer {
            number,
            file: None,
            tokens_issued: 0,
        };
        [Box::new(writer), Box::new(Visitor(number))]
    })
}

fn all_files() -> impl Iterator<Item = CellFile> {
    let of = |writer| (0..FILES_PER_CLIENT).map(move |number| CellFile { writer, number });
    [ClientId(0), ClientId(1)].into_iter().flat_map(of)
}

pub(super) fn prepare(context: &WorkerContext, round: &Path) {
    for file in all_files() {
        let value = |index| token(file.writer, 0xfe, u64::from(file.cell(index).0));
        let ids = Vec::from_iter((0..CELLS).map(|index| {
            let op = Op::Write(file.cell(index), value(index));
            context.history.begin(context.client.id, op)
        }));
        let bytes = (0..CELLS).flat_map(|index| encode_token(value(index), CELL_BYTES));
        fs::write(file.path(round), Vec::from_iter(bytes)).expect("create a file of cells");
        for id in ids {
            context.history.end(id, Outcome::Completed(OpResult::Done));
        }
    }
}

pub(super) fn read_all(context: &WorkerContext, root: &MountRoot) {
    all_files().for_each(|file| file.read(context, &root.path.join(&context.directory)));
}

impl CellFile {
    fn path(self, round: &Path) -> PathBuf {
        round.join(format!("buffered{}-{}", self.writer.0, self.number))
    }

    fn cell(self, index: u16) -> Cell {
        let file = self.writer.0 * FILES_PER_CLIENT + self.number;
        Cell(FIRST_CELL + u16::from(file) * CELLS + index)
    }

    /// Reads the file with one call, and records a read of each cell.
    fn read(self, context: &WorkerContext, round: &Path) {
        let begin = |index| {
            context
                .history
                .begin(context.client.id, Op::Read(self.cell(index)))
        };
        let ids = Vec::from_iter((0..CELLS).map(begin));
        let mut bytes = [0; FILE_BYTES];
        let read = File::open(self.path(round)).and_then(|it| it.read_exact_at(&mut bytes, 0));
        for (id, cell) in ids.into_iter().zip(bytes.chunks(CELL_BYTES)) {
            let outcome = match &read {
                Ok(()) => Outcome::Completed(decode_token(cell)),
                Err(error) => Outcome::Failed(error.to_string()),
            };
            context.history.end(id, outcome);
        }
    }
}

/// Returns the paths of the replicas of `file` on the bricks, or none if the query fails.
fn replicas_of(file: &File) -> Vec<PathBuf> {
    let mut value = [0; PATHINFO_BYTES];
    let len = rustix::fs::fgetxattr(file, "trusted.glusterfs.pathinfo", &mut value[..]);
    let text = String::from_utf8_lossy(&value[..len.unwrap_or(0)]);
    // Each is `<POSIX(BRICK):HOST:PATH>`.
    let path = |replica: &str| Some(replica.split_once('>')?.0.rsplit_once(':')?.1.into());
    text.split("<POSIX(").skip(1).filter_map(path).collect()
}

/// Returns whether all `replicas` have another value than `value` at `offset`. Without write-behind,
/// an acknowledged write is on every in-sync replica.
fn is_on_no_replica(replicas: &[PathBuf], offset: u64, value: Token) -> bool {
    let lacks = |path: &PathBuf| {
        let mut bytes = [0; CELL_BYTES];
        let read = File::open(path).and_then(|it| it.read_exact_at(&mut bytes, offset));
        read.is_ok() && decode_token(&bytes) != OpResult::Token(value)
    };
    !replicas.is_empty() && replicas.iter().all(lacks)
}

impl Writer {
    fn next(&mut self, context: &WorkerContext) -> Token {
        self.tokens_issued += 1;
        token(
            context.client.id,
            WORKLOAD_ID + self.number,
            self.tokens_issued,
        )
    }

    fn open(&mut self, context: &WorkerContext, root: &MountRoot, cells: CellFile) -> Option<File> {
        let kept = self.file.take().filter(|(of, _)| *of == root.generation);
        let mut file = kept.map(|(_, file)| file);
        if file.is_none() {
            context.run(Op::Other("open a file"), || {
                let path = cells.path(&root.path.join(&context.directory));
                file = Some(File::options().write(true).open(path)?);
                Ok(OpResult::Done)
            });
        }
        file
    }
}

impl Workload for Writer {
    /// Writes one batch.
    fn step(&mut self, context: &mut WorkerContext, root: &MountRoot) {
        let cells = CellFile {
            writer: context.client.id,
            number: self.number,
        };
        let Some(file) = self.open(context, root, cells) else {
            return;
        };
        let replicas = replicas_of(&file);
        let batch = Batch(self.next(context));
        let mut has_failed = false;
        let first = context.random.below(usize::from(CELLS)) as u16;
        for index in (first..CELLS).chain(0..first) {
            let (value, offset) = (self.next(context), u64::from(index) * CELL_BYTES as u64);
            let written = context.run(Op::BufferedWrite(batch, cells.cell(index), value), || {
                file.write_all_at(&encode_token(value, CELL_BYTES), offset)?;
                Ok(OpResult::Done)
            });
            has_failed = written.is_none();
            if has_failed {
                break;
            }
            if is_on_no_replica(&replicas, offset, value) {
                context.client.count("writes seen to be buffered");
            }
            context.pace();
            context.pace();
        }
        if has_failed || context.random.chance(30) {
            context.run(Op::Flush(batch), || close(file));
        } else {
            let synced = context.run(Op::Flush(batch), || {
                file.sync_data().map(|()| OpResult::Done)
            });
            self.file = synced.map(|_| (root.generation, file));
        }
    }
}

impl Workload for Visitor {
    fn step(&mut self, context: &mut WorkerContext, root: &MountRoot) {
        let cells = CellFile {
            writer: other_client(context.client.id),
            number: self.0,
        };
        let round = root.path.join(&context.directory);
        cells.read(context, &round);
        context.run(Op::Other("write beside another writer"), || {
            let file = File::options().write(true).open(cells.path(&round))?;
            file.write_all_at(b"visited", FILE_BYTES as u64)?;
            close(file)
        });
        context.rest(VISIT_MS, |_| false);
    }
}
