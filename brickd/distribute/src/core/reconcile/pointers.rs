//! Repairs the pointers of a restored set. Removing one never unlinks its target.

use brickd_namespace::plan::{RemoteObject, pointer_dir_of, read_pointer};
use bytes::Bytes;
use mortar_common::{Gfid, Pointer, pointer};
use mortar_proto::data::change::Step;
use mortar_proto::data::{FreeStep, SetXattrStep};

use super::super::list_entries;
use super::super::migration::{SkipReason, unlink_step};
use super::super::recovery::gfids_named_in;
use super::Reconciler;
use super::holdings::{has_root, top_of};

struct LocalPointer {
    name: Bytes,
    id: Gfid,
    pointer: Pointer,
}

impl Reconciler<'_> {
    /// Deletes the records of the cross-set renames that were in progress when the restored backup
    /// was taken. Repeating such a rename could remove a link that a current name needs.
    pub(super) fn forget_renames(&self) -> Result<(), SkipReason> {
        for directory in [Gfid::RENAME_INTENTS, Gfid::STAGED_POINTERS] {
            for entry in list_entries(self.set, directory, directory)? {
                self.order(unlink_step(
                    directory,
                    &entry.name,
                    entry.gfid.unwrap_or_default(),
                    false,
                ))?;
            }
        }
        Ok(())
    }

    /// Frees the nameless cross-set entries restored from a backup, without unlinking their remote
    /// objects, which are left to the quarantine. Such an entry may record an unfinished link that
    /// was acknowledged after the backup.
    pub(super) fn forget_deferred_unlinks(&self) -> Result<(), SkipReason> {
        for pointer_id in self.set.sessions(|it| it.deferred_unlinks()) {
            self.order(Step::Free(FreeStep {
                gfid: Some(pointer_id),
                lost_path: None,
            }))?;
        }
        Ok(())
    }

    pub(super) fn repair_pointers(&mut self) -> Result<(), SkipReason> {
        let mut directories = Vec::from_iter(gfids_named_in(self.set, Gfid::POINTERS)?);
        let owned = self.owned_elsewhere(directories.clone())?;
        let is_superseded =
            |it: &mut Gfid| owned.contains_key(it) || *it == Gfid::ROOT && !has_root(self.set);
        for directory in Vec::from_iter(directories.extract_if(.., is_superseded)) {
            for entry in list_entries(self.set, pointer_dir_of(directory), directory)? {
                self.remove_pointer(directory, &entry.name, entry.gfid.unwrap_or_default())?;
            }
            self.order_planned(|it| Ok(Vec::from_iter(it.pointer_dir_removal(directory)?)))?;
        }
        for directory in directories {
            let mut unmatched = Vec::new();
            for local in self.pointers_of(directory)? {
                if !self.follow_link(&local)? {
                    unmatched.push(local);
                }
            }
            let owned = self.owned_elsewhere(unmatched.iter().map(|it| it.pointer.object))?;
            for LocalPointer { name, id, pointer } in unmatched {
                let object = pointer.object;
                let is_renamed = self.inventory.moved_pointers.contains(&id)
                    || pointer.file_type == libc::S_IFDIR
                        && self.inventory.claims.contains_key(&object);
                if is_renamed || owned.contains_key(&object) {
                    self.remove_pointer(directory, &name, id)?;
                    if self.set.store().lookup(directory, &name).is_err() {
                        self.adopt_link(directory, &name, object)?;
                    }
                } else if self.set.store().lookup(directory, &name).is_err() {
                    self.inventory.add_claim(
                        self.set,
                        self.layout,
                        (self.set.index(), id),
                        pointer,
                    );
                }
            }
        }
        Ok(())
    }

    /// Redirects `local`, a cross-set entry restored from a backup, to the link that an up-to-date
    /// replica set holds for it. Returns `false` if no such set has that link.
    fn follow_link(&self, local: &LocalPointer) -> Result<bool, SkipReason> {
        let mut links = self
            .inventory
            .links
            .get(&local.pointer.object)
            .into_iter()
            .flatten();
        let Some(link) = links.find(|it| it.pointer_id == local.id) else {
            return Ok(false);
        };
        let home_of = |it| RemoteObject::of(it).home_set(self.layout);
        let (home, name) = (home_of(&link.pointer), &link.pointer.remote_name);
        if (home, name) != (home_of(&local.pointer), &local.pointer.remote_name) {
            let redirect = SetXattrStep {
                gfid: Some(local.id),
                name: Bytes::from_static(pointer::HOME_XATTR),
                value: Pointer::home_xattr_value(home, name).into(),
                new_mode: None,
            };
            self.order(Step::Setxattr(redirect))?;
        }
        Ok(true)
    }

    /// Creates `name` in `directory` as a cross-set entry for `object`, reusing an internal link of
    /// the object whose entry was lost in a restore. Creates nothing if there is no such link: all
    /// current names of the object are then in other replica sets.
    pub(super) fn adopt_link(
        &self,
        directory: Gfid,
        name: &Bytes,
        object: Gfid,
    ) -> Result<(), SkipReason> {
        let store = self.set.store();
        if let Ok(hidden) = store.lookup(pointer_dir_of(directory), name) {
            self.remove_pointer(directory, name, hidden.gfid.unwrap_or_default())?;
        }
        // Such a link may belong to the rename, which removes it if it is refused.
        if self.inventory.renamed.contains(&object) {
            return Ok(());
        }
        for link in self.inventory.links.get(&object).into_iter().flatten() {
            if store.object(link.pointer_id).is_err()
                && link.has_lost_pointer(self.set, &self.authorities)?
            {
                return self.order_planned(|it| {
                    let step =
                        it.pointer_step((directory, name), link.pointer_id, &link.pointer)?;
                    Ok(vec![Step::Create(step)])
                });
            }
        }
        Ok(())
    }

    /// Removes each cross-set directory entry that makes a directory its own ancestor. Entries
    /// restored from a backup can form such a cycle with current ones, and the cycle would be
    /// unreachable from the root.
    pub(super) fn break_cycles(&mut self) -> Result<(), SkipReason> {
        let mut parents = std::mem::take(&mut self.inventory.parents);
        for directory in gfids_named_in(self.set, Gfid::POINTERS)? {
            if self.set.store().object(directory).is_err() {
                continue;
            }
            let top = top_of(self.set, directory)?;
            for local in self.pointers_of(directory)? {
                let target = local.pointer.object;
                if local.pointer.file_type != libc::S_IFDIR {
                    continue;
                }
                let ancestors = std::iter::successors(Some(top), |it| parents.get(it).copied());
                if ancestors.take(parents.len() + 1).any(|it| it == target) {
                    self.remove_pointer(directory, &local.name, local.id)?;
                } else {
                    parents.entry(target).or_insert(top);
                }
            }
        }
        Ok(())
    }

    fn pointers_of(&self, directory: Gfid) -> Result<Vec<LocalPointer>, SkipReason> {
        let mut pointers = Vec::new();
        for entry in list_entries(self.set, pointer_dir_of(directory), directory)? {
            let (name, id) = (entry.name, entry.gfid.unwrap_or_default());
            let pointer = read_pointer(self.set.store(), id)?;
            pointers.extend(pointer.map(|pointer| LocalPointer { name, id, pointer }));
        }
        Ok(pointers)
    }

    fn remove_pointer(&self, directory: Gfid, name: &Bytes, id: Gfid) -> Result<(), SkipReason> {
        self.order(unlink_step(pointer_dir_of(directory), name, id, false))
    }
}
