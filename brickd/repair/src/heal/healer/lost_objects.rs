//! Keeps the objects that the source may have lost.
//!
//! After an unclean stop, the source cannot verify a directory that was changing, and serves the names
//! that it has. The target follows. But it frees an object only if nothing suggests a loss, and
//! otherwise moves it to `.mortar/stray/lost+found`. The lost name may be one that the target has never
//! seen. So after any adoption, only a recorded removal frees an object.

use bytes::Bytes;
use mortar_common::Gfid;
use mortar_proto::data::Object;
use mortar_sys::is_planted;

use super::super::dirty::{Completeness, Fate};
use super::super::footprint::{Footprint, StaleMetadata};
use super::super::port::{HealError, Key};
use super::super::query::if_exists;
use super::{Healer, with_keys};

/// Maximum number of lost objects whose paths are remembered. The others are kept under their gfids.
const LOST_PATHS_MAX: usize = 65_536;
/// Maximum number of adopted directories that are remembered as compared.
const ADOPTIONS_MAX: usize = 65_536;

impl Healer<'_> {
    /// Returns whether the source's directory `gfid` may have lost a name without failing its
    /// checksum, or `None` if the source lacks it.
    pub(super) fn has_adopted_names(&self, gfid: Gfid) -> Result<Option<bool>, HealError> {
        match self.port.source().digests() {
            Some(digests) => Ok(if_exists(digests.has_adopted_names(gfid))?),
            None => Ok(Some(false)),
        }
    }

    /// Returns whether the target must keep `gfid`, which the source lacks.
    fn must_keep(&self, gfid: Gfid) -> Result<bool, HealError> {
        let source = match self.has_adopted_names(Gfid::ROOT)? {
            Some(true) if !is_planted("free-outside-adopted-directory") => {
                Completeness::MayLackObjects
            }
            Some(_) | None => Completeness::Verified,
        };
        Ok(self
            .heal_log()
            .with_records(|it| it.fate(gfid).forbids_freeing(source)))
    }

    /// Returns whether `object` is a directory that has adopted its names. The target must record that
    /// even if no name differs, because it may heal a third replica that still has the lost ones.
    pub(super) fn must_pass_adoption_on(&self, object: &Object) -> Result<bool, HealError> {
        match object.gfid.filter(|_| object.is_dir()) {
            Some(_) if is_planted("keep-adoption-local") => Ok(false),
            Some(gfid) => Ok(self.has_adopted_names(gfid)? == Some(true)),
            None => Ok(false),
        }
    }

    /// Marks the directory `gfid` dirty as a whole if it has adopted its names, and this heal has not
    /// compared it yet. No record lists a name that it has lost.
    pub(super) fn mark_if_adopted(&mut self, gfid: Gfid) -> Result<(), HealError> {
        if self.has_adopted_names(gfid)? != Some(true) || is_planted("heal-adopted-by-records") {
            return Ok(());
        }
        if self.compared_adoptions.len() >= ADOPTIONS_MAX {
            self.compared_adoptions.clear();
        }
        if self.compared_adoptions.insert(gfid) {
            self.heal_log()
                .edit(|dirty, record| dirty.mark_whole_dir(gfid, record))?;
        }
        Ok(())
    }

    /// Handles the object `gfid`, which only the target has as `name` in `parent`. Marks it dirty if
    /// the source lacks it, and as lost if no change accounts for that.
    pub(super) fn mark_if_missing(
        &mut self,
        (parent, name): (Gfid, &[u8]),
        gfid: Gfid,
    ) -> Result<(), HealError> {
        let is_adopted = self.has_adopted_names(parent)?;
        if is_adopted != Some(false) {
            self.give_up_if_nameless(Some((parent, name)), gfid)?;
        }
        if if_exists(self.port.source().object(gfid))?.is_some() {
            return Ok(());
        }
        let log = self.heal_log();
        let fate = log.with_records(|dirty| match is_adopted {
            Some(true) if dirty.pending_entry_version(parent, name).is_none() => Fate::Lost,
            Some(true) => Fate::Named,
            None if dirty.explains_entries(parent) => Fate::Named,
            Some(false) | None => Fate::Unknown,
        });
        self.mark_missing(gfid, fate)?;
        if self.must_keep(gfid)? && self.lost_paths.len() < LOST_PATHS_MAX {
            let above = match self.lost_paths.get(&parent) {
                Some(path) => path.to_vec(),
                None => {
                    let path = is_adopted.and_then(|_| self.port.source().path_of(parent));
                    path.unwrap_or_else(|| parent.to_string()).into_bytes()
                }
            };
            self.lost_paths
                .insert(gfid, [&above, &b"/"[..], name].concat().into());
        }
        Ok(())
    }

    /// Finds the objects that have lost their names on the target to changes that the heal has sent,
    /// and that the source has lost too. A later primary would free them.
    pub(super) fn mark_lost_orphans(&mut self) -> Result<(), HealError> {
        if self.port.source().digests().is_none() {
            return Ok(());
        }
        for gfid in self.orphans_on_target()? {
            let is_there = || if_exists(self.port.source().object(gfid)).map(|it| it.is_some());
            let was_there = is_there()?;
            if was_there {
                self.give_up_if_nameless(None, gfid)?;
            }
            if !is_there()? && (was_there || !self.heal_log().with_records(|it| it.lists(gfid))) {
                self.mark_missing(gfid, Fate::Named)?;
            }
        }
        Ok(())
    }

    /// Returns the path at which the target keeps `gfid`, which the source lacks, or `None` if it may
    /// be freed. The path is empty if it is unknown.
    pub(super) fn take_lost_path(&mut self, gfid: Gfid) -> Result<Option<Bytes>, HealError> {
        let (log, path) = (
            self.heal_log(),
            self.lost_paths.remove(&gfid).unwrap_or_default(),
        );
        if !self.must_keep(gfid)?
            || self.port.source().digests().is_none()
            || is_planted("free-after-adoption")
        {
            return Ok(None);
        }
        // If the target fails to apply the heal's own change, that is recorded like a removal.
        log.edit(|dirty, record| dirty.raise_fate(gfid, Fate::Lost, record))?;
        Ok(Some(path))
    }

    pub(super) fn mark_missing(&self, gfid: Gfid, fate: Fate) -> Result<(), HealError> {
        Ok(self.heal_log().edit(|dirty, record| {
            dirty.mark(Footprint::Object(gfid, StaleMetadata::Times), record);
            dirty.raise_fate(gfid, fate, record);
        })?)
    }

    /// Takes the object `gfid` out of the volume if the source has lost its last name. Otherwise it
    /// would stay for good, where no client can reach it.
    fn give_up_if_nameless(
        &self,
        entry: Option<(Gfid, &[u8])>,
        gfid: Gfid,
    ) -> Result<(), HealError> {
        let Some(digests) = self.port.source().digests() else {
            return Ok(());
        };
        let name = entry.map(|(parent, name)| Key::Name(parent, name.to_vec().into()));
        let keys = Vec::from_iter(name.into_iter().chain([Key::Object(gfid)]));
        with_keys(self.port, &keys, || {
            Ok(digests.give_up_if_nameless(entry, gfid)?)
        })
    }
}
