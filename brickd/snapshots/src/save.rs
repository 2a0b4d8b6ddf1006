//! Derives from the effects of a change what must be saved first, and plans those saves.

use std::ops::Range;

use brickd_namespace::keys::{Mode, keys_of_all};
use brickd_namespace::plan::ReserveUse;
use brickd_store::steps::{Effect, effects_of};
use bytes::Bytes;
use mortar_common::history::{FileKind, HistoryName};
use mortar_common::{FsError, Gfid};
use mortar_proto::data::change::Step;
use mortar_proto::data::{KeepStep, Object, RenameMode};

use crate::blocks::{BLOCK_BYTES, Content, Entry, WINDOW_BLOCKS, blocks_of, bytes_of, window_of};
use crate::listing::{is_included, position};
use crate::version::Version;
use crate::{History, HistoryError, Place, Result, Round};

/// The most file data that one batch of steps saves. The conflict keys are released between
/// batches.
const ROUND_BYTES: u64 = 8 << 20;

/// A part of an object's state that is saved for a snapshot before it changes. Saving any part also
/// saves the header.
#[derive(Clone, Debug)]
pub enum Part {
    /// Attributes, xattrs and symlink target.
    Header,
    /// A range of a file.
    Bytes(Range<u64>),
    /// A range of a file that the change frees.
    Freed(Range<u64>),
    /// A range of a file that may be corrupt. It is saved as lost.
    Suspect(Range<u64>),
    /// An entry of a directory.
    Name(Bytes),
    /// All entries of a directory.
    Listing,
}

impl Part {
    /// Returns the share of the disk's reserved space (kept back from ordinary writes) that may be
    /// used by default to save this part of an object for a snapshot. Returns `None` for file data,
    /// which must fit in the ordinary free space.
    pub fn reserve(&self) -> Option<ReserveUse> {
        match self {
            Part::Bytes(_) | Part::Freed(_) => None,
            Part::Header | Part::Suspect(_) | Part::Name(_) | Part::Listing => {
                Some(ReserveUse::Removal)
            }
        }
    }
}

/// A preparation that snapshots need before a change may be applied.
#[derive(Debug)]
pub enum Need {
    /// This part of this object must be saved, with [`History::save`].
    Save(Gfid, Part),
    /// An object moves between these quotas, so snapshots must cover both: see
    /// [`crate::Catalog::join`].
    Join([u32; 2]),
}

impl History<'_> {
    /// Returns the next preparation that snapshots need before `step` may be applied, or `None` if
    /// it may be applied now.
    pub fn need_of(&self, step: &Step) -> Result<Option<Need>> {
        if let Step::Setattr(tag) = step
            && tag.project != 0
            && let Some(object) = self.live(tag.gfid.unwrap_or_default())?
            && self.catalog.separates([object.project, tag.project])
        {
            return Ok(Some(Need::Join([object.project, tag.project])));
        }
        let mut parts = Vec::new();
        for effect in &effects_of(step) {
            parts.extend(match *effect {
                Effect::Name {
                    parent,
                    name,
                    before,
                    after,
                } => {
                    let is_seen = parent.is_pointer()
                        || [before, after].into_iter().flatten().any(is_included);
                    self.shown_directory(parent)?
                        .filter(|_| is_seen)
                        .map(|it| (it, Part::Name(Bytes::copy_from_slice(name))))
                }
                Effect::Writes(gfid, ref range) if frees_its_range(step) => {
                    Some((gfid, Part::Freed(range.clone())))
                }
                Effect::Writes(gfid, ref range) => Some((gfid, Part::Bytes(range.clone()))),
                Effect::Changes(gfid) | Effect::TouchesVisibleParent(gfid) => {
                    Some((gfid, Part::Header))
                }
                // A rename changes only the ctime, which reads clamp instead.
                Effect::Renames(gfid) => {
                    matches!(step, Step::Link(_)).then_some((gfid, Part::Header))
                }
                Effect::Unlinks(gfid) | Effect::Removes(gfid) => {
                    self.cache.notes.forget_unnamed(gfid);
                    self.live(gfid)?.filter(|it| !has_last_link(it)).map(|it| {
                        (
                            gfid,
                            if it.is_dir() {
                                Part::Listing
                            } else {
                                Part::Header
                            },
                        )
                    })
                }
                Effect::Creates(_)
                | Effect::Frees(_)
                | Effect::Reads(..)
                | Effect::Syncs(_)
                | Effect::Needs(_)
                | Effect::MovesDirectory
                | Effect::Opens(..)
                | Effect::OpensForRequester
                | Effect::Closes(..)
                | Effect::Locks(..)
                | Effect::Session(_) => None,
            });
        }
        let includes_header = |gfid| {
            parts
                .iter()
                .any(|it| it.0 == gfid && !matches!(it.1, Part::Header))
        };
        for (gfid, part) in parts
            .iter()
            .filter(|it| !(matches!(it.1, Part::Header) && includes_header(it.0)))
        {
            match self.is_saved(*gfid, part) {
                Ok(true) => {}
                // The save deals with the fault.
                Ok(false)
                | Err(
                    HistoryError::Unreadable(..)
                    | HistoryError::Mismatch(..)
                    | HistoryError::Corrupt(_),
                ) => {
                    return Ok(Some(Need::Save(*gfid, part.clone())));
                }
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// Returns the directory in which clients see the entries of `parent`. That is normally
    /// `parent` itself. If `parent` is the hidden directory that holds a visible directory's
    /// pointers (entries for objects in other replica sets), returns the visible directory, or
    /// `None` if it is gone.
    fn shown_directory(&self, parent: Gfid) -> Result<Option<Gfid>> {
        if !parent.is_pointer() {
            return Ok(Some(parent));
        }
        // The gfid of a pointer directory lacks the two low bits of its directory's.
        let candidates = [0, 2, 3].map(|bits| Gfid {
            lo: parent.lo & !3 | bits,
            ..parent
        });
        let mut found = [Gfid::ROOT]
            .into_iter()
            .chain(candidates)
            .filter(|it| it.pointer_dir() == parent)
            .filter_map(|it| self.live(it).transpose());
        Ok(found.next().transpose()?.and_then(|it| it.gfid))
    }

    /// Returns the current attributes of `gfid`, and the number of the newest snapshot that may
    /// contain it. Returns `None` if the object is missing, or in no snapshot.
    pub(crate) fn covered(&self, gfid: Gfid) -> Result<Option<(Object, u32)>> {
        let object = if is_included(gfid) {
            self.live(gfid)?
        } else {
            None
        };
        let unnamed_since = object
            .filter(|it| it.nlink == 0)
            .and_then(|_| self.cache.notes.unnamed_since(gfid));
        let target = |it: &Object| match unnamed_since {
            Some(number) => self.catalog.target(it, ..number),
            None => self.catalog.target(it, ..),
        };
        Ok(object.and_then(|it| Some((it, target(&it)?))))
    }

    fn is_saved(&self, gfid: Gfid, part: &Part) -> Result<bool> {
        let Some((_, target)) = self.covered(gfid)? else {
            return Ok(true);
        };
        self.lock(gfid, Mode::Use)?;
        match self.versions(gfid, target..).next_back() {
            None => Ok(false),
            Some(Err(HistoryError::GivenUp(_))) => Ok(true),
            Some(newest) => self.has(&newest?, part),
        }
    }

    /// Returns whether the version file `version` already holds the old state of all of `part`: the
    /// object's attributes, directory entries or a byte range.
    fn has(&self, version: &Version, part: &Part) -> Result<bool> {
        Ok(match part {
            Part::Header => true,
            Part::Listing => version.is_complete,
            Part::Name(name) => {
                version.is_complete
                    || self
                        .names(version)?
                        .contains_key(&position(version.name.owner, name))
            }
            Part::Bytes(range) | Part::Freed(range) | Part::Suspect(range) => {
                let blocks = blocks_of(range, version.object().size);
                for start in blocks.clone().step_by(WINDOW_BLOCKS as usize) {
                    if self
                        .entries(version, &window_of(&(start..blocks.end)))?
                        .contains(&Entry::Unsaved)
                    {
                        return Ok(false);
                    }
                }
                true
            }
        })
    }

    /// Plans the next batch of steps that save `part` of the object `gfid` for the snapshots.
    /// `reserve` says how much they may use of the disk space that is kept back from ordinary
    /// writes. `cursor` is 0 at first, then [`Round::next`] of the previous batch.
    pub fn save(
        &self,
        gfid: Gfid,
        part: &Part,
        reserve: Option<ReserveUse>,
        cursor: u64,
    ) -> Result<Round> {
        self.lock(gfid, Mode::Change)?;
        let Some((object, target)) = self.covered(gfid)? else {
            return Ok(Round::default());
        };
        let newest = match self.versions(gfid, target..).next_back() {
            Some(Err(HistoryError::GivenUp(_))) => return Ok(Round::default()),
            newest => newest.transpose()?,
        };
        let is_new = newest.is_none();
        self.cache.mark_saved(gfid);
        let mut writer =
            newest.map_or_else(|| self.begin(gfid, object, target), |it| self.extend(it))?;
        match part {
            Part::Header => {}
            Part::Name(_) | Part::Listing if self.has(&writer.version, part)? => {}
            Part::Name(name) => self.save_names(&mut writer, Some(name))?,
            Part::Listing => self.save_names(&mut writer, None)?,
            Part::Bytes(range) | Part::Freed(range) | Part::Suspect(range) => {
                let size = writer.version.object().size;
                let blocks = blocks_of(range, size);
                let mut is_hole = self.holes_of(gfid);
                // A save of several rounds does not begin unless all of them fit.
                if cursor == 0
                    && reserve.is_none()
                    && blocks.end - blocks.start > ROUND_BYTES / BLOCK_BYTES
                    && (self.affordable_from(gfid, range, self.context.space.bytes_left)?).is_some()
                {
                    return Err(FsError::NoSpace.into());
                }
                let window = window_of(&(blocks.start.max(cursor)..blocks.end));
                let entries = match is_new {
                    true => window.clone().map(|_| Entry::Unsaved).collect(),
                    false => self.entries(&writer.version, &window)?,
                };
                let end =
                    self.copy_blocks(&mut writer, (window.start, entries), ROUND_BYTES, |block| {
                        let range = bytes_of(block, size);
                        Ok(Some(match range.end <= object.size && is_hole(&range)? {
                            _ if matches!(part, Part::Suspect(_)) => Content::Lost,
                            true => Content::Hole,
                            false => self
                                .bytes(gfid, range.clone())?
                                .map_or(Content::Lost, |it| Content::Data(it, gfid, range.start)),
                        }))
                    })?;
                writer.round.next = (end < blocks.end).then_some(end);
            }
        }
        let round = writer.commit();
        match (reserve, round.space()) {
            (None, space) => self.context.check_space(space.bytes, space.objects)?,
            (Some(work), space) => self.context.check_reserve(work, space)?,
        }
        Ok(round)
    }

    /// Returns the steps that move the unlinked `file` into a snapshot folder, instead of freeing
    /// it. There are none unless a snapshot may contain it.
    pub fn keep(&self, file: Gfid) -> Result<Vec<Step>> {
        // The limit of the directory was checked when the file lost its name.
        self.place_to_keep(file)?
            .map_or(Ok(Vec::new()), |it| self.keep_at(it))
    }

    fn place_to_keep(&self, file: Gfid) -> Result<Option<(HistoryName, Object, Place)>> {
        let Some((object, target)) = self.covered(file)?.filter(|it| it.0.is_file()) else {
            return Ok(None);
        };
        // Reads use a kept file after all versions, so its folder need not be the newest of theirs.
        let name = HistoryName {
            owner: file,
            number: target,
            kind: FileKind::Kept,
        };
        Ok(Some((name, object, self.place(name)?)))
    }

    fn keep_at(&self, (name, file, place): (HistoryName, Object, Place)) -> Result<Vec<Step>> {
        let mut steps = place.steps;
        steps.push(Step::Keep(KeepStep {
            gfid: Some(name.owner),
            kept: Some(name.new_gfid()),
            folder: Some(place.directory),
            name: name.entry().into(),
        }));
        self.require(keys_of_all(&steps, None))?;
        // The trim waits for the file's key, so it follows these steps.
        self.cache.trims.add(name, &file);
        Ok(steps)
    }

    /// Changes the unlinks and renames in `steps` so that they free no file that a snapshot may
    /// contain. Returns the steps that must follow, which move those files into snapshot folders.
    pub fn keep_freed(&self, steps: &mut [&mut Step]) -> Result<Vec<Step>> {
        let linked = Vec::from_iter(steps.iter().filter_map(|it| {
            if let Step::Link(link) = it {
                link.gfid
            } else {
                None
            }
        }));
        let mut keeps = Vec::new();
        for step in steps {
            let (file, stays) = if let Step::Unlink(unlink) = step {
                (unlink.gfid, &mut unlink.orphan)
            } else if let Step::Rename(rename) = step
                && rename.how() != RenameMode::RenameExchange
            {
                (rename.replaced, &mut rename.replaced_orphan)
            } else {
                continue;
            };
            if let Some(file) = file.filter(|it| !linked.contains(it))
                && self.live(file)?.as_ref().is_some_and(has_last_link)
                && let Some((name, object, place)) = self.place_to_keep(file)?
            {
                let place = place.checked()?;
                // An open file is kept when it is closed.
                if !std::mem::replace(stays, true) {
                    keeps.extend(self.keep_at((name, object, place))?);
                }
            }
        }
        Ok(keeps)
    }
}

/// Returns whether `step` is a truncation or punches a hole.
fn frees_its_range(step: &Step) -> bool {
    let punch_hole = libc::FALLOC_FL_PUNCH_HOLE as u32;
    matches!(step, Step::Setattr(_))
        || matches!(step, Step::Fallocate(it) if it.mode & punch_hole != 0 && !it.lose)
}

/// Returns whether `object` is a regular file with at most one link. Removing that leads to
/// [`History::keep`], which preserves the whole file, so nothing must be saved first.
fn has_last_link(object: &Object) -> bool {
    object.is_file() && object.nlink <= 1
}
