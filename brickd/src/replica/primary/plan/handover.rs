//! Handover records: they ensure that at most one replica set serves a migrating file.
//!
//! A record is a symlink in [`Gfid::HANDOVERS`], named after the file. Each of these steps is
//! durable before the next begins:
//!
//! | step | source set | target set |
//! |---|---|---|
//! | 1. `TakeOver` | serves the file | completes the copy, hidden by an *incoming* record |
//! | 2. commit | writes an *outgoing* record, which freezes the file | |
//! | 3. `Activate` | | removes its record, and serves the file |
//! | 4. finish | unlinks the file, and removes its record | |
//!
//! Until step 2, a failure aborts the migration. After it, every later primary repeats steps 3 and 4.
//! Requests for a frozen file wait, because the target may be serving it already.

use bytes::Bytes;
use mortar_common::{FsError, Gfid, Pointer, SessionId};
use mortar_proto::data::change::Step;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{Activate, CreateStep, FsyncStep, Object, ReleaseStep, UnlinkStep};
use xxhash_rust::xxh3::xxh3_64;

use super::context::{S_IFLNK, gfid_of, is_file, lookup, object_of};
use super::remote::Prerequisite;
use super::staged::{STAGED_GID, STAGED_MODE, is_staged};
use super::{Context, PlanError, Planned};

/// The name of [`Gfid::HANDOVERS`].
pub const HANDOVER_DIR: &str = "handover";

/// The role of this replica set in a handover.
#[derive(Clone, Debug, PartialEq)]
pub enum Direction {
    /// The file is a copy that its source has not activated. Holds its name in [`Gfid::REMOTE`].
    Incoming(Bytes),
    /// The file now belongs to the set that holds its copy.
    Outgoing {
        /// The gfid of the hidden pointer or forwarding record.
        pointer_id: Gfid,
        /// The directory with the file's only link.
        parent: Gfid,
        /// The name of that link.
        name: Bytes,
    },
}

impl Direction {
    fn to_text(&self) -> Vec<u8> {
        match self {
            Direction::Incoming(name) => [b"in ", &name[..]].concat(),
            Direction::Outgoing {
                pointer_id,
                parent,
                name,
            } => [format!("out {pointer_id} {parent} ").as_bytes(), name].concat(),
        }
    }

    /// Parses the target of a record. Returns `None` if it is malformed.
    pub fn from_text(text: &[u8]) -> Option<Self> {
        let gfid = |word| str::from_utf8(word).ok()?.parse().ok();
        let words: Vec<&[u8]> = text.splitn(4, |byte| *byte == b' ').collect();
        match words[..] {
            [b"in", _, ..] => Some(Direction::Incoming(Bytes::copy_from_slice(&text[3..]))),
            [b"out", pointer_id, parent, name] => Some(Direction::Outgoing {
                pointer_id: gfid(pointer_id)?,
                parent: gfid(parent)?,
                name: Bytes::copy_from_slice(name),
            }),
            _ => None,
        }
    }
}

/// A handover record on the local brick.
pub(super) struct Record {
    file: Gfid,
    id: Gfid,
    direction: Direction,
}

impl Record {
    pub fn removal(&self) -> Step {
        Step::Unlink(UnlinkStep {
            parent: Some(Gfid::HANDOVERS),
            name: self.file.to_string().into(),
            gfid: Some(self.id),
            ..UnlinkStep::default()
        })
    }
}

/// What remains to be done for a handover record.
#[derive(Clone, Debug, PartialEq)]
pub enum Handover {
    /// The copy to which this pointer leads must be activated.
    Committed(Pointer),
    /// The local copy of this name waits for its source.
    Hidden(Bytes),
    /// Only the local steps remain, because the file is gone.
    Obsolete,
}

/// The state of a migrating file's copy, as its set has reported it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyState {
    /// The copy is durably active, so the original must go.
    Active,
    /// The set has lost the copy, so the original stays.
    Missing,
}

impl Context<'_> {
    pub(super) fn handover_record(&self, file: Gfid) -> Result<Option<Record>, PlanError> {
        if self.others.is_none() || !self.query_state(|it| it.may_have_handover(file)) {
            return Ok(None);
        }
        let Some(found) = lookup(self.store, Gfid::HANDOVERS, file.to_string().as_bytes())? else {
            return Ok(None);
        };
        let id = gfid_of(&found)?;
        let text = match self.store.read_link(id).map_err(PlanError::from) {
            // Reads hold no keys, so the record may just have been removed.
            Err(PlanError::Refused(FsError::NotFound)) => return Ok(None),
            other => other?,
        };
        let direction = Direction::from_text(&text).ok_or(FsError::Io)?;
        Ok(Some(Record {
            file,
            id,
            direction,
        }))
    }

    /// Returns the step that creates a handover record. `copy_name` identifies the migration.
    pub(super) fn handover_record_step(
        &self,
        file: Gfid,
        copy_name: &[u8],
        direction: &Direction,
    ) -> Result<Step, PlanError> {
        self.ensure_handover_dir()?;
        Ok(Step::Create(CreateStep {
            parent: Some(Gfid::HANDOVERS),
            name: file.to_string().into(),
            gfid: Some(file.pointer(xxh3_64(copy_name))),
            mode: S_IFLNK | 0o777,
            target: direction.to_text().into(),
            ..CreateStep::default()
        }))
    }

    pub(super) fn ensure_handover_dir(&self) -> Result<(), PlanError> {
        self.ensure_pointers_subdir(HANDOVER_DIR, Gfid::HANDOVERS)
    }

    /// Fails with [`PlanError::Frozen`] if `object` has an outgoing record. Gives it the marks of a
    /// staged copy if it has an incoming one.
    pub(super) fn after_handover(&self, object: Object) -> Result<Object, PlanError> {
        if !is_file(&object) {
            return Ok(object);
        }
        let file = gfid_of(&object)?;
        match self.handover_record(file)?.map(|record| record.direction) {
            None => Ok(object),
            Some(Direction::Incoming(_)) => Ok(Object {
                mode: STAGED_MODE,
                gid: STAGED_GID,
                ..object
            }),
            Some(Direction::Outgoing { .. }) => Err(PlanError::Frozen(file)),
        }
    }

    /// Returns the work that the handover record of `file` stands for. Returns `None` if there is no
    /// record.
    ///
    /// # Errors
    /// Any error from the brick.
    pub fn handover(&self, file: Gfid) -> Result<Option<Handover>, PlanError> {
        let Some(record) = self.handover_record(file)? else {
            return Ok(None);
        };
        Ok(match (&record.direction, object_of(self.store, file)) {
            (_, Err(PlanError::Refused(FsError::Stale))) => Some(Handover::Obsolete),
            (_, Err(error)) => return Err(error),
            (Direction::Incoming(name), Ok(_)) => Some(Handover::Hidden(name.clone())),
            (Direction::Outgoing { .. }, Ok(_)) => {
                let pointer = self.committed_pointer(&record)?;
                Some(pointer.map_or(Handover::Obsolete, Handover::Committed))
            }
        })
    }

    /// Returns the pointer that an outgoing `record` names, if the file still hides it.
    fn committed_pointer(&self, record: &Record) -> Result<Option<Pointer>, PlanError> {
        let Direction::Outgoing {
            pointer_id,
            parent,
            name,
        } = &record.direction
        else {
            return Ok(None);
        };
        let linked = lookup(self.store, *parent, name)?.and_then(|it| it.gfid);
        let hidden = self.migration_pointer(record.file, *parent, name)?;
        let hidden =
            hidden.filter(|at| at.pointer_id == *pointer_id && linked == Some(record.file));
        Ok(hidden.map(|at| at.pointer))
    }

    /// Returns the steps that end the handover of `file`, if any remain. `copy` is the state of its
    /// copy, if the target set was asked.
    ///
    /// # Errors
    /// Any error from the brick.
    pub fn handover_steps(
        &self,
        file: Gfid,
        copy: Option<CopyState>,
    ) -> Result<Vec<Step>, PlanError> {
        let (Some(work), Some(record)) = (self.handover(file)?, self.handover_record(file)?) else {
            return Ok(Vec::new());
        };
        let Direction::Outgoing { parent, name, .. } = &record.direction else {
            return Ok(Vec::from_iter(
                (work == Handover::Obsolete).then(|| record.removal()),
            ));
        };
        let mut steps = Vec::new();
        match (work, copy) {
            (Handover::Committed(_), None) | (Handover::Hidden(_), _) => return Ok(Vec::new()),
            (Handover::Committed(_), Some(CopyState::Missing)) => {
                return Ok(vec![record.removal()]);
            }
            (Handover::Committed(_), Some(CopyState::Active)) => {
                steps.push(Step::Unlink(UnlinkStep {
                    parent: Some(*parent),
                    name: name.clone(),
                    gfid: Some(file),
                    unseen: self.directory_to_timestamp(*parent).is_some(),
                    ..UnlinkStep::default()
                }));
                steps.extend(self.releases(file));
            }
            (Handover::Obsolete, _) if self.store.object(file).is_err() => {
                steps.extend(self.releases(file));
            }
            (Handover::Obsolete, _) => {}
        }
        // Without the record, a power loss must not bring the file back.
        if self.store.object(*parent).is_ok() {
            steps.push(Step::Fsync(FsyncStep {
                gfid: Some(*parent),
                data_only: false,
            }));
        }
        steps.push(record.removal());
        Ok(steps)
    }

    /// Returns the steps that close `file` for every session, which also releases its locks.
    pub(super) fn releases(&self, file: Gfid) -> Vec<Step> {
        let release = |session: SessionId| {
            Step::Release(ReleaseStep {
                session: session.0,
                gfid: Some(file),
            })
        };
        let sessions = self.query_state(|sessions| sessions.openers(file));
        sessions.into_iter().map(release).collect()
    }
}

/// Fails with [`PlanError::Frozen`] if `op` closes or unlocks a frozen file. The target set has the
/// file's opens and locks, so the operation must take effect there.
pub(super) fn check_not_releasing(op: &OpKind, context: &Context<'_>) -> Result<(), PlanError> {
    let releases = matches!(
        op,
        OpKind::Release(_) | OpKind::Setlock(_) | OpKind::ReleaseOwner(_)
    );
    let file = mortar_client::routing_target(op).or(context.previous);
    if let Some(file) = file.filter(|_| releases)
        && let Some(record) = context.handover_record(file)?
        && matches!(record.direction, Direction::Outgoing { .. })
    {
        return Err(PlanError::Frozen(file));
    }
    Ok(())
}

/// Plans revealing the copy of a committed migration. Idempotent.
pub(super) fn activate(op: &Activate, context: &Context<'_>) -> Result<Planned, PlanError> {
    let file = context.gfid_or_previous(op.gfid)?;
    let copy = lookup(context.store, Gfid::REMOTE, &op.away)?;
    if !copy.is_some_and(|copy| copy.gfid == Some(file) && !is_staged(&copy)) {
        return Err(FsError::NotFound.into());
    }
    Ok(match context.handover_record(file)? {
        Some(record) if matches!(record.direction, Direction::Incoming(_)) => {
            Planned::disk(record.removal(), Vec::new())
        }
        Some(_) | None => Planned::nothing(Vec::new()),
    })
}

/// Returns the prerequisite that hides the copy `name` of `file`, unless it has a record already.
pub(super) fn hide_copy(file: Gfid, name: &Bytes, context: &Context<'_>) -> Result<(), PlanError> {
    if context.handover_record(file)?.is_some() {
        return Ok(());
    }
    let record = context.handover_record_step(file, name, &Direction::Incoming(name.clone()))?;
    Err(Prerequisite::Local(Box::new(record)).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_round_trips_through_text_and_is_no_pointer() {
        let outgoing = Direction::Outgoing {
            pointer_id: Gfid { hi: 9, lo: 5 },
            parent: Gfid::REMOTE,
            name: Bytes::from_static(b" a name\n\xff"),
        };
        for direction in [Direction::Incoming(" a b c d".into()), outgoing] {
            assert_eq!(Pointer::from_text(&direction.to_text()), None);
            assert_eq!(Direction::from_text(&direction.to_text()), Some(direction));
        }
        for bad in ["", "in", "out", "out 1 2 name"] {
            assert_eq!(Direction::from_text(bad.as_bytes()), None, "{bad}");
        }
    }
}
