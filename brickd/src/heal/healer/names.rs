//! Heals directory entries.

use std::collections::HashSet;

use bytes::Bytes;
use mortar_common::Gfid;
use mortar_proto::data::change::Step;
use mortar_proto::data::result::Ok as Answer;
use mortar_proto::data::{HealNameStep, Object, ReadDir, ReadDirPage};

use super::super::links::Held;
use super::super::port::{HealError, Key};
use super::super::query::{ask_read_dir, file_type, found};
use super::super::record::MarkRecord;
use super::super::touch::Touch;
use super::{Carried, Healer, Origin, SMALL_CHANGE, STATS_PER_ASK, with_keys};

/// Number of a directory's entries processed per batch.
const NAMES_BATCH: usize = 256;
/// Maximum number of attempts for an entry that keeps changing while it is healed.
const ATTEMPTS_MAX: u32 = 4;
/// Maximum recursion depth when directories are moved to avoid a cycle.
const DETOURS_MAX: u32 = 16;
/// Maximum number of ancestors followed up from a directory.
const DEPTH_MAX: usize = 4_096;
/// Size of one readdir page, in bytes.
pub(super) const PAGE_BYTES: u32 = 64 * 1024;

/// A snapshot of a dirty directory entry that is about to be healed.
#[derive(Clone)]
struct Pending {
    parent: Gfid,
    name: Bytes,
    counter: u64,
    /// The object that the entry refers to on the source.
    held: Option<Object>,
}

impl Pending {
    fn gfid(&self) -> Option<Gfid> {
        self.held.and_then(|object| object.gfid)
    }

    fn directory(&self) -> Option<Gfid> {
        self.gfid().filter(|_| {
            self.held
                .is_some_and(|held| file_type(&held) == libc::S_IFDIR)
        })
    }
}

/// Whether linking a directory under its new parent is known not to create a cycle on the target.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Way {
    /// The directory is empty, so its new parent cannot be a descendant of it.
    Clear,
    Unknown,
}

/// The result of trying to send one directory entry.
enum Named {
    Carried(u64),
    /// The entry was marked dirty again and may now refer to another object.
    Changed(Box<Pending>),
    /// The entry is no longer pending.
    Settled,
}

impl Healer<'_> {
    /// Sends the pending entries of directory `parent` to the heal target, once each, in name
    /// order. The directory must exist on the target. If it is gone on the source, its entries are
    /// removed.
    ///
    /// Applications may change entries as fast as they are healed. Entries dirtied again wait until
    /// other objects have had their turn. Otherwise a busy directory would occupy the healer
    /// forever, while the changes wait for those objects.
    pub(super) fn heal_names(&mut self, parent: Gfid) -> Result<Carried, HealError> {
        let mut done = Carried::AsFarAsPossible;
        let mut after = Vec::new();
        loop {
            self.check_stopped()?;
            let names = self
                .marks()
                .look(|marks| marks.pending_names(parent, &after, NAMES_BATCH));
            let Some((last, _)) = names.last() else {
                return Ok(done);
            };
            let last = last.clone();
            let mut pending = Vec::with_capacity(names.len());
            for (name, counter) in names {
                let held = found(self.port.source().lookup(parent, &name))?;
                pending.push(Pending {
                    parent,
                    name: Bytes::from(name),
                    counter,
                    held,
                });
            }
            let gfids: Vec<Gfid> = pending.iter().filter_map(Pending::gfid).collect();
            self.ensure(&gfids)?;
            let empty = self.empty_on_copy(&pending)?;
            for pending in pending {
                // Keep going: later entries may be removals that free space.
                if self.has_no_object(&pending) {
                    done = Carried::WaitsForRoom;
                    continue;
                }
                let way = match pending.gfid() {
                    Some(gfid) if empty.contains(&gfid) => Way::Clear,
                    _ => Way::Unknown,
                };
                self.heal_name(pending, way, DETOURS_MAX)?;
            }
            self.sync_if_due()?;
            self.forget_known();
            after = last;
        }
    }

    /// Sends one directory entry to the heal target, retrying if it changes concurrently. Returns
    /// `false` if the entry is still pending. `detours` limits how many other directories may be
    /// moved first to avoid a cycle.
    fn heal_name(
        &mut self,
        mut pending: Pending,
        mut way: Way,
        detours: u32,
    ) -> Result<bool, HealError> {
        for _ in 0..ATTEMPTS_MAX {
            if self.has_no_object(&pending) {
                return Ok(false);
            }
            if let Some(directory) = pending.directory()
                && way == Way::Unknown
                && !self.clear_the_way(pending.parent, directory, detours)?
            {
                return Ok(false);
            }
            self.port.make_room(SMALL_CHANGE)?;
            match self.send_name(&pending)? {
                Named::Carried(number) => {
                    self.count_sent(number, 0);
                    for gfid in pending.gfid().into_iter().chain([pending.parent]) {
                        if let Some(seen) = self.known.get_mut(&gfid) {
                            seen.origin = Origin::Found;
                        }
                    }
                    return Ok(true);
                }
                Named::Settled => return Ok(true),
                Named::Changed(now) => {
                    pending = *now;
                    way = Way::Unknown;
                    let gfids: Vec<Gfid> = pending.gfid().into_iter().collect();
                    self.ensure(&gfids)?;
                }
            }
        }
        Ok(false)
    }

    /// Returns whether the object that the entry refers to could not be created on the heal target
    /// for lack of a free inode.
    fn has_no_object(&self, pending: &Pending) -> bool {
        pending
            .gfid()
            .is_some_and(|gfid| self.unmade.contains(&gfid))
    }

    /// Returns the directories that the `pending` entries refer to which this healer created and
    /// which are still empty on the target. Linking them cannot create a cycle.
    fn empty_on_copy(&self, pending: &[Pending]) -> Result<HashSet<Gfid>, HealError> {
        let made: Vec<Gfid> = pending
            .iter()
            .filter_map(Pending::directory)
            .filter(|gfid| {
                self.known
                    .get(gfid)
                    .is_some_and(|seen| seen.origin == Origin::Made)
            })
            .collect();
        let mut empty = HashSet::new();
        for some in made.chunks(STATS_PER_ASK) {
            let page = |gfid: &Gfid| ReadDir {
                max_bytes: 1,
                ..first_page(*gfid)
            };
            let asks = some.iter().map(|gfid| ask_read_dir(&page(gfid))).collect();
            // An error truncates the replies. A directory without a reply is not known to be empty.
            for (gfid, answer) in some.iter().zip(self.port.ask(asks)?) {
                if matches!(&answer.ok, Some(Answer::Readdir(page)) if page.entries.is_empty()) {
                    empty.insert(*gfid);
                }
            }
        }
        Ok(empty)
    }

    fn send_name(&self, pending: &Pending) -> Result<Named, HealError> {
        let (port, marks) = (self.port, self.marks());
        let Pending {
            parent,
            name,
            counter,
            ..
        } = pending;
        let gfid = pending.gfid();
        let mut keys = vec![Key::Name(*parent, name.clone())];
        keys.extend(gfid.map(Key::Object));
        with_keys(port, &keys, || {
            let Some(now) = marks.look(|marks| marks.pending_name(*parent, name)) else {
                return Ok(Named::Settled);
            };
            let held = found(port.source().lookup(*parent, name))?;
            let again = Pending {
                counter: now,
                held,
                ..pending.clone()
            };
            // Dirtied again: the entry may refer to the same object although surrounding
            // directories have moved.
            if now != *counter || again.gfid() != gfid {
                return Ok(Named::Changed(Box::new(again)));
            }
            let step = HealNameStep {
                parent: Some(*parent),
                name: name.clone(),
                gfid,
                directory: again.directory().is_some(),
            };
            let number = port.send(Step::HealName(step), Vec::new())?;
            marks.carried(|marks| marks.carried_name(*parent, name, number));
            Ok(Named::Carried(number))
        })
    }

    /// Ensures that `parent` is not a descendant of `directory` on the heal target, so that linking
    /// `directory` into `parent` creates no cycle. Returns whether that was achieved.
    ///
    /// If it is a descendant, some directory between the two has a different parent on the source.
    /// That directory's entry on the target is healed first, which moves it out.
    fn clear_the_way(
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
            let told = self.stat(&[at])?.pop().flatten();
            let Some(above) = told.and_then(|told| told.parent) else {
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
            if found(self.port.source().parent_of_dir(child))? == Some(above) {
                continue;
            }
            let Some(name) = self.name_on_copy(above, child)? else {
                return Ok(false);
            };
            self.marks().edit(|marks, record| {
                marks.mark(Touch::Name(above, &name, Held::Unknown), record);
            })?;
            let counter = self.marks().look(|marks| marks.pending_name(above, &name));
            let held = found(self.port.source().lookup(above, &name))?;
            let name = Bytes::from(name);
            let pending = Pending {
                parent: above,
                name,
                counter: counter.unwrap_or(0),
                held,
            };
            let gfids: Vec<Gfid> = pending.gfid().into_iter().collect();
            self.ensure(&gfids)?;
            return self.heal_name(pending, Way::Unknown, detours - 1);
        }
        Ok(false)
    }

    /// Returns the name under which `child` is linked in `parent` on the heal target, or `None` if
    /// it is not linked there.
    fn name_on_copy(&self, parent: Gfid, child: Gfid) -> Result<Option<Vec<u8>>, HealError> {
        let mut page = first_page(parent);
        loop {
            let answer = self.read_dir_on_copy(&page)?;
            let hit = answer
                .entries
                .iter()
                .find(|entry| entry.gfid == Some(child));
            if let Some(entry) = hit {
                return Ok(Some(entry.name.to_vec()));
            }
            let Some(last) = answer.entries.last().filter(|_| !answer.end) else {
                return Ok(None);
            };
            (page.after_hash, page.after_name) = (last.hash, last.name.clone());
        }
    }

    /// Reads one page of a directory from the heal target. Returns an empty final page if the
    /// target has no such directory.
    pub(super) fn read_dir_on_copy(&self, page: &ReadDir) -> Result<ReadDirPage, HealError> {
        let answer = self
            .port
            .ask(vec![ask_read_dir(page)])?
            .pop()
            .unwrap_or_default();
        match answer.errno {
            0 => {}
            libc::ENOENT | libc::ESTALE | libc::ENOTDIR => {
                return Ok(ReadDirPage {
                    end: true,
                    ..Default::default()
                });
            }
            errno => return Err(HealError::Nonsense(format!("readdir failed with errno {errno}"))),
        }
        match answer.ok {
            Some(Answer::Readdir(page)) => Ok(page),
            _ => Err(HealError::Nonsense("the readdir reply has no page of entries".to_owned())),
        }
    }

    /// Compares a directory that is dirty as a whole with the heal target, and replaces its
    /// whole-directory record with dirty records for the entries that differ.
    pub(super) fn heal_listing(&mut self, gfid: Gfid) -> Result<(), HealError> {
        self.marks().carried(|marks| marks.listing_begun(gfid));
        self.compare_listing(gfid)?;
        self.marks().carried(|marks| marks.listing_done(gfid));
        Ok(())
    }

    /// Marks dirty a directory entry that refers to `theirs` on the heal target but to `ours` on
    /// the source (`None`: no entry). Also marks `theirs` dirty if that object does not exist on
    /// the source.
    pub(super) fn mark_different(
        &self,
        parent: Gfid,
        name: &[u8],
        theirs: Option<Gfid>,
        ours: Option<Gfid>,
    ) -> Result<(), HealError> {
        let lost = match theirs {
            Some(gfid) if found(self.port.source().object(gfid))?.is_none() => Some(gfid),
            _ => None,
        };
        self.marks().edit(|marks, record: &mut MarkRecord| {
            let held = Held::Known {
                before: theirs,
                after: ours,
            };
            marks.mark(Touch::Name(parent, name, held), record);
            if let Some(gfid) = lost {
                marks.mark(Touch::Object(gfid, super::Lacks::Times), record);
            }
        })?;
        Ok(())
    }
}

/// Builds the readdir request for the first page of directory `gfid`.
pub(super) fn first_page(gfid: Gfid) -> ReadDir {
    ReadDir {
        gfid: Some(gfid),
        max_bytes: PAGE_BYTES,
        ..Default::default()
    }
}
