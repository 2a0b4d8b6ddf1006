//! The receive buffers. They lie in the mount's shared memory, so read(2) itself stores each request
//! for a successor. A cell belongs to its request until the reply is written.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};

use mortar_sys::Mutex;

use super::decode;
use super::device::{Channel, MESSAGE_BYTES_MAX, receive_buffer};
use crate::keeper::memory::{CELL_DATA_BYTES, CELLS_MAX, CellHeader, Memory};
use crate::kernel::THREADS;

const _: () = assert!(MESSAGE_BYTES_MAX <= CELL_DATA_BYTES);
/// The memory of further cells is freed after each use.
const RESIDENT_CELLS: usize = 2 * THREADS;

/// Hands out each cell to one owner at a time. The default has only private buffers.
#[derive(Default)]
pub struct Cells {
    memory: Option<&'static Memory>,
    free: Mutex<BTreeSet<usize>>,
    /// Which resident cells this process has mapped.
    mapped: [AtomicBool; RESIDENT_CELLS],
}

/// One receive buffer.
pub struct Cell {
    cells: Arc<Cells>,
    place: Place,
}

enum Place {
    Shared(&'static Memory, usize),
    Private(Vec<u8>),
}

impl Cells {
    /// Takes over the receive buffers (cells) in the shared `memory`, which no other process may
    /// use. Also returns the cells with requests whose replies the kernel still awaits, in the
    /// order of their arrival.
    pub fn open(memory: &'static Memory, channel: &Channel) -> (Arc<Cells>, Vec<Cell>) {
        let used = memory.header().cells_used.load(SeqCst) as usize;
        let cells = Arc::new(Cells {
            memory: Some(memory),
            mapped: Default::default(),
            free: Mutex::new((used..CELLS_MAX).collect()),
        });
        let all = (0..used).map(|at| Cell {
            cells: cells.clone(),
            place: Place::Shared(memory, at),
        });
        let mut unanswered = Vec::from_iter(
            all.filter(|it| it.unique().is_some_and(|it| channel.is_unanswered(it))),
        );
        unanswered.sort_by_key(Cell::unique);

        (cells, unanswered)
    }

    pub fn take(self: &Arc<Self>) -> Cell {
        let place = match self.memory.zip(self.free.lock().pop_first()) {
            Some((memory, at)) => {
                memory.header().cells_used.fetch_max(at as u64 + 1, SeqCst);
                Place::Shared(memory, at)
            }
            None => {
                self.memory
                    .map(|it| it.header().private_cells.fetch_add(1, SeqCst));
                Place::Private(receive_buffer())
            }
        };
        let cell = Cell {
            cells: self.clone(),
            place,
        };
        cell.set_blame(0);
        cell
    }
}

impl Cell {
    /// Returns the buffer for the next read. Its pages are mapped first, because the kernel fails a
    /// request whose reader is killed in a page fault.
    pub fn buffer(&mut self) -> &mut [u8] {
        if let Place::Shared(memory, at) = self.place
            && let Some(mapped) = self.cells.mapped.get(at)
            && !mapped.load(Relaxed)
        {
            memory.prefault_cell(at, MESSAGE_BYTES_MAX);
            mapped.store(true, Relaxed);
        }
        match &mut self.place {
            // SAFETY: this value alone owns the cell, which stays mapped.
            Place::Shared(memory, at) => unsafe { &mut *memory.cell(*at).1 },
            Place::Private(buffer) => buffer,
        }
    }

    pub fn bytes(&self) -> &[u8] {
        match &self.place {
            // SAFETY: as above.
            Place::Shared(memory, at) => unsafe { &*memory.cell(*at).1 },
            Place::Private(buffer) => buffer,
        }
    }

    /// Returns the FUSE message that the previous client process has read into this buffer.
    pub fn message(&self) -> &[u8] {
        let len = decode::len_of(self.bytes()).unwrap_or(0);
        self.bytes().get(..len as usize).unwrap_or_default()
    }

    /// Returns the request ID of the FUSE message in this buffer, or `None` if it expects no reply.
    pub fn unique(&self) -> Option<u64> {
        decode::awaited_unique(self.message())
    }

    /// Records that a message of `len` bytes has been read.
    pub fn record_use(&self, len: usize) {
        if let Place::Shared(memory, at) = self.place
            && memory.cell(at).0.used_bytes.load(Relaxed) < len as u64
        {
            memory.cell(at).0.used_bytes.store(len as u64, Relaxed);
        }
    }

    /// Returns a weighted count of the times that a client process has died while it replayed the
    /// request in this buffer.
    pub fn blame(&self) -> u64 {
        self.header().map_or(0, |it| it.blame.load(SeqCst))
    }

    pub fn set_blame(&self, count: u64) {
        self.header().inspect(|it| it.blame.store(count, SeqCst));
    }

    fn header(&self) -> Option<&CellHeader> {
        match self.place {
            Place::Shared(memory, at) => Some(memory.cell(at).0),
            Place::Private(_) => None,
        }
    }
}

impl Drop for Cell {
    fn drop(&mut self) {
        match self.place {
            Place::Shared(memory, at) => {
                if at >= RESIDENT_CELLS {
                    memory.shrink_cell(at);
                }
                self.cells.free.lock().insert(at);
            }
            Place::Private(_) => {
                _ = self
                    .cells
                    .memory
                    .map(|it| it.header().private_cells.fetch_sub(1, SeqCst))
            }
        }
    }
}
