//! The on-disk format of the heal logs in `.mortar/heal`.

use mortar_common::Gfid;
use prost::Message;

/// A batch of dirty records, stored as one journal record. Batches are cumulative.
#[derive(Clone, PartialEq, Message)]
pub struct DirtyBatch {
    /// Objects whose attributes, xattrs or existence may differ.
    #[prost(message, repeated, tag = "1")]
    pub objects: Vec<Gfid>,
    /// Directory entries that may differ.
    #[prost(message, repeated, tag = "2")]
    pub names: Vec<DirtyEntry>,
    /// Byte ranges that may differ.
    #[prost(message, repeated, tag = "3")]
    pub ranges: Vec<DirtyRange>,
    /// Directories in which any entry may differ.
    #[prost(message, repeated, tag = "4")]
    pub listings: Vec<Gfid>,
    /// Set if the dirty records are incomplete, so that heal source and target must be scanned for
    /// differences, from the beginning.
    #[prost(bool, tag = "5")]
    pub everything: bool,
    /// The checkpoint of that scan: the last object compared.
    #[prost(message, optional, tag = "6")]
    pub compared: Option<Gfid>,
    /// Limits the scan that `everything` requests to the objects recently modified on either
    /// replica.
    #[prost(bool, tag = "7")]
    pub touched_only: bool,
    /// Those objects of this or an earlier batch that should have a name on the source.
    #[prost(message, repeated, tag = "8")]
    pub named: Vec<Gfid>,
    /// Those of which a change has removed a name.
    #[prost(message, repeated, tag = "9")]
    pub unlinked: Vec<Gfid>,
    /// Those that the source has lost.
    #[prost(message, repeated, tag = "10")]
    pub lost: Vec<Gfid>,
}

/// A directory entry that may differ.
#[derive(Clone, PartialEq, Message)]
pub struct DirtyEntry {
    /// The parent directory.
    #[prost(message, optional, tag = "1")]
    pub parent: Option<Gfid>,
    /// The name of the entry.
    #[prost(bytes = "vec", tag = "2")]
    pub name: Vec<u8>,
}

/// A byte range of a file that may differ.
#[derive(Clone, PartialEq, Message)]
pub struct DirtyRange {
    /// The gfid of the file.
    #[prost(message, optional, tag = "1")]
    pub gfid: Option<Gfid>,
    /// The offset of the first byte.
    #[prost(uint64, tag = "2")]
    pub start: u64,
    /// The exclusive end offset; `u64::MAX` means up to EOF.
    #[prost(uint64, tag = "3")]
    pub end: u64,
}

impl DirtyBatch {
    /// Returns the number of records in this heal log batch: one per dirty object, entry, byte
    /// range and directory. A request for a full comparison of the replicas and a checkpoint of
    /// that comparison each add one record.
    pub fn len(&self) -> usize {
        self.objects.len()
            + self.names.len()
            + self.ranges.len()
            + self.listings.len()
            + usize::from(self.everything)
            + usize::from(self.compared.is_some())
    }

    /// Returns whether the batch holds nothing to write to the heal log.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
            && [&self.named, &self.unlinked, &self.lost]
                .iter()
                .all(|it| it.is_empty())
    }
}

/// The first record of a journal, used to decide whether its dirty records can be trusted.
#[derive(Clone, PartialEq, Message)]
pub struct HeaderRecord {
    /// Version of this format.
    #[prost(uint32, tag = "1")]
    pub version: u32,
    /// The brick that is missing the logged changes.
    #[prost(fixed64, tag = "2")]
    pub partner: u64,
    /// The epoch in which the partner was last in sync. The log is valid only for that epoch.
    #[prost(message, optional, tag = "3")]
    pub epoch: Option<mortar_proto::data::EpochRef>,
    /// The boot id of the host when the log was written.
    #[prost(string, tag = "4")]
    pub boot: String,
    /// The mount id of the brick's file system when the log was written.
    #[prost(uint64, tag = "5")]
    pub mount: u64,
    /// The partner's incarnation (process instance id) at its eviction; 0 if not recorded.
    #[prost(uint64, tag = "6")]
    pub life: u64,
    /// The hash of boot id and mount id that the partner last reported; 0 if not recorded.
    #[prost(fixed64, tag = "7")]
    pub page_cache: u64,
}
