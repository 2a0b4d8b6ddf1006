//! Records in memory that outlives this process. A successor rebuilds its tables from them.
//!
//! A record is written before its effect can exist, and erased after that effect is gone. The
//! process may die at any instruction. So a record's tag is stored last, and there is no index or
//! lock to repair.
//!
//! The memory consists of chunks, each with slots of one size. The first chunk lists the others.

use std::ops::Deref;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

use mortar_proto::mount;
use mortar_sys::Mutex;

const CHUNK_WORDS: usize = 1 << 17;
/// The size of the smallest slot. Each further size class doubles it.
const UNIT_WORDS: usize = 4;
const CLASSES: usize = (CHUNK_WORDS / UNIT_WORDS).ilog2() as usize + 1;
/// The low byte of a slot's first word is its kind. A slot of this kind has no message, but four
/// raw words.
const RAW: u8 = 1;
/// The tag of a message also has its length, and during an update the slot that it replaces.
const LEN_SHIFT: u32 = 8;
const REPLACES_SHIFT: u32 = 32;
/// A message up to this size is encoded on the stack.
const STACK_BYTES: usize = 512;
/// Maximum size of the data that follows a message.
pub const DATA_BYTES_MAX: usize = CHUNK_WORDS * 8 / 2;

/// A message that can be stored.
pub trait Stored: prost::Message + Default {
    /// Identifies the type in all releases.
    const KIND: u8;
}

macro_rules! kinds {
    ($($name:ident = $kind:literal,)*) => {
        $(impl Stored for mount::$name { const KIND: u8 = $kind; })*
    };
}

kinds! {
    Identity = 2, View = 3, Session = 4, ServedEpoch = 5, PageCaches = 6, Call = 7, Open = 8,
    Migration = 9, Lock = 10, Holder = 11, LostLocks = 12, Unlock = 13, Handle = 14, Unsynced = 15,
    Buffered = 16, Padding = 17, Dentry = 18, Invalidation = 19, SnapshotInode = 20,
    MountedSnapshot = 21, Backlog = 22, Takeover = 23, Unsent = 24, Overflow = 25, LockLoss = 26,
}

/// The records of one mount. The default store keeps nothing.
#[derive(Clone, Copy, Default)]
pub struct Store(Option<&'static Arena>);

struct Arena {
    words: &'static [AtomicU64],
    slots: Mutex<Slots>,
}

#[derive(Default)]
struct Slots {
    free: [Vec<Slot>; CLASSES],
    /// By class, the chunk that may have unused slots at its end, or 0.
    newest: [usize; CLASSES],
    chunks: usize,
    /// By kind, the predecessor's records that nobody has taken yet.
    inherited: Vec<Vec<Slot>>,
}

/// The position of a record. The default is none.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Slot(u32);

/// Owns a record, and erases it when dropped.
#[derive(Debug, Default)]
pub struct Record {
    store: Store,
    slot: Slot,
}

/// A value whose every change is stored.
#[derive(Debug, Default)]
pub struct Kept<T> {
    value: T,
    record: Record,
}

/// The records cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("the mount's state has outgrown its shared memory")]
pub struct Incomplete;

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Store")
    }
}

impl Store {
    /// Opens the store of the mount's saved state in the shared memory `words`, which is all zero
    /// or was left by a dead client process.
    ///
    /// # Errors
    /// Fails if that process could not store a record.
    pub fn open(words: &'static [AtomicU64]) -> Result<Store, Incomplete> {
        Store::check(words)?;
        let arena: &Arena = Box::leak(Box::new(Arena {
            words,
            slots: Mutex::default(),
        }));
        let mut slots = arena.slots.lock();
        slots.chunks = words[1..words.len() / CHUNK_WORDS]
            .iter()
            .take_while(|it| it.load(Acquire) != 0)
            .count();
        let all = (1..=slots.chunks).flat_map(|chunk| {
            let (class, used) = arena.chunk(chunk);
            (0..used).map(move |at| (chunk, class, slot_at(chunk, class, at)))
        });
        for (.., slot) in all.clone() {
            if arena.at(slot)[0].load(Acquire) as u8 > RAW {
                arena.finish_update(slot);
            }
        }
        slots.inherited.resize(1 << u8::BITS, Vec::new());
        for (chunk, class, slot) in all {
            slots.newest[class] = chunk;
            match arena.at(slot)[0].load(Acquire) as u8 {
                0 => slots.free[class].push(slot),
                kind => slots.inherited[usize::from(kind)].push(slot),
            }
        }
        Ok(Store(Some(arena)))
    }

    /// Checks that the shared memory `words` holds a mount's complete saved state, so that
    /// [`Store::open`] would succeed.
    ///
    /// # Errors
    /// The error that it would return.
    pub fn check(words: &[AtomicU64]) -> Result<(), Incomplete> {
        (words[0].load(Acquire) == 0)
            .then_some(())
            .ok_or(Incomplete)
    }

    /// Returns a record that holds nothing yet.
    pub fn empty(self) -> Record {
        Record {
            store: self,
            slot: Slot::default(),
        }
    }

    /// Stores `value` in a new record, which outlives a crash of this process, and returns the
    /// record.
    pub fn insert(self, value: &impl Stored) -> Record {
        let mut record = self.empty();
        record.set(value);
        record
    }

    /// Stores `value` in a new record, which outlives a crash of this process. Returns a wrapper
    /// that also stores each later update of the value.
    pub fn keep<T: Stored>(self, value: T) -> Kept<T> {
        Kept {
            record: self.insert(&value),
            value,
        }
    }

    /// Like [`Store::keep`], and stores `data` in the same record. An update of the value drops the
    /// data. It must not exceed [`DATA_BYTES_MAX`].
    pub fn keep_with_data<T: Stored>(self, value: T, data: &[u8]) -> Kept<T> {
        let slot = self
            .0
            .and_then(|it| it.begin_update(Slot::default(), &value, data));
        Kept {
            record: Record {
                store: self,
                slot: slot.unwrap_or_default(),
            },
            value,
        }
    }

    /// Returns the values of type `T` that the previous client process has saved in shared memory.
    /// Each is returned only once.
    ///
    /// # Panics
    /// If a bug has corrupted one. The mount cannot continue without it.
    pub fn inherit<T: Stored>(self) -> impl Iterator<Item = Kept<T>> {
        self.take_inherited(T::KIND).map(move |(slot, words)| {
            let bytes = load_bytes(&words[1..], message_len(words));
            Kept {
                value: T::decode(&bytes[..]).expect("a record of the mount is corrupt"),
                record: Record { store: self, slot },
            }
        })
    }

    /// Returns the slots and contents of the compact records that the previous client process has
    /// stored with [`Store::set_raw`]. They are handed out only once.
    pub fn inherit_raw(self) -> impl Iterator<Item = (Slot, [u64; UNIT_WORDS])> {
        self.take_inherited(RAW)
            .map(move |(slot, _)| (slot, self.raw(slot)))
    }

    fn take_inherited(self, kind: u8) -> impl Iterator<Item = (Slot, &'static [AtomicU64])> {
        self.0.into_iter().flat_map(move |arena| {
            let slots = std::mem::take(&mut arena.slots.lock().inherited[usize::from(kind)]);
            slots.into_iter().map(|it| (it, arena.at(it)))
        })
    }

    /// Stores `values` as a compact record in `slot`, and allocates the slot if it has none yet.
    /// Only the low 56 bits of the first word are kept. An update is atomic only for each word.
    pub fn set_raw(self, slot: &mut Slot, mut values: [u64; UNIT_WORDS]) {
        let Some(arena) = self.0 else { return };
        let Some(at) = slot.existing().or_else(|| arena.allocate(UNIT_WORDS)) else {
            return;
        };
        (*slot, values[0]) = (at, values[0] << u8::BITS | u64::from(RAW));
        arena.at(at)[..UNIT_WORDS]
            .iter()
            .zip(values)
            .rev()
            .for_each(|(word, value)| word.store(value, Release));
    }

    /// Returns what [`Store::set_raw`] has stored, or zeros.
    pub fn raw(self, slot: Slot) -> [u64; UNIT_WORDS] {
        let Some((arena, slot)) = self.0.zip(slot.existing()) else {
            return [0; UNIT_WORDS];
        };
        let mut values = std::array::from_fn(|at| arena.at(slot)[at].load(Acquire));
        values[0] >>= u8::BITS;
        values
    }

    /// Erases the record in `slot`.
    #[inline]
    pub fn erase(self, slot: Slot) {
        if let Some((arena, slot)) = self.0.zip(slot.existing()) {
            arena.free(slot);
        }
    }
}

impl Slot {
    fn existing(self) -> Option<Slot> {
        (self.0 != 0).then_some(self)
    }
}

/// Returns the length of the message in the slot that begins with `words`.
fn message_len(words: &[AtomicU64]) -> usize {
    (words[0].load(Acquire) as u32 >> LEN_SHIFT) as usize
}

fn load_bytes(words: &[AtomicU64], len: usize) -> Vec<u8> {
    let bytes = words.iter().flat_map(|it| it.load(Relaxed).to_le_bytes());
    bytes.take(len).collect()
}

/// Copies `bytes` to the start of `words`, and pads the last word with zeros.
fn store_bytes(words: &[AtomicU64], bytes: &[u8]) {
    let (whole, rest) = bytes.as_chunks();
    for (word, bytes) in words.iter().zip(whole) {
        word.store(u64::from_le_bytes(*bytes), Relaxed);
    }
    if !rest.is_empty() {
        let mut last = [0; 8];
        last[..rest.len()].copy_from_slice(rest);
        words[whole.len()].store(u64::from_le_bytes(last), Relaxed);
    }
}

fn slot_at(chunk: usize, class: usize, at: usize) -> Slot {
    Slot((chunk * CHUNK_WORDS / UNIT_WORDS + (at << class)) as u32)
}

impl Arena {
    fn at(&self, slot: Slot) -> &'static [AtomicU64] {
        &self.words[slot.0 as usize * UNIT_WORDS..]
    }

    /// Returns the size class of a chunk, and how many of its slots have ever been used.
    fn chunk(&self, chunk: usize) -> (usize, usize) {
        let entry = self.words[chunk].load(Acquire) as usize;
        (entry % CLASSES, entry / CLASSES)
    }

    /// Returns a free slot of at least `words` words, or `None` if the shared memory has no room
    /// for it.
    fn allocate(&self, words: usize) -> Option<Slot> {
        let slot = self.take_slot(words.div_ceil(UNIT_WORDS).next_power_of_two().ilog2() as usize);
        // The first word marks the records as incomplete, so that no successor loads them. If this
        // client process crashes, the mount then ends. Only a new mount clears the mark.
        if slot.is_none() && self.words[0].swap(1, Release) == 0 {
            tracing::error!(
                "cannot save the state needed for a client restart ({Incomplete}). The mount will \
                 not survive a crash of its client process; mount it again to restore that \
                 protection"
            );
        }
        slot
    }

    fn free(&self, slot: Slot) {
        self.at(slot)[0].store(0, Release);
        let (class, _) = self.chunk(slot.0 as usize * UNIT_WORDS / CHUNK_WORDS);
        self.slots.lock().free[class].push(slot);
    }

    fn take_slot(&self, class: usize) -> Option<Slot> {
        let mut slots = self.slots.lock();
        if let Some(slot) = slots.free.get_mut(class)?.pop() {
            return Some(slot);
        }
        let mut chunk = slots.newest[class];
        let mut used = self.chunk(slots.newest[class]).1;
        if chunk == 0 || (used * UNIT_WORDS) << class == CHUNK_WORDS {
            (chunk, used) = (slots.chunks + 1, 0);
            self.words.get((chunk + 1) * CHUNK_WORDS - 1)?;
            (slots.chunks, slots.newest[class]) = (chunk, chunk);
        }
        self.words[chunk].store(((used + 1) * CLASSES + class) as u64, Release);
        Some(slot_at(chunk, class, used))
    }

    /// Writes `value` and `data` to a new slot, marked as superseding the record in `old`. Returns
    /// the new slot, or `None` if the shared memory is full.
    fn begin_update<T: Stored>(&self, old: Slot, value: &T, data: &[u8]) -> Option<Slot> {
        let len = value.encoded_len();
        let mut stack = [0; STACK_BYTES];
        let heap = std::cell::OnceCell::new();
        let bytes = match value.encode(&mut &mut stack[..]) {
            Ok(()) => &stack[..len.next_multiple_of(8)],
            Err(_too_long) => heap.get_or_init(|| value.encode_to_vec()),
        };
        let data_at = 1 + len.div_ceil(8);
        let slot = self.allocate(data_at + data.len().div_ceil(8))?;
        store_bytes(&self.at(slot)[1..], bytes);
        store_bytes(&self.at(slot)[data_at..], data);
        self.at(slot)[0].store(
            u64::from(T::KIND) | (len as u64) << LEN_SHIFT | u64::from(old.0) << REPLACES_SHIFT,
            Release,
        );
        Some(slot)
    }

    /// Completes an update of a saved value: erases the old version that the one in `slot`
    /// supersedes. Idempotent.
    fn finish_update(&self, slot: Slot) {
        let tag = self.at(slot)[0].load(Acquire);
        if let Some(old) = Slot((tag >> REPLACES_SHIFT) as u32).existing() {
            self.at(old)[0].store(0, Release);
            self.at(slot)[0].store((tag as u32).into(), Release);
        }
    }
}

impl Record {
    /// Atomically replaces the content of this shared-memory record with `value`.
    pub fn set(&mut self, value: &impl Stored) {
        if let Some(arena) = self.store.0
            && let Some(slot) = arena.begin_update(self.slot, value, &[])
        {
            arena.finish_update(slot);
            self.store.erase(std::mem::replace(&mut self.slot, slot));
        }
    }

    /// Returns whether this record holds nothing.
    pub fn is_empty(&self) -> bool {
        self.slot.existing().is_none()
    }

    /// Erases the content of this shared-memory record.
    #[inline]
    pub fn clear(&mut self) {
        self.store.erase(std::mem::take(&mut self.slot));
    }
}

impl Drop for Record {
    #[inline]
    fn drop(&mut self) {
        self.clear();
    }
}

impl<T: Stored> Kept<T> {
    /// Applies `change` to the value, saves the value in shared memory, and returns the result of
    /// `change`.
    pub fn update<R>(&mut self, change: impl FnOnce(&mut T) -> R) -> R {
        let result = change(&mut self.value);
        self.record.set(&self.value);
        result
    }

    /// Returns the `len` bytes that [`Store::keep_with_data`] has stored.
    pub fn data(&self, len: usize) -> Vec<u8> {
        let Some((arena, slot)) = self.record.store.0.zip(self.record.slot.existing()) else {
            return Vec::new();
        };
        let words = arena.at(slot);
        load_bytes(&words[1 + message_len(words).div_ceil(8)..], len)
    }

    /// Detaches and returns the shared-memory record of this value. Later updates of the value are
    /// not stored.
    pub fn take_record(&mut self) -> Record {
        std::mem::take(&mut self.record)
    }

    /// Stores the value in `record` from now on.
    pub fn put_record(&mut self, record: Record) {
        self.record = record;
        self.update(|_| ());
    }
}

impl<T> Deref for Kept<T> {
    type Target = T;
    fn deref(&self) -> &T {
        &self.value
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn memory(chunks: usize) -> &'static [AtomicU64] {
        Vec::from_iter((0..chunks * CHUNK_WORDS).map(|_| AtomicU64::new(0))).leak()
    }

    fn named(len: usize) -> mount::Dentry {
        mount::Dentry {
            name: vec![7; len],
            ..Default::default()
        }
    }

    #[test]
    fn a_successor_finds_the_last_version_even_of_an_interrupted_update() {
        let words = memory(12);
        std::mem::forget(Store::open(words).unwrap().insert(&named(0)));
        for len in (0..600).step_by(2) {
            let store = Store::open(words).unwrap();
            let [mut only] = Vec::from_iter(store.inherit::<mount::Dentry>())
                .try_into()
                .unwrap();
            assert_eq!(*only, named(len));
            drop(store.insert(&named(len)));
            only.update(|it| *it = named(len + 1));
            store
                .0
                .unwrap()
                .begin_update(only.record.slot, &named(len + 2), &[]);
            std::mem::forget(only);
        }
    }

    #[test]
    fn a_successor_finds_the_data_of_a_record() {
        let words = memory(12);
        for len in (0..40).chain([DATA_BYTES_MAX]) {
            let data = Vec::from_iter((0..len).map(|it| it as u8));
            let store = Store::open(words).unwrap();
            std::mem::forget(store.keep_with_data(named(len % 11), &data));
            let found = Store::open(words).unwrap().inherit::<mount::Dentry>();
            let found = Vec::from_iter(found.map(|it| (it.name.len(), it.data(len))));
            assert!(found == [(len % 11, data)], "{len} bytes");
        }
    }

    #[test]
    fn slots_are_reused_and_an_overflow_is_refused_by_the_successor() {
        let words = memory(2);
        let store = Store::open(words).unwrap();
        let fill = |count| {
            drop(Vec::from_iter(
                (0..count).map(|_| store.insert(&named(100_000))),
            ))
        };
        (0..3).for_each(|_| fill(8));
        assert!(Store::check(words).is_ok());
        fill(9);
        assert!(Store::open(words).is_err());
    }
}
