//! Removes objects from the heal target that no longer exist on the source.

use mortar_common::Gfid;
use mortar_common::destruction::Site;
use mortar_proto::data::FreeStep;
use mortar_proto::data::change::Step;

use super::super::dirty::{CompareScope, DirtyState, Fate};
use super::super::footprint::END_OF_FILE;
use super::super::port::{HealError, Key};
use super::super::query::file_type;
use super::{Healer, SMALL_CHANGE, STATS_PER_REQUEST, TargetStat, with_keys};
use mortar_proto::data::ReadDir;

impl Healer<'_> {
    /// Heals an object that was deleted on the source, by queueing it for deletion on the heal
    /// target. For a directory, first unlinks its dirty entries on the target. If the target does
    /// not have the object, only marks the object as healed.
    pub(super) fn heal_deleted(&mut self, gfid: Gfid) -> Result<(), HealError> {
        if self.stat_on_target(&[gfid])?.pop().flatten().is_none() {
            self.finish_object(gfid);
            return Ok(());
        }
        let log = self.heal_log();
        // A removal holds the key until it is recorded.
        with_keys(self.port, &[Key::Object(gfid)], || {
            if log.with_records(|it| it.has_missed_changes(gfid)) {
                // This outlasts the records of those changes.
                log.edit(|dirty, record| dirty.raise_fate(gfid, Fate::Lost, record))?;
            }
            Ok(())
        })?;
        if self
            .heal_log()
            .with_records(|dirty| dirty.pending_parts(gfid))
            .listing
        {
            self.resolve_dirty_directory(gfid)?;
        }
        self.heal_entries(gfid)?;
        self.heal_log().record_progress(self.attempt, |dirty| {
            dirty.set_range_sent(gfid, 0..END_OF_FILE, 0);
            dirty.set_attributes_sent(gfid, DirtyState::NeedsResend);
        });
        self.to_free.insert(gfid);
        Ok(())
    }

    /// Deletes from the heal target a batch of the objects that no longer exist on the source. Call
    /// this once all dirty directory entries have been sent.
    ///
    /// Keeps an object that still has a directory entry on the target. Stops at a non-empty
    /// directory, whose entries the heal must unlink first.
    pub(super) fn free_deleted(&mut self) -> Result<(), HealError> {
        let deleted: Vec<Gfid> = self
            .to_free
            .iter()
            .copied()
            .take(STATS_PER_REQUEST)
            .collect();
        for (gfid, stat) in deleted.iter().zip(self.stat_on_target(&deleted)?) {
            self.check_stopped()?;
            let Some(stat) = stat else {
                self.finish_object(*gfid);
                continue;
            };
            let directory = file_type(&stat.object) == libc::S_IFDIR;
            if is_linked(&stat) {
                self.handle_unexplained_link(*gfid)?;
            } else if !directory || !self.mark_remaining_entries(*gfid)? {
                self.free(*gfid)?;
            } else {
                return Ok(()); // Entries are pending again.
            }
        }
        Ok(())
    }

    /// Schedules the removal of the entries left in directory `gfid` on the heal target, so that
    /// the directory can be deleted. Marks one readdir page of them dirty, and returns whether
    /// there were any.
    pub(super) fn mark_remaining_entries(&mut self, gfid: Gfid) -> Result<bool, HealError> {
        let page = self.read_dir_on_target(&ReadDir::first(gfid))?;
        for entry in &page.entries {
            self.mark_differing_entry(gfid, &entry.name, entry.gfid, None)?;
        }
        Ok(!page.entries.is_empty())
    }

    pub(super) fn free(&mut self, gfid: Gfid) -> Result<(), HealError> {
        let (port, dirty) = (self.port, self.heal_log());
        port.wait_for_window(SMALL_CHANGE)?;
        let lost_path = self.take_lost_path(gfid)?;
        let number = with_keys(port, &[Key::Object(gfid)], || {
            let number = port.send(
                Step::Free(FreeStep {
                    gfid: Some(gfid),
                    lost_path,
                }),
                Vec::new(),
            )?;
            Site::HealTarget.record(gfid);
            dirty.record_progress(self.attempt, |dirty| {
                dirty.set_attributes_sent(gfid, DirtyState::Sent(number))
            });
            Ok(number)
        })?;
        self.count_sent(number, 0);
        self.target_cache.remove(&gfid);
        self.to_free.remove(&gfid);
        Ok(())
    }

    /// Records that an object needs no more healing, and removes it from the queue of objects to
    /// free on the heal target. Its dirty records are dropped at the target's next sync.
    fn finish_object(&mut self, gfid: Gfid) {
        let number = self.last_sent;
        self.heal_log()
            .record_progress(self.attempt, |dirty| dirty.set_all_sent(gfid, number));
        self.to_free.remove(&gfid);
    }

    /// Handles an object that is deleted on the source but still linked on the heal target,
    /// although the heal log lists no such entry. The object is not freed. The first such case
    /// starts a full scan of both replicas for differences; later ones are only logged.
    ///
    /// A lost object keeps its record until that scan has ended. Otherwise the scan would take the
    /// target's outdated copy for an intact one.
    fn handle_unexplained_link(&mut self, gfid: Gfid) -> Result<(), HealError> {
        let (is_lost, is_comparing) = self.heal_log().with_records(|it| {
            (
                it.fate(gfid) == Fate::Lost,
                it.comparison_generation().is_some(),
            )
        });
        if is_lost && is_comparing {
            return Ok(());
        }
        if !is_lost || self.comparisons_left == 0 {
            self.finish_object(gfid);
        }
        if self.comparisons_left > 0 {
            self.comparisons_left -= 1;
            tracing::info!(%gfid, "heal: the target replica has a directory entry for an object that does not \
                 exist on the source; comparing everything on both replicas to find other \
                 unlogged differences");
            self.heal_log()
                .edit(|dirty, record| dirty.require_comparison(CompareScope::All, record))?;
        } else {
            tracing::info!(%gfid, "heal: the target replica still has a directory entry for an \
                object that does not exist on the source. This heal already requested a full \
                comparison, so the entry is kept; the replicas may still differ");
        }
        Ok(())
    }
}

/// Returns whether a directory entry on the heal target refers to the object.
pub(super) fn is_linked(stat: &TargetStat) -> bool {
    if file_type(&stat.object) == libc::S_IFDIR {
        stat.parent.is_some()
    } else {
        stat.object.nlink > 0
    }
}
