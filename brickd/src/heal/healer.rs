//! The worker that heals one syncing replica (the target). The primary (the source) runs it on a
//! dedicated thread.
//!
//! It processes objects with pending dirty records, oldest first. For each it sends the attributes
//! (which creates the object if the target lacks it), then directory entries and data, and finally
//! the attributes again, because entries and data disturb the timestamps. Each heal change is read
//! and numbered while holding the conflict keys of what it touches, so the target applies it at the
//! same position among client changes.

mod bytes;
mod compare;
mod gone;
mod names;
mod room;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::{Duration, Instant};

use mortar_common::Gfid;
use mortar_proto::data::change::Step;
use mortar_proto::data::result::Ok as Answer;
use mortar_proto::data::{self, Object, Op};

use super::marks::MarkState;
use super::partner::PartnerMarks;
use super::port::{Gone, HealError, HealPort, Key};
use super::progress::{HealControl, Progress};
use super::query::{ask_stat, file_type, found, with_labels};
use super::touch::{Lacks, TO_THE_END, Touch};
use compare::Walk;
pub use compare::next_chunk;

/// Number of dirty objects processed per batch.
const BATCH_OBJECTS: usize = 2_048;
/// Number of objects per stat request to the target.
const STATS_PER_ASK: usize = 64;
/// Capacity of the cache of objects known to exist on the target.
const KNOWN_MAX: usize = 65_536;
/// The target is asked to sync after this many bytes.
const SYNC_BYTES: u64 = 256 << 20;
/// The target is asked to sync after this many heal changes.
const SYNC_CHANGES: u64 = 16_384;
/// Send window reserved for a change without payload, in bytes.
const SMALL_CHANGE: u64 = 512;
/// Time to wait when there is no work or no progress was possible.
const IDLE: Duration = Duration::from_millis(100);

/// Retry delay for a file with a bad block. Each attempt can stall the disk for seconds.
const UNREADABLE_PAUSE: Duration = Duration::from_secs(15);

/// The cached state of an object on the target.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Seen {
    /// The `S_IFMT` bits of the mode.
    file_type: u32,
    origin: Origin,
    /// The target's file has no holes below this offset, so overwriting there needs no free space.
    solid: u64,
}

impl Seen {
    /// Builds the cache entry for a pre-existing object from the attributes that the heal target
    /// reported.
    fn found(object: &Object) -> Self {
        let is_solid = object.blocks.saturating_mul(512) >= object.size;
        Seen {
            file_type: file_type(object),
            origin: Origin::Found,
            solid: if is_solid { object.size } else { 0 },
        }
    }
}

/// The outcome of healing an object's directory entries or data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Carried {
    /// Everything that can be sent now was sent.
    AsFarAsPossible,
    /// Part of it waits for free space on the target.
    WaitsForRoom,
    /// Part of it is unreadable on the source.
    Unreadable,
}

/// How an object came to exist on the target.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Origin {
    /// Created by this healer and not linked since, so nothing can conflict with linking it.
    Made,
    /// Existed before this heal, or has since been linked or had an entry healed.
    Found,
}

/// The target's reply to a stat request for one object.
struct Told {
    object: Object,
    /// The parent directory; set only for a directory that is linked.
    parent: Option<Gfid>,
    sum: u64,
}

/// Heals one syncing replica from the primary's brick.
pub struct Healer<'a> {
    port: &'a dyn HealPort,
    control: &'a HealControl,
    progress: &'a Progress,
    known: HashMap<Gfid, Seen>,
    /// Objects that exist only on the target. They are freed once all directory entries are healed.
    doomed: BTreeSet<Gfid>,
    walk: Option<Walk>,
    last_sent: u64,
    changes_sent: u64,
    changes_unsynced: u64,
    bytes_unsynced: u64,
    /// Allows at most one full comparison caused by an unexplained difference.
    comparisons_left: u32,
    /// Whether work in the current batch was postponed because the target is out of space.
    short: bool,
    /// Objects needed by the object being healed that the target lacks and has no free inode for.
    unmade: HashSet<Gfid>,
    /// Files with a bad block on the source, with the time of the last attempt.
    unreadable: HashMap<Gfid, Instant>,
    /// Number of blocks that this heal has recorded as lost on the target.
    lost_blocks: u32,
    /// Whether source data is verified before it is sent. Set during a comparison, which may
    /// overwrite content that no client has changed.
    verifies: bool,
}

impl<'a> Healer<'a> {
    /// Creates a healer for the target replica that `port` connects to.
    pub fn new(port: &'a dyn HealPort, control: &'a HealControl, progress: &'a Progress) -> Self {
        Healer {
            port,
            control,
            progress,
            known: HashMap::new(),
            doomed: BTreeSet::new(),
            walk: None,
            last_sent: 0,
            changes_sent: 0,
            changes_unsynced: 0,
            bytes_unsynced: 0,
            comparisons_left: 1,
            short: false,
            unmade: HashSet::new(),
            unreadable: HashMap::new(),
            lost_blocks: 0,
            verifies: false,
        }
    }

    /// Runs the heal loop until it is stopped, the target is lost or an error occurs, and returns
    /// the reason.
    ///
    /// Records that were sent but not confirmed stay dirty. Call [`PartnerMarks::lost`] before
    /// resuming the heal.
    pub fn run(mut self) -> HealError {
        // Data that this healer finds identical must be durable on the target, not only in its page
        // cache.
        if let Err(gone) = self.port.confirmed_sync(0) {
            return gone.into();
        }
        loop {
            if let Err(error) = self.turn() {
                return error;
            }
        }
    }

    fn marks(&self) -> &'a PartnerMarks {
        self.port.marks()
    }

    fn turn(&mut self) -> Result<(), HealError> {
        self.check_stopped()?;
        self.forget_known();
        if !self.control.wait_enabled(IDLE) {
            return Ok(());
        }
        let everything = self.marks().look(|marks| marks.everything());
        if let Some(generation) = everything {
            self.verifies = true;
            self.compare_some(generation)?;
        }
        let batch = self.marks().look(|marks| marks.oldest(BATCH_OBJECTS));
        if !batch.is_empty() {
            let before = self.changes_sent;
            self.short = false;
            for gfid in batch {
                self.check_stopped()?;
                self.heal(gfid)?;
                self.sync_if_due()?;
                self.forget_known();
            }
            if self.short {
                self.free_nameless()?;
            }
            // The whole batch was postponed: wait for something to change.
            if self.changes_sent == before && everything.is_none() {
                if self.short {
                    self.port.waits_for_room();
                }
                self.marks().wait(IDLE);
            }
            return Ok(());
        }
        if everything.is_some() {
            return Ok(());
        }
        self.verifies = false;
        if !self.doomed.is_empty() {
            self.free_doomed()?;
        }
        self.finish()
    }

    fn finish(&mut self) -> Result<(), HealError> {
        if !self.marks().is_empty() {
            let pending = self.marks().look(|marks| !marks.oldest(1).is_empty());
            if !pending && self.doomed.is_empty() {
                self.sync()?;
            }
            return Ok(());
        }
        self.port.quiet();
        self.check_stopped()?;
        self.marks().wait(IDLE);
        Ok(())
    }

    /// Sends all pending attributes, directory entries and data of one object to the heal target.
    /// Postpones the object if the target is out of space or the source cannot read it.
    fn heal(&mut self, gfid: Gfid) -> Result<(), HealError> {
        let wanted = self.marks().look(|marks| marks.wanted(gfid));
        if !wanted.any() {
            return Ok(());
        }
        if found(self.port.source().object(gfid))?.is_none() {
            return self.heal_gone(gfid);
        }
        self.unreadable
            .retain(|_, tried| tried.elapsed() < UNREADABLE_PAUSE);
        if self.unreadable.contains_key(&gfid) {
            self.marks().carried(|marks| marks.put_off(gfid));
            return Ok(());
        }
        self.unmade.clear();
        self.ensure(&[gfid])?;
        if self.unmade.contains(&gfid) {
            return self.put_off(gfid);
        }
        let wanted = self.marks().look(|marks| marks.wanted(gfid));
        if wanted.listing || wanted.names || wanted.bytes {
            if wanted.attributes {
                if self.send_object(gfid, MarkState::Owed)?.is_none() {
                    return Ok(());
                }
            } else {
                self.marks()
                    .carried(|marks| marks.carried_object(gfid, MarkState::Owed));
            }
            if wanted.listing {
                self.heal_listing(gfid)?;
            }
            let named = self.heal_names(gfid)?;
            match (named, self.heal_bytes(gfid)?) {
                (Carried::WaitsForRoom, _) | (_, Carried::WaitsForRoom) => {
                    return self.put_off(gfid);
                }
                (Carried::Unreadable, _) | (_, Carried::Unreadable) => {
                    self.unreadable.insert(gfid, Instant::now());
                    return Ok(());
                }
                (Carried::AsFarAsPossible, Carried::AsFarAsPossible) => {}
            }
            self.marks().carried(|marks| {
                if marks.names_pending(gfid) > 0 {
                    marks.put_off(gfid);
                }
            });
        }
        if !self.has_room_to_reserve(gfid)? {
            return self.put_off(gfid);
        }
        if self.send_object(gfid, MarkState::Carried(0))?.is_none() {
            // The object was freed on the source meanwhile, and nothing else would resolve its
            // outstanding attribute resend.
            return self.heal_gone(gfid);
        }
        Ok(())
    }

    /// Ensures that each of `gfids` exists on the heal target with the right file type. A missing
    /// object is marked entirely dirty and created; its content is healed later from those dirty
    /// records.
    fn ensure(&mut self, gfids: &[Gfid]) -> Result<(), HealError> {
        let mut unknown: Vec<Gfid> = Vec::new();
        for gfid in gfids {
            if !self.known.contains_key(gfid) && !unknown.contains(gfid) {
                unknown.push(*gfid);
            }
        }
        for some in unknown.chunks(STATS_PER_ASK) {
            for (gfid, told) in some.iter().zip(self.stat(some)?) {
                if let Some(told) = told {
                    self.know(*gfid, Seen::found(&told.object));
                }
            }
        }
        for gfid in gfids {
            self.unmade.remove(gfid);
            let there = self.known.get(gfid).map(|seen| seen.file_type);
            let Some(object) = found(self.port.source().object(*gfid))? else {
                continue;
            };
            if there != Some(file_type(&object)) {
                if !self.has_inode() {
                    self.unmade.insert(*gfid);
                    continue;
                }
                self.mark_whole(*gfid, &object)?;
                self.send_object(*gfid, MarkState::Carried(0))?;
            }
        }
        Ok(())
    }

    /// Marks an object's attributes and all of its entries or data dirty, because the heal target
    /// lacks the object entirely.
    fn mark_whole(&self, gfid: Gfid, object: &Object) -> Result<(), HealError> {
        self.marks().edit(|marks, record| {
            marks.mark(Touch::Object(gfid, Lacks::Attributes), record);
            match file_type(object) {
                libc::S_IFDIR => marks.mark_listing(gfid, record),
                libc::S_IFREG if object.size > 0 => {
                    marks.mark(Touch::Bytes(gfid, 0..TO_THE_END), record);
                }
                _ => {}
            }
        })?;
        Ok(())
    }

    /// Sends an object's attributes and xattrs, but no entries or data, to the heal target. Returns
    /// `None` if the object no longer exists on the source.
    ///
    /// `after` is the new state of the attributes' dirty record. With [`MarkState::Carried`] (its
    /// number is ignored) the record may be dropped after the next sync.
    fn send_object(&mut self, gfid: Gfid, after: MarkState) -> Result<Option<()>, HealError> {
        let (port, marks) = (self.port, self.marks());
        let seen = self.known.get(&gfid).copied();
        self.port.make_room(SMALL_CHANGE)?;
        let sent = with_keys(port, &[Key::Object(gfid)], || {
            let Some(mut step) = found(port.source().heal_object(gfid))? else {
                return Ok(None);
            };
            step = with_labels(port.source(), step)?;
            let object = step.object.unwrap_or_default();
            step.replace = seen.is_some_and(|seen| seen.file_type != file_type(&object));
            // Send preallocated ranges only after the data, because healing the data punches its
            // holes.
            if after != MarkState::Owed && seen.is_some() && !step.replace {
                step.reserved = found(port.source().reserved(gfid))?.unwrap_or_default();
            }
            let number = port.send(Step::HealObject(step), Vec::new())?;
            let state = if after == MarkState::Owed {
                after
            } else {
                MarkState::Carried(number)
            };
            marks.carried(|marks| {
                marks.carried_object(gfid, state);
                if file_type(&object) == libc::S_IFREG {
                    marks.carried_bytes(gfid, object.size..TO_THE_END, number);
                }
            });
            Ok(Some((number, file_type(&object))))
        })?;
        let Some((number, file_type)) = sent else {
            return Ok(None);
        };
        self.count_sent(number, 0);
        if seen.is_none_or(|seen| seen.file_type != file_type) {
            self.know(
                gfid,
                Seen {
                    file_type,
                    origin: Origin::Made,
                    solid: 0,
                },
            );
        }
        Ok(Some(()))
    }

    /// Clears the cache of the target's objects if it is full. Call only between two objects, so
    /// that results just fetched are not lost.
    fn forget_known(&mut self) {
        if self.known.len() >= KNOWN_MAX {
            self.known.clear();
        }
    }

    fn know(&mut self, gfid: Gfid, seen: Seen) {
        self.known.insert(gfid, seen);
    }

    /// Queries the heal target for the attributes of `gfids`. An element is `None` if the target
    /// lacks that object.
    fn stat(&self, gfids: &[Gfid]) -> Result<Vec<Option<Told>>, HealError> {
        let answers = self.ask(gfids.iter().map(|gfid| ask_stat(*gfid)).collect())?;
        let told = |answer: data::Result| {
            let sum = match answer.ok {
                Some(Answer::Sum(sum)) => sum,
                _ => 0,
            };
            let mut objects = answer.objects.into_iter();
            let object = objects.next()?;
            let parent = objects.next().and_then(|parent| parent.gfid);
            Some(Told {
                object,
                parent,
                sum,
            })
        };
        Ok(answers.into_iter().map(told).collect())
    }

    /// Sends queries to the heal target and returns exactly one reply per query. Fails if a reply
    /// is missing or carries an errno.
    fn ask(&self, ops: Vec<Op>) -> Result<Vec<data::Result>, HealError> {
        let asked = ops.len();
        let answers = self.port.ask(ops)?;
        if let Some(failed) = answers.iter().find(|answer| answer.errno != 0) {
            return Err(HealError::Nonsense(format!(
                "query failed with errno {}",
                failed.errno
            )));
        }
        if answers.len() != asked {
            let got = answers.len();
            return Err(HealError::Nonsense(format!(
                "{got} replies to {asked} queries"
            )));
        }
        Ok(answers)
    }

    fn check_stopped(&self) -> Result<(), HealError> {
        if self.port.stopped() {
            Err(HealError::Stopped)
        } else {
            Ok(())
        }
    }

    fn count_sent(&mut self, number: u64, bytes: u64) {
        self.last_sent = self.last_sent.max(number);
        self.changes_sent += 1;
        self.changes_unsynced += 1;
        self.bytes_unsynced += bytes;
        self.progress.add_bytes(bytes);
    }

    fn sync_if_due(&mut self) -> Result<(), HealError> {
        if self.changes_unsynced >= SYNC_CHANGES || self.bytes_unsynced >= SYNC_BYTES {
            self.sync()?;
        }
        Ok(())
    }

    /// Makes the heal target sync all heal changes sent so far, then drops the dirty records that
    /// they cover.
    fn sync(&mut self) -> Result<(), HealError> {
        self.port.confirmed_sync(self.last_sent)?;
        self.changes_unsynced = 0;
        self.bytes_unsynced = 0;
        let gone = self.marks().synced(self.last_sent)?;
        self.progress.add_marks(gone as u64);
        Ok(())
    }
}

/// Runs `work` while holding the conflict keys `keys` and returns its result; wraps
/// [`HealPort::with_keys`].
fn with_keys<T>(
    port: &dyn HealPort,
    keys: &[Key],
    work: impl FnOnce() -> Result<T, HealError>,
) -> Result<T, HealError> {
    let mut work = Some(work);
    let mut result = None;
    port.with_keys(keys, &mut || result = work.take().map(|work| work()))?;
    result.unwrap_or(Err(HealError::Gone(Gone)))
}
