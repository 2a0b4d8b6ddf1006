//! Removes objects from the heal target that no longer exist on the source.

use mortar_common::Gfid;
use mortar_proto::data::FreeStep;
use mortar_proto::data::change::Step;

use super::super::marks::{MarkState, Scope};
use super::super::port::{HealError, Key};
use super::super::query::file_type;
use super::super::touch::TO_THE_END;
use super::names::first_page;
use super::{Healer, SMALL_CHANGE, STATS_PER_ASK, Told, with_keys};

impl Healer<'_> {
    /// Heals an object that was deleted on the source: unlinks its dirty entries on the target, if
    /// it is a directory, and queues it to be freed once all other entries are healed.
    pub(super) fn heal_gone(&mut self, gfid: Gfid) -> Result<(), HealError> {
        if self.stat(&[gfid])?.pop().flatten().is_none() {
            self.settle(gfid);
            return Ok(());
        }
        if self.marks().look(|marks| marks.wanted(gfid)).listing {
            self.heal_listing(gfid)?;
        }
        self.heal_names(gfid)?;
        self.marks().carried(|marks| {
            marks.carried_bytes(gfid, 0..TO_THE_END, 0);
            marks.carried_object(gfid, MarkState::Owed);
        });
        self.doomed.insert(gfid);
        Ok(())
    }

    /// Frees on the heal target a batch of the objects that were deleted on the source. A directory
    /// that is not yet empty has its entries marked dirty instead. Called when no entry is pending.
    pub(super) fn free_doomed(&mut self) -> Result<(), HealError> {
        let doomed: Vec<Gfid> = self.doomed.iter().copied().take(STATS_PER_ASK).collect();
        for (gfid, told) in doomed.iter().zip(self.stat(&doomed)?) {
            self.check_stopped()?;
            let Some(told) = told else {
                self.settle(*gfid);
                continue;
            };
            let directory = file_type(&told.object) == libc::S_IFDIR;
            if has_name(&told) {
                self.give_up(*gfid)?;
            } else if !directory || !self.displace_children(*gfid)? {
                self.free(*gfid)?;
            } else {
                return Ok(()); // Entries are pending again.
            }
        }
        Ok(())
    }

    /// Marks dirty the first page of entries that directory `gfid` still has on the heal target, so
    /// that they are unlinked. Returns whether there were any.
    pub(super) fn displace_children(&mut self, gfid: Gfid) -> Result<bool, HealError> {
        let page = self.read_dir_on_copy(&first_page(gfid))?;
        for entry in &page.entries {
            self.mark_different(gfid, &entry.name, entry.gfid, None)?;
        }
        Ok(!page.entries.is_empty())
    }

    pub(super) fn free(&mut self, gfid: Gfid) -> Result<(), HealError> {
        let (port, marks) = (self.port, self.marks());
        port.make_room(SMALL_CHANGE)?;
        let number = with_keys(port, &[Key::Object(gfid)], || {
            let number = port.send(Step::Free(FreeStep { gfid: Some(gfid) }), Vec::new())?;
            marks.carried(|marks| marks.carried_object(gfid, MarkState::Carried(number)));
            Ok(number)
        })?;
        self.count_sent(number, 0);
        self.known.remove(&gfid);
        self.doomed.remove(&gfid);
        Ok(())
    }

    /// Records that an object needs no more healing. Its dirty records are dropped at the target's
    /// next sync.
    fn settle(&mut self, gfid: Gfid) {
        let number = self.last_sent;
        self.marks()
            .carried(|marks| marks.carried_all(gfid, number));
        self.doomed.remove(&gfid);
    }

    /// Handles an object that is deleted on the source but still linked on the target, with no
    /// dirty record to explain it. A linked object is never freed: the first such case starts a
    /// full comparison, and later ones are only logged.
    fn give_up(&mut self, gfid: Gfid) -> Result<(), HealError> {
        self.settle(gfid);
        if self.comparisons_left > 0 {
            self.comparisons_left -= 1;
            tracing::info!(%gfid, "heal: the target replica has a directory entry for an object that does not \
                 exist on the source; comparing everything");
            self.marks()
                .edit(|marks, record| marks.mark_everything(Scope::All, record))?;
        } else {
            tracing::info!(%gfid, "heal: the target replica still has a directory entry for an object that does \
                 not exist on the source; leaving it in place");
        }
        Ok(())
    }
}

/// Returns whether a directory entry on the heal target refers to the object.
pub(super) fn has_name(told: &Told) -> bool {
    if file_type(&told.object) == libc::S_IFDIR {
        told.parent.is_some()
    } else {
        told.object.nlink > 0
    }
}
