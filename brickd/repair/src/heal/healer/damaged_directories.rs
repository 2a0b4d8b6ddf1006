//! Heals a directory that the source does not verify. A name that it lacks may be lost, or may have been
//! removed, so nothing is removed or replaced on the target.

use brickd_store::brick::{BrickError, total_of};
use mortar_common::Gfid;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{Lookup, Object, Op, ReadDir};
use mortar_sys::is_planted;

use super::super::port::{HealError, Key};
use super::super::query::if_exists;
use super::{Healer, with_keys};

impl Healer<'_> {
    /// Looks up `name` in the directory `parent` on the heal source, and returns the object, or
    /// `None` if there is no such entry. Fails instead of returning `None` if `parent` does not
    /// match its checksum, because the entry may have been lost.
    pub(super) fn look_up_verified(
        &self,
        parent: Gfid,
        name: &[u8],
    ) -> Result<Option<Object>, HealError> {
        let source = self.port.source();
        let found = if_exists(source.lookup(parent, name))?;
        if let (None, Some(digests)) = (found, source.digests()) {
            digests.check_directory(parent)?;
        }
        Ok(found)
    }

    /// Checks that the heal may link `object` as `name` in `parent` on the target. Fails if that
    /// would replace a different object while `parent` is damaged on the source. In that case, the
    /// source may have lost the other object's entry and then reused the name.
    pub(super) fn check_replacement(
        &self,
        parent: Gfid,
        name: &[u8],
        object: &Object,
    ) -> Result<(), HealError> {
        let checked = self
            .port
            .source()
            .digests()
            .map(|it| it.check_directory(parent));
        let Some(Err(error)) = checked.filter(|_| !is_planted("replace-lost-name")) else {
            return Ok(());
        };
        let lookup = Lookup {
            parent: Some(parent),
            name: name.to_vec().into(),
        };
        let op = Some(OpKind::Lookup(lookup));
        match self.port.query_target(vec![Op { op }])?.pop() {
            Some(it) if it.errno == libc::ENOENT => Ok(()),
            Some(it) if it.objects.first().is_some_and(|it| it.gfid == object.gfid) => Ok(()),
            Some(_) | None => Err(error.into()),
        }
    }

    /// Handles the directory `gfid`, which fails its checksum on the heal source. Returns whether
    /// the entry names on the heal target match that checksum. If so, the entries that the source
    /// has lost are kept on the target and marked as healed.
    pub(super) fn keep_names_if_intact(&mut self, gfid: Gfid) -> Result<bool, HealError> {
        let (source, log) = (self.port.source(), self.heal_log());
        let expected =
            || Ok::<_, HealError>(if_exists(source.heal_object(gfid))?.and_then(|it| it.names));
        let (before, mut total) = (expected()?, total_of([]));
        log.record_progress(self.attempt, |dirty| dirty.begin_dir_scan(gfid));
        let mut differing = Vec::new();
        for entry in ReadDir::first(gfid).entries(|it| self.read_dir_on_target(it)) {
            let entry = entry?;
            total = total.wrapping_add(total_of([&entry.name[..]]));
            match source.lookup(gfid, &entry.name) {
                Ok(found) if found.gfid != entry.gfid => differing.push((entry, found.gfid)),
                Ok(_) | Err(BrickError::DamagedDirectory(..)) => {}
                Err(error) => {
                    return if_exists::<()>(Err(error))
                        .map(|_| false)
                        .map_err(HealError::from);
                }
            }
        }
        for (entry, on_source) in differing {
            self.mark_differing_entry(gfid, &entry.name, entry.gfid, on_source)?;
        }
        with_keys(self.port, &[Key::Object(gfid)], || {
            if before != Some(total) || expected()? != before {
                return Ok(false);
            }
            for (name, _) in log.with_records(|dirty| dirty.pending_entries(gfid, &[], usize::MAX))
            {
                if matches!(
                    source.lookup(gfid, &name),
                    Err(BrickError::DamagedDirectory(..))
                ) {
                    log.record_progress(self.attempt, |dirty| {
                        dirty.set_entry_sent(gfid, &name, self.last_sent)
                    });
                }
            }
            log.record_progress(self.attempt, |dirty| dirty.finish_dir_scan(gfid));
            Ok(true)
        })
    }
}
