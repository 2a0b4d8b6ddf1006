//! Prepares the objects of a batch while they are in use: verifies and detaches them, and announces
//! the migration to the clients that have them open.

use brickd_namespace::keys::Keys;
use brickd_namespace::plan::{is_internal, pointer_dir_of, read_pointer};
use brickd_store::brick::SpaceClass;
use bytes::Bytes;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid, pointer};
use mortar_proto::data::{Object, ReadDir};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::super::location::pointer_resolves_here;
use super::super::{list_objects, versions_dir};
use super::{
    BATCH_BYTES_MAX, BATCH_OBJECTS_MAX, REMOTE_TIMEOUT, Root, Run, SMALL_FILE_BYTES, SkipReason,
    Unit,
};

/// A directory whose pointers fill a listing page of this size is copied before the cutover.
const POINTER_PAGE_BYTES: u64 = 4 << 10;
/// The inodes and bytes that detaching leaves free in the reserve.
const SPARE_OBJECTS: u64 = 8;
const SPARE_BYTES: u64 = 1 << 20;

/// Returns whether `object` may migrate together with its parent directory: it is small, has one
/// link, and is not a directory.
pub(super) fn can_accompany(object: &Object) -> bool {
    !object.is_dir() && object.nlink == 1 && object.size <= SMALL_FILE_BYTES
}

impl Run<'_> {
    /// Prepares each object of the batch for its migration, and adds it to `self.roots`. An object
    /// that is not ready is skipped. Fails only if the brick fails or the target set is
    /// unavailable.
    pub(super) fn prepare(&mut self) -> Result<(), SkipReason> {
        for unit in self.batch.units {
            if unit.links.is_empty()
                && super::history::is_removed(self.set, unit.object)
                && self.reserve(unit.object).is_ok()
            {
                self.removed.push(unit.object);
                continue;
            }
            match self.prepare_unit(unit) {
                Ok(root) => self.roots.push(root),
                Err(fatal @ (SkipReason::TargetUnavailable(_) | SkipReason::Brick(_))) => {
                    return Err(fatal);
                }
                Err(reason) => self.skipped.push(reason),
            }
        }
        Ok(())
    }

    fn prepare_unit(&mut self, unit: &Unit) -> Result<Root, SkipReason> {
        let (set, gfid) = (self.set, unit.object);
        let object = self.track(gfid)?;
        if gfid == Gfid::ROOT
            && set
                .layout()
                .is_none_or(|it| it.home_of(gfid) != set.index())
        {
            return Err(FsError::Stale.into());
        }
        if !has_link_count(&object, unit.links.len()) {
            return Err(FsError::Again.into());
        }
        if object.is_dir() {
            versions_dir::remove_from(set, gfid)?;
        }
        self.announce(gfid)?;
        let mut root = Root {
            gfid,
            object,
            links: Vec::new(),
            children: Vec::new(),
            is_precopied: object.is_file() && object.size > self.batch.precopy_bytes,
        };
        for (parent, name) in &unit.links {
            root.links.push(self.remote_link(gfid, *parent, name)?);
        }
        root.links.sort();
        root.links.dedup();
        if object.is_dir() {
            set.writes().track_pointers(gfid);
            self.choose_children(&mut root)?;
            let page = ReadDir {
                gfid: Some(pointer_dir_of(gfid)),
                max_bytes: self.batch.precopy_bytes.clamp(1, POINTER_PAGE_BYTES) as u32,
                ..ReadDir::default()
            };
            root.is_precopied = set.store().read_dir(&page).is_ok_and(|it| !it.end);
        }
        Ok(root)
    }

    fn reserve(&mut self, gfid: Gfid) -> Result<(), FsError> {
        if self.set.migrations.record_of(gfid).is_some() || !self.set.writes().track(gfid) {
            return Err(FsError::Again);
        }
        self.tracked.push(gfid);
        Ok(())
    }

    /// Reserves the object `gfid` for this migration and starts tracking its changes. Verifies the
    /// object, and returns its attributes.
    pub(super) fn track(&mut self, gfid: Gfid) -> Result<Object, SkipReason> {
        self.reserve(gfid)?;
        let object = self.set.store().object(gfid)?;
        if object.is_file() {
            (self.batch.verify)(gfid)?;
        }
        Ok(object)
    }

    /// Returns the internal name under [`Gfid::REMOTE`] that corresponds to the link `name` of
    /// `object` in `parent`. An ordinary entry is first turned into a cross-set entry, which
    /// creates that name.
    fn remote_link(&self, object: Gfid, parent: Gfid, name: &Bytes) -> Result<Bytes, SkipReason> {
        let (set, store) = (self.set, self.set.store());
        if parent.is_link_dir() {
            // The link may have no pointer yet, or be the stale copy in a restored brick.
            return match pointer_resolves_here(set, object, name, REMOTE_TIMEOUT) {
                Some(true) => Ok(name.clone()),
                Some(false) if store.lookup(parent, name).is_ok() => Err(SkipReason::Unreferenced),
                Some(false) => Err(FsError::Again.into()),
                None => Err(SkipReason::TargetUnavailable(FsError::SetDown)),
            };
        }
        self.detach(parent, name, set.index())?;
        let id = store.lookup(pointer_dir_of(parent), name)?.gfid;
        let found = read_pointer(store, id.unwrap_or_default())?;
        let found = found.filter(|it| it.object == object && it.home == Some(set.index()));
        Ok(found.ok_or(FsError::Stale)?.remote_name.into())
    }

    /// Turns the ordinary entry `name` in `parent` into a pointer (a symlink that locates the
    /// object), so that entry and object can migrate separately. `entry_set` is the replica set
    /// that is expected to hold the pointer afterwards.
    pub(super) fn detach(
        &self,
        parent: Gfid,
        name: &Bytes,
        entry_set: SetIndex,
    ) -> Result<(), SkipReason> {
        // A full set must be able to migrate its first file away.
        let free = self.set.store().free_space(SpaceClass::Heal)?;
        if self.has_detached.replace(true)
            && (free.objects < SPARE_OBJECTS || free.bytes < SPARE_BYTES)
        {
            return Err(FsError::NoSpace.into());
        }
        // The log of a mount may have further writes to a new file.
        self.set.recall_delegations(&[parent])?;
        let nonce = xxh3_64_with_seed(name, self.batch.attempt ^ parent.lo);
        let keys = Keys::for_entry(parent, name);
        self.order(keys, |it| it.detach((parent, name), nonce, entry_set))
    }

    /// Chooses the small files that migrate together with the directory `root`, and adds them to
    /// its children. Turns the directory's other entries into cross-set entries, so that their
    /// objects can stay here.
    fn choose_children(&mut self, root: &mut Root) -> Result<(), SkipReason> {
        let (mut bytes, mut saved) = (0, 0);
        for (name, object) in list_objects(self.set, root.gfid)? {
            let gfid = object.gfid.unwrap_or_default();
            if is_internal(gfid) {
                continue;
            }
            let has_room = (self.tracked.len() as u64) < 2 * BATCH_OBJECTS_MAX
                && bytes + object.size <= BATCH_BYTES_MAX;
            let accompanies = root.gfid != Gfid::ROOT && has_room && can_accompany(&object);
            // Its history is copied during the cutover too.
            let history = if accompanies {
                self.set.history_of(gfid)?
            } else {
                Vec::new()
            };
            let with_history = (
                bytes + object.size + history.iter().map(|it| it.1.blocks * 512).sum::<u64>(),
                saved + history.len() as u64,
            );
            if accompanies
                && with_history.0 <= BATCH_BYTES_MAX
                && with_history.1 <= BATCH_OBJECTS_MAX
                && self.track(gfid).is_ok()
            {
                (bytes, saved) = with_history;
                root.children.push((name, gfid));
            } else {
                self.detach(root.gfid, &name, self.batch.to)?;
            }
        }
        Ok(())
    }

    /// Announces the migration to each client that has `file` open. Fails with EBUSY if one reports no
    /// session with the target set.
    pub(super) fn announce(&mut self, file: Gfid) -> Result<(), SkipReason> {
        let holders = self.set.sessions(|sessions| sessions.holders(file));
        for session in holders.ok_or(FsError::Again)?.sessions {
            if !self.announced.contains_key(&(session, file)) {
                let there = self.set.announce_migration(session, file, self.batch.to);
                self.announced.insert((session, file), there);
            }
            self.announced[&(session, file)].ok_or(FsError::Busy)?;
        }
        Ok(())
    }
}

/// Returns whether `object` has exactly `links` links in this set.
pub(super) fn has_link_count(object: &Object, links: usize) -> bool {
    match object.is_dir() {
        true => links == usize::from(object.gfid != Some(Gfid::ROOT)),
        false => links == object.nlink as usize,
    }
}

impl Root {
    /// Returns the names under which this object is linked in the migration's record directory. An
    /// unlinked file gets one generated name.
    pub(super) fn record_links(&self) -> Vec<Bytes> {
        match self.links.is_empty() && self.gfid != Gfid::ROOT {
            true => vec![pointer::orphan_link_name(self.gfid).into()],
            false => self.links.clone(),
        }
    }
}
