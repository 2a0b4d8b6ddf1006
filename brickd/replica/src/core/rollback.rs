//! Keeps a replica whose disk was rolled back, as by a restore, from overwriting newer data.
//!
//! Each replica stores in `.mortar/volume` how far the *others* have synced, so a partner detects
//! the rollback even after both have restarted. The registry stores the same for a replica whose
//! partners are all evicted.
//!
//! A rollback by less than one sync looks like a power loss, so restarted replicas are ranked by
//! their newest change. That includes an evicted replica, unless the candidate's disk has entered an
//! epoch without it: the eviction proves nothing about a disk from before it.

use mortar_common::{BrickId, Incarnation};
use mortar_proto::data::{CopySynced, EpochRef};
use mortar_proto::registry::{Copy, Epoch};
use xxhash_rust::xxh3::xxh3_64;

use super::ancestry::{self, Relation};
use super::{Awaited, Command, Core, PartnerState, RegistryView, Role};

/// The bits of a yielded epoch's id that follow from the previous epoch alone.
const YIELD_MARK_BITS: u64 = u64::MAX << 32;

/// What a restarted member of the epoch does after ranking itself against the other replicas.
pub(super) enum Ranking {
    /// No replica is better: take over.
    First,
    /// A replica is better, or has not reported.
    Wait(Awaited),
    /// This disk lacks changes of an evicted replica, and may have lost later ones. The
    /// administrator decides.
    RolledBack,
    /// The replica that the current epoch evicted is better. This one may simply have crashed
    /// before it stored the epoch, so the other takes over without the administrator.
    YieldTo(Copy),
}

impl Core {
    /// Detects that this replica's disk was rolled back, as by a snapshot restore, and flags it.
    /// The evidence is another replica's `state`, if it shows that this replica once synced more
    /// changes than it had at startup. Does nothing once this replica has accepted new changes.
    pub(super) fn detect_rollback(&mut self, state: &PartnerState) {
        let mine = |synced: &&CopySynced| synced.brick == self.me.0;
        let known = state.recorded.iter().find(mine);
        if let (Some(known), Some(mine)) = (known, self.synced_at_start) {
            self.rolled_back |= known.number > mine;
        }
    }

    /// Returns whether this replica's disk was emptied, or rolled back to before changes that it
    /// had synced, as far as is known.
    pub fn is_rolled_back(&self) -> bool {
        self.rolled_back
    }

    /// Returns this replica's rank when restarted replicas choose a primary: `applied`, the number
    /// of the newest change on its disk, or 0 if it is not a candidate.
    pub fn takeover_rank(&self, applied: u64) -> u64 {
        match self.role {
            Role::Starting | Role::Waiting(_) | Role::Out if !self.rolled_back => applied,
            _ => 0,
        }
    }

    /// Returns whether, at startup, the brick directory was a file-by-file copy of a brick (such as
    /// a restored backup) that had not been compared with another replica yet. Reported as
    /// `CopyState.copied`.
    pub fn was_copied(&self) -> bool {
        self.copied_at_start
    }

    /// Returns whether this replica is in sync and, as primary, has completed every change that it has ordered.
    pub fn is_settled(&self) -> bool {
        matches!(self.role, Role::Primary | Role::Backup) && self.pending.is_empty()
    }

    /// Returns the last epoch in which a primary began to heal this replica.
    pub fn healed_in(&self) -> u64 {
        self.healed_in
    }

    /// Decides whether this restarted replica takes over as primary, waits, yields to another
    /// replica or needs the administrator. Compares its data with that of the epoch's other
    /// restarted members, and of evicted replicas that may be newer.
    pub(super) fn rank(&self, now_ms: u64) -> Ranking {
        let is_better = |state: &&PartnerState| {
            state.takeover_rank > 0
                && rank_of(state) > (!self.copied_at_start, self.applied_at_start)
        };
        let members = self.epoch.in_sync.iter().map(ancestry::member_ids);
        for (brick, listed) in members.filter(|(brick, _)| *brick != self.me) {
            // A report does not expire: a replica that falls silent still has its changes.
            let state = self.states.get(&brick).map(|it| &it.state);
            if state.filter(is_better).is_some() {
                return Ranking::Wait(Awaited::Newer(brick));
            }
            if self.copied_at_start && state.is_none_or(|it| it.incarnation == listed.0) {
                return Ranking::Wait(Awaited::PerhapsNewer(brick));
            }
        }
        let Some((last_shared, evicted)) = self.unproven_eviction() else {
            return Ranking::First;
        };
        let mut better = Vec::new();
        for brick in evicted {
            // A replica reports no rank until it learns of its eviction.
            let state = self.recent_state(brick, now_ms).filter(|it| !it.serving);
            let Some(state) = state else {
                return Ranking::Wait(Awaited::PerhapsNewer(brick));
            };
            if self.relation_to(state) == Relation::Diverged {
                continue;
            }
            // This brick has begun to heal the other one, in an epoch that its disk has forgotten.
            if state.healed_in > last_shared.max(self.entered.number) {
                return Ranking::RolledBack;
            }
            better.extend(Some(state).filter(is_better));
        }
        match better.into_iter().max_by_key(|it| rank_of(it)) {
            None => Ranking::First,
            Some(state) if last_shared + 1 == self.epoch.number && !self.copied_at_start => {
                Ranking::YieldTo(Copy {
                    brick: state.brick,
                    incarnation: state.incarnation,
                })
            }
            Some(_) => Ranking::RolledBack,
        }
    }

    /// Finds the evicted bricks that may have newer data than the local disk, in case that disk was
    /// rolled back. Returns the number of the last epoch in which other bricks were in sync, and
    /// those bricks.
    ///
    /// Returns `None` if other bricks are still in sync or none ever was, or if the local disk has
    /// entered a later epoch. The last test is skipped for a file-by-file copy of a brick, because
    /// the copied files can be older than the epoch stored in `.mortar`.
    fn unproven_eviction(&self) -> Option<(u64, Vec<BrickId>)> {
        let all = self.view.as_ref()?.last_in_sync.iter();
        let others = all.filter(|(brick, _)| *brick != self.me);
        let last = others.clone().map(|(_, epoch)| *epoch).max()?;
        let evicted = others.filter(|(_, epoch)| *epoch == last);
        let is_adopted =
            self.epoch.in_sync.len() == 1 && (self.copied_at_start || self.entered.number <= last);
        is_adopted.then(|| (last, evicted.map(|(brick, _)| *brick).collect()))
    }

    /// Returns the state that `brick` reported within the ping timeout, unless it has died since.
    pub(super) fn recent_state(&self, brick: BrickId, now_ms: u64) -> Option<&PartnerState> {
        let reported = self.states.get(&brick)?;
        let is_recent = now_ms < reported.at_ms + self.timing.ping_timeout_ms
            && !self.is_dead(brick, Incarnation(reported.state.incarnation));
        is_recent.then_some(&reported.state)
    }

    /// Proposes an epoch whose only member is `better`, an evicted replica with newer data. If a
    /// disk that served in the current epoch reappears later, it is not overwritten.
    pub(super) fn yield_to(&mut self, better: Copy, now_ms: u64, out: &mut Vec<Command>) {
        // No heal log lists what this disk lacks. This makes the heal compare the whole brick.
        self.rolled_back = true;
        self.propose_epoch(yielded_epoch(&self.epoch, better), now_ms, out);
    }

    /// Returns whether the registry's `view` shows that an earlier process of this brick gave up
    /// the current epoch in favour of a replica with newer data, and died before it stored the next
    /// epoch.
    pub(super) fn has_yielded_in(&self, view: &RegistryView) -> bool {
        let is_yielded = |it: &EpochRef| {
            it.number == self.epoch.number + 1 && it.id & YIELD_MARK_BITS == yield_mark(&self.epoch)
        };
        let current = ancestry::epoch_ref(&view.epoch);
        self.epoch.lists(self.me.0)
            && self.entered.number < self.epoch.number
            && view.ancestry.iter().chain([&current]).any(is_yielded)
    }

    /// Returns whether the local disk was rolled back or copied, and its epoch is an ancestor of
    /// the registry's epoch in `view`, which does not list this brick. Such a disk holds no changes
    /// from epochs that were abandoned when the administrator forced another brick to start.
    pub(super) fn is_rolled_back_to_ancestor_of(&self, view: &RegistryView) -> bool {
        (self.rolled_back || self.copied_at_start)
            && view.epoch.number > self.epoch.number
            && view.ancestry.contains(&self.entered)
            && !view.epoch.lists(self.me.0)
    }
}

/// Builds the epoch in which the replica `better`, which has newer data, takes over from the only
/// member of epoch `previous`.
///
/// The epoch id is deterministic, so that `better` can tell this takeover from a start forced by
/// the administrator. After this takeover, its snapshots are intact, and it lacks only writes that
/// a power loss could also lose.
pub fn yielded_epoch(previous: &Epoch, better: Copy) -> Epoch {
    let content = [previous.id, better.brick, better.incarnation];
    let rest = xxh3_64(content.map(u64::to_le_bytes).as_flattened()) & !YIELD_MARK_BITS;
    Epoch {
        number: previous.number + 1,
        id: yield_mark(previous) | rest.max(1),
        in_sync: vec![better],
        primary: better.brick,
    }
}

fn yield_mark(previous: &Epoch) -> u64 {
    xxh3_64(&previous.id.to_le_bytes()) & YIELD_MARK_BITS
}

/// Returns the sort key by which restarted replicas choose a primary; the highest wins. An original
/// brick beats one restored by copying its files; among equals, the newest change wins.
fn rank_of(state: &PartnerState) -> (bool, u64) {
    (!state.copied, state.takeover_rank)
}
