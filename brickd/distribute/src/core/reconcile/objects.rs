//! Walks the objects of a restored set: removes the superseded ones, and links the claimed ones.

use brickd_namespace::plan::{is_internal, unseen_rename};
use bytes::Bytes;
use mortar_common::destruction::Site;
use mortar_common::link_dir::LinkDir;
use mortar_common::placement::{SetIndex, name_hash};
use mortar_common::{Gfid, pointer};
use mortar_proto::data::change::Step;
use mortar_proto::data::migrate::Action;
use mortar_proto::data::{LinkStep, Object, Redirects, Repoint, RmDirStep};

use super::super::migration::{self, SkipReason, unlink_step};
use super::super::{confirm, ensure_link_dir, generation, list_entries, make_durable};
use super::Reconciler;
use super::holdings::{REMOTE_TIMEOUT, has_root, has_same_data};
use super::inventory::Claim;

/// Whether the entries of a local directory are names in the volume.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Standing {
    Live,
    Superseded,
    /// The directory is a [`LinkDir`].
    Links,
}

struct Entry {
    parent: Gfid,
    standing: Standing,
    name: Bytes,
    gfid: Gfid,
}

enum Visit {
    Enter(Gfid, Standing),
    /// A superseded object, with its current attributes. A directory is empty by then.
    Remove(Entry, Box<Object>),
}

impl Reconciler<'_> {
    pub(super) fn repair_objects(&mut self) -> Result<(), SkipReason> {
        let root = match has_root(self.set) {
            true => Standing::Live,
            false => Standing::Superseded,
        };
        let mut visits = vec![Visit::Enter(Gfid::ROOT, root)];
        // These are listed first, because the walk adds to them.
        for dir in LinkDir::all() {
            self.enter(dir.gfid(), Standing::Links, &mut visits)?;
        }
        while let Some(visit) = visits.pop() {
            match visit {
                Visit::Enter(parent, standing) => self.enter(parent, standing, &mut visits)?,
                Visit::Remove(entry, current) => self.remove_superseded(&entry, &current)?,
            }
        }
        Ok(())
    }

    fn enter(
        &mut self,
        parent: Gfid,
        standing: Standing,
        visits: &mut Vec<Visit>,
    ) -> Result<(), SkipReason> {
        let mut listed = list_entries(self.set, parent, parent)?;
        listed.retain(|it| {
            it.gfid
                .is_some_and(|it| !is_internal(it) && !it.is_in_every_set())
        });
        let owned = self.owned_elsewhere(listed.iter().filter_map(|it| it.gfid))?;
        for found in listed {
            let gfid = found.gfid.unwrap_or_default();
            let is_dir = found.is_dir();
            let entry = Entry {
                parent,
                standing,
                name: found.name,
                gfid,
            };
            let own_standing = if let Some(current) = owned.get(&gfid) {
                visits.push(Visit::Remove(entry, Box::new(*current)));
                Standing::Superseded
            } else {
                self.link_claims(&entry)?;
                Standing::Live
            };
            if is_dir {
                visits.push(Visit::Enter(gfid, own_standing));
            }
        }
        Ok(())
    }

    fn remove_superseded(&mut self, entry: &Entry, current: &Object) -> Result<(), SkipReason> {
        let (
            Entry {
                parent, name, gfid, ..
            },
            old,
        ) = (entry, self.set.store().object(entry.gfid)?);
        if entry.standing == Standing::Live {
            self.adopt_link(*parent, name, *gfid)?;
        }
        self.superseded += u64::from(old.is_dir() || old.nlink <= 1);
        if old.is_dir() {
            // Unlike an rmdir, a rename can leave the parent's times unchanged.
            let away = self.unreferenced_name(entry);
            self.rename_to_link(&old, entry, &away)?;
            return self.order(Step::Rmdir(RmDirStep {
                parent: Some(Gfid::link_dir_of(&away)),
                name: away,
                gfid: old.gfid,
            }));
        }
        let has_data = old.is_file() && old.size > 0;
        if has_data && old.nlink <= 1 && !self.is_redundant(&old, current)? {
            self.changed += 1;
            return self.set_aside(&old, (*parent, name));
        }
        let is_behind = generation::is_behind(self.set);
        confirm(self.set, Site::SupersededObject, is_behind, *gfid)?;
        self.order(unlink_step(*parent, name, *gfid, false))
    }

    /// Returns whether the superseded file `old` has the content of its `current` version. Size and
    /// mtime can only disprove that: an application may overwrite a file and restore its mtime.
    fn is_redundant(&self, old: &Object, current: &Object) -> Result<bool, SkipReason> {
        // An unlinked file ends with its last close.
        if current.nlink == 0 || (old.size, old.mtime) != (current.size, current.mtime) {
            return Ok(false);
        }
        for other in &self.authorities {
            if has_same_data(self.set, *other, old.gfid.unwrap_or_default(), old.size)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Recreates the internal links through which directory entries in other replica sets refer to
    /// the object of `entry`, which stays in this restored set. If `entry` cannot stay beside them,
    /// as for a directory, it becomes such a link or is removed.
    fn link_claims(&mut self, entry: &Entry) -> Result<(), SkipReason> {
        let Entry {
            parent,
            standing,
            name,
            gfid,
        } = entry;
        let claims = self.inventory.claims.get(gfid).map_or(&[][..], |it| it);
        if *standing != Standing::Superseded && claims.is_empty() {
            return Ok(());
        }
        let (store, object) = (self.set.store(), self.set.store().object(*gfid)?);
        let is_missing = |claim: &&Claim| {
            store
                .lookup(Gfid::link_dir_of(&claim.link), &claim.link)
                .is_err()
        };
        if object.is_dir() {
            let link = claims
                .first()
                .map_or_else(|| self.unreferenced_name(entry), |it| it.link.clone());
            if store.lookup(Gfid::link_dir_of(&link), &link).is_err() {
                self.rename_to_link(&object, entry, &link)?;
            }
        } else {
            for claim in claims.iter().filter(is_missing) {
                ensure_link_dir(self.set, &claim.link)?;
                let link = LinkStep {
                    gfid: Some(*gfid),
                    parent: Some(Gfid::link_dir_of(&claim.link)),
                    name: claim.link.clone(),
                    ..LinkStep::default()
                };
                self.order(Step::Link(link))?;
            }
            let id = pointer::pointer_to(*gfid, name).map(|(id, _)| id);
            let is_replaced = claims
                .iter()
                .any(|it| Some(it.pointer_id) == id && it.link != name);
            match standing {
                Standing::Superseded if store.object(*gfid)?.nlink <= 1 => {
                    let away = self.unreferenced_name(entry);
                    self.rename_to_link(&object, entry, &away)?;
                }
                Standing::Links if !is_replaced => {}
                Standing::Superseded | Standing::Links => {
                    self.order(unlink_step(*parent, name, *gfid, false))?
                }
                Standing::Live => {}
            }
        }
        for claim in claims {
            self.redirect(claim)?;
        }
        Ok(())
    }

    fn rename_to_link(
        &self,
        object: &Object,
        entry: &Entry,
        link: &Bytes,
    ) -> Result<(), SkipReason> {
        let from = (entry.parent, &entry.name);
        self.order_planned(|it| {
            Ok(vec![unseen_rename(
                object,
                from,
                (it.ensure_link_dir(link)?, link),
            )])
        })
    }

    /// Updates `claim`, a directory entry in another replica set, to point back to this set, if its
    /// object had migrated to a set that has since lost the object.
    fn redirect(&self, claim: &Claim) -> Result<(), SkipReason> {
        let Some(to) = claim.to_redirect else {
            return Ok(());
        };
        make_durable(self.set, Gfid::link_dir_of(&claim.link))?;
        let pointers = vec![Repoint {
            pointer: Some(claim.pointer_id),
            home: SetIndex::to_home(Some(self.set.index())),
            away: claim.link.clone(),
        }];
        let message = (Action::Redirect(Redirects { pointers }), &[][..]);
        migration::send(self.set, (to, Gfid::SUPERSEDED), message, REMOTE_TIMEOUT).map(drop)
    }

    /// Returns an internal name under [`Gfid::REMOTE`] for the object of `entry`, to which no
    /// directory entry points. The scan for lost objects later quarantines such links.
    fn unreferenced_name(&self, entry: &Entry) -> Bytes {
        let id = entry.gfid.pointer(name_hash(entry.parent, &entry.name));
        pointer::build_remote_name(&entry.name, id, self.set.index().0, LinkDir::Top).into()
    }
}
