//! Tracks deferred unlinks: local links whose pointer, their directory entry in another replica set, has been removed.

use std::collections::{BTreeMap, VecDeque};

use brickd_store::steps::{Effect, for_each_effect};
use mortar_common::Gfid;
use mortar_proto::data::change::Step;
use mortar_proto::data::{Change, LostName};

/// A link whose deferred unlink has not completed after this time is counted again: the set that
/// removed the pointer may be lost.
const PENDING_UNLINK_TTL_MS: u64 = 120_000;
/// After this time, and whenever its age has doubled, a pending unlink is checked with the set that announced it.
const FIRST_CHECK_MS: u64 = 2_000;
/// Maximum number of pending unlinks that are checked in one pass.
const CHECKS_MAX: usize = 256;

/// Number of completed deferred unlinks remembered. A reply that predates all of them has its link
/// counts recomputed.
const COMPLETED_UNLINKS_MAX: usize = 256;

/// One announcement that the pointer of a local link is removed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PendingUnlink {
    /// The local object.
    pub object: Gfid,
    /// The name of the link.
    pub name: Vec<u8>,
    /// Tells this announcement from a later one for the same link.
    number: u64,
}

#[derive(Debug)]
struct Announcement {
    number: u64,
    /// When this replica learned of it.
    since_ms: u64,
    next_check_ms: u64,
}

impl Announcement {
    fn is_current(&self, now_ms: u64) -> bool {
        now_ms < self.since_ms + PENDING_UNLINK_TTL_MS
    }

    fn of(&self, object: Gfid, name: &[u8]) -> PendingUnlink {
        PendingUnlink {
            object,
            name: name.to_vec(),
            number: self.number,
        }
    }
}

/// Pending and completed deferred unlinks.
#[derive(Debug, Default)]
pub(super) struct DeferredUnlinks {
    /// For each file, the local entries whose pointer was removed.
    pending_unlinks: BTreeMap<Gfid, BTreeMap<Vec<u8>, Announcement>>,
    announced_count: u64,
    /// The objects of the most recently completed deferred unlinks, oldest first.
    completed: VecDeque<Gfid>,
    /// The total number of completed deferred unlinks.
    completed_count: u64,
}

impl DeferredUnlinks {
    /// Removes from this table the pending unlink that `change` performs or cancels, if any. An
    /// unlink is pending once another replica set has removed the link's directory entry.
    pub fn apply(&mut self, change: &Change) {
        let Some(step) = &change.step else { return };
        if let Step::Settled(step) = step
            && let Some(notice) = &step.lost_name
        {
            self.end(notice.gfid.unwrap_or_default(), &notice.returned);
        }
        for_each_effect(step, |effect| {
            if let Effect::Name {
                parent,
                name,
                before: Some(object),
                ..
            } = effect
                && parent.is_link_dir()
            {
                self.end(*object, name);
            }
        });
    }

    fn end(&mut self, object: Gfid, name: &[u8]) {
        let Some(pending) = self.pending_unlinks.get_mut(&object) else {
            return;
        };
        let was_pending = pending.remove(name).is_some();
        if pending.is_empty() {
            self.pending_unlinks.remove(&object);
        }
        if was_pending {
            self.completed_count += 1;
            self.completed.push_back(object);
            if self.completed.len() > COMPLETED_UNLINKS_MAX {
                self.completed.pop_front();
            }
        }
    }

    pub fn add_pending_unlink(&mut self, object: Gfid, name: &[u8], now_ms: u64) {
        self.announced_count += 1;
        let announcement = Announcement {
            number: self.announced_count,
            since_ms: now_ms,
            next_check_ms: now_ms + FIRST_CHECK_MS,
        };
        let pending = self.pending_unlinks.entry(object).or_default();
        pending.insert(name.to_vec(), announcement);
    }

    /// Returns the pending unlinks of the local `object`: its links whose directory entry another
    /// replica set has already removed.
    pub fn of(&self, object: Gfid) -> Vec<PendingUnlink> {
        let names = self.pending_unlinks.get(&object).into_iter().flatten();
        Vec::from_iter(names.map(|(name, it)| it.of(object, name)))
    }

    /// Returns up to [`CHECKS_MAX`] of the oldest pending unlinks for which it is time to check
    /// whether the removed directory entry, in another replica set, has reappeared.
    pub fn overdue(&self, now_ms: u64) -> Vec<PendingUnlink> {
        let overdue = self.pending_unlinks.iter().flat_map(|(object, names)| {
            let due = names.iter().filter(|it| it.1.next_check_ms <= now_ms);
            due.map(|(name, it)| (*object, name, it))
        });
        let mut overdue = Vec::from_iter(overdue);
        overdue.sort_by_key(|it| it.2.number);
        let oldest = overdue.into_iter().take(CHECKS_MAX);
        Vec::from_iter(oldest.map(|(object, name, it)| it.of(object, name)))
    }

    /// Records that the removed directory entry of `unlink`, in another replica set, was still gone
    /// at `now_ms`. Schedules the next check, at growing intervals.
    pub fn record_check(&mut self, unlink: &PendingUnlink, now_ms: u64) {
        let names = self.pending_unlinks.get_mut(&unlink.object);
        if let Some(it) = names.and_then(|it| it.get_mut(&unlink.name)) {
            it.next_check_ms = now_ms + now_ms.saturating_sub(it.since_ms).max(FIRST_CHECK_MS);
        }
    }

    /// Returns the local objects that have a link whose directory entry another replica set has
    /// recently removed, and which is still to be unlinked.
    pub fn unlinking(&self, now_ms: u64) -> impl Iterator<Item = Gfid> {
        let objects = self.pending_unlinks.keys().copied();
        objects.filter(move |it| self.pending_unlinks(*it, now_ms) > 0)
    }

    /// Returns the local links whose directory entry another replica set has recently removed, and
    /// which are still to be unlinked.
    pub fn lost_names(&self, now_ms: u64) -> Vec<LostName> {
        let mut lost = Vec::new();
        for (object, names) in &self.pending_unlinks {
            let current = names.iter().filter(|it| it.1.is_current(now_ms));
            lost.extend(current.map(|(name, _)| LostName {
                gfid: Some(*object),
                away: name.clone().into(),
                ..LostName::default()
            }));
        }
        lost
    }

    /// Returns whether the link `name` of `object` is still to be unlinked, after another replica
    /// set has reported the removal of its directory entry.
    pub fn has_pending_unlink(&self, object: Gfid, name: &[u8]) -> bool {
        let pending = self.pending_unlinks.get(&object);
        pending.is_some_and(|names| names.contains_key(name))
    }

    /// Returns how much to subtract from the link count of the local `object` before reporting it
    /// to clients. This is the number of its links whose directory entry in another replica set is
    /// already removed. A link stops being subtracted after `PENDING_UNLINK_TTL_MS`.
    pub fn pending_unlinks(&self, object: Gfid, now_ms: u64) -> u32 {
        let pending = self.pending_unlinks.get(&object);
        let leaves = |it: &&Announcement| it.is_current(now_ms);
        pending.map_or(0, |names| names.values().filter(leaves).count() as u32)
    }

    /// Returns the number of deferred unlinks completed so far. A deferred unlink drops a local
    /// link after its directory entry in another replica set was removed.
    ///
    /// Pass the number to [`Self::completed_since`] later, to detect that a link count has gone
    /// stale.
    pub fn completed_count(&self) -> u64 {
        self.completed_count
    }

    /// Returns whether a deferred unlink may have changed the link count of `object` since
    /// [`Self::completed_count`] returned `count`. A deferred unlink drops a local link after its
    /// directory entry in another replica set was removed.
    ///
    /// Also returns `true` if the history no longer reaches back to `count`.
    pub fn completed_since(&self, object: Gfid, count: u64) -> bool {
        // A replica that has rejoined counts from 0 again; the difference then wraps and the result
        // is `true`.
        let since = self.completed_count.wrapping_sub(count) as usize;
        since > self.completed.len()
            || self
                .completed
                .iter()
                .rev()
                .take(since)
                .any(|it| *it == object)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mortar_proto::data::UnlinkStep;

    #[test]
    fn link_with_a_pending_unlink_is_not_counted_until_the_ttl_expires() {
        let mut unlinks = DeferredUnlinks::default();
        let file = Gfid { hi: 9, lo: 4 };
        let links = |unlinks: &DeferredUnlinks, now_ms| 2 - unlinks.pending_unlinks(file, now_ms);
        assert_eq!(links(&unlinks, 0), 2);
        unlinks.add_pending_unlink(file, b"name", 10);
        unlinks.add_pending_unlink(file, b"name", 10);
        assert_eq!(links(&unlinks, 20), 1);
        assert_eq!(
            links(&unlinks, 10 + PENDING_UNLINK_TTL_MS),
            2,
            "the link counts again after the TTL"
        );
        let unlink = mortar_proto::data::UnlinkStep {
            parent: Some(Gfid::REMOTE),
            name: "name".into(),
            gfid: Some(file),
            orphan: false,
            ..Default::default()
        };
        unlinks.apply(&Change {
            step: Some(Step::Unlink(unlink)),
            ..Change::default()
        });
        assert_eq!(links(&unlinks, 20), 2, "the unlink is no longer pending");
        assert!(unlinks.completed_since(file, 0) && !unlinks.completed_since(file, 1));
        assert!(!unlinks.completed_since(Gfid { hi: 9, lo: 8 }, 0));
    }

    #[test]
    fn snapshot_older_than_the_history_assumes_a_completed_unlink() {
        let mut unlinks = DeferredUnlinks::default();
        let other = Gfid { hi: 9, lo: 8 };
        for number in 0..=COMPLETED_UNLINKS_MAX {
            let name = format!("name{number}");
            unlinks.add_pending_unlink(other, name.as_bytes(), 10);
            let unlink = UnlinkStep {
                parent: Some(Gfid::REMOTE),
                name: name.into(),
                gfid: Some(other),
                ..UnlinkStep::default()
            };
            unlinks.apply(&Change {
                step: Some(Step::Unlink(unlink)),
                ..Change::default()
            });
        }
        let file = Gfid { hi: 9, lo: 4 };
        assert!(unlinks.completed_since(file, 0) && !unlinks.completed_since(file, 1));
    }
}
