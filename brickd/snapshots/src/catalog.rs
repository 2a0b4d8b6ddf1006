//! The catalog of one replica set's snapshot folders, and the changes of their states.

use std::collections::BTreeMap;
use std::ops::RangeBounds;

use brickd_namespace::plan::{Context, INTERNAL_DIR_MODE, PlanError, Prerequisite};
use brickd_store::brick::{BrickError, Store};
use bytes::Bytes;
use mortar_common::history::{DIRECTORY, FileKind, HistoryName};
use mortar_common::{FsError, Gfid};
use mortar_proto::data::FolderState::{
    FolderCut, FolderDamaged, FolderDead, FolderPending, FolderReady,
};
use mortar_proto::data::change::Step;
use mortar_proto::data::{
    CreateStep, Folder, FolderList, FolderState, FsyncStep, JobFences, Object, ReadDir, RmDirStep,
    SetAttrStep, SetXattrStep,
};
use mortar_proto::registry::Snapshot;
use prost::Message;

use crate::{files_in, if_exists};

/// The xattr that holds an encoded [`Folder`] on a snapshot folder, and the highest snapshot number
/// in decimal on [`Gfid::HISTORY`].
const XATTR: &[u8] = b"trusted.mortar-snapshot";
/// The xattr of [`Gfid::HISTORY`] that holds the encoded [`JobFences`].
const JOB_FENCES_XATTR: &[u8] = b"trusted.mortar-fences";
/// Maximum number of further quotas that a snapshot folder lists. More would not fit into its
/// xattr.
const OTHER_PROJECTS_MAX: usize = 128;

/// The snapshots of one replica set: the state of each one's folder on the brick, by snapshot
/// number.
#[derive(Clone, Default, PartialEq, Debug)]
pub struct Catalog {
    /// The highest snapshot number that this replica set has heard of. No object was created after
    /// a snapshot with a higher one.
    highest: u32,
    folders: BTreeMap<u32, Folder>,
    /// The fences of the restore, clone and geo-replication jobs that write to this replica set.
    pub fences: JobFences,
}

/// Returns whether a change must first save the old state of an object for the snapshot of
/// `folder`. True once the snapshot's point in time is fixed, unless it is damaged or deleted.
fn is_saving(folder: &Folder) -> bool {
    match folder.state() {
        FolderCut | FolderReady => true,
        FolderPending | FolderDamaged | FolderDead => false,
    }
}

/// Returns whether the snapshot folder `folder` preserves the old state of the objects in the quota
/// `project`.
fn covers(folder: &Folder, project: u32) -> bool {
    folder.saves_all
        || folder.other_projects.contains(&project)
        || folder
            .snapshot
            .as_ref()
            .is_some_and(|it| it.contains(project))
}

/// Makes `folder` also save the objects in the quota `project`.
fn extend(folder: &mut Folder, project: u32) {
    if covers(folder, project) {
        return;
    }
    match folder.other_projects.len() < OTHER_PROJECTS_MAX {
        true => folder.other_projects.push(project),
        false => folder.saves_all = true,
    }
}

fn has_taken_part(folder: &Folder, set: u32) -> bool {
    folder
        .snapshot
        .as_ref()
        .is_some_and(|it| it.sets.contains(&set))
}

/// Returns a catalog entry in `state` for a snapshot of which only the `number` is known.
fn anonymous(number: u32, state: FolderState) -> Folder {
    Folder {
        snapshot: Some(Snapshot {
            number,
            ..Snapshot::default()
        }),
        state: state.into(),
        ..Folder::default()
    }
}

impl Catalog {
    /// Reads the catalog from the brick.
    pub fn load(store: &dyn brickd_store::brick::Objects) -> Result<Catalog, BrickError> {
        let mut catalog = Catalog::default();
        if if_exists(store.object(Gfid::HISTORY))?.is_none() {
            return Ok(catalog);
        }
        let number = |text: &[u8]| std::str::from_utf8(text).ok()?.parse().ok();
        catalog.highest = if_exists(store.get_xattr(Gfid::HISTORY, XATTR))?
            .and_then(|it| number(&it))
            .unwrap_or(0);
        catalog.fences = if_exists(store.get_xattr(Gfid::HISTORY, JOB_FENCES_XATTR))?
            .and_then(|it| JobFences::decode(it).ok())
            .unwrap_or_default();
        for entry in ReadDir::first(Gfid::HISTORY).entries(|page| store.read_dir(page)) {
            let Some(number) = number(&entry?.name) else {
                continue;
            };
            let mut folder = match if_exists(store.get_xattr(Gfid::folder(number), XATTR))? {
                // The folder's creation was interrupted.
                None if store
                    .read_dir(&ReadDir::first(Gfid::folder(number)))?
                    .entries
                    .is_empty() =>
                {
                    anonymous(number, FolderPending)
                }
                stored => stored
                    .and_then(|it| Folder::decode(it).ok())
                    .unwrap_or_else(|| anonymous(number, FolderDamaged)),
            };
            if folder.state() == FolderCut {
                folder.set_state(FolderPending);
            }
            catalog.folders.insert(number, folder);
        }
        Ok(catalog)
    }

    /// Returns the steps that durably replace the catalog `old` on the brick with this one.
    pub fn steps_from(&self, old: &Catalog, context: &Context<'_>) -> Result<Vec<Step>, PlanError> {
        if self == old {
            return Ok(Vec::new());
        }
        let mut steps =
            match context.ensure_internal_dir(Gfid::ROOT, DIRECTORY.into(), Gfid::HISTORY) {
                Err(PlanError::Prerequisite(ref it)) if let Prerequisite::Local(steps) = &**it => {
                    // Users do not see the directory, so the root keeps its time.
                    let gfid = Some(Gfid::ROOT);
                    let mtime = context.store.object(Gfid::ROOT)?.mtime;
                    [
                        &steps[..],
                        &[Step::Setattr(SetAttrStep {
                            gfid,
                            mtime,
                            ..SetAttrStep::default()
                        })],
                    ]
                    .concat()
                }
                other => other.map(|()| Vec::new())?,
            };
        let store = |gfid, name: &'static [u8], value: Bytes| {
            [
                Step::Setxattr(SetXattrStep {
                    gfid,
                    name: name.into(),
                    value,
                    new_mode: None,
                }),
                Step::Fsync(FsyncStep {
                    gfid,
                    ..FsyncStep::default()
                }),
            ]
        };
        let entry = |number: &u32| {
            (
                Some(Gfid::HISTORY),
                Bytes::from(number.to_string()),
                Some(Gfid::folder(*number)),
            )
        };
        for (number, folder) in self
            .folders
            .iter()
            .filter(|it| old.folders.get(it.0) != Some(it.1))
        {
            let (parent, name, gfid) = entry(number);
            if !old.folders.contains_key(number) {
                steps.push(Step::Create(CreateStep {
                    parent,
                    name,
                    gfid,
                    mode: libc::S_IFDIR | INTERNAL_DIR_MODE,
                    ..CreateStep::default()
                }));
            }
            steps.extend(store(gfid, XATTR, folder.encode_to_vec().into()));
        }
        if self.highest != old.highest {
            steps.extend(store(
                Some(Gfid::HISTORY),
                XATTR,
                self.highest.to_string().into(),
            ));
        }
        if self.fences != old.fences {
            steps.extend(store(
                Some(Gfid::HISTORY),
                JOB_FENCES_XATTR,
                self.fences.encode_to_vec().into(),
            ));
        }
        let removed = old
            .folders
            .keys()
            .filter(|it| !self.folders.contains_key(it))
            .map(entry);
        steps.extend(
            removed.map(|(parent, name, gfid)| Step::Rmdir(RmDirStep { parent, name, gfid })),
        );
        Ok(steps)
    }

    /// Returns the snapshot catalog in its wire format, labelled as that of replica set `set`.
    pub fn list(&self, set: u32) -> FolderList {
        FolderList {
            set,
            highest: self.highest,
            folders: self.folders.values().cloned().collect(),
            fences: Some(self.fences.clone()),
            ..FolderList::default()
        }
    }

    /// Returns the numbers of the snapshot folders in `range`, whatever their states.
    pub fn numbers(&self, range: impl RangeBounds<u32>) -> impl DoubleEndedIterator<Item = u32> {
        self.folders.range(range).map(|it| *it.0)
    }

    /// Returns the numbers of the deleted snapshots whose folders still exist.
    pub fn dead(&self) -> impl Iterator<Item = u32> {
        self.folders
            .iter()
            .filter(|it| it.1.state() == FolderDead)
            .map(|it| *it.0)
    }

    /// Returns the highest number in `range` of a snapshot for which changes must save old state,
    /// if there is one.
    pub fn newest(&self, range: impl RangeBounds<u32>) -> Option<u32> {
        self.folders
            .range(range)
            .rfind(|it| is_saving(it.1))
            .map(|it| *it.0)
    }

    /// Returns the highest number in `range` of a snapshot that may contain `object`, if there is
    /// one. The object's old state is saved in that snapshot's folder.
    pub(crate) fn target(&self, object: &Object, range: impl RangeBounds<u32>) -> Option<u32> {
        let mut older = self
            .folders
            .range(range)
            .rev()
            .take_while(|it| *it.0 > object.born);
        older
            .find(|it| is_saving(it.1) && covers(it.1, object.project))
            .map(|it| *it.0)
    }

    /// Returns whether large snapshot folders may be divided into subdirectories. The registry
    /// records that with each snapshot. Those of earlier releases may have flat folders.
    pub(crate) fn may_divide(&self) -> bool {
        let mut snapshots = self.folders.values().flat_map(|it| &it.snapshot);
        snapshots.any(|it| it.divides_folders) && !mortar_sys::is_planted("flat-folders")
    }

    /// Returns the snapshot with this `number` and `id`, or `None` unless it is ready and undamaged
    /// in this replica set.
    pub(crate) fn readable(&self, number: u32, id: u64) -> Option<&Snapshot> {
        self.folders
            .get(&number)
            .filter(|it| it.id() == id && it.state() == FolderReady)?
            .snapshot
            .as_ref()
    }

    /// Adds a folder for the new `snapshot`, in the pending state. Idempotent. Fails with EBUSY
    /// unless its number is higher than all earlier ones.
    pub fn prepare(&mut self, snapshot: &Snapshot) -> Result<(), FsError> {
        match self.folders.get(&snapshot.number) {
            Some(folder) if folder.id() == snapshot.id => {}
            None if snapshot.number > self.highest => {
                _ = self.folders.insert(
                    snapshot.number,
                    Folder {
                        snapshot: Some(snapshot.abridged()),
                        ..Folder::default()
                    },
                )
            }
            Some(_) | None => return Err(FsError::Busy),
        }
        self.highest = self.highest.max(snapshot.number);
        Ok(())
    }

    /// Returns whether the snapshot `number` is the newest and still pending, so that its point in
    /// time (the cut) may be fixed now.
    pub fn awaits_cut(&self, number: u32) -> bool {
        let folder = self.folders.get(&number);
        number == self.highest && folder.is_some_and(|it| it.state() == FolderPending)
    }

    /// Moves `snapshot` from state `from` to state `to` in the catalog. Fails with EBUSY if it is
    /// in neither state. Also fails with EBUSY if `to` is `FolderCut` (point in time fixed) and a
    /// newer snapshot exists.
    pub fn advance(
        &mut self,
        snapshot: &Snapshot,
        [from, to]: [FolderState; 2],
    ) -> Result<(), FsError> {
        // Objects and versions that follow a newer snapshot would count as following this one.
        if to == FolderCut && snapshot.number != self.highest {
            return Err(FsError::Busy);
        }
        let folder = self
            .folders
            .get_mut(&snapshot.number)
            .filter(|it| it.id() == snapshot.id && [from, to].contains(&it.state()));
        folder.map(|it| it.set_state(to)).ok_or(FsError::Busy)
    }

    /// Marks the folder of `snapshot` as deleted (dead), if it is in one of `states`. Its files are
    /// reclaimed later.
    pub fn delete(&mut self, snapshot: &Snapshot, states: &[FolderState]) {
        let folder = self
            .folders
            .get_mut(&snapshot.number)
            .filter(|it| [0, snapshot.id].contains(&it.id()) && states.contains(&it.state()));
        folder.into_iter().for_each(|it| it.set_state(FolderDead));
    }

    /// Makes sure that the snapshot folder `number` exists, for saved files that have migrated
    /// here. A missing one is added as deleted.
    pub fn ensure(&mut self, number: u32) {
        self.folders
            .entry(number)
            .or_insert_with(|| anonymous(number, FolderDead));
    }

    /// Removes the folders of deleted snapshots from the catalog, if they are empty.
    pub fn remove_empty(&mut self, store: &dyn Store) {
        self.folders.retain(|number, it| {
            it.state() != FolderDead || !store.is_empty_dir(Gfid::folder(*number)).unwrap_or(false)
        });
    }

    /// Marks all snapshots as damaged, because changes may have been applied without saving the old
    /// state.
    pub fn damage(&mut self) {
        self.folders
            .iter_mut()
            .filter(|it| it.1.state() != FolderDead)
            .for_each(|it| it.1.set_state(FolderDamaged));
    }

    /// Searches the snapshot folders for a saved file whose kind and gfid satisfy `is_wanted`.
    /// Needs no locks, because it searches the newest folder first and files move only to older
    /// folders.
    pub fn find(
        &self,
        store: &dyn Store,
        is_wanted: impl Fn(FileKind, Gfid) -> bool,
    ) -> Result<Option<HistoryName>, BrickError> {
        for number in self.numbers(..).rev() {
            for file in files_in(store, number) {
                let (name, file) = file?;
                if file.gfid.is_some_and(|it| is_wanted(name.kind, it)) {
                    return Ok(Some(name));
                }
            }
        }
        Ok(None)
    }

    /// Returns whether some snapshot preserves the objects of exactly one of the quotas `one` and
    /// `other`.
    pub(crate) fn separates(&self, [one, other]: [u32; 2]) -> bool {
        self.folders
            .values()
            .any(|it| is_saving(it) && covers(it, one) != covers(it, other))
    }

    /// Makes each snapshot that saves the objects of one of the two quotas `projects` save those of
    /// both. An object that moves between them is then still saved.
    pub fn join(&mut self, projects: [u32; 2]) {
        for folder in self
            .folders
            .values_mut()
            .filter(|it| is_saving(it) && projects.iter().any(|project| covers(it, *project)))
        {
            projects.into_iter().for_each(|it| extend(folder, it));
        }
    }

    /// Copies from `known` the snapshots that were taken before the replica set `this` was added.
    /// That happens only once, so that a snapshot which has been deleted here does not return.
    pub fn adopt(&mut self, known: &FolderList, this: u32) {
        if self.highest == 0 {
            for folder in known
                .folders
                .iter()
                .filter(|it| it.state() == FolderReady && !has_taken_part(it, this))
            {
                if self
                    .folders
                    .get(&folder.number())
                    .is_none_or(|it| it.id() == 0 && it.state() == FolderPending)
                {
                    self.folders.insert(folder.number(), folder.clone());
                }
            }
        }
        self.highest = self.highest.max(known.highest);
    }

    /// Updates the catalog of replica set `this` before objects migrate in from the set whose
    /// catalog is `source`. A snapshot that the source has deleted or lost is marked as damaged
    /// here, because the objects' old state may not have been saved.
    ///
    /// Fails with EBUSY if `source` is outdated, or if a restore or clone bars mounts from either
    /// set.
    pub fn admit(&mut self, source: &FolderList, this: u32) -> Result<(), FsError> {
        // An object must not leave a fence behind, or take its opens past the job's search for
        // them.
        if source
            .fences
            .iter()
            .chain([&self.fences])
            .flat_map(|it| &it.raised)
            .any(|it| it.excludes_clients && !it.is_secondary)
        {
            return Err(FsError::Busy);
        }
        self.adopt(source, this);
        let theirs = BTreeMap::from_iter(source.folders.iter().map(|it| (it.id(), it)));
        for (number, own) in self
            .folders
            .iter_mut()
            .filter(|it| is_saving(it.1) || it.1.state() == FolderPending)
        {
            match theirs.get(&own.id()) {
                Some(their) if is_saving(their) || their.state() == FolderPending => {
                    their.other_projects.iter().for_each(|it| extend(own, *it));
                    own.saves_all |= their.saves_all;
                }
                // The list is outdated, or its set was restored from a backup.
                None if *number > source.highest
                    && own.state() == FolderReady
                    && has_taken_part(own, source.set) =>
                {
                    return Err(FsError::Busy);
                }
                None if *number > source.highest => {}
                Some(_) | None => own.set_state(FolderDamaged),
            }
        }
        Ok(())
    }
}
