//! Keeps the backup's version of a file that has migrated and changed since.
//!
//! Two objects must not share a gfid, so the data moves to a new file without a pointer, which the
//! quarantine collects. The original waits in [`Gfid::SUPERSEDED`], named after the new file's gfid.

use bytes::Bytes;
use mortar_common::link_dir::LinkDir;
use mortar_common::{Gfid, pointer};
use mortar_proto::data::change::Step;
use mortar_proto::data::{CopyRangeStep, CreateStep, Object, SetAttrStep};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::super::migration::{SkipReason, unlink_step};
use super::super::recovery::gfids_named_in;
use super::super::{LocalSet, make_durable};
use super::Reconciler;
use crate::replica::primary::plan::unseen_rename;

/// The size of the pieces in which data is moved. Two fit into the reserve of a full brick.
const PIECE_BYTES: u64 = 4 << 20;

impl<S: LocalSet> Reconciler<'_, S> {
    /// Takes the superseded file `old` out of the namespace, and creates the file for its data.
    pub(super) async fn set_aside(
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
        })
        .await?;
        self.keep_old_versions().await
    }

    /// Moves the data of the files that are set aside, and frees them.
    pub(super) async fn keep_old_versions(&self) -> Result<(), SkipReason> {
        for new in gfids_named_in(self.set, Gfid::SUPERSEDED)? {
            let name = Bytes::from(new.to_string());
            let old = self.set.store().lookup(Gfid::SUPERSEDED, &name)?;
            let gfid = old.gfid.unwrap_or_default();
            self.move_data(gfid, new, old.size).await?;
            let times = SetAttrStep {
                gfid: Some(new),
                mtime: old.mtime,
                ..SetAttrStep::default()
            };
            self.order(Step::Setattr(times)).await?;
            self.order(unlink_step(Gfid::SUPERSEDED, &name, gfid, false))
                .await?;
        }
        Ok(())
    }

    /// Copies from the end, and truncates the original after each piece. So it resumes after a crash.
    async fn move_data(&self, from: Gfid, to: Gfid, size: u64) -> Result<(), SkipReason> {
        let store = self.set.store();
        let resize = |file, size| {
            Step::Setattr(SetAttrStep {
                gfid: Some(file),
                size: Some(size),
                ..SetAttrStep::default()
            })
        };
        if store.object(to)?.size < size {
            self.order(resize(to, size)).await?;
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
            self.order(Step::CopyRange(copy)).await?;
            unsynced += len;
            if unsynced >= PIECE_BYTES {
                make_durable(self.set, to).await?;
                self.order(resize(from, start)).await?;
                unsynced = 0;
            }
        }
        Ok(make_durable(self.set, to).await?)
    }
}
