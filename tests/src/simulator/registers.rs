//! Adapts a simulated replica to the product's heal log: an in-memory record store, and the mapping
//! from register changes to the product's change types.
//!
//! Registers `0..FILES` are file blocks, two per file. The others are entries of the root
//! directory.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::{Mutex, MutexGuard, PoisonError};

use brickd::brick::{BrickError, HealSource, Store, StoredState};
use brickd::heal::DirtyRecords;
use bytes::Bytes;
use mortar_common::{FsError, Gfid};
use mortar_proto::data;
use mortar_proto::data::change::Step as Does;
use mortar_proto::data::{
    CreateStep, FallocateStep, FsyncStep, HealDataStep, HealNameStep, HealObjectStep, Lock,
    LockStep, LockType, Object, ReadDir, ReadDirPage, RenameStep, SessionEndStep, SessionOpenStep,
    SettledStep, StatFs, SyncStep, UnlinkStep, WriteStep, Xattr,
};

use super::message::{Change, Key, Step};
use super::random::Random;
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

/// A record file, and the number of its records that are guaranteed to survive a power cut.
#[derive(Debug, Default)]
struct File {
    records: Vec<Vec<u8>>,
    durable: usize,
}

/// The simulated `.mortar/heal` directory of one replica. It survives process restarts.
#[derive(Debug, Default)]
pub struct HealStore(Mutex<BTreeMap<String, File>>);

impl HealStore {
    /// Simulates a power cut: each file keeps only a random prefix of its unsynced records.
    pub fn lose_power(&self, random: &mut Random) {
        for file in self.lock().values_mut() {
            let unsynced = (file.records.len() - file.durable) as u64;
            let left = file.durable + random.between(0, unsynced) as usize;
            file.records.truncate(left);
            file.durable = left;
        }
    }

    /// Makes all written records durable.
    pub fn sync(&self) {
        for file in self.lock().values_mut() {
            file.durable = file.records.len();
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, File>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn unsupported<T>() -> Result<T, BrickError> {
    Err(BrickError::Refused {
        what: "nothing that the heal index asks for".to_owned().into(),
        error: FsError::NotSupported,
    })
}

impl Store for HealStore {
    fn append_record(&self, name: &str, record: &[u8], durable: bool) -> Result<(), BrickError> {
        let mut files = self.lock();
        let file = files.entry(name.to_owned()).or_default();
        file.records.push(record.to_vec());
        if durable {
            file.durable = file.records.len();
        }
        Ok(())
    }
    fn read_records(&self, name: &str) -> Result<Vec<Vec<u8>>, BrickError> {
        let files = self.lock();
        Ok(files
            .get(name)
            .map_or(Vec::new(), |file| file.records.clone()))
    }
    fn replace_records(&self, name: &str, records: &[Vec<u8>]) -> Result<(), BrickError> {
        let mut files = self.lock();
        if records.is_empty() {
            files.remove(name);
        } else {
            let file = File {
                records: records.to_vec(),
                durable: records.len(),
            };
            files.insert(name.to_owned(), file);
        }
        Ok(())
    }
    fn record_files(&self) -> Result<Vec<String>, BrickError> {
        Ok(self.lock().keys().cloned().collect())
    }
    fn apply(&self, _: &data::Change, _: &[u8]) -> Result<(), BrickError> {
        unsupported()
    }
    fn object(&self, _: Gfid) -> Result<Object, BrickError> {
        unsupported()
    }
    fn lookup(&self, _: Gfid, _: &[u8]) -> Result<Object, BrickError> {
        unsupported()
    }
    fn read_link(&self, _: Gfid) -> Result<Bytes, BrickError> {
        unsupported()
    }
    fn read(&self, _: Gfid, _: u64, _: u32, _: &mut Vec<u8>) -> Result<(), BrickError> {
        unsupported()
    }
    fn read_dir(&self, _: &ReadDir) -> Result<ReadDirPage, BrickError> {
        unsupported()
    }
    fn is_empty_dir(&self, _: Gfid) -> Result<bool, BrickError> {
        unsupported()
    }
    fn parent_of_dir(&self, _: Gfid) -> Result<Gfid, BrickError> {
        unsupported()
    }
    fn get_xattr(&self, _: Gfid, _: &[u8]) -> Result<Bytes, BrickError> {
        unsupported()
    }
    fn list_xattr(&self, _: Gfid) -> Result<Bytes, BrickError> {
        unsupported()
    }
    fn seek(&self, _: Gfid, _: u64, _: bool) -> Result<u64, BrickError> {
        unsupported()
    }
    fn stat_fs(&self) -> Result<StatFs, BrickError> {
        unsupported()
    }
    fn sync_all(&self) -> Result<(), BrickError> {
        unsupported()
    }
    fn stored_state(&self) -> StoredState {
        StoredState::default()
    }
    fn store_state(&self, _: &StoredState) -> Result<(), BrickError> {
        unsupported()
    }
    fn prefetch(&self, _: Gfid, _: u64) {}
    fn check(&self) -> Result<(), BrickError> {
        Ok(())
    }
    // Dirty time spans are not modelled. Where the product would use them, everything is compared.
    fn read_dirty_spans(&self) -> Result<Option<Vec<(u32, u32)>>, BrickError> {
        Ok(None)
    }
    fn write_dirty_span(&self, _: u32, _: Option<u32>) -> Result<(), BrickError> {
        Ok(())
    }
    fn replace_dirty_spans(&self, _: &[u32]) -> Result<(), BrickError> {
        Ok(())
    }
}

impl HealSource for HealStore {
    fn drop_page_cache(&self, _gfid: Gfid, _offset: u64, _len: u64) {}

    fn heal_object(&self, _: Gfid) -> Result<HealObjectStep, BrickError> {
        unsupported()
    }
    fn host_labels(&self, _: Gfid) -> Result<Vec<Xattr>, BrickError> {
        unsupported()
    }
    fn next_extent(&self, _: Gfid, _: u64) -> Result<Option<(u64, u64, bool)>, BrickError> {
        unsupported()
    }
    fn checksum(&self, _: Gfid, _: u64, _: u64) -> Result<u64, BrickError> {
        unsupported()
    }
    fn find_paths(&self, _: &[Gfid], _: usize) -> HashMap<Gfid, String> {
        HashMap::new()
    }
    fn each_handle(
        &self,
        _: &dyn Fn(u32) -> bool,
        _: &mut dyn FnMut(Gfid) -> bool,
    ) -> Result<(), BrickError> {
        unsupported()
    }
    fn set_aside_orphans(&self) -> Result<usize, BrickError> {
        unsupported()
    }
    fn orphans(&self) -> Result<Vec<Gfid>, BrickError> {
        unsupported()
    }
}
