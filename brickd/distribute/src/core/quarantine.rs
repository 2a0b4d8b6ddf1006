//! Quarantines objects whose pointer in another replica set is missing.
//!
//! A missing pointer does not prove that the object was deleted: the other set may have been lost,
//! or restored from a backup. So nothing is freed here. The object is renamed into a directory of
//! this set that root sees as `/.mortar-quarantine-SET`. It keeps its name, which contains its
//! pointer's gfid, and is renamed back if that pointer reappears.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use brickd_namespace::plan::{INTERNAL_DIR_MODE, pointer_dir_of};
use brickd_store::brick::BrickError;
use bytes::Bytes;
use mortar_common::link_dir::LinkDir;
use mortar_common::name::QUARANTINE_DIR;
use mortar_common::placement::{Layout, SetIndex};
use mortar_common::{Gfid, pointer};
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, Create, DirEntry, Lookup, Rename, RenameMode};
use tracing::{info, warn};

use super::{ensure_link_dir, list_entries, op, request_one};
use crate::Distributor;

/// Timeout of a request to another replica set.
const REMOTE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of objects queried in one request.
const QUERY_BATCH: usize = 32;
/// Number of candidate names for the quarantine directory. Users of older releases may have taken
/// some.
const DIRECTORY_NAMES: usize = 8;

/// Whether a scan got replies from every replica set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Coverage {
    /// It did.
    Complete,
    /// It must be repeated.
    Partial,
}

/// The objects that have no pointer, but were not quarantined.
#[derive(Default)]
pub struct Leftovers {
    /// The names of those that must stay where they are.
    pub stranded: Vec<Bytes>,
    /// The number of those that could not be moved yet, for example on a full disk.
    pub postponed: u64,
}

/// Whether an object or pointer exists, according to the replica sets queried.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Existence {
    Exists,
    Missing,
    /// A set did not reply, or replied with an unexpected error.
    Unknown,
}

/// A local object whose directory entry is a pointer in another replica set.
pub(crate) struct PointerTarget {
    pub name: Bytes,
    pub object: Gfid,
    pub is_directory: bool,
    pub pointer: Gfid,
    pub pointer_set: SetIndex,
}

impl PointerTarget {
    fn from_entry(entry: DirEntry) -> Option<Self> {
        let object = entry.gfid?;
        let (pointer, set) = pointer::pointer_to(object, &entry.name)?;
        Some(PointerTarget {
            is_directory: entry.is_dir(),
            name: entry.name,
            object,
            pointer,
            pointer_set: SetIndex(set),
        })
    }
}

/// Returns the on-brick names of the non-empty local objects whose directory entry, in another
/// replica set, is missing. Also moves objects back from the quarantine (`lost+found`) if their
/// entry has reappeared.
///
/// # Errors
/// Any error from the brick.
pub fn scan(set: &Distributor, layout: &Layout) -> Result<(BTreeSet<Bytes>, Coverage), BrickError> {
    let mut coverage = Coverage::Complete;
    for directory in quarantine_dirs(set)? {
        for (remote, existence) in check_pointers(set, layout, pointer_targets_in(set, directory)?)
        {
            if existence == Existence::Unknown {
                coverage = Coverage::Partial;
            } else if existence == Existence::Exists
                && ensure_link_dir(set, &remote.name).is_ok()
                && move_pointer_target(set, &remote, directory, Gfid::link_dir_of(&remote.name))
            {
                info!(gfid = %remote.object, "object moved back from /.mortar-quarantine-SET: its \
                    directory entry has reappeared");
            }
        }
    }
    let mut suspects = BTreeSet::new();
    for (remote, existence) in check_pointers(set, layout, pointer_targets(set)?) {
        match existence {
            // On a secondary, even an empty one is in the way of the next object with its gfid.
            Existence::Missing
                if layout.is_draining(set.index())
                    || set.is_secondary()
                    || has_content(set, &remote) =>
            {
                suspects.insert(remote.name);
            }
            Existence::Missing | Existence::Exists => {}
            Existence::Unknown => coverage = Coverage::Partial,
        }
    }
    Ok((suspects, coverage))
}

/// Returns the quarantine directories (like `lost+found`) that this replica set stores. One may
/// have migrated from another set, or be quarantined itself.
pub(crate) fn quarantine_dirs(set: &Distributor) -> Result<Vec<Gfid>, BrickError> {
    let link_dirs = [LinkDir::Top, LinkDir::for_entry_of(Gfid::ROOT)];
    let mut parents = BTreeSet::from(link_dirs.map(LinkDir::gfid));
    parents.insert(Gfid::ROOT);
    let mut found = Vec::new();
    while let Some(parent) = parents.pop_first() {
        for entry in list_entries(set, parent, parent)? {
            if let Some(gfid) = entry.gfid
                && entry.name.starts_with(QUARANTINE_DIR.as_bytes())
                && is_superuser_dir(set, gfid)
            {
                found.push(gfid);
                parents.insert(gfid);
            }
        }
    }
    Ok(found)
}

/// Returns whether `gfid` is a local directory that the superuser owns.
fn is_superuser_dir(set: &Distributor, gfid: Gfid) -> bool {
    set.store()
        .object(gfid)
        .is_ok_and(|it| it.uid == 0 && it.is_dir())
}

/// Returns whether the local object that `remote` describes is a non-empty file or directory.
/// An object that has lost its directory entry is quarantined only if it has content, because
/// empty objects are normal leftovers of interrupted creates.
fn has_content(set: &Distributor, remote: &PointerTarget) -> bool {
    let is_empty = |directory| match set.store().is_empty_dir(directory) {
        Ok(is_empty) => is_empty,
        Err(error) => matches!(error, BrickError::Refused { .. }),
    };
    match remote.is_directory {
        true => !is_empty(remote.object) || !is_empty(pointer_dir_of(remote.object)),
        false => set
            .store()
            .object(remote.object)
            .is_ok_and(|it| it.size > 0),
    }
}

/// Rechecks the local objects `names`, and moves those that still have no directory entry in any
/// replica set to the quarantine directory (`lost+found`). Returns what could not be moved. If that
/// directory is created, it gets `new_gfid`, which must map to this set.
///
/// # Errors
/// Any error from the brick.
pub fn confirm(
    set: &Distributor,
    layout: &Layout,
    names: &BTreeSet<Bytes>,
    new_gfid: Gfid,
) -> Result<Leftovers, BrickError> {
    let mut remotes = pointer_targets(set)?;
    remotes.retain(|remote| names.contains(&remote.name));
    let (mut directory, mut left) = (None, Leftovers::default());
    for (remote, existence) in check_pointers(set, layout, remotes) {
        if existence != Existence::Missing {
            continue;
        }
        let (name, gfid) = (String::from_utf8_lossy(&remote.name), remote.object);
        match can_be_quarantined(set, layout, &remote) {
            Some(true) => {
                if directory.is_none() {
                    directory = Some(ensure_quarantine_dir(set, layout, new_gfid));
                }
                if let Some(Some(directory)) = directory
                    && move_pointer_target(set, &remote, Gfid::link_dir_of(&remote.name), directory)
                {
                    warn!(%name, %gfid, "object quarantined (moved to \
                            /.mortar-quarantine-SET, like lost+found): its directory entry in \
                            another replica set is missing. It is moved back if the entry \
                            reappears");
                } else {
                    left.postponed += 1;
                }
            }
            Some(false) => {
                let path = set.store().path_of(gfid).unwrap_or_default();
                warn!(path, %gfid, "an object has lost its directory entry and could not be \
                        quarantined (moved to /.mortar-quarantine-SET): clients would look for \
                        it in another replica set. Its data is kept on the brick, at the logged \
                        path");
                left.stranded.push(remote.name);
            }
            None => {}
        }
    }
    Ok(left)
}

/// Returns whether a local object that has lost its directory entry can be moved to the
/// quarantine directory (this replica set's `lost+found`). `remote` describes the object.
///
/// Returns `Some(false)` if clients would send requests for the object to another replica set,
/// or if another set has an object with the same gfid, as after a restore from a backup.
/// Returns `None` if another set had to be queried and gave no definite reply.
fn can_be_quarantined(set: &Distributor, layout: &Layout, remote: &PointerTarget) -> Option<bool> {
    let this = set.index();
    if !layout.has_migrated() || remote.is_directory && !layout.moves_directories() {
        return Some(layout.home_of(remote.object) == this);
    }
    let others: BTreeSet<SetIndex> = layout.sets().filter(|other| *other != this).collect();
    for other in others {
        match query_existence(set, other, &[remote.object])[0] {
            Existence::Exists => return Some(false),
            Existence::Missing => {}
            Existence::Unknown => return None,
        }
    }
    Some(true)
}

pub(crate) fn pointer_targets(set: &Distributor) -> Result<Vec<PointerTarget>, BrickError> {
    let mut all = Vec::new();
    for dir in LinkDir::all() {
        all.extend(pointer_targets_in(set, dir.gfid())?);
    }
    Ok(all)
}

fn pointer_targets_in(
    set: &Distributor,
    directory: Gfid,
) -> Result<Vec<PointerTarget>, BrickError> {
    let entries = list_entries(set, directory, directory)?.into_iter();
    Ok(entries.filter_map(PointerTarget::from_entry).collect())
}

/// Asks other replica sets whether they still hold the directory entries of the local objects
/// `remotes`. Returns each object with the result. An entry may have been renamed or
/// migrated into any set, so it counts as missing only if no set has it.
fn check_pointers(
    set: &Distributor,
    layout: &Layout,
    remotes: Vec<PointerTarget>,
) -> Vec<(PointerTarget, Existence)> {
    let mut by_set: BTreeMap<SetIndex, Vec<PointerTarget>> = BTreeMap::new();
    for remote in remotes {
        by_set.entry(remote.pointer_set).or_default().push(remote);
    }
    let mut checked = Vec::new();
    for (other, remotes) in by_set {
        let pointers: Vec<Gfid> = remotes.iter().map(|remote| remote.pointer).collect();
        checked.extend(
            remotes
                .into_iter()
                .zip(query_existence(set, other, &pointers)),
        );
    }
    for other in layout.sets() {
        let may_be_there = |(remote, existence): &&mut (PointerTarget, Existence)| {
            remote.pointer_set != other && *existence == Existence::Missing
        };
        let moved: Vec<_> = checked.iter_mut().filter(may_be_there).collect();
        let pointers: Vec<Gfid> = moved.iter().map(|(remote, _)| remote.pointer).collect();
        for ((_, existence), found_in_set) in moved
            .into_iter()
            .zip(query_existence(set, other, &pointers))
        {
            *existence = found_in_set;
        }
    }
    checked
}

/// Queries replica set `other` and returns, for each of `gfids`, whether the object exists there.
/// The result is `Unknown` if that set does not reply or fails, or if this replica stops or is
/// no longer primary.
pub(crate) fn query_existence(
    set: &Distributor,
    other: SetIndex,
    gfids: &[Gfid],
) -> Vec<Existence> {
    let mut found = Vec::new();
    while found.len() < gfids.len() && set.is_primary() {
        let ops = gfids[found.len()..].iter().take(QUERY_BATCH);
        let ops = ops.copied().map(|it| OpKind::getattr(it).into());
        // A request stops at its first failed operation.
        let results = set.request(other, ops.collect(), &[], REMOTE_TIMEOUT);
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

/// Looks up this replica set's quarantine directory (its `lost+found`) in the volume's root.
///
/// Returns `Some(Ok(gfid))` if the directory exists, or `Some(Err(name))` with a free name
/// under which to create it. Returns `None` if the lookup gets no reply or other files occupy
/// all candidate names.
fn find_quarantine_dir(set: &Distributor) -> Option<Result<Gfid, Bytes>> {
    let mut name = format!("{QUARANTINE_DIR}{}", set.index().0);
    for _ in 0..DIRECTORY_NAMES {
        let lookup = Lookup {
            parent: Some(Gfid::ROOT),
            name: name.clone().into(),
        };
        let result = request_one_op(
            set,
            set.layout()?.home_of(Gfid::ROOT),
            OpKind::Lookup(lookup),
        )?;
        let gfid = result.objects.first().and_then(|object| object.gfid);
        let directory = gfid.filter(|it| is_superuser_dir(set, *it));
        if directory.is_some() || result.errno == libc::ENOENT {
            return Some(directory.ok_or(name.into()));
        }
        name.push('~');
    }
    None
}

fn ensure_quarantine_dir(set: &Distributor, layout: &Layout, gfid: Gfid) -> Option<Gfid> {
    let name = match find_quarantine_dir(set)? {
        Ok(directory) => return Some(directory),
        Err(name) => name,
    };
    let create = Create {
        parent: Some(Gfid::ROOT),
        name,
        gfid: Some(gfid),
        mode: libc::S_IFDIR | INTERNAL_DIR_MODE,
        exclusive: true,
        ..Create::default()
    };
    let errno = request_one_op(set, layout.home_of(Gfid::ROOT), OpKind::Create(create))?.errno;
    if errno != 0 {
        warn!(
            errno,
            "cannot create the quarantine directory (like lost+found): objects that have \
                 lost their directory entry stay in place on the brick"
        );
    }
    find_quarantine_dir(set)?.ok()
}

/// Moves an object into or out of quarantine, by renaming it from directory `from` to directory
/// `to` under the same name. `remote` describes the object, which is stored in this replica
/// set. Never overwrites, and returns whether the rename succeeded.
fn move_pointer_target(set: &Distributor, remote: &PointerTarget, from: Gfid, to: Gfid) -> bool {
    let rename = Rename {
        from_parent: Some(from),
        from_name: remote.name.clone(),
        gfid: Some(remote.object),
        to_parent: Some(to),
        to_name: remote.name.clone(),
        how: RenameMode::RenameNoreplace.into(),
        ..Rename::default()
    };
    let result = request_one_op(set, set.index(), OpKind::Rename(rename));
    result.is_some_and(|result| result.errno == 0)
}

pub(crate) fn request_one_op(
    set: &Distributor,
    other: SetIndex,
    kind: OpKind,
) -> Option<data::Result> {
    request_one(set, other, op(kind), REMOTE_TIMEOUT)
}
