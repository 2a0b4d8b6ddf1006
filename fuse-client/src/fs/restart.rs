//! Rebuilds the state of a mount from the records of a dead client process. Caches start empty.

pub mod blame;
pub(super) mod replay;
pub(super) mod unsent;

use std::collections::BTreeMap;
use std::mem::ManuallyDrop;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mortar_client::records::Store;
use mortar_client::router::Router;
use mortar_client::session::{Exit, Session};
use mortar_common::Gfid;
use mortar_proto::data::{Caller, op};
use mortar_proto::lease::TERM_MS;
use mortar_proto::mount;

use super::invalidations::Invalidation;
use super::{Fs, InFlight, Settings};
use crate::cache::NodeId;

/// The kernel may serve what it has cached under the predecessor's lease for this long.
const LEASE_WAIT_MS: u64 = TERM_MS + TERM_MS / 10;

/// Tells whether another client process has served this mount before.
#[derive(Debug, Default)]
pub(super) struct Predecessor {
    exists: AtomicBool,
}

impl Predecessor {
    pub(super) fn exists(&self) -> bool {
        self.exists.load(Ordering::Relaxed)
    }
}

/// An inherited mount that has sent nothing yet. Dropping it leaves the records for the next
/// attempt.
pub struct Succession {
    /// Its file system.
    pub fs: Arc<Fs>,
    sessions: Vec<Arc<Session>>,
    requests: ManuallyDrop<BTreeMap<u64, Arc<InFlight>>>,
}

impl Succession {
    /// Continues the sessions of the previous client process, which was dead at `died_ms`, after
    /// waiting for its lease to end. Returns the FUSE requests that it has left unanswered, by id.
    /// The caller must serve each again.
    ///
    /// # Errors
    /// Fails if a thread cannot be spawned.
    pub fn take_over(self, died_ms: u64) -> Result<BTreeMap<u64, Arc<InFlight>>, String> {
        // The first reply to a heartbeat may end an outage.
        for session in &self.sessions {
            Fs::watch_losses(&Arc::downgrade(&self.fs), session);
        }
        Session::keep_alive(&self.sessions);
        mortar_sys::sleep(Duration::from_millis(
            LEASE_WAIT_MS.saturating_sub(mortar_sys::now_ms().saturating_sub(died_ms)),
        ));
        self.sessions.iter().for_each(|it| it.take_over());
        self.fs.serve_sessions()?;
        self.fs.buffer_writer().send_inherited()?;
        self.fs.inherit_snapshot_readers();
        Ok(ManuallyDrop::into_inner(self.requests))
    }
}

impl Fs {
    /// Restores the file system state that the previous client process has stored for the mount of
    /// the directory `root`. `unanswered` has the ids of the FUSE requests whose replies the kernel
    /// awaits, and `exit` says how that process has ended.
    pub(crate) fn inherit(
        router: Arc<Router>,
        settings: Settings,
        root: Gfid,
        (unanswered, exit): (&[u64], Exit),
    ) -> Succession {
        let sessions = router.sessions();
        let fs = Fs::with_root(router, settings, root, Default::default());
        std::mem::forget(fs.clone());
        fs.predecessor.exists.store(true, Ordering::Relaxed);
        fs.names
            .lock()
            .inherit(|node| fs.inodes.gfid(node).ok(), mortar_sys::now());
        fs.inherit_handles(unanswered);
        let calls = fs.store().inherit::<mount::Call>();
        let (batches, calls) = calls.partition(|it| it.batch.is_some());
        let mut unsent = fs
            .unsent
            .inherit(batches, |it| fs.router.existing_session(it));
        // The log names a path, which says more than the inode of a lost buffer.
        fs.change_logger().inherit(&mut unsent, exit);
        fs.buffer_flusher().inherit(&mut unsent, exit);
        for queued in fs.store().inherit::<mount::Invalidation>() {
            let node = NodeId(queued.node);
            match &queued.name {
                Some(name) => fs.queue_dentry_invalidation((node, name)),
                None => fs
                    .invalidations
                    .push(Invalidation::Pages { node, then: None }),
            }
        }
        let requests = ManuallyDrop::new(fs.inherit_requests(unanswered, calls, unsent.requests));
        Succession {
            fs,
            sessions,
            requests,
        }
    }

    fn inherit_handles(&self, unanswered: &[u64]) {
        let store = self.store();
        let table = self.router.open_table();
        let mut files = Vec::new();
        // A handle has the id of the request that opens it. The replay of that request makes it
        // again.
        for handle in store
            .inherit::<mount::Handle>()
            .filter(|it| !unanswered.contains(&it.number))
        {
            let gfid = handle.object.unwrap_or_default();
            if let Some(file) = self.handles.inherit(handle, self.inodes.node(gfid)) {
                table.inherit_handle(gfid, self.homes().home_of(gfid));
                files.push(file);
            }
        }
        table.inherit_locks(|handle| Some(self.handles.file(handle).ok()?.locks_lost.clone()));
        for padding in store.inherit::<mount::Padding>() {
            if let Some(file) = self
                .handles
                .files_of(padding.file.unwrap_or_default())
                .first()
            {
                file.eof_zeros.inherit(padding);
            }
        }
        files
            .iter()
            .filter(|it| it.check_locks().is_err())
            .for_each(|it| self.invalidate_after_lock_loss(&[it.gfid]));
    }

    /// Fetches the attributes of `node` if the inode was inherited from the previous client
    /// process, and this process has not had them yet. A change of the file's data relies on them.
    pub fn load_inherited_attrs(&self, caller: Caller, node: NodeId) {
        if self.predecessor.exists()
            && let Some(gfid) = self.inodes.inherited_gfid(node)
        {
            // The change itself reports a failure.
            let _ = self.read_op(caller, op::Op::getattr(gfid));
        }
    }

    /// Looks up `name` in `parent` after a restart of the client, and returns its gfid if the
    /// kernel has that inode. Returns `None` otherwise, or if the client has not been restarted.
    pub(in crate::fs) fn find_inherited(
        &self,
        caller: Caller,
        parent: Gfid,
        name: &[u8],
    ) -> Option<Gfid> {
        let found = self
            .predecessor
            .exists()
            .then(|| self.lookup_gfid(caller, parent, name))?;
        self.inodes.gfid(self.inodes.node(found.ok()?)).ok()
    }

    /// Returns the shared-memory store of the mount's state, which survives a restart of this
    /// client process.
    pub fn store(&self) -> Store {
        self.router.open_table().store()
    }

    /// Returns the gfid of the mount's root directory.
    pub(crate) fn root(&self) -> Option<Gfid> {
        self.inodes.gfid(NodeId::ROOT).ok()
    }
}
