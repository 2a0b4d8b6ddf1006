//! Quarantines objects whose pointer in another replica set is missing.
//!
//! A missing pointer does not prove that the object was deleted: the other set may have been lost,
//! or restored from a backup. So nothing is freed here. The object is renamed into a directory of
//! this set that root sees as `/.mortar-quarantine-SET`. It keeps its name, which contains its
//! pointer's gfid, and is renamed back if that pointer reappears.

mod misplaced;
mod schedule;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use mortar_common::ids::GfidGenerator;
use mortar_common::name::QUARANTINE_DIR;
use mortar_common::placement::{Layout, SetIndex};
use mortar_common::{Gfid, pointer};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, Create, DirEntry, Lookup, Rename, RenameMode};
use tracing::{debug, info, warn};

use crate::brick::BrickError;
use crate::distribute::core::{LocalSet, getattr_op, list_entries, op, request_one};
use crate::distribute::{Distributor, lock, run};
use crate::replica::now_ms;
use crate::replica::primary::plan::{INTERNAL_DIR_MODE, pointer_dir_of};
use schedule::{Coverage, QuarantinePass, Schedule};

/// Timeout of a request to another replica set.
const REMOTE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of objects queried in one request.
const QUERY_BATCH: usize = 32;
/// Number of candidate names for the quarantine directory. Users of older releases may have taken
/// some.
const DIRECTORY_NAMES: usize = 8;

/// The primary's in-memory state for the quarantine of its replica set.
#[derive(Default)]
pub struct Quarantine {
    schedule: Mutex<Schedule>,
    is_busy: AtomicBool,
    /// The layout version for which the brick was last searched for misplaced objects.
    searched_version: AtomicU64,
    directory: Mutex<Option<Gfid>>,
    /// Number of entries in the quarantine directory.
    visible_count: AtomicU64,
    /// Names of the objects that have no pointer but must stay in [`Gfid::REMOTE`].
    stranded: Mutex<BTreeSet<Bytes>>,
}

/// Whether an object or pointer exists, according to the replica sets queried.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Existence {
    Exists,
    Missing,
    /// A set did not reply, or replied with an unexpected error.
    Unknown,
}

/// A local object whose directory entry is a pointer in another replica set.
struct PointerTarget {
    name: Bytes,
    object: Gfid,
    is_directory: bool,
    pointer: Gfid,
    pointer_set: SetIndex,
}

impl PointerTarget {
    fn from_entry(entry: DirEntry) -> Option<Self> {
        let object = entry.gfid?;
        let (pointer, set) = pointer::pointer_to(object, &entry.name)?;
        Some(PointerTarget {
            is_directory: entry.r#type << 12 == libc::S_IFDIR,
            name: entry.name,
            object,
            pointer,
            pointer_set: SetIndex(set),
        })
    }
}

impl Distributor {
    /// Triggers an early scan for local objects that have lost their directory entry, if any
    /// replica set of the volume has a new epoch. An object's entry can be stored in another set,
    /// and a new epoch may mean that the other set was lost or restored from a backup.
    ///
    /// `sum` is the sum of all sets' epoch numbers. A change since the previous call reveals a new
    /// epoch.
    pub fn set_epochs_of_volume(&self, sum: u64) {
        lock(&self.quarantine.schedule).epochs(sum);
    }

    /// Schedules an early scan, because an object seems to have lost its directory entry.
    pub(super) fn request_quarantine_scan(&self) {
        lock(&self.quarantine.schedule).request_scan();
    }

    /// Returns the number of local objects known to have lost their directory entry in another
    /// replica set. Counts the entries of the quarantine directory as of the last pass, plus the
    /// objects that could not be moved there.
    pub fn quarantined_count(&self) -> u64 {
        let stranded = lock(&self.quarantine.stranded).len() as u64;
        self.quarantine.visible_count.load(Ordering::Relaxed) + stranded
    }

    /// Spawns the background task that quarantines local objects whose directory entry in another
    /// replica set is gone, much as fsck moves files to `lost+found`. Each run does one step: scan,
    /// recheck and quarantine, or recount. Does nothing if the volume has only one set, no step is
    /// due, or the task is running.
    pub(in crate::distribute) fn spawn_quarantine_pass(&self) {
        let (state, began_ms) = (&self.quarantine, now_ms());
        let Some(layout) = self
            .layout()
            .filter(|_| !state.is_busy.load(Ordering::Acquire))
        else {
            return;
        };
        let quarantined = self.quarantined_count();
        let Some(pass) = lock(&state.schedule).next_pass(began_ms, quarantined) else {
            return;
        };
        state.is_busy.store(true, Ordering::Release);
        self.in_background("quarantine", move |this| {
            let state = &this.quarantine;
            let done = match pass {
                QuarantinePass::Scan => {
                    let scanned = this.scan_for_missing_pointers(&layout);
                    let (suspects, coverage) = scanned.unwrap_or_else(|failure| {
                        debug!(%failure, "quarantine: cannot read the brick to scan for objects that have \
                             lost their directory entry; will retry");
                        (BTreeSet::new(), Coverage::Partial)
                    });
                    lock(&state.schedule).scan_finished((began_ms, now_ms()), suspects, coverage);
                    Ok(())
                }
                QuarantinePass::Confirm(names) => this.quarantine_confirmed(&layout, &names),
                QuarantinePass::Count => Ok(()),
            };
            let counting_ms = now_ms();
            if let Err(failure) = done.and_then(|()| this.count_quarantined()) {
                debug!(%failure, "quarantine: cannot list the objects that have lost their directory entry; \
                     will retry");
            }
            lock(&state.schedule).count_finished((counting_ms, now_ms()));
            state.is_busy.store(false, Ordering::Release);
        });
    }

    /// Scans for objects to quarantine: non-empty local objects whose directory entry, stored in
    /// another replica set, is gone. Returns the on-brick names of the objects found, and whether
    /// the scan was complete. Omits objects that are already known to be impossible to quarantine.
    ///
    /// The scan has two side effects. It restores quarantined objects whose entry has reappeared.
    /// After a layout change, it reports objects that are stored in the wrong set to the registry.
    fn scan_for_missing_pointers(
        &self,
        layout: &Layout,
    ) -> Result<(BTreeSet<Bytes>, Coverage), BrickError> {
        let (mut coverage, version) = (Coverage::Complete, self.layout_version());
        if self.quarantine.searched_version.load(Ordering::Relaxed) != version {
            coverage = self.record_misplaced()?;
            if coverage == Coverage::Complete {
                self.quarantine
                    .searched_version
                    .store(version, Ordering::Relaxed);
            }
        }
        match self.find_quarantine_dir() {
            Some(Ok(directory)) => {
                for (remote, existence) in
                    self.check_pointers(layout, self.pointer_targets_in(directory)?)
                {
                    if existence == Existence::Exists
                        && self.move_pointer_target(&remote, directory, Gfid::REMOTE)
                    {
                        info!(gfid = %remote.object, "object moved back from \
                            /.mortar-quarantine-SET: its directory entry has reappeared");
                    }
                }
            }
            Some(Err(_free_name)) => {}
            None => coverage = Coverage::Partial,
        }
        let mut suspects = BTreeSet::new();
        for (remote, existence) in
            self.check_pointers(layout, self.pointer_targets_in(Gfid::REMOTE)?)
        {
            match existence {
                Existence::Missing
                    if layout.is_draining(self.index()) || self.has_content(&remote) =>
                {
                    suspects.insert(remote.name);
                }
                Existence::Missing | Existence::Exists => {}
                Existence::Unknown => coverage = Coverage::Partial,
            }
        }
        if coverage == Coverage::Complete {
            lock(&self.quarantine.stranded).retain(|name| suspects.contains(name));
        }
        // Stranded objects have been reported already.
        let stranded = lock(&self.quarantine.stranded);
        suspects.retain(|name| !stranded.contains(name));
        Ok((suspects, coverage))
    }

    /// Returns whether the local object that `remote` describes is a non-empty file or directory.
    /// An object that has lost its directory entry is quarantined only if it has content, because
    /// empty objects are normal leftovers of interrupted creates.
    fn has_content(&self, remote: &PointerTarget) -> bool {
        let is_empty = |directory| match self.store().is_empty_dir(directory) {
            Ok(is_empty) => is_empty,
            Err(error) => matches!(error, BrickError::Refused { .. }),
        };
        match remote.is_directory {
            true => !is_empty(remote.object) || !is_empty(pointer_dir_of(remote.object)),
            false => self
                .store()
                .object(remote.object)
                .is_ok_and(|it| it.size > 0),
        }
    }

    fn quarantine_confirmed(
        &self,
        layout: &Layout,
        names: &BTreeSet<Bytes>,
    ) -> Result<(), BrickError> {
        let mut remotes = self.pointer_targets_in(Gfid::REMOTE)?;
        remotes.retain(|remote| names.contains(&remote.name));
        let mut directory = None;
        for (remote, existence) in self.check_pointers(layout, remotes) {
            if existence != Existence::Missing {
                continue;
            }
            let (name, gfid) = (String::from_utf8_lossy(&remote.name), remote.object);
            match self.can_be_quarantined(layout, &remote) {
                Some(true) => {
                    directory = directory.or_else(|| self.ensure_quarantine_dir(layout));
                    let Some(directory) = directory else {
                        return Ok(());
                    };
                    if self.move_pointer_target(&remote, Gfid::REMOTE, directory) {
                        warn!(%name, %gfid, "object quarantined (moved to \
                            /.mortar-quarantine-SET, like lost+found): its directory entry in \
                            another replica set is missing. It is moved back if the entry \
                            reappears");
                    }
                }
                Some(false) => {
                    let path = self.store().path_of(gfid).unwrap_or_default();
                    warn!(path, %gfid, "an object has lost its directory entry and could not be \
                        quarantined (moved to /.mortar-quarantine-SET): clients would look for \
                        it in another replica set. Its data is kept on the brick, at the logged \
                        path");
                    lock(&self.quarantine.stranded).insert(remote.name);
                }
                None => {}
            }
        }
        Ok(())
    }

    /// Returns whether a local object that has lost its directory entry can be moved to the
    /// quarantine directory (this replica set's `lost+found`). `remote` describes the object.
    ///
    /// Returns `Some(false)` if clients would send requests for the object to another replica set,
    /// or if another set has an object with the same gfid, as after a restore from a backup.
    /// Returns `None` if another set had to be queried and gave no definite reply.
    fn can_be_quarantined(&self, layout: &Layout, remote: &PointerTarget) -> Option<bool> {
        let this = self.index();
        if !layout.has_migrated() || remote.is_directory && !layout.moves_directories() {
            return Some(layout.home_of(remote.object) == this);
        }
        let others: BTreeSet<SetIndex> = layout.sets().filter(|set| *set != this).collect();
        for set in others {
            match self.query_existence(set, &[remote.object])[0] {
                Existence::Exists => return Some(false),
                Existence::Missing => {}
                Existence::Unknown => return None,
            }
        }
        Some(true)
    }

    fn count_quarantined(&self) -> Result<(), BrickError> {
        let directory = *lock(&self.quarantine.directory);
        let entries = directory.map(|it| list_entries(self, it, it)).transpose()?;
        let count = entries.map_or(0, |entries| entries.len() as u64);
        self.quarantine
            .visible_count
            .store(count, Ordering::Relaxed);
        Ok(())
    }

    fn pointer_targets_in(&self, directory: Gfid) -> Result<Vec<PointerTarget>, BrickError> {
        let entries = list_entries(self, directory, directory)?.into_iter();
        Ok(entries.filter_map(PointerTarget::from_entry).collect())
    }

    /// Asks other replica sets whether they still hold the directory entries of the local objects
    /// `remotes`. Returns each object with the result. An entry may have been renamed or
    /// migrated into any set, so it counts as missing only if no set has it.
    fn check_pointers(
        &self,
        layout: &Layout,
        remotes: Vec<PointerTarget>,
    ) -> Vec<(PointerTarget, Existence)> {
        let mut by_set: BTreeMap<SetIndex, Vec<PointerTarget>> = BTreeMap::new();
        for remote in remotes {
            by_set.entry(remote.pointer_set).or_default().push(remote);
        }
        let mut checked = Vec::new();
        for (set, remotes) in by_set {
            let pointers: Vec<Gfid> = remotes.iter().map(|remote| remote.pointer).collect();
            checked.extend(
                remotes
                    .into_iter()
                    .zip(self.query_existence(set, &pointers)),
            );
        }
        for set in layout.sets() {
            let may_be_there = |(remote, existence): &&mut (PointerTarget, Existence)| {
                (remote.is_directory || layout.moves_directories())
                    && remote.pointer_set != set
                    && *existence == Existence::Missing
            };
            let moved: Vec<_> = checked.iter_mut().filter(may_be_there).collect();
            let pointers: Vec<Gfid> = moved.iter().map(|(remote, _)| remote.pointer).collect();
            for ((_, existence), found_in_set) in
                moved.into_iter().zip(self.query_existence(set, &pointers))
            {
                *existence = found_in_set;
            }
        }
        checked
    }

    /// Queries replica set `set` and returns, for each of `gfids`, whether the object exists there.
    /// The result is `Unknown` if that set does not reply or fails, or if this replica stops or is
    /// no longer primary.
    fn query_existence(&self, set: SetIndex, gfids: &[Gfid]) -> Vec<Existence> {
        let mut found = Vec::new();
        while found.len() < gfids.len() && self.is_serving() {
            let ops = gfids[found.len()..].iter().take(QUERY_BATCH);
            let ops = ops.copied().map(getattr_op);
            // A request stops at its first failed operation.
            let results = self
                .ports
                .request_set(set, ops.collect(), &[], REMOTE_TIMEOUT);
            let Some(results) = results.filter(|results| !results.is_empty()) else {
                break;
            };
            found.extend(results.iter().map(|result| match result.errno {
                0 => Existence::Exists,
                libc::ESTALE => Existence::Missing,
                _ => Existence::Unknown,
            }));
        }
        found.resize(gfids.len(), Existence::Unknown);
        found
    }

    /// Looks up this replica set's quarantine directory (its `lost+found`) in the volume's root,
    /// and caches the gfid.
    ///
    /// Returns `Some(Ok(gfid))` if the directory exists, or `Some(Err(name))` with a free name
    /// under which to create it. Returns `None` if the lookup gets no reply or other files occupy
    /// all candidate names.
    fn find_quarantine_dir(&self) -> Option<Result<Gfid, Bytes>> {
        let mut name = format!("{QUARANTINE_DIR}{}", self.index().0);
        for _ in 0..DIRECTORY_NAMES {
            let lookup = Lookup {
                parent: Some(Gfid::ROOT),
                name: name.clone().into(),
            };
            let result =
                self.request_one_op(self.layout()?.home_of(Gfid::ROOT), OpKind::Lookup(lookup))?;
            let gfid = result.objects.first().and_then(|object| object.gfid);
            let is_ours = |gfid: &Gfid| {
                let found = self.store().object(*gfid);
                found.is_ok_and(|it| it.uid == 0 && it.mode & libc::S_IFMT == libc::S_IFDIR)
            };
            let directory = gfid.filter(is_ours);
            if directory.is_some() || result.errno == libc::ENOENT {
                *lock(&self.quarantine.directory) = directory;
                return Some(directory.ok_or(name.into()));
            }
            name.push('~');
        }
        None
    }

    fn ensure_quarantine_dir(&self, layout: &Layout) -> Option<Gfid> {
        let name = match self.find_quarantine_dir()? {
            Ok(directory) => return Some(directory),
            Err(name) => name,
        };
        let slot = layout.slot_in(self.index(), 0)?;
        let create = Create {
            parent: Some(Gfid::ROOT),
            name,
            gfid: Some(GfidGenerator::default().generate_in(layout, slot)),
            mode: libc::S_IFDIR | INTERNAL_DIR_MODE,
            exclusive: true,
            ..Create::default()
        };
        let errno = self
            .request_one_op(layout.home_of(Gfid::ROOT), OpKind::Create(create))?
            .errno;
        if errno != 0 {
            warn!(
                errno,
                "cannot create the quarantine directory (like lost+found): objects that have \
                 lost their directory entry stay in place on the brick"
            );
        }
        self.find_quarantine_dir()?.ok()
    }

    /// Moves an object into or out of quarantine, by renaming it from directory `from` to directory
    /// `to` under the same name. `remote` describes the object, which is stored in this replica
    /// set. Never overwrites, and returns whether the rename succeeded.
    fn move_pointer_target(&self, remote: &PointerTarget, from: Gfid, to: Gfid) -> bool {
        let rename = Rename {
            from_parent: Some(from),
            from_name: remote.name.clone(),
            gfid: Some(remote.object),
            to_parent: Some(to),
            to_name: remote.name.clone(),
            how: RenameMode::RenameNoreplace.into(),
            ..Rename::default()
        };
        let result = self.request_one_op(self.index(), OpKind::Rename(rename));
        result.is_some_and(|result| result.errno == 0)
    }

    fn request_one_op(&self, set: SetIndex, kind: OpKind) -> Option<data::Result> {
        run(request_one(self, set, op(kind), REMOTE_TIMEOUT))
    }
}
