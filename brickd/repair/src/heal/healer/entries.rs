//! Heals directory entries.

use std::collections::HashSet;

use brickd_store::brick::BrickError;
use bytes::Bytes;
use mortar_common::Gfid;
use mortar_proto::data::change::Step;
use mortar_proto::data::result::Ok as Answer;
use mortar_proto::data::{HealNameStep, Object, ReadDir, ReadDirPage};

use super::super::footprint::Footprint;
use super::super::links::EntryBinding;
use super::super::port::{HealError, Key};
use super::super::query::{file_type, if_exists, read_dir_query};
use super::super::record::DirtyBatch;
use super::{Healer, Origin, SMALL_CHANGE, STATS_PER_REQUEST, TransferOutcome, with_keys};

/// Number of a directory's entries processed per batch.
const NAMES_BATCH: usize = 1_024;
/// Maximum number of attempts for an entry that keeps changing while it is healed.
const ATTEMPTS_MAX: u32 = 4;
/// Maximum recursion depth when directories are moved to avoid a cycle.
const DETOURS_MAX: u32 = 16;
/// Maximum number of ancestors followed up from a directory.
const DEPTH_MAX: usize = 4_096;

/// A snapshot of a dirty directory entry that is about to be healed.
#[derive(Clone)]
pub(super) struct PendingEntry {
    pub parent: Gfid,
    pub name: Bytes,
    pub counter: u64,
    /// The object that the entry refers to on the source.
    pub object: Option<Object>,
}

impl PendingEntry {
    fn gfid(&self) -> Option<Gfid> {
        self.object.and_then(|object| object.gfid)
    }

    fn directory(&self) -> Option<Gfid> {
        self.gfid().filter(|_| {
            self.object
                .is_some_and(|held| file_type(&held) == libc::S_IFDIR)
        })
    }
}

/// Whether linking a directory under its new parent is known not to create a cycle on the target.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CycleCheck {
    /// The directory is empty, so its new parent cannot be a descendant of it.
    Safe,
    Unknown,
}

/// The result of trying to send one directory entry.
enum EntrySend {
    Sent(u64),
    /// The entry was marked dirty again and may now refer to another object.
    Changed(Box<PendingEntry>),
    /// The entry is no longer pending.
    NotPending,
}

impl Healer<'_> {
    /// Heals the dirty entries of directory `parent`, which must already exist on the heal target.
    /// Creates missing objects on the target, links them, and removes entries that the source
    /// lacks. Returns `WaitsForSpace` if an entry was skipped because the target has no free inode.
    ///
    /// Makes only one pass over the names, so that a busy directory cannot starve other
    /// directories.
    pub(super) fn heal_entries(&mut self, parent: Gfid) -> Result<TransferOutcome, HealError> {
        let mut done = TransferOutcome::Done;
        let (mut after, mut damage) = (Vec::new(), None);
        let may_replace = self.intact_on_target.remove(&parent);
        loop {
            self.check_stopped()?;
            let names = self
                .heal_log()
                .with_records(|dirty| dirty.pending_entries(parent, &after, NAMES_BATCH));
            let Some((last, _)) = names.last() else {
                return damage.map_or(Ok(done), Err);
            };
            let last = last.clone();
            let mut pending = Vec::with_capacity(names.len());
            for (name, counter) in names {
                let object = match self.look_up_verified(parent, &name).and_then(|found| {
                    if let Some(object) = found.filter(|_| !may_replace) {
                        self.check_replacement(parent, &name, &object)?;
                    }
                    Ok(found)
                }) {
                    // The names that the source has can still be healed.
                    Err(error @ HealError::Source(BrickError::DamagedDirectory(..))) => {
                        damage = Some(error);
                        continue;
                    }
                    found => found?,
                };
                let entry = PendingEntry {
                    parent,
                    object,
                    name: Bytes::from(name),
                    counter,
                };
                // A query would wait for the changes in flight, and leave the target idle.
                let file = entry.gfid().zip(entry.object);
                let needs_no_query = file.is_some_and(|(id, it)| self.is_wholly_dirty(id, it.size));
                if !(needs_no_query && self.try_send_small_file(&entry)?) {
                    pending.push(entry);
                }
            }
            let gfids: Vec<Gfid> = pending.iter().filter_map(PendingEntry::gfid).collect();
            self.cache_target_objects(&gfids)?;
            let pending = self.send_small_files(pending)?;
            let gfids: Vec<Gfid> = pending.iter().filter_map(PendingEntry::gfid).collect();
            self.create_on_target(&gfids)?;
            let empty = self.new_empty_dirs_on_target(&pending)?;
            for pending in pending {
                // Keep going: later entries may be removals that free space.
                if self.lacks_inode(&pending) {
                    done = TransferOutcome::WaitsForSpace;
                    continue;
                }
                let cycle_check = match pending.gfid() {
                    Some(gfid) if empty.contains(&gfid) => CycleCheck::Safe,
                    _ => CycleCheck::Unknown,
                };
                self.heal_entry(pending, cycle_check, DETOURS_MAX)?;
            }
            self.sync_if_due()?;
            self.trim_target_cache();
            after = last;
        }
    }

    /// Sends one directory entry to the heal target, retrying a few times if the entry changes
    /// concurrently. Returns `false` if the entry still needs healing: it kept changing, it would
    /// create a directory cycle, or the target has no free inode.
    ///
    /// `cycle_check` says whether the entry is already known not to create a cycle. `detours`
    /// limits how many other entries may be healed first to avoid a cycle.
    fn heal_entry(
        &mut self,
        mut pending: PendingEntry,
        mut cycle_check: CycleCheck,
        detours: u32,
    ) -> Result<bool, HealError> {
        for _ in 0..ATTEMPTS_MAX {
            if self.lacks_inode(&pending) {
                return Ok(false);
            }
            if let Some(directory) = pending.directory()
                && cycle_check == CycleCheck::Unknown
                && !self.avoid_cycle(pending.parent, directory, detours)?
            {
                return Ok(false);
            }
            self.port.wait_for_window(SMALL_CHANGE)?;
            match self.send_entry(&pending)? {
                EntrySend::Sent(number) => {
                    self.count_sent(number, 0);
                    self.may_have_lost_orphans = true;
                    for gfid in pending.gfid().into_iter().chain([pending.parent]) {
                        if let Some(seen) = self.target_cache.get_mut(&gfid) {
                            seen.origin = Origin::Existing;
                        }
                    }
                    return Ok(true);
                }
                EntrySend::NotPending => return Ok(true),
                EntrySend::Changed(now) => {
                    pending = *now;
                    cycle_check = CycleCheck::Unknown;
                    let gfids: Vec<Gfid> = pending.gfid().into_iter().collect();
                    self.ensure_on_target(&gfids)?;
                }
            }
        }
        Ok(false)
    }

    /// Returns whether the object that the entry refers to could not be created on the heal target
    /// for lack of a free inode.
    fn lacks_inode(&self, pending: &PendingEntry) -> bool {
        pending
            .gfid()
            .is_some_and(|gfid| self.lacking_inode.contains(&gfid))
    }

    /// Finds the subdirectories among the `pending` entries that can be linked on the heal target
    /// without a check for directory cycles. These are the ones that this heal created there and
    /// that are still empty.
    fn new_empty_dirs_on_target(
        &self,
        pending: &[PendingEntry],
    ) -> Result<HashSet<Gfid>, HealError> {
        let created: Vec<Gfid> = pending
            .iter()
            .filter_map(PendingEntry::directory)
            .filter(|gfid| {
                self.target_cache
                    .get(gfid)
                    .is_some_and(|seen| seen.origin == Origin::Created)
            })
            .collect();
        let mut empty = HashSet::new();
        for some in created.chunks(STATS_PER_REQUEST) {
            let page = |gfid: &Gfid| ReadDir {
                max_bytes: 1,
                ..ReadDir::first(*gfid)
            };
            let queries = some
                .iter()
                .map(|gfid| read_dir_query(&page(gfid)))
                .collect();
            // An error truncates the replies. A directory without a reply is not known to be empty.
            for (gfid, reply) in some.iter().zip(self.port.query_target(queries)?) {
                if matches!(&reply.ok, Some(Answer::Readdir(page)) if page.entries.is_empty()) {
                    empty.insert(*gfid);
                }
            }
        }
        Ok(empty)
    }

    fn send_entry(&self, pending: &PendingEntry) -> Result<EntrySend, HealError> {
        let (port, dirty) = (self.port, self.heal_log());
        let PendingEntry {
            parent,
            name,
            counter,
            ..
        } = pending;
        let gfid = pending.gfid();
        let mut keys = vec![Key::Name(*parent, name.clone())];
        keys.extend(gfid.map(Key::Object));
        with_keys(port, &keys, || {
            let Some(now) = dirty.with_records(|dirty| dirty.pending_entry_version(*parent, name))
            else {
                return Ok(EntrySend::NotPending);
            };
            let held = if_exists(port.source().lookup(*parent, name))?;
            let again = PendingEntry {
                counter: now,
                object: held,
                ..pending.clone()
            };
            // Dirtied again: the entry may refer to the same object although surrounding
            // directories have moved.
            if now != *counter || again.gfid() != gfid {
                return Ok(EntrySend::Changed(Box::new(again)));
            }
            let step = HealNameStep {
                parent: Some(*parent),
                name: name.clone(),
                gfid,
                directory: again.directory().is_some(),
            };
            let number = port.send(Step::HealName(step), Vec::new())?;
            dirty.record_progress(self.attempt, |dirty| {
                dirty.set_entry_sent(*parent, name, number)
            });
            Ok(EntrySend::Sent(number))
        })
    }

    /// Checks that moving `directory` into `parent` creates no directory cycle on the heal target,
    /// and returns whether the move may proceed.
    ///
    /// A cycle would arise if the target has missed a rename and so still has `parent` below
    /// `directory`. In that case, first heals the old entry of the renamed directory. `detours`
    /// limits the recursion depth of such heals.
    fn avoid_cycle(
        &mut self,
        parent: Gfid,
        directory: Gfid,
        detours: u32,
    ) -> Result<bool, HealError> {
        if parent == Gfid::ROOT {
            return Ok(true);
        }
        let mut edges = Vec::new();
        let mut at = parent;
        while at != Gfid::ROOT && at != directory && edges.len() < DEPTH_MAX {
            let stat = self.stat_on_target(&[at])?.pop().flatten();
            let Some(above) = stat.and_then(|stat| stat.parent) else {
                return Ok(true);
            };
            edges.push((at, above));
            at = above;
        }
        if at != directory {
            return Ok(true);
        }
        if detours == 0 {
            return Ok(false);
        }
        for (child, above) in edges {
            if if_exists(self.port.source().parent_of_dir(child))? == Some(above) {
                continue;
            }
            let Some(name) = self.entry_name_on_target(above, child)? else {
                return Ok(false);
            };
            self.heal_log().edit(|dirty, record| {
                dirty.mark(Footprint::Name(above, &name, EntryBinding::Unknown), record);
            })?;
            let counter = self
                .heal_log()
                .with_records(|dirty| dirty.pending_entry_version(above, &name));
            let held = if_exists(self.port.source().lookup(above, &name))?;
            let name = Bytes::from(name);
            let pending = PendingEntry {
                parent: above,
                name,
                counter: counter.unwrap_or(0),
                object: held,
            };
            let gfids: Vec<Gfid> = pending.gfid().into_iter().collect();
            self.ensure_on_target(&gfids)?;
            return self.heal_entry(pending, CycleCheck::Unknown, detours - 1);
        }
        Ok(false)
    }

    /// Returns the name under which `child` is linked in `parent` on the heal target, or `None` if
    /// it is not linked there.
    fn entry_name_on_target(
        &self,
        parent: Gfid,
        child: Gfid,
    ) -> Result<Option<Vec<u8>>, HealError> {
        let name = ReadDir::first(parent).name_of(child, |it| self.read_dir_on_target(it))?;
        Ok(name.map(Vec::from))
    }

    /// Reads one page of a directory from the heal target. Returns an empty final page if the
    /// target has no such directory.
    pub(super) fn read_dir_on_target(&self, page: &ReadDir) -> Result<ReadDirPage, HealError> {
        let reply = self
            .port
            .query_target(vec![read_dir_query(page)])?
            .pop()
            .unwrap_or_default();
        match reply.errno {
            0 => {}
            libc::ENOENT | libc::ESTALE | libc::ENOTDIR => {
                return Ok(ReadDirPage {
                    end: true,
                    ..Default::default()
                });
            }
            errno => {
                return Err(HealError::InvalidReply(format!(
                    "readdir on the heal target failed with errno {errno}"
                )));
            }
        }
        match reply.ok {
            Some(Answer::Readdir(page)) => Ok(page),
            _ => Err(HealError::InvalidReply(
                "the heal target's readdir reply contains no entry list".to_owned(),
            )),
        }
    }

    /// Compares all entries of directory `gfid` between heal source and target. The directory was
    /// marked dirty as a whole; afterwards only the entries that differ are dirty.
    pub(super) fn resolve_dirty_directory(&mut self, gfid: Gfid) -> Result<(), HealError> {
        self.heal_log()
            .record_progress(self.attempt, |dirty| dirty.begin_dir_scan(gfid));
        self.compare_entries(gfid)?;
        self.heal_log()
            .record_progress(self.attempt, |dirty| dirty.finish_dir_scan(gfid));
        Ok(())
    }

    /// Marks dirty a directory entry that differs between the replicas. `on_target` and `on_source`
    /// are the objects that it refers to on each (`None`: no entry). The target's object is marked
    /// dirty too if it does not exist on the source.
    pub(super) fn mark_differing_entry(
        &mut self,
        parent: Gfid,
        name: &[u8],
        on_target: Option<Gfid>,
        on_source: Option<Gfid>,
    ) -> Result<(), HealError> {
        if let Some(gfid) = on_target {
            self.mark_if_missing((parent, name), gfid)?;
        }
        self.heal_log().edit(|dirty, record: &mut DirtyBatch| {
            let held = EntryBinding::Known {
                before: on_target,
                after: on_source,
            };
            dirty.mark(Footprint::Name(parent, name, held), record);
        })?;
        Ok(())
    }
}
