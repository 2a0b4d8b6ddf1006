//! Decides whether the data that a backup has returned may be used.
//!
//! A backup applies a change before it is committed, and may have been evicted without knowing it. Its
//! data is therefore right only if nothing has changed those bytes during the read. The file's `Object`
//! key proves that for other sessions. This module tracks the session's own changes.

use std::collections::BTreeMap;
use std::ops::Range;

use mortar_common::Gfid;
use mortar_proto::OpClass;
use mortar_proto::data::{EpochRef, Object, Op, op};
use mortar_proto::lease::LeaseKey;
use mortar_proto::lease::facts::Fact;
use mortar_sys::is_planted;

/// Maximum number of files whose version is remembered. At the limit, all are forgotten.
const FILES_MAX: usize = 1_024;
/// The end of a range that includes the size of its file.
const END: u64 = u64::MAX;

/// The file data that a request may change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DataChange {
    /// None.
    Nothing,
    /// These bytes of one file.
    Bytes(Gfid, Range<u64>),
    /// Any file.
    Anything,
}

impl DataChange {
    /// Returns what a request with these `ops` may change.
    pub fn of(ops: &[Op]) -> Self {
        let changes = ops.iter().filter_map(|it| it.op.as_ref()).map(Self::of_op);
        changes.fold(DataChange::Nothing, |sum, next| match (sum, next) {
            (DataChange::Nothing, only) | (only, DataChange::Nothing) => only,
            (DataChange::Bytes(file, _), DataChange::Bytes(same, _)) if file == same => {
                DataChange::Bytes(file, 0..END)
            }
            (DataChange::Bytes(..) | DataChange::Anything, _) => DataChange::Anything,
        })
    }

    fn of_op(op: &op::Op) -> Self {
        let changes_only_names = matches!(
            op,
            op::Op::Create(_)
                | op::Op::Link(_)
                | op::Op::Unlink(_)
                | op::Op::Rmdir(_)
                | op::Op::Rename(_)
        );
        if changes_only_names || matches!(OpClass::of(op), OpClass::Read | OpClass::Session) {
            return DataChange::Nothing;
        }
        let bytes = match op {
            op::Op::Write(it) if !it.append => it.offset..it.offset.saturating_add(it.len.into()),
            _ => 0..END,
        };
        mortar_proto::routing_target(op)
            .map_or(DataChange::Anything, |it| DataChange::Bytes(it, bytes))
    }

    fn affects(&self, read: &RunningRead) -> bool {
        match self {
            _ if is_planted("read-backup-during-own-change") => false,
            DataChange::Nothing => false,
            DataChange::Bytes(file, bytes) => {
                *file == read.file && bytes.start < read.bytes.end && read.bytes.start < bytes.end
            }
            DataChange::Anything => true,
        }
    }
}

/// The version of a file that the primary has last reported.
#[derive(Clone, Copy, Debug)]
struct Version {
    data_counter: u64,
    size: u64,
}

impl Version {
    fn of(object: &Object) -> Self {
        Version {
            data_counter: object.data_counter,
            size: object.size,
        }
    }
}

#[derive(Debug)]
struct RunningRead {
    id: u64,
    file: Gfid,
    bytes: Range<u64>,
}

/// Lets one read go to a backup, and says what that backup must have.
#[derive(Debug)]
pub struct ReadPermit {
    id: u64,
    /// The epoch in which it must be in sync.
    pub epoch: EpochRef,
    /// The least data counter of its file.
    pub data_counter: u64,
    /// How many bytes the read must return.
    pub len: u64,
}

/// The state of one session's reads from backups.
#[derive(Debug, Default)]
pub struct BackupReads {
    /// The newest epoch of a reply. Its replicas have all changes that the session has seen.
    epoch: Option<EpochRef>,
    /// Files whose `Object` key the session holds. Unlike their attributes, they outlast own changes.
    files: BTreeMap<Gfid, Version>,
    /// The session's changes in flight.
    changes: Vec<DataChange>,
    /// The reads in flight that no change has overtaken.
    reads: Vec<RunningRead>,
    last_id: u64,
}

impl BackupReads {
    /// Begins a read of `bytes` in `file`, unless a change of them may be in flight. `granted` are the
    /// file's attributes, if they are cached under its key.
    pub(super) fn begin(
        &mut self,
        file: Gfid,
        bytes: Range<u64>,
        granted: Option<&Object>,
    ) -> Option<ReadPermit> {
        let epoch = self.epoch?;
        if let Some(object) = granted.filter(|_| !self.files.contains_key(&file)) {
            if self.files.len() >= FILES_MAX {
                self.files.clear();
            }
            self.files.insert(file, Version::of(object));
        }
        let Version { data_counter, size } = *self.files.get(&file)?;
        let len = bytes.end.min(size).saturating_sub(bytes.start);
        let bytes = bytes.start..if bytes.end > size { END } else { bytes.end };
        self.last_id += 1;
        let read = RunningRead {
            id: self.last_id,
            file,
            bytes,
        };
        if self.changes.iter().any(|it| it.affects(&read)) {
            return None;
        }
        self.reads.push(read);
        Some(ReadPermit {
            id: self.last_id,
            epoch,
            data_counter,
            len,
        })
    }

    /// Ends the read of `permit`. Returns whether no change is known to have overtaken it.
    pub(super) fn end(&mut self, permit: ReadPermit) -> bool {
        let at = self.reads.iter().position(|it| it.id == permit.id);
        at.map(|it| self.reads.swap_remove(it)).is_some()
    }

    /// Records that the session is about to send `change`.
    pub fn begin_change(&mut self, change: DataChange) {
        if change != DataChange::Nothing {
            self.reads.retain(|it| !change.affects(it));
            self.changes.push(change);
        }
    }

    /// Records that the request with `change` has ended.
    pub fn end_change(&mut self, change: &DataChange) {
        if let Some(at) = self.changes.iter().position(|it| it == change) {
            self.changes.swap_remove(at);
        }
    }

    /// Records the `epoch` and the `facts` of a primary's reply.
    pub fn record_reply(&mut self, epoch: Option<EpochRef>, facts: &[Fact<'_>]) {
        if epoch.map(|it| it.number) >= self.epoch.map(|it| it.number) {
            self.epoch = epoch;
        }
        for fact in facts {
            if let Fact::Attributes(file, object) = fact
                && let Some(known) = self.files.get_mut(file)
                && known.data_counter < object.data_counter
            {
                *known = Version::of(object);
            }
        }
    }

    /// Handles a recall of `key` that is not for an own change.
    pub(super) fn recall(&mut self, key: LeaseKey) {
        let stays = |file: Gfid| !key.covers(LeaseKey::object(file));
        if key == LeaseKey::ALL {
            self.epoch = None;
        }
        self.files.retain(|file, _| stays(*file));
        self.reads
            .retain(|it| stays(it.file) || is_planted("read-backup-after-recall"));
    }
}
