//! Brings what an older release has stored in a replica set to the current format.
//!
//! The primary runs one pass in the background, while the set serves. The pass uses only ordinary
//! changes, so a backup of release 0.5.0 applies them too. Each step can be repeated.
//!
//! | stored state | step |
//! |---|---|
//! | world-readable or misnamed internal directories | [`internal_dirs`] |
//! | root aliases | [`root_aliases`] |
//! | forwarding records | [`forwarding`] |
//! | objects that clock skew has misplaced | [`misplaced`] |
//!
//! A complete pass leaves a mark on the bricks, so a restored backup brings its own state. The mark is
//! an xattr of an internal directory: every release replicates and heals it, and none shows it. A
//! pass that has nothing to repair or to search costs a few lookups, and writes nothing. A volume
//! with misplaced objects gets no mark, because a restored registry may have forgotten them.
//!
//! A primary of release 0.5.0 can leave two kinds of old state after the mark. So these do not
//! depend on it: [`crate::core::recovery`] settles rename intents without an attempt number, and a
//! set removes its root aliases before it receives the root or is retired.

pub(crate) mod forwarding;
mod internal_dirs;
mod misplaced;
pub(crate) mod root_aliases;

use brickd_namespace::keys::Keys;
use brickd_namespace::plan::PlanError;
use brickd_replica::NotServed;
use brickd_store::brick::BrickError;
use bytes::Bytes;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::SetXattrStep;
use mortar_proto::data::change::Step;
use mortar_sys::{Mutex, now_ms};
use tracing::debug;

use crate::Distributor;
use crate::core::{migration, order_if, order_planned, sync_bricks};

/// The xattr of [`Gfid::POINTERS`] that marks a set as upgraded, and its value.
const MARK_XATTR: &[u8] = b"trusted.mortar-upgraded";
const MARK_VALUE: &[u8] = b"1";
/// The disk space of the directory that may have to be created for the mark.
const MARK_BYTES: u64 = 4096;
/// The pause after a pass that must be repeated.
const RETRY_MS: u64 = 10_000;

/// The primary's schedule of the pass.
#[derive(Default)]
pub struct Upgrade(Mutex<Schedule>);

#[derive(Default)]
struct Schedule {
    /// The occasion for which no further pass is needed.
    served: Option<Occasion>,
    is_running: bool,
    due_ms: u64,
}

/// What a pass depends on. In another epoch, the brick may have been healed to an older state.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Occasion {
    epoch: u64,
    has_former_layouts: bool,
}

/// The result of a step. That of a pass is the greatest result of its steps.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Outcome {
    /// A few lookups have shown that there is nothing to do.
    Current,
    /// A repair or a search is complete.
    Completed,
    /// The result is in the registry, where the restore of a backup can undo it. So no mark is left.
    Registered,
    /// The rest needs the administrator, so a retry would not help.
    Stuck,
    /// The rest needs a retry.
    Postponed,
}

/// The reason why a step has failed.
#[derive(Debug, thiserror::Error)]
enum UpgradeError {
    #[error(transparent)]
    Brick(#[from] BrickError),
    #[error(transparent)]
    Plan(#[from] PlanError),
    #[error("{0}")]
    NotServed(String),
}

impl From<NotServed> for UpgradeError {
    fn from(not_served: NotServed) -> Self {
        UpgradeError::NotServed(not_served.reason)
    }
}

impl Distributor {
    /// Starts the pass in the background if it is due. The caller has checked that the set is not
    /// behind, and that the clients have reclaimed their open files.
    pub(crate) fn spawn_upgrade_pass(&self) {
        // On the idle side of a partition, a change would cause a split-brain.
        let Some(layout) = self.layout().filter(|_| !self.is_standalone()) else {
            return;
        };
        let occasion = Occasion {
            epoch: self.epoch(),
            has_former_layouts: layout.has_changed(),
        };
        let mut schedule = self.upgrade.0.lock();
        if schedule.is_running || schedule.served == Some(occasion) || now_ms() < schedule.due_ms {
            return;
        }
        schedule.is_running = true;
        drop(schedule);
        self.in_background(move |this| {
            let outcome = run_pass(this, occasion.epoch);
            *this.upgrade.0.lock() = match outcome {
                Outcome::Postponed => Schedule {
                    due_ms: now_ms() + RETRY_MS,
                    ..Schedule::default()
                },
                Outcome::Current | Outcome::Completed | Outcome::Registered | Outcome::Stuck => {
                    Schedule {
                        served: Some(occasion),
                        ..Schedule::default()
                    }
                }
            };
        });
    }
}

/// Runs all steps unless the set has the mark, and writes the mark if they complete any work.
fn run_pass(set: &Distributor, epoch: u64) -> Outcome {
    if is_marked(set) {
        return Outcome::Current;
    }
    if let Err(not_served) = migration::load_table(set) {
        return or_postponed(Err(not_served.into()));
    }
    // A step that waits for another set does not hold up the rest.
    let results = [
        internal_dirs::restrict_modes(set),
        internal_dirs::rename_root_pointer_dir(set),
        root_aliases::upgrade(set),
        forwarding::settle_records(set),
        misplaced::record(set),
    ];
    let outcomes = results.map(or_postponed);
    let outcome = outcomes.into_iter().fold(Outcome::Current, Ord::max);
    if outcome == Outcome::Completed
        && let Err(error) = write_mark(set, epoch)
    {
        debug!(%error, "cannot mark the replica set as upgraded; the pass is repeated in the \
            next epoch");
    }
    outcome
}

fn or_postponed(result: Result<Outcome, UpgradeError>) -> Outcome {
    result.unwrap_or_else(|error| {
        debug!(%error, "cannot upgrade what an older release has stored on the brick; will retry");
        Outcome::Postponed
    })
}

/// Returns `None` if the brick reports that the object or the name does not exist.
fn unless_absent<T>(found: Result<T, BrickError>) -> Result<Option<T>, BrickError> {
    match found {
        Ok(found) => Ok(Some(found)),
        Err(error) if matches!(error.fs_error(), FsError::NotFound | FsError::Stale) => Ok(None),
        Err(error) => Err(error),
    }
}

fn is_marked(set: &Distributor) -> bool {
    let value = set.store().get_xattr(Gfid::POINTERS, MARK_XATTR);
    value.is_ok_and(|it| it == MARK_VALUE)
}

/// Marks the set as upgraded on all replicas in sync, unless `epoch` has ended.
fn write_mark(set: &Distributor, epoch: u64) -> Result<(), UpgradeError> {
    order_planned(set, None, Keys::none(), |context| {
        context.check_space(MARK_BYTES, 1)?;
        context.ensure_pointers_root().map(|()| Vec::new())
    })?;
    // No power loss may keep the mark and drop a repair, also one of an earlier pass.
    sync_bricks(set)?;
    let step = Step::Setxattr(SetXattrStep {
        gfid: Some(Gfid::POINTERS),
        name: Bytes::from_static(MARK_XATTR),
        value: Bytes::from_static(MARK_VALUE),
        new_mode: None,
    });
    let is_allowed = || set.epoch() == epoch && !set.is_standalone();
    Ok(order_if(set, step, is_allowed)?)
}
