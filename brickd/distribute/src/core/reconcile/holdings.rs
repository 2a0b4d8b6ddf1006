//! The query that tells which objects a replica set owns. A set answers it even while it is behind.

use std::time::Duration;

use brickd_namespace::plan::{is_internal, read_pointer};
use brickd_store::brick::BrickError;
use mortar_common::migration::Phase;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::migrate::Action;
use mortar_proto::data::{FilePiece, GfidList, Holding, Holdings, PieceDigest};
use prost::Message;
use xxhash_rust::xxh3::xxh3_64;

use super::super::generation;
use super::super::migration::{self, SkipReason, list_records};
use super::super::quarantine::quarantine_dirs;
use crate::Distributor;

/// Timeout of a request to another replica set.
pub(super) const REMOTE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of objects in one request.
const QUERY_BATCH: usize = 512;
/// The size of the pieces in which two sets compare a file.
const PIECE_BYTES: u32 = 4 << 20;
/// Maximum number of ancestors followed within one set.
const DEPTH_MAX: usize = 1 << 16;

/// Asks the replica set `other` for its state, and which of the objects `gfids` it owns. If `gfids`
/// includes [`Gfid::REMOTE`], the reply also covers that set's quarantine directories.
pub fn query(set: &Distributor, other: SetIndex, gfids: &[Gfid]) -> Result<Holdings, SkipReason> {
    let mut all = Holdings::default();
    for part in gfids
        .chunks(QUERY_BATCH)
        .chain(gfids.is_empty().then_some(gfids))
    {
        let locate = (
            Action::Locate(GfidList {
                gfids: part.to_vec(),
            }),
            &[][..],
        );
        let reply = migration::send(set, (other, Gfid::MIGRATIONS), locate, REMOTE_TIMEOUT)?;
        all.merge(reply).map_err(|_| FsError::Io)?;
    }
    Ok(all)
}

/// Returns this replica set's state and which of `gfids` it owns, for a set that was restored from
/// a backup. Fails with EAGAIN while a migration is deciding the owner of one of them.
pub fn describe(set: &Distributor, gfids: &[Gfid]) -> Result<Holdings, SkipReason> {
    let mut holdings = Holdings {
        generation: generation::stored(set)?,
        is_behind: generation::is_behind(set),
        epoch: set.epoch(),
        ..Holdings::default()
    };
    if gfids.is_empty() {
        holdings.pointer_renames = set.generation.pointer_renames.counts().collect();
    }
    holdings.has_root_entries = holdings.is_behind && super::root::has_entries(set)?;
    for record in list_records(set)? {
        holdings.migrates_with.push(record.peer.0);
        holdings.is_handing_over |=
            matches!(record.phase, Phase::Committed | Phase::Sent | Phase::Active);
    }
    // Links that have lost their pointer may be in quarantine.
    let quarantines = match gfids.contains(&Gfid::REMOTE) {
        true => quarantine_dirs(set)?,
        false => Vec::new(),
    };
    for gfid in gfids.iter().chain(&quarantines) {
        match set.migrations.record_of(*gfid).map(|it| it.phase) {
            Some(Phase::Staging | Phase::Sealed | Phase::Sent) => continue,
            Some(Phase::Committed | Phase::Active) => return Err(FsError::Again.into()),
            Some(Phase::Copying) | None if *gfid == Gfid::ROOT && !has_root(set) => continue,
            Some(Phase::Copying) | None => {}
        }
        match holding(set, *gfid) {
            Err(SkipReason::Transient(FsError::NotFound | FsError::Stale)) => {}
            other => holdings.held.push(other?),
        }
    }
    Ok(holdings)
}

/// Returns whether the set `other` has the file `gfid`, with the same data in its first `size` bytes as
/// this set. Data that either set cannot read or compare counts as different.
pub(super) fn has_same_data(
    set: &Distributor,
    other: SetIndex,
    gfid: Gfid,
    size: u64,
) -> Result<bool, SkipReason> {
    let mut piece = FilePiece {
        gfid: Some(gfid),
        offset: 0,
    };
    while piece.offset < size {
        let message = (Action::Digest(piece), &[][..]);
        let reply = migration::send(set, (other, Gfid::MIGRATIONS), message, REMOTE_TIMEOUT)?;
        let theirs = PieceDigest::decode(reply).map_err(|_| FsError::Io)?;
        let ours = theirs.sum.map(|_| digest(set, &piece));
        let Some(ours) = ours.filter(|it| it.sum == theirs.sum) else {
            return Ok(false);
        };
        let end = piece.offset.saturating_add(PIECE_BYTES.into());
        piece.offset = ours.next_data.min(theirs.next_data).max(end);
    }
    Ok(true)
}

/// Returns the checksum of the file range `piece`, for another replica set that compares its data
/// with [`has_same_data`]. The result has no checksum if the range cannot be read.
pub fn digest(set: &Distributor, piece: &FilePiece) -> PieceDigest {
    let (store, gfid) = (set.store(), piece.gfid.unwrap_or_default());
    let read = || -> Result<_, BrickError> {
        let mut data = Vec::new();
        store.read(gfid, piece.offset, PIECE_BYTES, &mut data)?;
        let end = piece.offset.saturating_add(PIECE_BYTES.into());
        let next_data = match store.next_extent(gfid, end)? {
            Some((start, len, true)) => start.saturating_add(len),
            Some((_, _, false)) | None => end,
        };
        Ok(PieceDigest {
            sum: Some(xxh3_64(&data)),
            next_data,
        })
    };
    let is_in_file = store.object(gfid).is_ok_and(|it| piece.offset < it.size);
    is_in_file
        .then(read)
        .and_then(Result::ok)
        .unwrap_or_default()
}

fn holding(set: &Distributor, gfid: Gfid) -> Result<Holding, SkipReason> {
    let object = set.store().object(gfid)?;
    let mut holding = Holding {
        object: Some(object),
        ..Holding::default()
    };
    if object.is_dir() {
        holding.top = Some(top_of(set, gfid)?);
    } else if gfid.is_pointer()
        && let Some(pointer) = read_pointer(set.store(), gfid)?
    {
        holding.pointer = pointer.to_text().into();
    }
    Ok(holding)
}

pub(super) fn has_root(set: &Distributor) -> bool {
    set.layout()
        .is_none_or(|it| it.home_of(Gfid::ROOT) == set.index())
}

/// Returns the highest ancestor of `directory` that is reached through ordinary local entries,
/// without crossing to another replica set. That may be `directory` itself.
pub(super) fn top_of(set: &Distributor, mut directory: Gfid) -> Result<Gfid, BrickError> {
    for _ in 0..DEPTH_MAX {
        let parent = set.store().parent_of_dir(directory)?;
        if parent == directory || is_internal(parent) {
            break;
        }
        directory = parent;
    }
    Ok(directory)
}
