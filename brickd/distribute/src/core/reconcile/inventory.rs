//! Collects the pointers and links of the other sets that concern a restored set. Its size is
//! proportional to the number of that set's pointers, plus the volume's pointers to directories.

use std::collections::{BTreeMap, BTreeSet};

use brickd_namespace::plan::{RemoteObject, pointer_dir_of};
use bytes::Bytes;
use mortar_common::link_dir::LinkDir;
use mortar_common::placement::{Layout, SetIndex};
use mortar_common::{FsError, Gfid, Pointer, pointer};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{DirEntry, Holding, Lookup, ReadDir, result};

use super::super::migration::SkipReason;
use super::super::{op, request_one};
use super::holdings::{self, REMOTE_TIMEOUT};
use crate::Distributor;

/// A link under [`Gfid::REMOTE`] of another set.
#[derive(Clone)]
pub(super) struct ForeignLink {
    pub pointer_id: Gfid,
    /// What its pointer must say.
    pub pointer: Pointer,
    location: (SetIndex, Gfid),
}

impl ForeignLink {
    /// Returns whether the directory entry for this internal link was lost when a replica set was
    /// restored from a backup. `authorities` are the up-to-date sets, which are searched for the
    /// entry. Two entries must never share a link: removing either would delete the object.
    pub fn has_lost_pointer(
        &self,
        set: &Distributor,
        authorities: &[SetIndex],
    ) -> Result<bool, SkipReason> {
        // An authority creates a link before its pointer. The quarantine collects one that stays alone.
        let creator = pointer::pointer_to(self.pointer.object, &self.pointer.remote_name);
        if creator.is_none_or(|(_, it)| authorities.contains(&SetIndex(it))) {
            return Ok(false);
        }
        // The first search misses a pointer that moves against its order.
        for other in authorities.iter().rev() {
            if !holdings::query(set, *other, &[self.pointer_id])?
                .held
                .is_empty()
            {
                return Ok(false);
            }
        }
        // The link may have been removed, and then its pointer, since the listing.
        let (home, directory) = self.location;
        let lookup = Lookup {
            parent: Some(directory),
            name: self.pointer.remote_name.clone().into(),
        };
        let reply = request_one(set, home, op(OpKind::Lookup(lookup)), REMOTE_TIMEOUT);
        match reply.map(|it| it.errno) {
            Some(0) => Ok(true),
            Some(libc::ENOENT | libc::ESTALE) => Ok(false),
            Some(_) | None => Err(FsError::Again.into()),
        }
    }
}

/// A pointer to an object that the local brick has.
pub(super) struct Claim {
    pub pointer_id: Gfid,
    /// The name of the link that it needs under [`Gfid::REMOTE`].
    pub link: Bytes,
    /// The set that has the pointer, if the pointer leads elsewhere and must be redirected.
    pub to_redirect: Option<SetIndex>,
}

#[derive(Default)]
pub(super) struct Inventory {
    /// By object: its links that have no pointer in another set.
    pub links: BTreeMap<Gfid, Vec<ForeignLink>>,
    /// By object: the pointers whose link the local brick lacks.
    pub claims: BTreeMap<Gfid, Vec<Claim>>,
    /// The local pointers that have moved to another set.
    pub moved_pointers: BTreeSet<Gfid>,
    /// The objects that another set is renaming, possibly into this one.
    pub renamed: BTreeSet<Gfid>,
    /// For each directory that a pointer leads to: the top of the subtree that has the pointer.
    pub parents: BTreeMap<Gfid, Gfid>,
}

impl Inventory {
    pub fn take(
        set: &Distributor,
        layout: &Layout,
        authorities: &[SetIndex],
    ) -> Result<Self, SkipReason> {
        let mut inventory = Inventory::default();
        for other in authorities {
            let link_dirs = Vec::from_iter(LinkDir::all().map(LinkDir::gfid));
            for dir in holdings::query(set, *other, &link_dirs)?.held {
                let mut links = Listing::of(*other, gfid_of(&dir));
                while let Some(mut page) = links.next(set)? {
                    if !gfid_of(&dir).is_link_dir() {
                        // The listing of a quarantine directory includes its pointers.
                        let listed = Vec::from_iter(page.iter().filter_map(|it| it.gfid));
                        let held = holdings::query(set, *other, &listed)?.held;
                        let held = BTreeSet::from_iter(held.iter().map(gfid_of));
                        page.retain(|it| it.gfid.is_some_and(|it| held.contains(&it)));
                    }
                    inventory.add_links(set, (*other, gfid_of(&dir)), page, authorities)?;
                }
            }
            let mut intents = Listing::of(*other, Gfid::RENAME_INTENTS);
            while let Some(page) = intents.next(set)? {
                inventory.renamed.extend(named_in(&page));
            }
            let mut pointer_dirs = Listing::of(*other, Gfid::POINTERS);
            while let Some(page) = pointer_dirs.next(set)? {
                for directory in holdings::query(set, *other, &named_in(&page))?.held {
                    inventory.add_pointers(set, layout, *other, &directory)?;
                }
            }
        }
        Ok(inventory)
    }

    fn add_links(
        &mut self,
        set: &Distributor,
        (home, directory): (SetIndex, Gfid),
        page: Vec<DirEntry>,
        authorities: &[SetIndex],
    ) -> Result<(), SkipReason> {
        let with_id =
            |entry: DirEntry| Some((pointer::pointer_to(entry.gfid?, &entry.name)?.0, entry));
        let mut links: BTreeMap<Gfid, DirEntry> = page.into_iter().filter_map(with_id).collect();
        for other in authorities {
            for held in holdings::query(set, *other, &Vec::from_iter(links.keys().copied()))?.held {
                links.remove(&gfid_of(&held));
            }
        }
        for (pointer_id, entry) in links {
            let pointer = Pointer {
                object: entry.gfid.unwrap_or_default(),
                file_type: entry.r#type << 12,
                remote_name: entry.name.into(),
                home: Some(home),
            };
            self.links
                .entry(pointer.object)
                .or_default()
                .push(ForeignLink {
                    pointer_id,
                    pointer,
                    location: (home, directory),
                });
        }
        Ok(())
    }

    fn add_pointers(
        &mut self,
        set: &Distributor,
        layout: &Layout,
        other: SetIndex,
        directory: &Holding,
    ) -> Result<(), SkipReason> {
        let (store, mut listing) = (
            set.store(),
            Listing::of(other, pointer_dir_of(gfid_of(directory))),
        );
        while let Some(page) = listing.next(set)? {
            let ids = Vec::from_iter(page.iter().filter_map(|it| it.gfid));
            for held in holdings::query(set, other, &ids)?.held {
                let (pointer_id, Some(pointer)) =
                    (gfid_of(&held), Pointer::from_text(&held.pointer))
                else {
                    continue;
                };
                if store.object(pointer_id).is_ok() {
                    self.moved_pointers.insert(pointer_id);
                }
                if pointer.file_type == libc::S_IFDIR {
                    self.parents
                        .extend(directory.top.map(|top| (pointer.object, top)));
                }
                self.add_claim(set, layout, (other, pointer_id), pointer);
            }
        }
        Ok(())
    }

    /// Records that `pointer`, the directory entry `pointer_id` in replica set `other`, needs an
    /// internal link on this brick. Does nothing if the brick has that link or lacks the object.
    pub fn add_claim(
        &mut self,
        set: &Distributor,
        layout: &Layout,
        (other, pointer_id): (SetIndex, Gfid),
        pointer: Pointer,
    ) {
        let store = set.store();
        let leads_here = RemoteObject::of(&pointer).home_set(layout) == set.index();
        let is_linked = leads_here
            && store
                .lookup(
                    Gfid::link_dir_of(&pointer.remote_name),
                    &pointer.remote_name,
                )
                .is_ok();
        if !is_linked && store.object(pointer.object).is_ok() {
            let link = match leads_here {
                true => pointer.remote_name,
                false => pointer::next_remote_name(&pointer.remote_name, 0),
            };
            let claim = Claim {
                pointer_id,
                link: link.into(),
                to_redirect: (!leads_here).then_some(other),
            };
            self.claims.entry(pointer.object).or_default().push(claim);
        }
    }
}

/// Returns the gfids that are encoded in the names of the directory entries in `page`.
fn named_in(page: &[DirEntry]) -> Vec<Gfid> {
    page.iter()
        .filter_map(|it| str::from_utf8(&it.name).ok()?.parse().ok())
        .collect()
}

pub(super) fn gfid_of(holding: &Holding) -> Gfid {
    holding.object.and_then(|it| it.gfid).unwrap_or_default()
}

/// A listing of an internal directory of another set.
struct Listing {
    other: SetIndex,
    next: Option<ReadDir>,
}

impl Listing {
    fn of(other: SetIndex, directory: Gfid) -> Self {
        Listing {
            other,
            next: Some(ReadDir::first(directory)),
        }
    }

    fn next(&mut self, set: &Distributor) -> Result<Option<Vec<DirEntry>>, SkipReason> {
        let Some(request) = self.next.take() else {
            return Ok(None);
        };
        let reply = request_one(
            set,
            self.other,
            op(OpKind::Readdir(request.clone())),
            REMOTE_TIMEOUT,
        );
        let reply = reply.ok_or(SkipReason::TargetUnavailable(FsError::SetDown))?;
        match (reply.errno, reply.ok) {
            (0, Some(result::Ok::Readdir(page))) => {
                self.next = request.after(&page);
                Ok(Some(page.entries))
            }
            (libc::ESTALE | libc::ENOENT, _) => Ok(None),
            _ => Err(FsError::Io.into()),
        }
    }
}
