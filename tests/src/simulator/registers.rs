//! Maps the changes of a simulated replica's registers to the product's change types.
//!
//! Registers `0..FILES` are file blocks, two per file. The others are entries of the root
//! directory.

use std::ops::Range;

use brickd_repair::heal::DirtyRecords;
use bytes::Bytes;
use mortar_common::Gfid;
use mortar_proto::data::change::Step as Does;
use mortar_proto::data::{
    self, CreateStep, FallocateStep, FsyncStep, HealDataStep, HealNameStep, HealObjectStep, Lock,
    LockStep, LockType, RenameStep, SessionEndStep, SessionOpenStep, SettledStep, SyncStep,
    UnlinkStep, WriteStep,
};

use super::message::{Change, Key, Step};
use super::world::KEYS;

/// Registers below this number are file blocks.
pub const FILES: Key = 4;
/// Size of one block in bytes.
const BLOCK: u64 = 4096;

/// Returns the gfid of the file that contains register `key`, or the root's gfid if the register is
/// a directory entry.
pub fn object_of(key: Key) -> Gfid {
    if key < FILES {
        Gfid {
            hi: 1,
            lo: u64::from(key / 2),
        }
    } else {
        Gfid::ROOT
    }
}

/// Returns the registers of `object`: its two blocks if it is a file, otherwise all directory entry
/// registers.
pub fn keys_of(object: Gfid) -> Range<Key> {
    if object.hi == 1 {
        let first = object.lo as Key * 2;
        first..first + 2
    } else {
        FILES..KEYS
    }
}

/// Returns the byte range of the block register `key` within its file.
pub fn bytes_of(key: Key) -> Range<u64> {
    let start = u64::from(key % 2) * BLOCK;
    start..start + BLOCK
}

/// Returns the file name of the directory entry register `key`.
pub fn name_of(key: Key) -> Bytes {
    Bytes::from(vec![b'a' + key])
}

/// Returns the register of the directory entry `name`, or `None` for other names, such as rename
/// sources.
pub fn key_of_name(name: &[u8]) -> Option<Key> {
    (FILES..KEYS).find(|key| name_of(*key) == name)
}

/// Returns the gfid that a directory entry register with `value` refers to.
fn gfid_of_value(value: u64) -> Option<Gfid> {
    Some(Gfid { hi: 2, lo: value })
}

/// Returns the gfid of the object that the lock register `key` locks.
pub fn locked_object(key: Key) -> Gfid {
    Gfid {
        hi: 3,
        lo: u64::from(key),
    }
}

/// Builds a write lock request for `session`, or an unlock request if `unlock` is set.
pub fn lock_of(session: u64, unlock: bool) -> Lock {
    let mut lock = Lock {
        session,
        owner: session,
        end: 9,
        ..Default::default()
    };
    lock.set_type(if unlock {
        LockType::LockUnlock
    } else {
        LockType::LockWrite
    });
    lock
}

/// Converts a simulated change to the product's change message.
pub fn product_change(change: &Change) -> data::Change {
    let does = match change.step {
        Step::Fsync => Does::Fsync(FsyncStep {
            gfid: Some(object_of(change.key)),
            data_only: false,
            whole_brick: false,
        }),
        Step::Set { before, value } if change.key < FILES => set_block(change.key, before, value),
        Step::Set { before, value } => set_name(change.key, before, value),
        Step::Heal(Some(_)) if change.key < FILES => Does::HealData(HealDataStep {
            gfid: Some(object_of(change.key)),
            offset: bytes_of(change.key).start,
            len: BLOCK,
            ..HealDataStep::default()
        }),
        Step::Heal(Some(cell)) => Does::HealName(HealNameStep {
            parent: Some(Gfid::ROOT),
            name: name_of(change.key),
            gfid: cell.value.and_then(gfid_of_value),
            directory: false,
        }),
        Step::Heal(None) => Does::HealObject(HealObjectStep::default()),
        Step::Sync => Does::Sync(SyncStep {}),
        Step::Begin => Does::SessionOpen(SessionOpenStep {
            session: change.session,
            ..Default::default()
        }),
        Step::End(session) => Does::SessionEnd(SessionEndStep { session }),
        Step::Lock { unlock } => Does::Lock(LockStep {
            gfid: Some(locked_object(change.key)),
            lock: Some(lock_of(change.session, unlock)),
            ..Default::default()
        }),
        Step::Settled(outcome) => Does::Settled(SettledStep {
            errno: outcome.errno(),
            ..Default::default()
        }),
    };
    data::Change {
        number: change.number,
        epoch: Some(change.epoch),
        time: Some(change.time),
        session: change.session,
        seq: change.seq,
        step: Some(does),
        ..Default::default()
    }
}

fn set_block(key: Key, _before: Option<u64>, value: Option<u64>) -> Does {
    let gfid = Some(object_of(key));
    let offset = bytes_of(key).start;
    match value {
        Some(_) => Does::Write(WriteStep {
            gfid,
            offset,
            len: BLOCK as u32,
            ..Default::default()
        }),
        None => Does::Fallocate(FallocateStep {
            gfid,
            mode: (libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE) as u32,
            offset,
            len: BLOCK,
            ..Default::default()
        }),
    }
}

fn set_name(key: Key, before: Option<u64>, value: Option<u64>) -> Does {
    let parent = Some(Gfid::ROOT);
    let name = name_of(key);
    match (before, value) {
        (before, None) => Does::Unlink(UnlinkStep {
            parent,
            name,
            gfid: before.and_then(gfid_of_value),
            orphan: false,
            ..Default::default()
        }),
        (None, Some(value)) => Does::Create(CreateStep {
            parent,
            name,
            gfid: gfid_of_value(value),
            ..Default::default()
        }),
        (Some(before), Some(value)) => Does::Rename(RenameStep {
            from_parent: parent,
            from_name: Bytes::from([&b"new-"[..], &name].concat()),
            gfid: gfid_of_value(value),
            to_parent: parent,
            to_name: name,
            replaced: gfid_of_value(before),
            ..Default::default()
        }),
    }
}

/// Returns, for each register, whether a dirty record in `dirty` covers it, whatever the record's
/// state.
pub fn dirty_registers(dirty: &DirtyRecords) -> Vec<bool> {
    let mut found = vec![false; KEYS as usize];
    let all = 0..KEYS;
    for record in dirty.to_batches() {
        for key in all.clone() {
            let object = object_of(key);
            let named = key >= FILES;
            let by_name = || {
                record.listings.contains(&object)
                    || record
                        .names
                        .iter()
                        .any(|mark| mark.parent == Some(object) && mark.name == name_of(key))
            };
            let by_bytes = || {
                let bytes = bytes_of(key);
                record.ranges.iter().any(|mark| {
                    mark.gfid == Some(object) && mark.start <= bytes.start && bytes.end <= mark.end
                })
            };
            found[key as usize] |= record.everything || if named { by_name() } else { by_bytes() };
        }
    }
    found
}
