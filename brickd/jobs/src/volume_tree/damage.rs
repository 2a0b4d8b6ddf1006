//! How a restore, a clone or geo-replication handles the objects that are unreadable in its source
//! snapshot.
//!
//! | unreadable | the target has an earlier copy | it has none |
//! |---|---|---|
//! | data of a file | That copy stays, and what the job has written to it is taken back. | It gets the rest of the file. The missing ranges return EIO. |
//! | attributes, or a listing | The object stays, and so does whatever the snapshot may have below it. | It is left out. |

use std::collections::BTreeSet;
use std::ops::Range;

use mortar_common::{FsError, Gfid};
use mortar_proto::data::Fallocate;
use mortar_proto::data::op::Op;
use mortar_proto::registry::{Damage, DamagedObject};

use super::{Node, Tree};

/// Maximum number of damaged objects that a job's report lists. The log names all.
pub(super) const LISTED_MAX: usize = 64;
/// Maximum number of damaged objects that a job remembers by gfid. Each further one is counted once
/// for each of its names.
const COUNTED_MAX: usize = 1 << 20;

/// What a job does if a read of its snapshot fails with EIO.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum OnDamage {
    /// The job fails, because its caller has no use for an incomplete result.
    Fail,
    /// The job copies everything else, and reports the damaged objects.
    Continue,
}

impl OnDamage {
    /// Passes on `read`, the result of a read from a snapshot, but turns EIO into `Ok(None)` if the
    /// job is to continue after damage.
    pub(super) fn catch<T>(self, read: Result<T, FsError>) -> Result<Option<T>, FsError> {
        match (read, self) {
            (Err(FsError::Io), OnDamage::Continue) => Ok(None),
            (read, OnDamage::Continue | OnDamage::Fail) => read.map(Some),
        }
    }
}

/// The part of an object that is unreadable.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Unreadable {
    /// The data at this offset.
    Data(u64),
    /// The attributes or the listing. The object may be a directory with any content.
    Metadata,
}

/// The damaged objects that a job has met.
#[derive(Default)]
pub(super) struct Findings {
    seen: BTreeSet<Gfid>,
    damage: Damage,
    has_unreadable_metadata: bool,
}

impl Findings {
    /// Logs and records that `part` of the object `gfid` is unreadable. `path` is empty if it is
    /// not known.
    pub fn add(&mut self, gfid: Gfid, path: &str, part: Unreadable) {
        self.has_unreadable_metadata |= part == Unreadable::Metadata;
        if self.seen.contains(&gfid) {
            return;
        }
        tracing::warn!(%gfid, path,
            "a restore, clone or geo-replication job has not copied a file or directory, \
             because it is damaged in the source snapshot");
        if self.seen.len() < COUNTED_MAX {
            self.seen.insert(gfid);
        }
        self.damage.count += 1;
        if self.damage.objects.len() < LISTED_MAX {
            self.damage.objects.push(DamagedObject {
                gfid: gfid.to_string(),
                path: path.to_owned(),
                offset: match part {
                    Unreadable::Data(offset) => Some(offset),
                    Unreadable::Metadata => None,
                },
            });
        }
    }

    /// Returns whether the job may have met an unreadable directory, so that the snapshot may have
    /// names that it has not seen.
    pub fn may_hide_names(&self) -> bool {
        self.has_unreadable_metadata && !mortar_sys::is_planted("remove-below-unreadable")
    }

    /// Returns the damaged objects, or `None` if there are none.
    pub fn report(&self) -> Option<Damage> {
        (self.damage.count > 0).then(|| self.damage.clone())
    }
}

impl Tree {
    /// Makes reads of `range` of `file` fail with EIO until it is overwritten. The range must lie
    /// within the file.
    pub(super) fn mark_as_lost(&self, file: Node, range: &Range<u64>) -> Result<(), FsError> {
        let lose = Fallocate {
            gfid: Some(file.gfid),
            mode: libc::FALLOC_FL_KEEP_SIZE.cast_unsigned(),
            offset: range.start,
            len: range.end - range.start,
            lose: true,
            ..Fallocate::default()
        };
        self.call(file, &Op::Fallocate(lose)).map(drop)
    }
}
