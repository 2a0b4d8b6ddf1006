//! Lookups on the fenced replica, and derivation of gfids and version names for a merge.

use brickd_store::brick::BrickError;
use bytes::Bytes;
use mortar_common::{FsError, Gfid};
use mortar_proto::data::{Object, ReadDir};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{MergeError, Merger};
use crate::split_brain::survivor::Dentry;
use crate::split_brain::version::Version;

impl Merger<'_> {
    /// Returns whether the object `survivor_gfid` still has a directory entry on the fenced replica
    /// and is not the object `fenced_gfid`. A split-brain merge uses this to tell whether the
    /// fenced replica renamed `survivor_gfid`, rather than deleting or overwriting it.
    pub(super) fn is_other_linked_object(&self, survivor_gfid: Gfid, fenced_gfid: Gfid) -> bool {
        let known = self.source.object(survivor_gfid);
        survivor_gfid != fenced_gfid && known.is_ok_and(|known| known.nlink > 0)
    }

    /// Returns whether the split-brain merge has already stored the content of the fenced replica's
    /// file `gfid` on the surviving replica, under a different gfid.
    pub(super) fn is_copied(&self, gfid: Gfid) -> bool {
        self.copied.get(&gfid).is_some_and(|copy| *copy != gfid)
    }

    pub(super) fn lookup_fenced(
        &self,
        parent: Gfid,
        name: &[u8],
    ) -> Result<Option<Object>, MergeError> {
        match self.source.lookup(parent, name) {
            Ok(object) => Ok(Some(object)),
            Err(BrickError::Refused { .. }) => Ok(None),
            Err(failure) => Err(failure.into()),
        }
    }

    /// Looks up the surviving replica's directory entry `dentry` on the fenced replica, and returns
    /// the objects that have this name there. There can be several, because a split-brain merge may
    /// combine several of the fenced replica's directories into one.
    pub(super) fn lookup_all_fenced(&self, dentry: &Dentry) -> Result<Vec<Object>, MergeError> {
        let joined = self
            .merged_directories
            .get(&dentry.parent)
            .into_iter()
            .flatten();
        let mut found = Vec::new();
        for directory in joined.chain([&dentry.parent]) {
            found.extend(self.lookup_fenced(*directory, &dentry.name)?);
        }
        Ok(found)
    }

    /// Returns whether merging the fenced replica's file `fenced_gfid` to the name `dentry` would
    /// overwrite another file from the fenced replica. This can happen when a split-brain merge
    /// combines two directories that both contain that name. `survivor_gfid` is the file that now
    /// has the name on the surviving replica.
    pub(super) fn is_taken_by_other_merged_file(
        &self,
        survivor_gfid: Gfid,
        dentry: &Dentry,
        fenced_gfid: Gfid,
    ) -> Result<bool, MergeError> {
        let here = self.lookup_all_fenced(dentry)?.into_iter();
        let others = here
            .filter_map(|it| it.gfid)
            .filter(|it| *it != fenced_gfid);
        let merged_gfid = |it: Gfid| self.copied.get(&it).copied().unwrap_or(it);
        Ok(others.map(merged_gfid).any(|it| it == survivor_gfid))
    }

    pub(super) fn name_of(&self, parent: Gfid, gfid: Gfid) -> Result<Bytes, MergeError> {
        let name = ReadDir::first(parent).name_of(gfid, |page| self.source.read_dir(page))?;
        Ok(name.ok_or(FsError::Stale)?)
    }

    /// Derives the gfid for the copy of an object whose original gfid is already in use on the
    /// surviving replica. The result is the same in every attempt of the merge.
    pub(super) fn copy_gfid(&self, fenced_gfid: Gfid) -> Gfid {
        self.derive_gfid(fenced_gfid, 0)
    }

    pub(super) fn derive_gfid(&self, fenced_gfid: Gfid, seed: u64) -> Gfid {
        let seed = self.params.epoch.id ^ seed;
        Gfid {
            hi: fenced_gfid.hi,
            lo: xxh3_64_with_seed(&fenced_gfid.to_bytes(), seed) | 2,
        }
    }

    pub(super) fn version(&self, survivor: Gfid, other: Gfid) -> Version {
        Version {
            survivor,
            brick: self.params.brick,
            other,
        }
    }

    pub(super) fn contended_error(&self, gfid: Gfid) -> MergeError {
        let path = self.source.path_of(gfid);
        MergeError::Contended(path.unwrap_or_else(|| gfid.to_string()))
    }
}
