//! Establishes a session: at mount time, and again after fencing, when the new incarnation
//! re-registers the files that the old one had open.

use std::sync::{Arc, PoisonError, TryLockError, Weak};
use std::time::{Duration, Instant};

use mortar_common::FsError;
use mortar_proto::OF_REPLICA_SETS;
use mortar_proto::data::{Caller, Op, Request, Result as OpResult, SessionOpen, op};

use super::call::{End, Judged, Tries, address};
use super::life::Life;
use super::route::Hunt;
use super::{Mounted, OPEN_AGAIN, Session, Waiting};

/// Polling interval while another thread is renewing the session.
const RENEWAL_TICK: Duration = Duration::from_millis(10);

impl Session {
    /// Opens a new incarnation of the session at the primary and re-registers the files that the
    /// previous one had open.
    ///
    /// A `SessionOpen` is sent only once per session id. If it gets no reply, a new id is used. A
    /// delayed duplicate could otherwise arrive after all bricks have restarted, and revive a
    /// session whose reply cache and locks are gone.
    pub(super) fn introduce(&self, waiting: &Waiting) -> Result<Arc<Life>, String> {
        let mut hunt = Hunt::default();
        loop {
            let life = Arc::new(Life::new(self.life().number().next()));
            let open = vec![session_open(&self.mounted)];
            if let Some(opened) = self.introduce_with(&life, open, &mut hunt, waiting)? {
                self.take_again(&life, &opened, waiting)?;
                return Ok(life);
            }
        }
    }

    fn take_again(
        &self,
        life: &Arc<Life>,
        opened: &[OpResult],
        waiting: &Waiting,
    ) -> Result<(), String> {
        if let Some(errno) = opened
            .last()
            .map(|result| result.errno)
            .filter(|errno| *errno != 0)
        {
            return Err(format!(
                "the primary refused to open the session: {}",
                FsError::from_errno(errno)
            ));
        }
        for mut ops in self.holdings.reopen_in_pieces() {
            while !ops.is_empty() {
                // The request stops at an object that no longer exists; resend the remaining opens.
                let mut hunt = Hunt::default();
                let results = self.introduce_with(life, ops.clone(), &mut hunt, waiting)?;
                let results = results.unwrap_or_default();
                ops.drain(..results.len().clamp(1, ops.len()));
            }
        }
        Ok(())
    }

    /// Sends `ops` in an incarnation that is still being established, and returns their results.
    /// Returns `None` if a `SessionOpen` was sent but got no reply.
    fn introduce_with(
        &self,
        life: &Arc<Life>,
        ops: Vec<Op>,
        hunt: &mut Hunt,
        waiting: &Waiting,
    ) -> Result<Option<Vec<OpResult>>, String> {
        let slot = life
            .take_slot(|| self.may_go_on(waiting))
            .map_err(|e| e.to_string())?;
        let mut request = Request {
            caller: Some(Caller::default()),
            ops,
            ..Default::default()
        };
        address(&mut request, life, Some(&slot));
        let mut tries = Tries::default();
        match self.until_judged(life, &mut request, &[], (&mut tries, hunt), waiting) {
            Ok(Judged::Answer(answer)) => {
                slot.answered();
                Ok(Some(answer.results))
            }
            Ok(Judged::NotOpened) => Ok(None),
            Ok(Judged::Expired | Judged::Forgotten) => {
                Err("the primary rejected the new session".to_owned())
            }
            Err(error) => Err(waiting.problem().unwrap_or_else(|| error.to_string())),
        }
    }

    /// Replaces the fenced incarnation `old` with a new one and marks its locks as lost. Only the
    /// first of several concurrent callers does the work.
    pub(super) fn renew(
        &self,
        old: &Arc<Life>,
        end: End,
        waiting: &Waiting,
    ) -> Result<(), FsError> {
        // Poll instead of blocking on the mutex, so that a killed caller can return.
        let _one = loop {
            match self.renewal.try_lock() {
                Ok(one) => break one,
                Err(TryLockError::Poisoned(poisoned)) => break poisoned.into_inner(),
                Err(TryLockError::WouldBlock) => {}
            }
            self.may_go_on(waiting)?;
            self.route.sleep(RENEWAL_TICK);
        };
        if self.life().id() != old.id() {
            return Ok(());
        }
        let lost = self.holdings.lose_locks(old.number());
        if let Some(told) = self.on_lost_locks.get() {
            (told.0)(&lost.files);
        }
        if end == End::Forgotten {
            self.caches.begin_anew();
        }
        let life = self.introduce(waiting).map_err(|problem| {
            tracing::debug!("cannot renew the session: {problem}");
            // Avoid ENOTCONN, which an application would take for a dead mount.
            self.may_go_on(waiting).err().unwrap_or(FsError::Io)
        })?;
        // A session between replica sets has no open files, and syncs whatever must be durable.
        let is_mount = self.mounted.mount_point != OF_REPLICA_SETS;
        if end == End::Forgotten && self.caches.judge() && is_mount {
            tracing::warn!(
                "all replicas restarted and the primary's page cache did not survive: unsynced \
                 writes may be lost; the next fsync of each open file or directory returns EIO"
            );
        }
        self.say_renewal(old, &life, lost.locks);
        self.begin(life);
        self.idle
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clear();
        Ok(())
    }

    /// Logs that the session was renewed. Lost locks make it a warning, because the data that they
    /// protected may have changed.
    fn say_renewal(&self, old: &Life, new: &Life, lost_locks: usize) {
        let (old, new) = (old.id(), new.id());
        if lost_locks == 0 {
            tracing::info!(
                "session {old:016x} ended and was replaced by session {new:016x}: this client \
                 timed out, or all bricks that knew the session restarted"
            );
        } else {
            tracing::warn!(
                "session {old:016x} ended and was replaced by session {new:016x}: this client \
                 timed out, or all bricks that knew the session restarted; {lost_locks} locks are \
                 lost: the locked files return EIO until they are closed, and so do all \
                 modifications by the processes that held the locks"
            );
        }
    }
}

fn session_open(mounted: &Mounted) -> Op {
    let open = SessionOpen {
        host: mounted.host.clone(),
        pid: std::process::id(),
        mount_point: mounted.mount_point.clone(),
    };
    Op {
        op: Some(op::Op::SessionOpen(open)),
    }
}

/// Retries opening the session until a brick is serving or the session is closed. Runs on a
/// background thread.
pub(super) fn open_later(weak: &Weak<Session>) {
    loop {
        let Some(session) = weak.upgrade().filter(|session| !session.is_closing()) else {
            return;
        };
        let waiting = Waiting::until(Instant::now() + OPEN_AGAIN);
        match session.introduce(&waiting) {
            Ok(life) => {
                session.begin(life);
                match session.has_opened() {
                    Ok(()) => {
                        let set = session.set.0;
                        tracing::info!(set, "session opened: a brick of the replica set is now serving, and \
                             blocked requests resume");
                    }
                    Err(problem) => tracing::error!("{problem}"),
                }
                return;
            }
            Err(problem) => tracing::debug!("no brick of the replica set is serving yet: {problem}"),
        }
    }
}
