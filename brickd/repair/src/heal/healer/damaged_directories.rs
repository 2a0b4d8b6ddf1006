//! Heals a directory that the source does not verify. A name that it lacks may be lost, or may have been
//! removed. So nothing is removed or replaced on the target, until the checksum tells the two apart.

use std::collections::HashSet;

use brickd_store::brick::{BrickError, total_of};
use mortar_common::Gfid;
use mortar_proto::data::change::Step;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{DirEntry, HealNameStep, Lookup, Object, Op, ReadDir};
use mortar_sys::is_planted;

use super::super::dirty::{CompareScope, Fate};
use super::super::links::EntryBinding;
use super::super::port::{HealError, Key};
use super::super::query::if_exists;
use super::{Healer, SMALL_CHANGE, with_keys};

/// Among more names that only the target has, the removed ones are not searched for.
const REMOVED_NAMES_MAX: usize = 4_096;
/// Up to this many, every combination is tried. Among more, one name must be lost, or one removed.
const COMBINED_NAMES_MAX: usize = 16;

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
    /// the heal target has the entries that the source has lost. If so, they are kept there and
    /// marked as healed, and the other entries that the source lacks are removed.
    pub(super) fn keep_names_if_intact(&mut self, gfid: Gfid) -> Result<bool, HealError> {
        let (source, log) = (self.port.source(), self.heal_log());
        let expected =
            || Ok::<_, HealError>(if_exists(source.heal_object(gfid))?.and_then(|it| it.names));
        let (before, mut common_total) = (expected()?, total_of([]));
        log.record_progress(self.attempt, |dirty| dirty.begin_dir_scan(gfid));
        let (mut differing, mut unknown) = (Vec::new(), Vec::new());
        for entry in ReadDir::first(gfid).entries(|it| self.read_dir_on_target(it)) {
            let entry = entry?;
            match source.lookup(gfid, &entry.name) {
                Ok(found) => {
                    common_total = common_total.wrapping_add(total_of([&entry.name[..]]));
                    differing.extend((found.gfid != entry.gfid).then_some((entry, found.gfid)));
                }
                Err(BrickError::DamagedDirectory(..)) => unknown.push(entry),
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
        let split = before.and_then(|it| split_lost(unknown, it.wrapping_sub(common_total)));
        let Some((lost, removed)) = split else {
            return Ok(false);
        };
        if self.is_any_outdated(gfid, &lost)? && !is_planted("restore-outdated-names") {
            return Ok(false);
        }
        for entry in &removed {
            self.mark_differing_entry(gfid, &entry.name, entry.gfid, None)?;
        }
        let removed = HashSet::<_>::from_iter(removed.iter().map(|it| &it.name[..]));
        let (port, attempt, mut last_sent) = (self.port, self.attempt, self.last_sent);
        port.wait_for_window(SMALL_CHANGE)?;
        let is_intact = with_keys(port, &[Key::Object(gfid)], || {
            if expected()? != before {
                return Ok(false);
            }
            for (name, _) in log.with_records(|dirty| dirty.pending_entries(gfid, &[], usize::MAX))
            {
                let Err(BrickError::DamagedDirectory(..)) = source.lookup(gfid, &name) else {
                    continue;
                };
                if removed.contains(&name[..]) {
                    let step = HealNameStep {
                        parent: Some(gfid),
                        name: name.clone().into(),
                        ..HealNameStep::default()
                    };
                    last_sent = port.send(Step::HealName(step), Vec::new())?;
                }
                log.record_progress(attempt, |dirty| {
                    dirty.set_entry_sent(gfid, &name, last_sent)
                });
            }
            log.record_progress(attempt, |dirty| dirty.finish_dir_scan(gfid));
            Ok(true)
        })?;
        if last_sent != self.last_sent {
            self.count_sent(last_sent, 0);
            self.may_have_lost_orphans = true;
        }
        Ok(is_intact)
    }

    /// Returns whether the target may have missed a change of the `lost` entries of `parent`, or of
    /// any object that the source has lost. Clients would then get its old state back.
    fn is_any_outdated(&self, parent: Gfid, lost: &[DirEntry]) -> Result<bool, HealError> {
        let (source, log) = (self.port.source(), self.heal_log());
        // No record says what such a target has missed.
        if log.with_records(|it| it.scope()) == CompareScope::All {
            return Ok(true);
        }
        for entry in lost {
            let gfid = entry.gfid.unwrap_or_default();
            let is_replaced = match log.with_records(|it| it.pending_binding(parent, &entry.name)) {
                None => false,
                Some(EntryBinding::Known { after, .. }) => after != entry.gfid,
                Some(EntryBinding::Unknown) => {
                    log.with_records(|it| it.fate(gfid)) == Fate::Unlinked
                        || if_exists(source.object(gfid))?.is_some_and(|it| it.nlink > 0)
                }
            };
            if is_replaced {
                return Ok(true);
            }
        }
        for gfid in log.with_records(|it| it.changed_or_lost()) {
            if if_exists(source.object(gfid))?.is_none() {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Divides the `unknown` entries, which only the target has, into those that the source has lost and
/// those that it has removed. The hashes of the former add up to `lost_total`. Returns `None` if no
/// such division is found.
fn split_lost(unknown: Vec<DirEntry>, lost_total: u64) -> Option<(Vec<DirEntry>, Vec<DirEntry>)> {
    let hashes = Vec::from_iter(unknown.iter().map(|it| total_of([&it.name[..]])));
    let total = hashes.iter().copied().fold(0, u64::wrapping_add);
    if total == lost_total {
        return Some((unknown, Vec::new()));
    }
    if hashes.len() > REMOVED_NAMES_MAX || is_planted("restore-only-equal-directories") {
        return None;
    }
    let position_of = |hash| hashes.iter().position(|it| *it == hash);
    let is_lost: Box<dyn Fn(usize) -> bool> = if let Some(lost) = position_of(lost_total) {
        Box::new(move |at| at == lost)
    } else if let Some(removed) = position_of(total.wrapping_sub(lost_total)) {
        Box::new(move |at| at != removed)
    } else {
        let total_in = |subset: u32| {
            let chosen = hashes
                .iter()
                .enumerate()
                .filter(|it| subset >> it.0 & 1 == 1);
            chosen.map(|it| *it.1).fold(0, u64::wrapping_add)
        };
        (hashes.len() <= COMBINED_NAMES_MAX).then_some(())?;
        let subset = (1..1 << hashes.len()).find(|it| total_in(*it) == lost_total)?;
        Box::new(move |at| subset >> at & 1 == 1)
    };
    let mut positions = 0..;
    let is_next_lost = |_: &DirEntry| positions.next().is_some_and(&is_lost);
    Some(unknown.into_iter().partition(is_next_lost))
}
