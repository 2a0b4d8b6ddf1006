//! One mounted file system: its live state, its journal and its limits.

use std::collections::{BTreeMap, BTreeSet};

use rustix::io::Errno;

use super::image::{
    Attributes, BLOCK_BYTES, Change, Image, Inode, InodeId, Page, ROOT, Time, Xattrs, xattr_bytes,
};
use super::journal::{Journal, Transaction};
use crate::os::disk::{DISK_BYTES, Format, Refusal};
use crate::os::{Host, scheduler};
use crate::random::Random;

/// About what ext4 offers on a disk of [`DISK_BYTES`].
pub const BLOCKS: u64 = DISK_BYTES / BLOCK_BYTES / 100 * 95;
pub const INODES: u64 = DISK_BYTES / 16_384;
/// The kernel stamps files with the time of its last tick.
const TICK_NANOS: u32 = 4_000_000;
const ROOT_NUMBER: u64 = 2;

pub struct FileSystem {
    pub format: Format,
    /// The host whose clock stamps the files.
    pub host: Host,
    pub live: Image,
    pub journal: Journal,
    /// A directory does not grow beyond this size.
    pub directory_bytes_max: u64,
    pub refusal: Option<Refusal>,
    /// The directories that have room only for these names.
    pub full_directories: BTreeMap<InodeId, BTreeSet<Vec<u8>>>,
    /// Every call that reaches it fails with EIO.
    pub is_dead: bool,
    /// The inode whose stat fails with EACCES.
    pub denied: Option<InodeId>,
    /// The number of open files of each inode.
    opens: BTreeMap<InodeId, usize>,
    next_id: u64,
    free_numbers: BTreeSet<u64>,
}

impl Format {
    pub(super) fn magic(self) -> i64 {
        match self {
            Format::Ext4 => 0xef53,
            Format::Xfs => 0x5846_5342,
        }
    }

    pub(super) fn links_max(self) -> u32 {
        match self {
            Format::Ext4 => 65_000,
            Format::Xfs => i32::MAX as u32,
        }
    }

    pub(super) fn symlink_bytes_max(self) -> usize {
        match self {
            Format::Ext4 => 4_095,
            Format::Xfs => 1_023,
        }
    }

    pub(super) fn file_bytes_max(self) -> u64 {
        match self {
            Format::Ext4 => u64::from(u32::MAX) * BLOCK_BYTES,
            Format::Xfs => i64::MAX as u64,
        }
    }

    /// Returns the time that a file keeps if it is given `time`.
    pub(super) fn clamp(self, time: Time) -> Time {
        let latest = match self {
            Format::Ext4 => 15_032_385_535,
            Format::Xfs => 16_299_260_425,
        };
        time.clamp((i32::MIN.into(), 0), (latest, 0))
    }

    pub(super) fn holds(self, xattrs: &Xattrs) -> bool {
        self == Format::Xfs || xattr_bytes(xattrs) <= BLOCK_BYTES as usize - 36
    }
}

/// Returns the time with which the kernel of `host` stamps files.
pub fn file_clock(host: Host) -> Time {
    let now = scheduler::wall_clock_of(host);
    let nanos = now.subsec_nanos();
    (now.as_secs() as i64, nanos - nanos % TICK_NANOS)
}

impl FileSystem {
    pub fn new(format: Format, host: Host) -> Self {
        let mut new = FileSystem {
            format,
            host,
            live: Image::default(),
            journal: Journal::default(),
            directory_bytes_max: u64::MAX,
            refusal: None,
            full_directories: BTreeMap::new(),
            is_dead: false,
            denied: None,
            opens: BTreeMap::new(),
            next_id: ROOT.0,
            free_numbers: BTreeSet::new(),
        };
        let (_, mut root) = new.new_inode(libc::S_IFDIR | 0o755).unwrap();
        root.links = 2;
        let changes = [
            Change::Attributes(root),
            Change::Allocate(0..1),
            Change::Size(BLOCK_BYTES),
        ];
        new.commit(Vec::from_iter(changes.map(|it| (ROOT, it))));
        new.journal.sync_all();
        new
    }

    pub fn now(&self) -> Time {
        file_clock(self.host)
    }

    pub fn inode(&self, id: InodeId) -> &Inode {
        &self.live.inodes[&id]
    }

    /// Returns the attributes of `id` with a new ctime.
    pub fn changed(&self, id: InodeId) -> Attributes {
        let mut attributes = self.inode(id).attributes.clone();
        attributes.ctime = self.now();
        attributes
    }

    /// Returns the attributes of `id` with a new ctime and mtime.
    pub fn modified(&self, id: InodeId) -> Attributes {
        let mut attributes = self.changed(id);
        attributes.mtime = attributes.ctime;
        attributes
    }

    pub fn free_blocks(&self) -> u64 {
        BLOCKS.saturating_sub(self.live.used_blocks)
    }

    pub fn free_inodes(&self) -> u64 {
        INODES - self.live.inodes.len() as u64
    }

    pub fn check_space(&self, blocks: u64) -> Result<(), Errno> {
        match blocks <= self.free_blocks() {
            true => Ok(()),
            false => Err(Errno::NOSPC),
        }
    }

    /// Returns the id and the attributes of an inode without links. It exists once those are committed.
    pub fn new_inode(&mut self, mode: u32) -> Result<(InodeId, Attributes), Errno> {
        if self.free_inodes() == 0 {
            return Err(Errno::NOSPC);
        }
        let (id, now) = (InodeId(self.next_id), self.now());
        self.next_id += 1;
        let attributes = Attributes {
            number: self.free_numbers.pop_first().unwrap_or(ROOT_NUMBER + id.0),
            mode,
            atime: now,
            mtime: now,
            ctime: now,
            ..Attributes::default()
        };
        Ok((id, attributes))
    }

    /// Applies and logs the changes of one system call, and frees the inodes that are then unused.
    pub fn commit(&mut self, transaction: Transaction) {
        self.journal.log(&self.live, transaction.clone());
        for (id, change) in &transaction {
            self.live.apply(*id, change);
        }
        transaction.iter().for_each(|it| self.free_if_unused(it.0));
    }

    pub fn write(&mut self, id: InodeId, page: Page) {
        self.journal.log_page(&self.live, id, page.clone());
        self.live.write(id, page);
    }

    pub fn hold(&mut self, id: InodeId) {
        *self.opens.entry(id).or_default() += 1;
    }

    pub fn release(&mut self, id: InodeId) {
        let count = self.opens.remove(&id).expect("the inode is held") - 1;
        self.opens.extend((count > 0).then_some((id, count)));
        self.free_if_unused(id);
    }

    fn free_if_unused(&mut self, id: InodeId) {
        if let Some(inode) = self.live.inodes.get(&id)
            && inode.attributes.links == 0
            && !self.opens.contains_key(&id)
        {
            self.free_numbers.insert(inode.attributes.number);
            self.commit(vec![(id, Change::Free)]);
        }
    }

    /// No file may be open.
    pub fn roll_back(&mut self, image: Image) {
        assert!(self.opens.is_empty(), "a file is open");
        (self.journal, self.live) = (Journal::of(image.clone()), image);
        self.free_numbers.clear();
    }

    pub fn lose_power(&mut self, random: &mut Random) {
        assert!(self.opens.is_empty(), "a file is open");
        self.live = self.journal.lose_power(random);
        self.free_numbers.clear();
    }
}
