//! A workload in which all clients overwrite and read whole cells of one file. Small cells are one
//! page; large ones also give heals some work.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::{Workload, close, decode_token, encode_token, is_read_phase, token};
use crate::faults::clients::{MountRoot, WorkerContext};
use crate::faults::history::{Cell, Op, OpResult};

const SMALL: u16 = 6;
const SMALL_BYTES: usize = 4096;
const LARGE: u16 = 24;
const LARGE_BYTES: usize = 128 << 10;
const WORKLOAD_ID: u8 = 1;

#[derive(Default)]
pub(super) struct Cells {
    written: u64,
}

fn byte_range(cell: Cell) -> (u64, usize) {
    if cell.0 < SMALL {
        return (u64::from(cell.0) * SMALL_BYTES as u64, SMALL_BYTES);
    }
    let before = usize::from(SMALL) * SMALL_BYTES;
    let at = before + usize::from(cell.0 - SMALL) * LARGE_BYTES;
    (at as u64, LARGE_BYTES)
}

pub(super) fn prepare(context: &WorkerContext, directory: &Path) {
    let file = File::create_new(directory.join("cells")).expect("create the cell file");
    for cell in (0..SMALL + LARGE).map(Cell) {
        let value = token(context.client.id, 0xff, u64::from(cell.0));
        let (at, len) = byte_range(cell);
        context.run(Op::Write(cell, value), || {
            file.write_all_at(&encode_token(value, len), at)?;
            Ok(OpResult::Done)
        });
    }
    close(file).expect("close the cell file");
}

pub(super) fn read_all(context: &WorkerContext, root: &MountRoot) {
    (0..SMALL + LARGE).for_each(|cell| read(context, root, Cell(cell)));
}

fn read(context: &WorkerContext, root: &MountRoot, cell: Cell) {
    let path = root.path.join(&context.directory).join("cells");
    let (at, len) = byte_range(cell);
    context.run(Op::Read(cell), || {
        let mut bytes = vec![0; len];
        File::open(path)?.read_exact_at(&mut bytes, at)?;
        Ok(decode_token(&bytes))
    });
}

impl Workload for Cells {
    fn step(&mut self, context: &mut WorkerContext, root: &MountRoot) {
        // Most operations contend on a few small cells; the rest make heals longer.
        let cell = if context.random.chance(70) {
            Cell(context.random.below(usize::from(SMALL)) as u16)
        } else {
            Cell(SMALL + context.random.below(usize::from(LARGE)) as u16)
        };
        if context.random.chance(50) || is_read_phase() {
            return read(context, root, cell);
        }
        self.written += 1;
        let value = token(context.client.id, WORKLOAD_ID, self.written);
        let path = root.path.join(&context.directory).join("cells");
        let (at, len) = byte_range(cell);
        let syncs = context.random.chance(20);
        context.run(Op::Write(cell, value), || {
            let file = File::options().write(true).open(path)?;
            file.write_all_at(&encode_token(value, len), at)?;
            if syncs {
                file.sync_data()?;
            }
            close(file)
        });
    }
}
