//! The on-disk heal log of one offline partner replica: `.mortar/heal/<brick id>`.
//!
//! Dirty records are written to the page cache, so they survive a process crash but not a power
//! failure. Only a brickd in the same boot and mount trusts them to be complete. Any other also
//! compares the dirty time spans of both replicas (`dirty_spans.rs`).

use std::sync::Arc;

use brickd_store::brick::{BrickError, Store};
use mortar_common::{BrickId, Incarnation};
use mortar_proto::data::EpochRef;
use prost::Message;

use super::dirty::{CompareScope, DirtyRecords};
use super::record::{DirtyBatch, HeaderRecord};

pub use brickd_store::brick::PageCacheId;

/// Version of the record format.
const FORMAT: u32 = 1;
/// A journal with no more dirty records than this is not worth compacting.
const REWRITE_MIN: usize = 8_192;
/// A journal is compacted when it holds this many times the number of live dirty records.
const REWRITE_RATIO: usize = 8;

/// The epoch, incarnation and page cache of a partner replica when it was last in sync.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct EvictionInfo {
    /// The epoch from which the partner was evicted.
    pub epoch: EpochRef,
    /// The incarnation that was evicted, if relevant.
    pub incarnation: Option<Incarnation>,
    /// The page cache id of that incarnation; 0 if unknown.
    pub page_cache: u64,
}

impl From<EpochRef> for EvictionInfo {
    fn from(epoch: EpochRef) -> Self {
        EvictionInfo {
            epoch,
            ..EvictionInfo::default()
        }
    }
}

/// Whether a heal log loaded at startup covers everything that the partner is missing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LogTrust {
    /// The log is complete.
    Complete,
    /// The log may be incomplete, for the given reason. The dirty time spans must be compared as
    /// well.
    MaybeIncomplete(String),
}

/// Appends dirty records to a partner's heal log file, and compacts the file when most of it is
/// obsolete.
pub struct Journal {
    store: Arc<dyn Store>,
    name: String,
    header: HeaderRecord,
    written: usize,
    /// Whether anything was appended since the last durable write.
    volatile: bool,
    file: FileState,
}

/// Whether the journal file still exists. Without this, an append that races with the removal would
/// create a new file that is never removed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum FileState {
    Present,
    Removed,
}

impl Journal {
    /// Returns the name of the partner replica's heal log file in `.mortar/heal`.
    pub fn file_name(partner: BrickId) -> String {
        partner.to_string()
    }

    /// Returns the last epoch (version of the replica set's membership) in which the replica that
    /// this heal log tracks was in sync.
    pub fn evicted_from(&self) -> EpochRef {
        self.header.epoch.unwrap_or_default()
    }

    /// Durably creates the partner replica's heal log file with the records in `dirty`, replacing
    /// any existing file. The header stores `eviction` and `writer`, the local boot and mount ids.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn create(
        store: Arc<dyn Store>,
        partner: BrickId,
        eviction: EvictionInfo,
        writer: &PageCacheId,
        dirty: &DirtyRecords,
    ) -> Result<Self, BrickError> {
        let header = HeaderRecord {
            version: FORMAT,
            partner: partner.0,
            epoch: Some(eviction.epoch),
            boot: writer.boot.clone(),
            mount: writer.mount,
            life: eviction
                .incarnation
                .map_or(0, |incarnation_id| incarnation_id.0),
            page_cache: eviction.page_cache,
        };
        let name = Self::file_name(partner);
        let mut journal = Journal {
            store,
            name,
            header,
            written: 0,
            volatile: false,
            file: FileState::Present,
        };
        journal.rewrite(&[dirty])?;
        Ok(journal)
    }

    /// Loads the heal log, which lists what the replica `partner` has missed. Returns the journal,
    /// its records and whether the log is known to be complete, or `None` if there is no log file.
    ///
    /// If the log may be incomplete, schedules a comparison of the objects in `fallback_scope` with
    /// `partner`, and rewrites the file. That happens if:
    /// - the file is damaged;
    /// - its boot and mount ids differ from `writer`, the current ones;
    /// - it does not start at `last_in_sync`, the last epoch in which `partner` was in sync.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn load(
        store: Arc<dyn Store>,
        partner: BrickId,
        writer: &PageCacheId,
        last_in_sync: Option<EpochRef>,
        fallback_scope: CompareScope,
    ) -> Result<Option<(Self, DirtyRecords, LogTrust)>, BrickError> {
        let name = Self::file_name(partner);
        let records = store.read_records(&name)?;
        let Some((first, rest)) = records.split_first() else {
            return Ok(None);
        };
        let mut dirty = DirtyRecords::new();
        let mut trust = LogTrust::Complete;
        let header = HeaderRecord::decode(&first[..]).unwrap_or_default();
        if let Some(reason) = distrust_reason(&header, partner, writer, last_in_sync) {
            trust = LogTrust::MaybeIncomplete(reason);
        }
        let mut written = 0;
        for record in rest {
            match DirtyBatch::decode(&record[..]) {
                Ok(record) => {
                    written += record.len();
                    dirty.restore(&record);
                }
                Err(error) => {
                    trust = LogTrust::MaybeIncomplete(format!(
                        "a heal log record cannot be decoded: {error}"
                    ))
                }
            }
        }
        let header = HeaderRecord {
            version: FORMAT,
            partner: partner.0,
            epoch: last_in_sync.or(header.epoch),
            boot: writer.boot.clone(),
            mount: writer.mount,
            life: header.life,
            page_cache: header.page_cache,
        };
        let mut journal = Journal {
            store,
            name,
            header,
            written,
            volatile: true,
            file: FileState::Present,
        };
        if trust != LogTrust::Complete {
            dirty.require_comparison(fallback_scope, &mut DirtyBatch::default());
            journal.rewrite(&[&dirty])?;
        }
        Ok(Some((journal, dirty, trust)))
    }

    /// Returns the incarnation (process instance id) that the partner replica had when it was
    /// evicted, if recorded.
    pub fn incarnation(&self) -> Option<Incarnation> {
        (self.header.life != 0).then_some(Incarnation(self.header.life))
    }

    /// Returns a token for detecting whether the partner replica may have lost unsynced writes, or
    /// 0 if none is recorded. The token is the hash of boot id and mount id that the partner last
    /// reported; a reboot or remount changes it.
    pub fn page_cache(&self) -> u64 {
        self.header.page_cache
    }

    /// Sets the token for detecting later whether the partner replica may have lost unsynced
    /// writes. `page_cache` is the hash of the partner's boot id and mount id; a reboot or remount
    /// changes it. The token reaches the disk with the next [`Journal::rewrite`].
    pub fn set_page_cache(&mut self, page_cache: u64) {
        self.header.page_cache = page_cache;
    }

    /// Appends dirty records to the heal log file without syncing: they survive a process crash,
    /// but may not survive a power failure. Does nothing after [`Journal::remove`].
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn append(&mut self, record: &DirtyBatch) -> Result<(), BrickError> {
        if record.is_empty() || self.file == FileState::Removed {
            return Ok(());
        }
        self.store
            .append_record(&self.name, &record.encode_to_vec(), false)?;
        self.written += record.len();
        self.volatile = true;
        Ok(())
    }

    /// Syncs the heal log file to disk. Does nothing if it is already durable or has been removed.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn make_durable(&mut self) -> Result<(), BrickError> {
        if self.volatile && self.file == FileState::Present {
            let nothing = DirtyBatch::default().encode_to_vec();
            self.store.append_record(&self.name, &nothing, true)?;
            self.volatile = false;
        }
        Ok(())
    }

    /// Returns whether the file is large and mostly obsolete, and so should be compacted. `left` is
    /// the number of live dirty records.
    pub fn is_rewrite_due(&self, left: usize) -> bool {
        self.written > REWRITE_MIN && self.written / REWRITE_RATIO > left
    }

    /// Durably replaces the content of the heal log file with the header and all records in
    /// `dirty`. Does nothing after [`Journal::remove`].
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn rewrite(&mut self, dirty: &[&DirtyRecords]) -> Result<(), BrickError> {
        if self.file == FileState::Removed {
            return Ok(());
        }
        let mut records = vec![self.header.encode_to_vec()];
        for record in dirty.iter().flat_map(|dirty| dirty.to_batches()) {
            records.push(record.encode_to_vec());
        }
        self.store.replace_records(&self.name, &records)?;
        self.written = dirty.iter().map(|dirty| dirty.len()).sum();
        self.volatile = false;
        Ok(())
    }

    /// Deletes the heal log file once the partner replica is in sync. Later writes to this journal
    /// are ignored.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn remove(&mut self) -> Result<(), BrickError> {
        (self.written, self.file) = (0, FileState::Removed);
        self.store.replace_records(&self.name, &[])
    }
}

fn distrust_reason(
    header: &HeaderRecord,
    partner: BrickId,
    writer: &PageCacheId,
    last_in_sync: Option<EpochRef>,
) -> Option<String> {
    if header.version != FORMAT || header.partner != partner.0 {
        return Some(
            "the heal log header has an unknown format or belongs to another brick".to_owned(),
        );
    }
    if header.boot != writer.boot {
        return Some("this host has rebooted since the heal log was written".to_owned());
    }
    if header.mount != writer.mount {
        return Some(
            "the brick's file system has been remounted, or its container restarted, since the \
             heal log was written"
                .to_owned(),
        );
    }
    if last_in_sync.is_some() && header.epoch != last_in_sync {
        return Some(
            "the heal log does not start at the epoch in which the out-of-sync replica was last \
             in sync"
                .to_owned(),
        );
    }
    None
}
