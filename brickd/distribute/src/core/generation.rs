//! Detects that a replica set was restored from a backup that predates a *handover*: a migration, a
//! rename between sets, or a change to the hard links of a remote file.
//!
//! A set that takes part in handovers raises its *generation*: durably on its bricks, and then in the
//! registry. If the bricks have a lower one than the registry, the set is *behind*. It may hold objects
//! that another set owns, or names that no link count includes. So it serves nothing until
//! [`super::reconcile`] has run. No other set is asked, so an ordinary failover depends on none.
//!
//! A new generation is higher than that of every set. Of two backups, the later has the higher one.

use std::time::Duration;

use brickd_namespace::keys::Keys;
use brickd_replica::NotServed;
use brickd_store::brick::BrickError;
use bytes::Bytes;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::change::Step;
use mortar_proto::data::migrate::Action;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{Op, SetXattrStep};
use mortar_sys::{MayBeEmpty, OftenEmpty, OftenEmptyGuard};

use super::migration::SkipReason;
use super::reconcile::pointer_renames::PointerRenames;
use super::{key_of, make_durable, order_planned};
use crate::Distributor;

/// The xattr of [`Gfid::POINTERS`] that holds the generation, in decimal.
const XATTR: &[u8] = b"trusted.mortar-generation";
/// The interval between two generations of a set, for each set of the volume. It bounds the load on the
/// registry.
const INTERVAL_PER_SET: Duration = Duration::from_millis(500);
const INTERVAL_MAX: Duration = Duration::from_secs(30);

/// What a primary knows of its set's generation.
#[derive(Default)]
pub struct Generation {
    state: OftenEmpty<State>,
    pub(super) pointer_renames: PointerRenames,
}

#[derive(Clone, Copy, Default)]
struct State {
    /// The registry's generation of this set, and the highest of any set.
    registered: u64,
    highest: u64,
    /// An epoch, and a generation that the brick had in it.
    seen: (u64, u64),
    /// The last attempt to raise the generation, and whether it succeeded.
    attempt: Option<(Duration, bool)>,
    /// Whether a handover has happened since then.
    is_outdated: bool,
}

impl MayBeEmpty for State {
    fn is_empty(&self) -> bool {
        self.registered == 0
    }
}

impl Generation {
    /// Stores the generation number that the registry has `registered` for this replica set, and
    /// the `highest` of any set. A lower number on the brick reveals a restore from a backup.
    pub fn adopt(&self, registered: u64, highest: u64) {
        let mut state = self.lock();
        (state.registered, state.highest) = (registered, highest);
    }

    /// Returns the generation number that the registry has for this replica set. A lower number on
    /// the brick reveals a restore from a backup.
    pub(super) fn registered(&self) -> u64 {
        self.lock().registered
    }

    /// Records that a migration, rename or link between replica sets has changed this set. Recovery
    /// then raises the set's generation, the number that reveals a restore from an older backup.
    pub(super) fn outdate(&self) {
        self.lock().is_outdated = true;
    }

    /// Returns whether a migration, rename or link between replica sets has changed this set since
    /// its generation number was last raised.
    fn is_outdated(&self) -> bool {
        self.lock().is_outdated
    }

    fn lock(&self) -> OftenEmptyGuard<'_, State> {
        self.state.lock()
    }
}

/// On a new primary, schedules a raise of the set's generation (the number that reveals a restore
/// from a backup) if the set has ever taken part in a migration, rename or link between sets. The
/// previous primary may have failed before raising it.
pub fn on_takeover(set: &Distributor) {
    let traces = [Gfid::RENAME_INTENTS, Gfid::STAGED_POINTERS, Gfid::DECISIONS];
    if stored(set).is_ok_and(|it| it > 0) || traces.iter().any(|it| set.store().object(*it).is_ok())
    {
        set.generation.outdate();
    }
}

/// Returns whether this replica set seems restored from a backup: the generation number on the
/// local brick is lower than the one that the registry has recorded, or is unreadable.
pub fn is_behind(set: &Distributor) -> bool {
    let Some(state) = set.generation.state.lock_unless_empty().map(|it| *it) else {
        return false;
    };
    let epoch = set.epoch();
    if state.registered == 0 || state.seen.0 == epoch && state.seen.1 >= state.registered {
        return false;
    }
    let found = stored(set).unwrap_or(0);
    set.generation.lock().seen = (epoch, found);
    found < state.registered
}

/// Refuses `op` while this replica set, restored from a backup, has yet to be reconciled with the
/// other sets. Only the messages that start no new migration, and the opening and closing of
/// sessions, pass meanwhile.
///
/// # Errors
/// The status that makes the sender retry.
pub fn admit(set: &Distributor, op: &Op) -> Result<(), NotServed> {
    let is_exempt = match &op.op {
        Some(OpKind::Migrate(message)) => {
            !matches!(message.action, Some(Action::Begin(_) | Action::ListBusy(_)))
        }
        other => matches!(
            other,
            Some(OpKind::SessionOpen(_) | OpKind::SessionClose(_))
        ),
    };
    if is_exempt || !is_behind(set) {
        return Ok(());
    }
    Err(NotServed::not_ready(
        "the replica set was restored from a backup, and is being reconciled with the other \
         replica sets, all of which must be up",
    )
    .without_effect())
}

/// Returns whether this replica set needs a recovery pass: to reconcile it with the other sets
/// after a restore from a backup, or to raise the generation number that reveals such a restore.
pub(super) fn needs_recovery(set: &Distributor) -> bool {
    // A registry that was restored from a backup has lost the generation.
    let is_unregistered = || stored(set).is_ok_and(|it| it > set.generation.registered());
    is_behind(set)
        || (set.generation.is_outdated() || is_unregistered())
            && recent_outcome(set).is_none()
            && !set.is_standalone()
}

/// Returns whether the last attempt to raise the set's generation number succeeded. Returns `None`
/// if there was none within the minimum interval, so that another may begin.
fn recent_outcome(set: &Distributor) -> Option<bool> {
    let sets = set.layout().map_or(1, |it| it.sets().count() as u32);
    let (at, has_succeeded) = set.generation.lock().attempt?;
    (set.now() < at + (INTERVAL_PER_SET * sets).min(INTERVAL_MAX)).then_some(has_succeeded)
}

/// Raises this replica set's generation number on its bricks and in the registry, at most once per
/// minimum interval. Afterwards, a backup older than that interval has a lower number, which
/// reveals a restore from it.
pub(super) fn raise(set: &Distributor) -> Result<(), SkipReason> {
    let _lock = set.lock_objects(key_of(Gfid::POINTERS));
    let epoch = set.epoch();
    if is_behind(set) || set.is_standalone() {
        return Err(SkipReason::NoQuorum);
    }
    if let Some(has_succeeded) = recent_outcome(set) {
        return has_succeeded.then_some(()).ok_or(SkipReason::NoQuorum);
    }
    let next = stored(set)?.max(set.generation.lock().highest) + 1;
    let was_outdated = std::mem::take(&mut set.generation.lock().is_outdated);
    let outcome = match store(set, next, epoch) {
        Ok(()) if !set.raise_generation(next) => Err(SkipReason::NoQuorum),
        other => other,
    };
    let mut state = set.generation.lock();
    state.attempt = Some((set.now(), outcome.is_ok()));
    state.is_outdated |= was_outdated && outcome.is_err();
    outcome
}

/// Reads the replica set's generation number, which reveals a restore from a backup, from the local
/// brick.
pub(super) fn stored(set: &Distributor) -> Result<u64, BrickError> {
    match set.store().get_xattr(Gfid::POINTERS, XATTR) {
        Ok(text) => Ok(String::from_utf8_lossy(&text).parse().unwrap_or(0)),
        Err(BrickError::Refused { .. }) => Ok(0),
        Err(failure) => Err(failure),
    }
}

/// Durably stores the replica set's `generation` number, which reveals a restore from a backup, on
/// its bricks. Fails if `epoch` has ended.
pub(super) fn store(set: &Distributor, generation: u64, epoch: u64) -> Result<(), SkipReason> {
    let step = Step::Setxattr(SetXattrStep {
        gfid: Some(Gfid::POINTERS),
        name: Bytes::from_static(XATTR),
        value: generation.to_string().into(),
        new_mode: None,
    });
    order_planned(set, None, Keys::none(), |context| {
        if set.epoch() != epoch {
            return Err(FsError::Again.into());
        }
        context.ensure_pointers_root()?;
        Ok(vec![step.clone()])
    })?;
    Ok(make_durable(set, Gfid::POINTERS)?)
}
