//! Tracks deferred unlinks: local links whose pointer, their directory entry in another replica set, has been removed.

use std::collections::{HashMap, VecDeque};

use brickd_store::steps::{Effect, step_info};
use mortar_common::Gfid;
use mortar_proto::data::{Change, LostName};

/// A link whose deferred unlink has not completed after this time is counted again: the set that
/// removed the pointer may have lost power and got the pointer back.
const PENDING_UNLINK_TTL_MS: u64 = 120_000;

/// Number of completed deferred unlinks remembered. A reply that predates all of them has its link
/// counts recomputed.
const COMPLETED_UNLINKS_MAX: usize = 256;

/// Pending and completed deferred unlinks.
#[derive(Debug, Default)]
pub(super) struct DeferredUnlinks {
    /// For each file, the local entries whose pointer was removed, with the time at which this
    /// replica learned of it.
    pending_unlinks: HashMap<Gfid, HashMap<Vec<u8>, u64>>,
    /// The objects of the most recently completed deferred unlinks, oldest first.
    completed: VecDeque<Gfid>,
    /// The total number of completed deferred unlinks.
    completed_count: u64,
}

impl DeferredUnlinks {
    /// Completes the deferred unlink that `change` performs, if any.
    pub fn apply(&mut self, change: &Change) {
        let Some(step) = &change.step else { return };
        for effect in step_info(step).effects() {
            if let Effect::Name {
                parent,
                name,
                before: Some(object),
                ..
            } = effect
                && parent.is_link_dir()
                && let Some(pending) = self.pending_unlinks.get_mut(object)
            {
                let was_pending = pending.remove(*name).is_some();
                if pending.is_empty() {
                    self.pending_unlinks.remove(object);
                }
                if was_pending {
                    self.completed_count += 1;
                    self.completed.push_back(*object);
                    if self.completed.len() > COMPLETED_UNLINKS_MAX {
                        self.completed.pop_front();
                    }
                }
            }
        }
    }

    pub fn add_pending_unlink(&mut self, object: Gfid, name: &[u8], now_ms: u64) {
        let pending = self.pending_unlinks.entry(object).or_default();
        pending.insert(name.to_vec(), now_ms);
    }

    /// Returns the objects that have [`Self::pending_unlinks`].
    pub fn unlinking(&self, now_ms: u64) -> impl Iterator<Item = Gfid> {
        let objects = self.pending_unlinks.keys().copied();
        objects.filter(move |it| self.pending_unlinks(*it, now_ms) > 0)
    }

    /// Returns all links that [`Self::pending_unlinks`] counts.
    pub fn lost_names(&self, now_ms: u64) -> Vec<LostName> {
        let mut lost = Vec::new();
        for (object, names) in &self.pending_unlinks {
            let current = names
                .iter()
                .filter(|it| now_ms < *it.1 + PENDING_UNLINK_TTL_MS);
            lost.extend(current.map(|(name, _)| LostName {
                gfid: Some(*object),
                away: name.clone().into(),
                by: None,
            }));
        }
        lost
    }

    /// Returns whether the unlink of `name` was announced and has not been applied yet.
    pub fn has_pending_unlink(&self, object: Gfid, name: &[u8]) -> bool {
        let pending = self.pending_unlinks.get(&object);
        pending.is_some_and(|names| names.contains_key(name))
    }

    /// Returns how much to subtract from the link count of the local `object` before reporting it
    /// to clients. This is the number of its links whose directory entry in another replica set is
    /// already removed. A link stops being subtracted after `PENDING_UNLINK_TTL_MS`.
    pub fn pending_unlinks(&self, object: Gfid, now_ms: u64) -> u32 {
        let pending = self.pending_unlinks.get(&object);
        let leaves = |since_ms: &&u64| now_ms < *since_ms + PENDING_UNLINK_TTL_MS;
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
    use mortar_proto::data::change::Step;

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
