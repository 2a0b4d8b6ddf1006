//! Continues the logs of a dead client process.
//!
//! The successor has neither the cache nor the overlay that the entries were predicted from. So it
//! serves no request until they have arrived. They keep their session, and the primary refuses them
//! if that has lost its delegations.

use std::sync::atomic::Ordering;

use mortar_client::session::Exit;
use mortar_common::placement::SetIndex;
use mortar_proto::data::Caller;
use mortar_proto::mount::Backlog;

use super::ChangeLogger;
use super::entries::Entries;
use crate::fs::blame::{self, BLAME_MAX};
use crate::fs::restart::unsent::Inheritance;
use crate::fs::{Fs, FsResult};

impl ChangeLogger<'_> {
    /// Restores the losses of a previous client process, which has ended by `exit`, and takes its
    /// logs from `unsent`.
    pub(in crate::fs) fn inherit(self, unsent: &mut Inheritance, exit: Exit) {
        let logs = &self.fs.change_logs;
        for mut backlog in self.fs.store().inherit::<Backlog>() {
            let Some(mut resumable) = backlog.resumable else {
                match backlog.directory {
                    None => self.fs.losses.inherit(backlog),
                    Some(_) => self.fs.loss_reporter().record(&backlog, None, NOT_STORED),
                }
                continue;
            };
            let set = SetIndex(resumable.set);
            let Some(session) = self.fs.router.existing_session(set) else {
                self.fs.loss_reporter().record(&backlog, None, NOT_STORED);
                continue;
            };
            resumable.blame = blame::after(exit, resumable.blame);
            backlog.update(|it| it.resumable = Some(resumable));
            let mut entries =
                Entries::inherit(backlog, unsent.take(set, None), session.open_state());
            if resumable.blame >= BLAME_MAX {
                self.record_loss(&entries, &[], "they keep killing the client");
            }
            if resumable.blame >= BLAME_MAX || entries.is_empty() {
                entries.discard(mortar_sys::now_ms());
                continue;
            }
            logs.inherited.lock().insert(set, entries);
            logs.has_inherited.store(true, Ordering::SeqCst);
        }
    }
}

const NOT_STORED: &str = "an earlier client process has not sent them";

impl Fs {
    /// Returns whether a previous client process may have left logged changes that are unsent.
    #[inline]
    pub fn has_inherited_logs(&self) -> bool {
        self.change_logs.has_inherited.load(Ordering::SeqCst)
    }

    /// Blocks until those changes have arrived or are lost.
    pub fn await_inherited_logs(&self, caller: Caller) -> FsResult<()> {
        for log in self.change_logs.all() {
            if !mortar_sys::is_planted("serve-before-inherited-logs") {
                let waiting = log.session.wait_policy(&caller);
                log.wait_until(&waiting, |it| !it.entries.has_inherited())?;
            }
        }
        self.change_logs
            .has_inherited
            .store(false, Ordering::SeqCst);
        Ok(())
    }
}
