//! Crash recovery: completes or rolls back interrupted operations when a brick is opened.

use std::ffi::{CStr, CString};
use std::os::fd::AsFd;

use rustix::fs::AtFlags;
use rustix::io::Errno;

use super::apply::{FREE_PREFIX, PENDING_PREFIX, parse_staged_keep};
use super::ballast::BallastUse;
use super::handle::each_entry;
use super::open_brick::{OpenBrick, is_disk_failure, is_full};
use super::read::gfid_of_name;
use super::{dirty_spans, durable};

impl OpenBrick {
    /// Runs crash recovery when the brick is opened: completes or rolls back interrupted
    /// operations. If `swept_from_ms`, the time of the last sync, is given, also frees files that
    /// were left without a directory entry after that time.
    ///
    /// `new_handles` is `Some` if the brick was copied or restored from a backup, which invalidates
    /// its stored kernel file handles. It holds the root directory's new handle. Recovery then
    /// rebuilds the gfid-to-handle index, and discards the brick's record of modified objects,
    /// which is no longer reliable.
    pub fn recover(
        &self,
        new_handles: Option<String>,
        swept_from_ms: Option<u64>,
    ) -> Result<(), Errno> {
        self.retry_with_ballast(BallastUse::Metadata, || self.clear_inheritance())?;
        if new_handles.is_some() {
            // The brick was copied or restored, so its dirty time spans do not cover the changes
            // made since.
            durable::remove_file(self.private.as_fd(), dirty_spans::NAME)?;
            self.rewrite_handles(self.walks())?;
        }
        match self.create_marker_file() {
            // On a full disk the marker file is created on demand; space may have been freed by
            // then.
            Err(error) if !is_full(error) => return Err(error),
            _ => {}
        }
        self.recover_txn()?;
        // The sweep would destroy the evidence that the brick was emptied.
        if let Some(synced_ms) = swept_from_ms
            && !self.lacks_most_entries()?
        {
            let swept = self.begin_sweep(synced_ms);
            self.tolerate(swept, || "free what a crash has leaked".to_owned())?;
        }
        if let Some(root_handle) = new_handles {
            self.sync_disk()?;
            let private = self.private.as_fd();
            self.retry_with_ballast(BallastUse::Metadata, || {
                self.state
                    .lock()
                    .set_root_handle(private, root_handle.clone())
            })?;
        }
        Ok(())
    }

    /// Completes or rolls back the interrupted operations in `.mortar/txn`. One that allows neither
    /// stays there for the next start. Large files are freed later, in the background.
    fn recover_txn(&self) -> Result<(), Errno> {
        for name in names_in(&self.txn)? {
            let recovered = self.recover_operation(&name);
            let what = || format!("complete .mortar/txn/{}", name.to_string_lossy());
            self.tolerate(recovered, what)?;
        }
        Ok(())
    }

    fn recover_operation(&self, name: &CStr) -> Result<(), Errno> {
        let bytes = name.to_bytes();
        let remove = || match rustix::fs::unlinkat(&self.txn, name, AtFlags::empty()) {
            // A replayed change removes its own record.
            Err(Errno::NOENT) => Ok(()),
            removed => removed,
        };
        if bytes.starts_with(FREE_PREFIX.as_bytes()) {
            Ok(())
        } else if let Some(finished) = self.finish_keep(name) {
            match (finished, parse_staged_keep(name)) {
                // The brick was not in sync. A heal has removed the folder, or filled the name.
                (Err(Errno::NOENT | Errno::EXIST), _) => remove(),
                (Err(error), Some((kept, owner))) if !is_disk_failure(error) => {
                    self.unstage_kept(name, kept, owner)
                }
                (finished, _) => finished,
            }
        } else if bytes.starts_with(PENDING_PREFIX.as_bytes()) {
            self.finish_pending(name).and_then(|()| remove())
        } else if let Some(gfid) = gfid_of_name(name) {
            // A staged directory that was never renamed into place. It is empty.
            match rustix::fs::unlinkat(&self.txn, name, AtFlags::REMOVEDIR) {
                Ok(()) => self.drop_handle(gfid),
                Err(Errno::NOTDIR) => remove(),
                Err(error) => Err(error),
            }
        } else {
            remove()
        }
    }

    /// Filters the `outcome` of one step of crash recovery: passes on a disk failure, but only logs
    /// any other error, with `what` describing the step. Such an error would recur at each start,
    /// and the brick can serve without that step.
    fn tolerate(
        &self,
        outcome: Result<(), Errno>,
        what: impl FnOnce() -> String,
    ) -> Result<(), Errno> {
        match outcome {
            Err(error) if !is_disk_failure(error) => {
                tracing::warn!(
                    brick = %self.path.display(),
                    %error,
                    "brick recovery cannot {}: this cleanup step is skipped and the brick still \
                     starts; the files are kept, and 'mortar volume check' lists them",
                    what()
                );
                Ok(())
            }
            outcome => outcome,
        }
    }
}

pub(super) fn names_in(dir: &std::os::fd::OwnedFd) -> Result<Vec<CString>, Errno> {
    let mut names = Vec::new();
    each_entry(dir, &mut |name, _| {
        names.push(name.to_owned());
        Ok(())
    })?;
    Ok(names)
}
