//! Tracks the *doubt* after an unclean stop: the checksums (*sums*) of recently changed files may
//! be outdated.
//!
//! Those files are in the dirty time spans. `.mortar/volume` keeps a copy of the spans, so that the
//! doubt outlasts them, and further restarts. It is stored with the first epoch, before any span is
//! dropped. The doubt ends with a sync, after every sum that may be outdated has been read or
//! rewritten.

use std::os::fd::AsFd;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use mortar_common::Gfid;
use mortar_sys::{Mutex, RwLock, is_planted};
use rustix::io::Errno;

use super::File;
use super::sums::{Digest, SMALL_BYTES_MAX};
use super::table::BlockSums;
use super::verify::Source;
use crate::brick::ballast::BallastUse;
use crate::brick::disk_format::ObjectXattr;
use crate::brick::inode_cache::{CachedInode, Dirty};
use crate::brick::open_brick::OpenBrick;
use crate::brick::store::{BrickError, DIRTY_SPANS_MAX, handle_bucket};
use crate::brick::volume_file::VolumeFile;
use crate::brick::{PageCacheId, Span};

/// Number of bytes that are verified at a time.
const VERIFIED_BYTES: u64 = 1 << 20;

/// The stored record of which files may have outdated checksums after unclean stops.
#[derive(Clone, PartialEq, prost::Message)]
pub(in crate::brick) struct Doubt {
    /// The codes of the ranges of gfid timestamps (dirty spans) whose files may have outdated
    /// checksums.
    #[prost(uint32, repeated, tag = "1")]
    spans: Vec<u32>,
    /// Whether one of the unclean stops may have lost unsynced writes.
    #[prost(bool, tag = "2")]
    may_lack_writes: bool,
    /// The size of a file with at most this data counter was durable at each of the unclean stops.
    #[prost(uint64, tag = "3")]
    synced: u64,
    /// Whether even a directory that is not marked as changing may have an outdated checksum.
    #[prost(bool, tag = "4")]
    includes_all_directories: bool,
}

/// Whether a brick's last stop is known to have lost unsynced writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LastStop {
    /// The brick stopped cleanly, or at least without a certain loss of its page cache.
    MayHaveAllWrites,
    /// The brick stopped uncleanly, and has lost its page cache.
    PowerLoss,
}

/// A running brick's knowledge of which checksums may be outdated.
pub(in crate::brick) struct DoubtState {
    pub(super) last_stop: LastStop,
    /// Whether only the last stop, and no earlier one, may have outdated checksums.
    is_new: AtomicBool,
    doubt: RwLock<Option<Doubt>>,
    /// Read-locked while a file changes its gfid, which may hide it from a walk, or is freed.
    renaming: RwLock<()>,
    /// While the files with possibly outdated checksums are being verified: the old and new gfids
    /// of those that have changed theirs.
    renamed: Mutex<Option<Vec<Gfid>>>,
    /// Held while a file that is shorter than its digest is loaded.
    pub(super) restoring_tail: Mutex<()>,
}

/// Determines which checksums may be outdated because the brick at `path` stopped uncleanly or is a
/// copy (`is_copied`). Records that in `file` and returns it. Must be called before crash recovery.
///
/// `spans` encodes the groups of recently modified objects from the write-intent log. If it is
/// `None` or the brick is a copy, all objects count as affected.
pub(in crate::brick) fn raise_doubt(
    file: &mut VolumeFile,
    path: &Path,
    spans: Option<Vec<u32>>,
    is_copied: bool,
) -> DoubtState {
    let page_cache = PageCacheId::current(path).map_or(0, |it| it.id());
    let has_page_cache = page_cache != 0 && page_cache == file.page_cache && !is_copied;
    let is_unclean =
        file.has_digests && (file.running || is_copied) && !is_planted("trust-sums-after-crash");
    let is_new = is_unclean && file.doubt.is_none();
    if is_planted("forget-earlier-doubt") {
        file.doubt = None;
    }
    if is_unclean {
        let epoch = file.epoch.as_ref().map_or(0, |it| it.number);
        // A heal gives its files the counters of their source.
        let was_healed = file.entered.is_some() || file.healed_in >= epoch || is_copied;
        let synced = if was_healed { 0 } else { file.synced };
        let doubt = file.doubt.get_or_insert(Doubt {
            synced,
            ..Doubt::default()
        });
        doubt.synced = doubt.synced.min(synced);
        doubt.includes_all_directories |= is_copied;
        let all = || vec![Span::ALL.code()];
        doubt
            .spans
            .extend(spans.filter(|_| !is_copied).unwrap_or_else(all));
        doubt.spans.sort_unstable();
        doubt.spans.dedup();
        if doubt.spans.len() > DIRTY_SPANS_MAX as usize {
            doubt.spans = all();
        }
    }
    // What a killed process has written may still have been unsynced, even after a restart without
    // changes.
    if let Some(doubt) = &mut file.doubt {
        doubt.may_lack_writes |= !has_page_cache;
    }
    let has_lost_power = file.running && !has_page_cache && page_cache != 0 && file.page_cache != 0;
    file.page_cache = page_cache;
    DoubtState {
        last_stop: match has_lost_power && PageCacheId::is_exact(path) {
            true => LastStop::PowerLoss,
            false => LastStop::MayHaveAllWrites,
        },
        is_new: is_new.into(),
        doubt: RwLock::new(file.doubt.clone()),
        renaming: RwLock::default(),
        renamed: Mutex::default(),
        restoring_tail: Mutex::default(),
    }
}

impl Doubt {
    /// Returns whether the files in `bucket`, a subdirectory of the gfid index `.mortar/handle`,
    /// may have outdated checksums.
    pub(in crate::brick) fn contains(&self, bucket: u32) -> bool {
        let mut spans = self.spans.iter();
        spans.any(|it| Span::from_code(*it).contains(bucket))
    }

    fn may_have_lost_growth(&self, stored: &ObjectXattr) -> bool {
        let data_counter = stored.written.map_or(0, |it| it.data_counter);
        self.contains(handle_bucket(stored.gfid))
            && self.may_lack_writes
            && (self.synced == 0 || data_counter > self.synced)
    }
}

impl DoubtState {
    pub(super) fn exists(&self) -> bool {
        self.doubt.read().is_some()
    }

    pub(super) fn has_page_cache(&self) -> bool {
        self.doubt
            .read()
            .as_ref()
            .is_none_or(|it| !it.may_lack_writes)
    }

    fn contains(&self, bucket: u32) -> bool {
        self.doubt
            .read()
            .as_ref()
            .is_some_and(|it| it.contains(bucket))
    }
}

impl OpenBrick {
    /// Returns whether an unclean stop may have outdated the checksums of `gfid`.
    pub(in crate::brick) fn is_in_doubt(&self, gfid: Gfid) -> bool {
        self.digests.doubt.contains(handle_bucket(gfid))
    }

    /// Returns whether the checksum of the directory `gfid` may be outdated even without the
    /// on-disk flag that marks a change in progress. That can happen on a copied brick, or after
    /// lost writes on a file system without an ordered journal.
    pub(super) fn may_lack_mark(&self, gfid: Gfid) -> bool {
        let doubt = self.digests.doubt.doubt.read();
        let doubt = doubt.as_ref().filter(|it| it.contains(handle_bucket(gfid)));
        doubt.is_some_and(|it| {
            it.includes_all_directories || it.may_lack_writes && !self.ordered_journal
        })
    }

    /// Returns whether a power loss may have left a file shorter than the size recorded in its
    /// `trusted.mortar` xattr, `stored`.
    pub(super) fn may_have_lost_growth(&self, stored: &ObjectXattr) -> bool {
        let doubt = self.digests.doubt.doubt.read();
        doubt
            .as_ref()
            .is_some_and(|it| it.may_have_lost_growth(stored))
    }

    /// Builds the checksum state of a regular file that is being loaded into the cache, from its
    /// xattr `stored`. Also returns `true` if the state uses `size_on_disk` instead of the size in
    /// `stored`, because an unclean stop may have outdated the stored size.
    pub(in crate::brick) fn sums_from_disk(
        &self,
        stored: &ObjectXattr,
        size_on_disk: u64,
    ) -> (BlockSums, bool) {
        let doubt = self.digests.doubt.doubt.read();
        let doubt = doubt
            .as_ref()
            .filter(|it| it.contains(handle_bucket(stored.gfid)));
        let may_be_shorter = doubt.is_some_and(|it| it.may_have_lost_growth(stored));
        let is_adopted = match stored.digest {
            None | Some(Digest::Directory { .. }) => false,
            Some(Digest::Large { size })
                if size != size_on_disk && is_planted("trust-size-on-disk") =>
            {
                true
            }
            Some(Digest::Large { size }) if size != size_on_disk && is_planted("adopt-no-size") => {
                false
            }
            Some(Digest::Small { size, .. } | Digest::Large { size }) => {
                doubt.is_some() && size_on_disk > size || may_be_shorter && size_on_disk < size
            }
            Some(Digest::Prefix { len }) => may_be_shorter && size_on_disk < len,
        };
        let digest = match is_adopted {
            true => Some(Digest::of_size(size_on_disk)),
            false => stored.digest,
        };
        (BlockSums::of_digest(digest, doubt.is_some()), is_adopted)
    }

    /// Queues `inode` for write-back after [`OpenBrick::sums_from_disk`] has replaced its recorded
    /// size with the size on disk. That size is not durable before the next sync. So this also
    /// raises the inode's data version, which marks it as unsynced in case of another power loss.
    pub(in crate::brick) fn keep_adopted_size(&self, inode: &CachedInode) {
        let doubt = self.digests.doubt.doubt.read().as_ref().map(|it| it.synced);
        self.update(inode, |state| {
            state.data_counter = state.data_counter.max(doubt.map_or(0, |it| it + 1));
            state.mark_dirty(Dirty::Attributes);
        });
    }

    /// Runs `rename`, which changes a file's gfid from `gfids[0]` to `gfids[1]`, and returns its
    /// result. Ensures that a concurrent scan that verifies or adds the checksums of all files does
    /// not silently miss this file.
    pub(in crate::brick) fn while_renaming<T>(
        &self,
        gfids: [Gfid; 2],
        rename: impl FnOnce() -> T,
    ) -> T {
        let _renaming = self.digests.doubt.renaming.read();
        if self.is_in_doubt(gfids[0])
            && let Some(renamed) = &mut *self.digests.doubt.renamed.lock()
        {
            renamed.extend(gfids);
        }
        self.note_renamed();
        rename()
    }

    /// Runs `free`, which removes a file's checksums and then the file, and returns its result.
    /// [`OpenBrick::check_exists`] blocks meanwhile, so that a concurrent read does not mistake the
    /// missing checksums for corruption.
    pub(in crate::brick) fn while_freeing<T>(&self, free: impl FnOnce() -> T) -> T {
        let _renaming = self.digests.doubt.renaming.read();
        free()
    }

    /// Fails with ENOENT if `file` has been freed, or moved into a snapshot under another gfid.
    /// Either can happen during a read, and must not be mistaken for corruption.
    pub(super) fn check_exists(&self, file: File<'_>) -> Result<(), Errno> {
        drop(self.digests.doubt.renaming.write());
        match file.inode.state().freed {
            true => Err(Errno::NOENT),
            false => Ok(()),
        }
    }

    /// Verifies and repairs the blocks of `file` whose checksums depend on its `size`: the first
    /// `SMALL_BYTES_MAX` bytes and the last block. Does nothing unless an unclean stop may have
    /// outdated the file's checksums. A heal would miss these blocks, because it rewrites only the
    /// bytes that have changed.
    pub(in crate::brick) fn settle_after_resize(
        &self,
        file: File<'_>,
        size: u64,
    ) -> Result<(), Errno> {
        if !self.is_in_doubt(file.gfid()) {
            return Ok(());
        }
        // When a file outgrows this size, its checksums move to a checksum file.
        if !is_planted("trust-moved-sums") {
            self.verify_range(file, 0..SMALL_BYTES_MAX)?;
        }
        // A truncation may have cut the last block.
        if size > SMALL_BYTES_MAX && !is_planted("trust-sum-of-cut-block") {
            self.verify_range(file, size - 1..size)?;
        }
        Ok(())
    }

    /// Verifies the byte `range` of `file` against its checksums, and repairs it if needed.
    /// Succeeds even if a block remains unreadable.
    fn verify_range(&self, file: File<'_>, range: std::ops::Range<u64>) -> Result<(), Errno> {
        if file.inode.sums.lock().covered().is_none()
            || self
                .try_read(file, range.clone(), Source::PageCache, &mut Vec::new())
                .is_ok()
        {
            return Ok(());
        }
        let _changing = file.inode.changing.lock();
        self.repair(file, range)
    }

    pub(super) fn settle_doubt(&self, may_continue: &dyn Fn() -> bool) -> Result<(), BrickError> {
        let verified = self.verify_files_in_doubt(may_continue);
        *self.digests.doubt.renamed.lock() = None;
        match verified {
            Ok(()) => {}
            Err(Errno::CANCELED) => return Ok(()),
            Err(error) => {
                return Err(
                    self.error(error, || "verifying files after an unclean stop".to_owned())
                );
            }
        }
        self.end_doubt()
    }

    fn verify_files_in_doubt(&self, may_continue: &dyn Fn() -> bool) -> Result<(), Errno> {
        let state = &self.digests.doubt;
        let take_renamed = || {
            let _none = state.renaming.write();
            state.renamed.lock().replace(Vec::new()).unwrap_or_default()
        };
        take_renamed();
        self.settle_file(Gfid::ROOT, may_continue)?;
        for bucket in self.buckets()?.into_iter().filter(|it| state.contains(*it)) {
            let mut gfids = self.handles_in(bucket, usize::MAX)?.into_iter();
            gfids.try_for_each(|it| self.settle_file(it, may_continue))?;
        }
        loop {
            let renamed = take_renamed();
            if renamed.is_empty() {
                return Ok(());
            }
            for gfid in renamed {
                self.settle_file(gfid, may_continue)?;
            }
        }
    }

    fn settle_file(&self, gfid: Gfid, may_continue: &dyn Fn() -> bool) -> Result<(), Errno> {
        let settle = || {
            let (inode, fd) = self.file(gfid)?;
            let mut offset = 0;
            while may_continue() {
                let len = inode.sums.lock().covered().map_or(0, |it| it.0);
                let start = match self.seek(gfid, offset, false) {
                    Err(Errno::NXIO) => len,
                    start => start?,
                };
                if start >= len {
                    // The write-back removes an array that is left over.
                    self.update(&inode, |state| state.mark_dirty(Dirty::Sums));
                    return self.verify_range(File::new(&inode, &fd), len.saturating_sub(1)..len);
                }
                offset = start.saturating_add(VERIFIED_BYTES);
                self.verify_range(File::new(&inode, &fd), start..offset)?;
            }
            Err(Errno::CANCELED)
        };
        let settled = match settle() {
            Err(Errno::ISDIR) if may_continue() => self.settle_directory(gfid),
            Err(Errno::ISDIR) => Err(Errno::CANCELED),
            outcome => outcome,
        };
        match settled {
            // It is gone, or has no digest.
            Err(Errno::NOENT | Errno::INVAL) => Ok(()),
            outcome => outcome,
        }
    }

    pub(super) fn end_doubt_after_heal(&self) -> Result<(), BrickError> {
        self.digests
            .directories
            .are_healed
            .store(true, Ordering::Relaxed);
        match self.digests.doubt.is_new.load(Ordering::Relaxed) && self.digests.doubt.exists() {
            true => self.end_doubt(),
            false => Ok(()),
        }
    }

    /// Durably records that the checksums of all objects may be outdated.
    pub(super) fn doubt_everything(&self) -> Result<(), BrickError> {
        let state = &self.digests.doubt;
        let earlier = state.doubt.read().clone();
        let doubt = Doubt {
            spans: vec![Span::ALL.code()],
            includes_all_directories: true,
            ..earlier.unwrap_or(Doubt {
                synced: self.number_at_open,
                ..Doubt::default()
            })
        };
        self.store_doubt(Some(doubt))?;
        state.is_new.store(false, Ordering::Relaxed);
        self.digests
            .directories
            .are_healed
            .store(false, Ordering::Relaxed);
        Ok(())
    }

    fn store_doubt(&self, doubt: Option<Doubt>) -> Result<(), BrickError> {
        let store = || {
            self.state
                .lock()
                .set_doubt(self.private.as_fd(), doubt.clone())
        };
        self.retry_with_ballast(BallastUse::Metadata, store)
            .map_err(|error| self.error(error, || "writing .mortar/volume".to_owned()))?;
        *self.digests.doubt.doubt.write() = doubt;
        Ok(())
    }

    fn end_doubt(&self) -> Result<(), BrickError> {
        self.sync_all()?;
        self.store_doubt(None)?;
        tracing::info!(brick = %self.path.display(),
            "the checksums are up to date again after the unclean stop");
        Ok(())
    }
}
