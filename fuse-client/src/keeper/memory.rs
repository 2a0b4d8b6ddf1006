//! The memory that the processes of a mount share: a sparse memfd with a header, the description of the
//! mount, the receive buffers and the records. POSIX locks on it show which processes exist.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::fs::FileExt;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicU8, AtomicU64};

use mortar_client::records::{Incomplete, Store};
use mortar_client::view::Host;
use mortar_proto::mount::Launch;
use prost::Message;
use rustix::fs::{FallocateFlags, MemfdFlags};
use rustix::mm::{Advice, MapFlags, ProtFlags};
use rustix::process::Resource;

use crate::options::WriteBehind;

/// The version of this layout and of the records. It is fixed when the volume is mounted, so every
/// later release must read it.
const FORMAT: u64 = 1;
/// That of a mount with change logs.
const FORMAT_WITH_LOGS: u64 = 2;
const LAUNCH_AT: u64 = 4096;
const CELLS_AT: usize = 4 << 20;
/// Enough for every thread, every blocked lock request, and as many other deferred replies.
pub const CELLS_MAX: usize = 2_200;
const CELL_BYTES: usize = (1 << 20) + PAGE_BYTES_MAX;
/// With the 80 bytes before the data of a WRITE, this aligns that data.
const CELL_HEADER_BYTES: usize = 48;
pub const CELL_DATA_BYTES: usize = CELL_BYTES - CELL_HEADER_BYTES;
const PAGE_BYTES_MAX: usize = 64 << 10;
const RECORDS_AT: usize = CELLS_AT + CELLS_MAX * CELL_BYTES;
/// Enough for about 60 million inodes.
const RECORDS_BYTES: usize = 2 << 30;
const BYTES: usize = RECORDS_AT + RECORDS_BYTES;

/// A mapping that lasts as long as the process. Closing any descriptor of it would release the locks.
pub struct Memory {
    file: File,
    words: &'static [AtomicU64],
}

#[repr(C)]
pub struct Header {
    format: AtomicU64,
    launch_bytes: AtomicU64,
    is_ending: AtomicU64,
    /// The generation of the worker in the high half, and its pid once it runs.
    pub worker: AtomicU64,
    /// A [`Stage`].
    stage: AtomicU64,
    /// When the last worker was found dead.
    pub died_ms: AtomicU64,
    /// It has died by itself.
    pub has_crashed: AtomicU64,
    /// Set at a flush, for the check of a new executable.
    pub uses_tls: AtomicU64,
    pub crashed_ms: AtomicU64,
    pub crashes: AtomicU64,
    pub planned_restarts: AtomicU64,
    pub cells_used: AtomicU64,
    /// The receive buffers that are not shared. A successor could not answer their requests.
    pub private_cells: AtomicU64,
    /// Set at a flush, for the check of a new executable: the peer that the worker follows, as
    /// `PORT HOST`, padded with zeros.
    followed_peer: [AtomicU8; 264],
}

#[repr(C)]
pub struct CellHeader {
    pub blame: AtomicU64,
    pub used_bytes: AtomicU64,
}

/// What the worker does. The keeper orders a flush or a retirement by setting it and sending SIGUSR1.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    Starting = 0,
    Serving = 1,
    Flushing = 2,
    Flushed = 3,
    Retiring = 4,
    Retired = 5,
}

/// What a lock on the memfd stands for.
#[derive(Clone, Copy)]
pub enum Seat {
    /// The keeper that starts workers. Two workers would receive each other's cached replies.
    ActiveKeeper,
    /// Shared by the workers that still have the device open, dead or alive.
    Workers,
    /// The keeper of one group of processes, such as a container.
    Keeper(u8),
}

impl Memory {
    pub fn create(write_behind: WriteBehind) -> io::Result<&'static Memory> {
        // ftruncate would raise SIGXFSZ.
        if rustix::process::getrlimit(Resource::Fsize)
            .current
            .is_some_and(|it| it < BYTES as u64)
        {
            return Err(io::Error::other("'ulimit -f' is too low"));
        }
        let file = File::from(rustix::fs::memfd_create(
            "mortar-mount",
            MemfdFlags::CLOEXEC,
        )?);
        file.set_len(BYTES as u64)?;
        let format = if write_behind == WriteBehind::Full {
            FORMAT_WITH_LOGS
        } else {
            FORMAT
        };
        file.write_all_at(&format.to_le_bytes(), 0)?;
        Memory::open(file.into())
    }

    pub fn open(memfd: OwnedFd) -> io::Result<&'static Memory> {
        let (file, mut format) = (File::from(memfd), [0; 8]);
        file.read_exact_at(&mut format, 0)?;
        if ![FORMAT, FORMAT_WITH_LOGS].contains(&u64::from_le_bytes(format))
            || file.metadata()?.len() != BYTES as u64
        {
            return Err(io::Error::other(
                "this release cannot read the state of the mount, and needs a new one",
            ));
        }
        // SAFETY: the mapping is new, aligned, as long as the file, and never unmapped.
        let words = unsafe {
            let at = rustix::mm::mmap(
                std::ptr::null_mut(),
                BYTES,
                ProtFlags::READ | ProtFlags::WRITE,
                MapFlags::SHARED,
                &file,
                0,
            )?;
            // A core dump would allocate every hole.
            rustix::mm::madvise(at, BYTES, Advice::LinuxDontDump)?;
            std::slice::from_raw_parts(at.cast(), BYTES / 8)
        };
        Ok(Box::leak(Box::new(Memory { file, words })))
    }

    pub fn has_logs(&self) -> bool {
        self.words[0].load(SeqCst) == FORMAT_WITH_LOGS
    }

    pub fn header(&self) -> &'static Header {
        // SAFETY: the header consists of atomic words.
        unsafe { &*self.words.as_ptr().cast() }
    }

    pub fn is_in(&self, stage: Stage) -> bool {
        self.header().stage.load(SeqCst) == stage as u64
    }

    pub fn enter(&self, stage: Stage) {
        self.header().stage.store(stage as u64, SeqCst);
    }

    /// Atomically changes the mount's stage in shared memory from `from` to `to`. Returns `false`,
    /// without a change, if the stage is no longer `from`.
    pub fn advance(&self, from: Stage, to: Stage) -> bool {
        self.header()
            .stage
            .compare_exchange(from as u64, to as u64, SeqCst, SeqCst)
            .is_ok()
    }

    /// Flags the mount as ending, so that its client process (worker) is not restarted when it
    /// exits.
    pub fn end(&self) {
        self.header().is_ending.store(1, SeqCst);
    }

    pub fn is_ending(&self) -> bool {
        self.header().is_ending.load(SeqCst) != 0
    }

    pub fn set_launch(&self, launch: &Launch) -> io::Result<()> {
        let bytes = Some(launch.encode_to_vec())
            .filter(|it| it.len() < CELLS_AT - LAUNCH_AT as usize)
            .ok_or(io::ErrorKind::ArgumentListTooLong)?;
        self.header().launch_bytes.store(bytes.len() as u64, SeqCst);
        self.file.write_all_at(&bytes, LAUNCH_AT)
    }

    /// Records the peer from which the worker gets the cluster configuration.
    pub fn set_followed_peer(&self, peer: Option<Host>) {
        let text = peer.map(|it| format!("{} {}", it.port, it.name));
        let bytes = text
            .iter()
            .flat_map(|it| it.bytes())
            .chain(std::iter::repeat(0));
        let stored = self.header().followed_peer.iter();
        stored
            .zip(bytes)
            .for_each(|(it, byte)| it.store(byte, SeqCst));
    }

    /// Returns what [`Memory::set_followed_peer`] has recorded.
    pub fn followed_peer(&self) -> Option<Host> {
        let bytes = self.header().followed_peer.iter().map(|it| it.load(SeqCst));
        let text = String::from_utf8(bytes.take_while(|it| *it != 0).collect()).ok()?;
        let (port, name) = text.split_once(' ')?;
        Some(Host {
            name: name.to_owned(),
            port: port.parse().ok()?,
        })
    }

    pub fn launch(&self) -> io::Result<Launch> {
        let mut bytes = vec![0; CELLS_AT.min(self.header().launch_bytes.load(SeqCst) as usize)];
        self.file.read_exact_at(&mut bytes, LAUNCH_AT)?;
        Ok(Launch::decode(&bytes[..])?)
    }

    /// Checks that the shared memory has all the state that a restarted client process would need.
    pub fn check(&self) -> Result<(), Incomplete> {
        if self.header().private_cells.load(SeqCst) > 0 {
            return Err(Incomplete);
        }
        Store::check(&self.words[RECORDS_AT / 8..])
    }

    /// Opens the mount's saved state in the shared memory. Only the process that serves the mount
    /// (the worker) may call this, and only once. Fails if the saved state is incomplete.
    pub fn store(&self) -> Result<Store, Incomplete> {
        Store::open(&self.words[RECORDS_AT / 8..])
    }

    fn cell_words(&self, at: usize) -> &'static [AtomicU64] {
        &self.words[CELLS_AT / 8..RECORDS_AT / 8][at * CELL_BYTES / 8..][..CELL_BYTES / 8]
    }

    /// Returns the header and the data of a receive buffer.
    pub fn cell(&self, at: usize) -> (&'static CellHeader, *mut [u8]) {
        let words = self.cell_words(at);
        let data = std::ptr::slice_from_raw_parts_mut(
            words[CELL_HEADER_BYTES / 8..].as_ptr().cast_mut().cast(),
            CELL_DATA_BYTES,
        );
        // SAFETY: the header consists of atomic words.
        (unsafe { &*words.as_ptr().cast() }, data)
    }

    /// Maps the pages of the receive buffer `at` that a message of `len` bytes needs.
    pub fn prefault_cell(&self, at: usize, len: usize) {
        let words = self
            .cell_words(at)
            .iter()
            .take((len + CELL_HEADER_BYTES).div_ceil(8));
        words
            .step_by(crate::fs::page_bytes() / 8)
            .for_each(|word| word.store(word.load(SeqCst), SeqCst));
    }

    /// Frees the memory of the receive buffer `at` after it has held a large FUSE message.
    pub fn shrink_cell(&self, at: usize) {
        if self.cell(at).0.used_bytes.load(SeqCst) > PAGE_BYTES_MAX as u64 {
            // A failure only wastes memory.
            let _ = rustix::fs::fallocate(
                &self.file,
                FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
                (CELLS_AT + at * CELL_BYTES) as u64,
                CELL_BYTES as u64,
            );
        }
    }

    /// Claims the role `seat` for the rest of this process's life, by taking a POSIX lock on the
    /// shared memory. Fails if another process holds that lock.
    pub fn take(&self, seat: Seat) -> io::Result<()> {
        self.lock(libc::F_SETLK, seat).map(drop)
    }

    pub fn wait_for(&self, seat: Seat) -> io::Result<()> {
        self.lock(libc::F_SETLKW, seat).map(drop)
    }

    /// Returns the PID of another process that holds the POSIX lock for the role `seat`, or `None`
    /// if there is none or the query fails.
    pub fn holder(&self, seat: Seat) -> Option<u32> {
        self.lock(libc::F_GETLK, seat)
            .ok()
            .filter(|it| i32::from(it.l_type) != libc::F_UNLCK)
            .map(|it| it.l_pid as u32)
    }

    fn lock(&self, command: i32, seat: Seat) -> io::Result<libc::flock> {
        let (l_start, kind) = match seat {
            Seat::ActiveKeeper => (0, libc::F_WRLCK),
            Seat::Workers if command == libc::F_GETLK => (1, libc::F_WRLCK),
            Seat::Workers => (1, libc::F_RDLCK),
            Seat::Keeper(group) => (2 + i64::from(group), libc::F_WRLCK),
        };
        let mut lock = libc::flock {
            l_type: kind as i16,
            l_whence: 0,
            l_start,
            l_len: 1,
            l_pid: 0,
        };
        // SAFETY: the descriptor is open, and `lock` outlives the call.
        match unsafe { libc::fcntl(self.as_raw_fd(), command, &raw mut lock) } {
            0 => Ok(lock),
            _ => Err(io::Error::last_os_error()),
        }
    }
}

impl AsFd for Memory {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

impl AsRawFd for Memory {
    fn as_raw_fd(&self) -> RawFd {
        self.file.as_raw_fd()
    }
}
