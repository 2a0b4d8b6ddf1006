//! Decides what a power loss keeps. It promises only what both ext4 and XFS do.
//!
//! | what | survives |
//! |---|---|
//! | metadata | a prefix of all system calls. An fsync commits those up to the last one that changed its inode. |
//! | an overwritten block | with any content that it had since the fsync, even after calls that are lost |
//! | a new block, and the size that it adds | or not, each on its own, if the calls before its write survive |

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::image::{Change, Image, InodeId, Page};
use crate::random::Random;

/// With more records, the oldest are committed.
const RECORDS_MAX: usize = 20_000;
/// The number of its latest contents that a dirty block may have after a power loss.
const VERSIONS_MAX: usize = 4;

/// The changes of one system call.
pub type Transaction = Vec<(InodeId, Change)>;

enum Record {
    Transaction(Transaction),
    Page(InodeId, Page),
    /// A page that was synced or lost on its own.
    Settled,
}

/// What a sync of one file covers.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum SyncScope {
    /// The data, and the metadata that is needed to read it.
    Data,
    All,
}

/// What the syncs of one inode must commit. Each number counts records.
#[derive(Default)]
struct Needs {
    data: u64,
    all: u64,
    /// The numbers of its pages among the records.
    pages: Vec<u64>,
    /// Whether the writeback of those pages changes metadata.
    allocates: bool,
}

#[derive(Default)]
pub struct Journal {
    durable: Image,
    /// The number of the first of `records`.
    committed: u64,
    records: VecDeque<Record>,
    /// The pages that precede the committed records, and that have not been written back.
    dirty: BTreeMap<InodeId, BTreeMap<u64, Vec<Page>>>,
    needs: BTreeMap<InodeId, Needs>,
}

impl Journal {
    /// Returns the journal of a file system that is `durable` as it is.
    pub fn of(durable: Image) -> Journal {
        Journal {
            durable,
            ..Journal::default()
        }
    }

    fn end(&self) -> u64 {
        self.committed + self.records.len() as u64
    }

    /// Adds `transaction`, which is not yet applied to `live`.
    pub fn log(&mut self, live: &Image, transaction: Transaction) {
        let end = self.end() + 1;
        for (id, change) in &transaction {
            let needs = self.needs.entry(*id).or_default();
            needs.all = end;
            match change {
                Change::Attributes(_) if live.inodes.contains_key(id) => {}
                Change::Free => _ = self.needs.remove(id),
                _ => needs.data = end,
            }
        }
        self.push(Record::Transaction(transaction));
    }

    /// Adds `page`, which is not yet written to `live`.
    pub fn log_page(&mut self, live: &Image, id: InodeId, page: Page) {
        let (inode, number) = (&live.inodes[&id], self.end());
        let needs = self.needs.entry(id).or_default();
        needs.allocates |= page.end > inode.size || !inode.blocks.contains_key(&page.index);
        needs.pages.push(number);
        self.push(Record::Page(id, page));
    }

    fn push(&mut self, record: Record) {
        self.records.push_back(record);
        self.commit(self.end().saturating_sub(RECORDS_MAX as u64));
    }

    /// Commits the metadata of the first `count` records.
    fn commit(&mut self, count: u64) {
        while self.committed < count {
            self.committed += 1;
            match self.records.pop_front().expect("the record exists") {
                Record::Transaction(changes) => {
                    for (id, change) in changes {
                        self.drop_dirty_pages(id, &change);
                        self.durable.apply(id, &change);
                    }
                }
                Record::Page(id, page) => {
                    let pages = self.dirty.entry(id).or_default();
                    let versions = pages.entry(page.index).or_default();
                    versions.drain(..versions.len().saturating_sub(VERSIONS_MAX - 1));
                    versions.push(page);
                }
                Record::Settled => {}
            }
        }
    }

    /// Drops what `change` removes from the dirty pages of `id`.
    fn drop_dirty_pages(&mut self, id: InodeId, change: &Change) {
        let Some(pages) = self.dirty.get_mut(&id) else {
            return;
        };
        match change {
            Change::Size(size) => pages.retain(|_, versions| {
                *versions = Vec::from_iter(versions.drain(..).filter_map(|it| it.cut(*size)));
                !versions.is_empty()
            }),
            // A hole is punched after the writeback of its range, which keeps the size that those pages add.
            Change::Deallocate(blocks) => {
                let punched = pages.extract_if(blocks.clone(), |_, _| true);
                for page in punched.filter_map(|(_, mut versions)| versions.pop()) {
                    self.durable.write(id, page);
                }
            }
            Change::Free => _ = self.dirty.remove(&id),
            Change::Attributes(_) | Change::Entry(..) | Change::Allocate(_) => {}
        }
    }

    /// Removes all pages of `id` that are not durable, and returns them, the oldest first.
    fn take_pages(&mut self, id: InodeId, numbers: Vec<u64>) -> Vec<Page> {
        let dirty = self.dirty.remove(&id).unwrap_or_default();
        let mut pages = Vec::from_iter(dirty.into_values().flatten());
        for at in numbers
            .iter()
            .filter_map(|it| it.checked_sub(self.committed))
        {
            let record = std::mem::replace(&mut self.records[at as usize], Record::Settled);
            if let Record::Page(_, page) = record {
                pages.push(page);
            }
        }
        pages
    }

    pub fn sync(&mut self, id: InodeId, scope: SyncScope) {
        let end = self.end();
        let needs = self.needs.entry(id).or_default();
        let count = match (std::mem::take(&mut needs.allocates), scope) {
            (true, _) => end,
            (false, SyncScope::Data) => needs.data,
            (false, SyncScope::All) => needs.all,
        };
        let numbers = std::mem::take(&mut needs.pages);
        self.commit(count);
        for page in self.take_pages(id, numbers) {
            self.durable.write(id, page);
        }
    }

    /// Models a failed writeback: the pages of `id` stay in the cache as clean, and never reach the disk.
    pub fn fail_writeback(&mut self, id: InodeId) {
        let numbers = std::mem::take(&mut self.needs.entry(id).or_default().pages);
        self.take_pages(id, numbers);
    }

    pub fn sync_all(&mut self) {
        self.commit(self.end());
        self.needs.clear();
        for (id, pages) in std::mem::take(&mut self.dirty) {
            let newest = pages.into_values().filter_map(|mut it| it.pop());
            newest.for_each(|page| self.durable.write(id, page));
        }
    }

    /// Keeps a random legal subset of what is not synced, and returns the file system after its recovery.
    pub fn lose_power(&mut self, random: &mut Random) -> Image {
        let (first, end) = (self.committed, self.end());
        let recent = end.saturating_sub(random.within(0..20)).max(first);
        let cuts = [first, random.within(first..end + 1), recent, end];
        self.commit(random.pick(&cuts));
        let written_percent = random.pick(&[0, 0, 50, 90, 100]);
        for (id, pages) in std::mem::take(&mut self.dirty) {
            for versions in pages.into_values() {
                if random.percent(written_percent) {
                    self.durable.write(id, random.pick(&versions));
                }
            }
        }
        // A block that is written after a lost deallocation lies elsewhere on the disk.
        let mut reallocated = BTreeSet::new();
        for record in std::mem::take(&mut self.records) {
            match record {
                Record::Transaction(changes) => {
                    let freeing = changes
                        .iter()
                        .filter(|it| matches!(it.1, Change::Deallocate(_)));
                    reallocated.extend(freeing.map(|it| it.0));
                }
                Record::Page(id, page) => {
                    if let Some(inode) = self.durable.inodes.get(&id)
                        && inode.blocks.contains_key(&page.index)
                        && !reallocated.contains(&id)
                        && random.percent(written_percent)
                        && let Some(page) = page.cut(inode.size)
                    {
                        self.durable.write(id, page);
                    }
                }
                Record::Settled => {}
            }
        }
        self.needs.clear();
        let orphans = self
            .durable
            .inodes
            .iter()
            .filter(|it| it.1.attributes.links == 0);
        for id in Vec::from_iter(orphans.map(|it| *it.0)) {
            self.durable.apply(id, &Change::Free);
        }
        self.durable.clone()
    }
}
