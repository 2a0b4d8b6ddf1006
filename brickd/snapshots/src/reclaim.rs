//! Empties the folder of a deleted snapshot. Each file is removed, moved to the next older snapshot
//! that may contain its object, or merged into the version file before it.

use brickd_namespace::keys::Mode;
use brickd_namespace::plan::{ReserveUse, unseen_rename};
use mortar_common::Gfid;
use mortar_common::destruction::Site;
use mortar_common::history::{FileKind, HistoryName};
use mortar_proto::data::change::Step;
use mortar_proto::data::{Object, UnlinkStep};

use crate::blocks::{Entry, WINDOW_BLOCKS, window_of};
use crate::version::Version;
use crate::{History, HistoryError, Result, Round};

/// The most that a merge of two version files copies before it frees the source's blocks. It may
/// have only the disk's reserve to work with.
const ROUND_BYTES: u64 = 1 << 20;

/// The kind and state of a file in the folder of a deleted snapshot.
enum Reclaimed {
    Kept,
    Version(Box<Version>),
    GivenUp,
    Uncommitted,
}

fn unlink(name: HistoryName, (directory, file): (Gfid, Object)) -> Step {
    Step::Unlink(UnlinkStep {
        parent: Some(directory),
        name: name.entry().into(),
        gfid: file.gfid,
        ..UnlinkStep::default()
    })
}

impl History<'_> {
    /// Plans the next batch of steps that take the file `name` out of a deleted snapshot's folder.
    /// The file is removed, or passed on to an older snapshot that needs it. `cursor` is 0, or the
    /// last [`Round::next`].
    pub fn reclaim(&self, name: HistoryName, cursor: u64) -> Result<Round> {
        let HistoryName {
            owner,
            number,
            kind,
        } = name;
        let mut round = Round::default();
        let Some(found @ (directory, file)) = self.find(name)? else {
            return Ok(round);
        };
        Site::DeletedSnapshot.confirm(self.catalog.dead().any(|it| it == number), owner)?;
        if self.catalog.newest(..number).is_none() {
            // No older snapshot reads this folder, but a migration may be listing the files.
            match self.lock(owner, Mode::Change) {
                Err(crate::HistoryError::Plan(error))
                    if error.fs_error() == mortar_common::FsError::Stale => {}
                other => other?,
            }
            round.push(unlink(name, found));
            return Ok(round);
        }
        self.lock(owner, Mode::Change)?;
        let content = match kind {
            FileKind::Kept => Reclaimed::Kept,
            FileKind::Version => match self.version(owner, number) {
                Err(HistoryError::GivenUp(_)) => Reclaimed::GivenUp,
                opened => {
                    opened?.map_or(Reclaimed::Uncommitted, |it| Reclaimed::Version(it.into()))
                }
            },
        };
        let target = match &content {
            Reclaimed::Kept => self.catalog.target(&file, ..number),
            Reclaimed::Version(version) => self.catalog.target(&version.object(), ..number),
            // Any older snapshot may contain its object.
            Reclaimed::GivenUp => self.catalog.newest(..number),
            Reclaimed::Uncommitted => None,
        };
        let Some(target) = target else {
            round.push(unlink(name, found));
            return Ok(round);
        };
        let older = match kind {
            FileKind::Kept => None,
            FileKind::Version => match self.versions(owner, target..number).next_back() {
                // The older version is lost, so no reader gets past it to this one.
                Some(Err(HistoryError::GivenUp(_))) => {
                    round.push(unlink(name, found));
                    return Ok(round);
                }
                older => older.transpose()?,
            },
        };
        if let Some(older) = older {
            round = match &content {
                Reclaimed::Version(version) => self.merge(version, older, cursor)?,
                Reclaimed::GivenUp if older.is_complete => round,
                Reclaimed::GivenUp | Reclaimed::Kept | Reclaimed::Uncommitted => {
                    self.give_up(older.name)?
                }
            };
            let reserve = match mortar_sys::is_planted("no-reserve-for-merges") {
                true => ReserveUse::Removal,
                false => ReserveUse::Move,
            };
            self.context.check_reserve(reserve, round.space())?;
            if round.next.is_none() {
                round.push(unlink(name, found));
            }
            return Ok(round);
        }
        let to = HistoryName {
            number: target,
            ..name
        };
        let to_directory = match self.find(to)? {
            // That version was never committed.
            Some(torn) => {
                round.push(unlink(to, torn));
                torn.0
            }
            None => {
                let place = self.place(to)?.checked()?;
                place.steps.into_iter().for_each(|it| round.push(it));
                place.directory
            }
        };
        round.push(unseen_rename(
            &file,
            (directory, &name.entry().into()),
            (to_directory, &to.entry().into()),
        ));
        self.cache.trims.add(to, &file);
        Ok(round)
    }

    /// Plans the next batch of steps that copy into the version file `older` the blocks and
    /// directory entries that only the version file `newer` has saved. `cursor` is the block at
    /// which to continue.
    fn merge(&self, newer: &Version, older: Version, cursor: u64) -> Result<Round> {
        let object = older.object();
        let mut writer = self.extend(older)?;
        if object.is_dir() && !writer.version.is_complete {
            writer.version.is_complete = newer.is_complete;
            writer.append_names(&Vec::from_iter(self.names(newer)?.values().cloned()));
        }
        let count = if object.is_file() {
            writer.version.block_count()
        } else {
            0
        };
        // Between two rounds, a change may have added blocks to `newer` below the cursor.
        for start in (cursor..count)
            .step_by(WINDOW_BLOCKS as usize)
            .chain((0..cursor.min(count)).step_by(WINDOW_BLOCKS as usize))
        {
            let window = window_of(&(start..count));
            let from = self.entries(newer, &window)?;
            let to = self.entries(&writer.version, &window)?;
            if !from
                .iter()
                .zip(&to)
                .any(|it| *it.0 != Entry::Unsaved && *it.1 == Entry::Unsaved)
            {
                continue;
            }
            let end = self.copy_blocks(&mut writer, (start, to), ROUND_BYTES, |block| {
                self.saved_block(newer, block, from[(block - start) as usize])
            })?;
            let mut round = Round {
                next: Some(end),
                ..writer.commit()
            };
            // Waiting for a second replica would keep a degraded set from freeing deleted
            // snapshots.
            for (block, _) in (start..end).zip(&from).filter(|it| *it.1 == Entry::Hole) {
                round.unchecked.add(newer, block);
            }
            let last_data = from[..(end - start) as usize]
                .iter()
                .rposition(|it| matches!(it, Entry::Data(_)));
            if let Some(last) = last_data {
                let merged = newer.data_offset(start)..newer.data_offset(start + last as u64 + 1);
                round.punch(newer.gfid, merged);
            }
            return Ok(round);
        }
        Ok(writer.commit())
    }
}
