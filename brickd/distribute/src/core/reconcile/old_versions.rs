//! Keeps the backup's version of a file that has migrated and changed since.
//!
//! Two objects must not share a gfid, so the data moves to a new file without a pointer, which the
//! quarantine collects. The original waits in [`Gfid::SUPERSEDED`], named after the new file's gfid.

use brickd_namespace::plan::unseen_rename;
use bytes::Bytes;
use mortar_common::link_dir::LinkDir;
use mortar_common::{Gfid, pointer};
use mortar_proto::data::change::Step;
use mortar_proto::data::{CopyRangeStep, CreateStep, Object, SetAttrStep};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::super::make_durable;
use super::super::migration::{SkipReason, unlink_step};
use super::super::recovery::gfids_named_in;
use super::Reconciler;

/// The size of the pieces in which data is moved. Two fit into the reserve of a full brick.
const PIECE_BYTES: u64 = 4 << 20;

impl Reconciler<'_> {
    /// Takes `old`, an outdated file version restored from a backup, away from its entry `name` in
    /// `parent`. Its data is preserved in a new file with another gfid.
    pub(super) fn set_aside(
        &self,
        old: &Object,
        (parent, name): (Gfid, &Bytes),
    ) -> Result<(), SkipReason> {
        let gfid = old.gfid.unwrap_or_default();
        let mask = xxh3_64_with_seed(
            &gfid.to_bytes(),
            self.epoch ^ self.set.now().as_nanos() as u64,
        );
        // The low bits encode the kind of gfid.
        let new = Gfid {
            lo: gfid.lo ^ (mask | 1) << 8,
            ..gfid
        };
        let label = [b"old-", &name[..]].concat();
        let create = CreateStep {
            parent: Some(Gfid::REMOTE),
            name: pointer::build_remote_name(
                &label,
                new.pointer(mask),
                self.set.index().0,
                LinkDir::Top,
            )
            .into(),
            gfid: Some(new),
            mode: libc::S_IFREG | old.mode & 0o777,
            uid: old.uid,
            gid: old.gid,
            ..CreateStep::default()
        };
        let rename = unseen_rename(
            old,
            (parent, name),
            (Gfid::SUPERSEDED, &new.to_string().into()),
        );
        self.order_planned(|context| {
            context.ensure_link_dir(&create.name)?;
            context.ensure_pointers_subdir("superseded", Gfid::SUPERSEDED)?;
            Ok(vec![Step::Create(create.clone()), rename.clone()])
        })?;
        self.keep_old_versions()
    }

    /// Moves the data of each outdated file version in `Gfid::SUPERSEDED` into the new file that
    /// was created to preserve it, and then deletes the outdated file.
    pub(super) fn keep_old_versions(&self) -> Result<(), SkipReason> {
        for new in gfids_named_in(self.set, Gfid::SUPERSEDED)? {
            let name = Bytes::from(new.to_string());
            let old = self.set.store().lookup(Gfid::SUPERSEDED, &name)?;
            let gfid = old.gfid.unwrap_or_default();
            self.move_data(gfid, new, old.size)?;
            let times = SetAttrStep {
                gfid: Some(new),
                mtime: old.mtime,
                ..SetAttrStep::default()
            };
            self.order(Step::Setattr(times))?;
            self.order(unlink_step(Gfid::SUPERSEDED, &name, gfid, false))?;
        }
        Ok(())
    }

    /// Moves the data of the file `from`, of `size` bytes, into the file `to`. Copies from the end
    /// and truncates `from` as pieces become durable, so that it can resume after a crash.
    fn move_data(&self, from: Gfid, to: Gfid, size: u64) -> Result<(), SkipReason> {
        let store = self.set.store();
        let resize = |file, size| {
            Step::Setattr(SetAttrStep {
                gfid: Some(file),
                size: Some(size),
                ..SetAttrStep::default()
            })
        };
        if store.object(to)?.size < size {
            self.order(resize(to, size))?;
        }
        let (mut pieces, mut offset) = (Vec::new(), 0);
        while let Some((start, len, is_hole)) = store.next_extent(from, offset)? {
            let len = if is_hole { len } else { len.min(PIECE_BYTES) };
            pieces.extend((!is_hole).then_some((start, len)));
            offset = start.saturating_add(len);
        }
        let mut unsynced = 0;
        for (start, len) in pieces.into_iter().rev() {
            let copy = CopyRangeStep {
                from: Some(from),
                from_offset: start,
                to: Some(to),
                to_offset: start,
                len,
                ..CopyRangeStep::default()
            };
            self.order(Step::CopyRange(copy))?;
            unsynced += len;
            if unsynced >= PIECE_BYTES {
                make_durable(self.set, to)?;
                self.order(resize(from, start))?;
                unsynced = 0;
            }
        }
        Ok(make_durable(self.set, to)?)
    }
}
