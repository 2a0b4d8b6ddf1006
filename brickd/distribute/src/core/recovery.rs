//! The recovery loop: settles the intents that operations between replica sets leave on the brick.
//!
//! An intent is the durable record of work that involves a second set. Settling one is idempotent,
//! so a crash at any point only makes the next primary repeat it. An intent is removed only after
//! the other set's part is durable. A set that does not reply leaves the intent in place.

mod intent;
mod schedule;

use mortar_proto::data::op::Op as OpKind;
use std::collections::BTreeMap;
use std::time::Duration;

use brickd_namespace::session_state::Reclaim;
use brickd_replica::NotServed;
use mortar_common::placement::SetIndex;
use mortar_common::{Gfid, SessionId};
use mortar_proto::data;
use tracing::debug;

use self::intent::{Intent, Notice, Progress};
use super::{generation, migration};
use crate::Distributor;

pub use self::intent::gfids_named_in;
pub use self::schedule::{IntentKind, Schedule};

/// Timeout of a request to another replica set.
const REMOTE_TIMEOUT: Duration = Duration::from_secs(5);
/// After a scan of all pointers, the next one waits for this multiple of its duration.
const RESCAN_PAUSE_FACTOR: u32 = 20;
/// Number of notices to one set that share an fsync.
const NOTICE_BATCH: usize = 64;

/// Starts a recovery pass over the intents (records of unfinished cross-set operations) of `kind`,
/// if one is due and none is running. If it returns `true`, the caller must run [`recover`].
pub fn begin_if_due(set: &Distributor, kind: IntentKind) -> bool {
    let is_reclaiming = set.sessions(|sessions| sessions.reclaim()) == Reclaim::Running;
    match kind {
        IntentKind::Generation if !generation::needs_recovery(set) => return false,
        IntentKind::Generation => set.recovery.request(kind),
        // A reconciliation waits for these. All other intents wait for the reconciliation.
        IntentKind::Migration => {}
        _ if generation::is_behind(set) => return false,
        // These block other operations, so they do not wait for the grace period after a failover.
        IntentKind::Rename | IntentKind::Decision | IntentKind::Pointer => {}
        IntentKind::UnlinkTarget if is_reclaiming => return false,
        IntentKind::PendingUnlink => {
            if !set.sessions(|it| it.overdue_unlinks(set.uptime_ms()).is_empty()) {
                set.recovery.request(kind);
            }
        }
        IntentKind::UnlinkTarget => {
            if !set.sessions(|sessions| sessions.deferred_unlinks().is_empty()) {
                set.recovery.request(kind);
            }
        }
    }
    set.recovery.begin(kind, set.now())
}

/// Finishes or aborts all interrupted cross-set operations of `kind`, and schedules another
/// recovery pass if any remains.
pub fn recover(set: &Distributor, kind: IntentKind) {
    let unsettled = settle_all(set, kind).unwrap_or_else(|not_served| {
        let reason = not_served.reason;
        debug!(
            ?kind,
            reason,
            "cannot finish the interrupted operations that span two replica sets; will \
                retry"
        );
        1
    });
    if unsettled > 0 {
        set.recovery.request(kind);
    }
    set.recovery.end(kind);
}

/// Runs one recovery pass over the interrupted cross-set operations of `kind`. Returns how many
/// remain unfinished.
fn settle_all(set: &Distributor, kind: IntentKind) -> Result<usize, NotServed> {
    migration::load_table(set)?;
    let began = set.now();
    let intents = Intent::list(set, kind)?;
    if kind == IntentKind::Pointer {
        // Listing these reads every pointer on the brick.
        let pause = (set.now() - began) * RESCAN_PAUSE_FACTOR;
        set.recovery.pause(kind, set.now() + pause);
    }
    settle(set, intents)
}

/// Checks at once whether the removed directory entries of `file` have reappeared in other replica
/// sets, if all its links await an unlink and `session` does not have it open. The client may have
/// just looked up an entry that a power loss has brought back.
pub fn check_pending_unlinks(
    set: &Distributor,
    file: Gfid,
    session: SessionId,
) -> Result<(), NotServed> {
    let pending = set.sessions(|it| match it.has_open(session, file) {
        true => Vec::new(),
        false => it.pending_unlinks_of(file),
    });
    let has_no_name = |it: data::Object| it.nlink as usize <= pending.len();
    if !pending.is_empty() && set.store().object(file).is_ok_and(has_no_name) {
        settle(
            set,
            pending.into_iter().map(Intent::PendingUnlink).collect(),
        )?;
    }
    Ok(())
}

/// Checks at once, for the oldest pending unlinks, whether the removed directory entry has
/// reappeared, even if no check is due. A wrong link count would stay in a snapshot permanently.
pub fn check_oldest_unlinks(set: &Distributor) -> Result<(), NotServed> {
    let pending = set.sessions(|it| it.overdue_unlinks(u64::MAX));
    settle(
        set,
        pending.into_iter().map(Intent::PendingUnlink).collect(),
    )
    .map(drop)
}

/// Tries to finish the interrupted operations that `intents` record, and returns how many remain
/// unfinished.
fn settle(set: &Distributor, intents: Vec<Intent>) -> Result<usize, NotServed> {
    let mut unsettled = 0;
    let mut outbox: BTreeMap<SetIndex, Vec<Notice>> = BTreeMap::new();
    for intent in intents {
        match or_postponed(set, intent.advance(set))? {
            Progress::Settled => {}
            Progress::Notify(notice) => outbox.entry(notice.to).or_default().push(notice),
            Progress::Postponed => unsettled += 1,
        }
    }
    for (to, notices) in outbox {
        unsettled += notices.len();
        for batch in notices.chunks(NOTICE_BATCH) {
            let results = deliver_durably(set, to, batch);
            for (notice, result) in batch.iter().zip(&results) {
                let concluded = or_postponed(set, notice.conclude(set, result))?;
                unsettled -= usize::from(matches!(concluded, Progress::Settled));
            }
            if results.len() < batch.len() {
                // The set may be down.
                break;
            }
        }
    }
    Ok(unsettled)
}

/// Returns `progress`, the outcome of recovering one interrupted operation, but turns a failure
/// into "postponed" so that other operations are not held up. Fails only if this replica is no
/// longer primary.
fn or_postponed(
    set: &Distributor,
    progress: Result<Progress, NotServed>,
) -> Result<Progress, NotServed> {
    match progress {
        Err(NotServed { reason, .. }) if set.is_primary() => {
            debug!(
                reason,
                "cannot finish or abort an interrupted operation that spans two \
                replica sets; will retry"
            );
            Ok(Progress::Postponed)
        }
        other => other,
    }
}

/// Sends `notices` to replica set `to`, then makes their effects durable with a single fsync. A
/// failed notice does not stop the rest.
///
/// Returns the results in order. The list is shorter than `notices` if the set stopped replying, and
/// empty if the fsync failed.
fn deliver_durably(set: &Distributor, to: SetIndex, notices: &[Notice]) -> Vec<data::Result> {
    let mut results = Vec::new();
    while results.len() < notices.len() && set.is_primary() {
        // A request stops at its first failed operation.
        let ops = notices[results.len()..].iter().map(Notice::op).collect();
        match set.request(to, ops, &[], REMOTE_TIMEOUT) {
            Some(some) if !some.is_empty() => results.extend(some),
            Some(_) | None => break,
        }
    }
    let delivered = notices.iter().zip(&results).rev();
    let mut to_sync = delivered.filter_map(|(notice, result)| notice.object_to_sync(result));
    let Some(object) = to_sync.next() else {
        return results;
    };
    match set.request(to, vec![OpKind::fsync(object).into()], &[], REMOTE_TIMEOUT) {
        Some(done) if done.first().is_some_and(|it| it.errno == 0) => results,
        // A set that was lost or removed has no intents.
        Some(done)
            if object == Gfid::RENAME_INTENTS && done.iter().any(|it| it.errno == libc::ESTALE) =>
        {
            results
        }
        reply => {
            debug!(
                ?reply,
                set = to.0,
                "fsync on another replica set failed or timed out; will resend the changes"
            );
            Vec::new()
        }
    }
}
