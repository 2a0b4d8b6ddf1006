//! The portable FUSE loop, based on the fuser crate. No other module uses that crate.
//!
//! It translates fuser's callbacks to [`Request`]s. Unlike the built-in loop, it does not use:
//!
//! - FUSE_INTERRUPT, so a blocked lock request polls `/proc` for the caller's signals instead;
//! - the kind of a lock, so flock and fcntl locks conflict with each other;
//! - FATTR_KILL_SUIDGID and FUSE_OPEN_KILL_SUIDGID, so they are inferred from the caller.

mod adapter;
mod convert;
mod init;
mod responder;

use std::ffi::OsStr;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;

use fuser::{Config, INodeNo, Notifier, Session, SessionACL};

use super::THREADS;
use super::buffered_writes::BufferedWrites;
use super::handler::Handler;
use crate::cache::NodeId;
use crate::fs::invalidations::{KernelCache, PageRange};
use crate::options::ListingAttributes;
use adapter::Adapter;

/// An initialized fuser session, ready to run.
pub struct FuserLoop(Session<Adapter>);

impl FuserLoop {
    /// Creates a session of the fuser crate on the /dev/fuse descriptor `device` and completes the
    /// FUSE_INIT handshake. `listing` selects whether READDIRPLUS is enabled.
    ///
    /// # Errors
    /// Fails if the kernel's FUSE protocol is too old or the handshake fails.
    pub fn start(
        device: OwnedFd,
        handler: Handler,
        listing: ListingAttributes,
    ) -> io::Result<FuserLoop> {
        let mut config = Config::default();
        config.n_threads = Some(THREADS);
        config.clone_fd = true;
        config.acl = SessionACL::All;
        let adapter = Adapter {
            handler,
            listing,
            page_writes: BufferedWrites::default(),
        };
        Session::from_fd(adapter, device, SessionACL::All, config).map(FuserLoop)
    }

    /// Returns a handle for sending cache invalidations to the kernel.
    pub fn notifier(&self) -> impl KernelCache + Send + use<> {
        FuserNotifier(self.0.notifier())
    }

    /// Serves FUSE requests until the volume is unmounted.
    ///
    /// # Errors
    /// Fails if a worker thread fails.
    pub fn run(self) -> io::Result<()> {
        self.0.run()
    }
}

struct FuserNotifier(Notifier);

impl KernelCache for FuserNotifier {
    fn invalidate_attributes(&self, node: NodeId) {
        // A negative offset invalidates only the attributes, not the pages.
        if let Err(error) = self.0.inval_inode(INodeNo(node.0), -1, 0) {
            tracing::debug!(
                "cannot invalidate the kernel's cached attributes of inode {}: {error}",
                node.0
            );
        }
    }

    fn invalidate_pages(&self, node: NodeId, range: PageRange) {
        let (offset, len) = (range.offset as i64, range.len as i64);
        if let Err(error) = self.0.inval_inode(INodeNo(node.0), offset, len) {
            tracing::debug!(
                "cannot invalidate the page cache of inode {}: {error}",
                node.0
            );
        }
    }

    fn invalidate_dentry(&self, parent: NodeId, name: &[u8]) {
        let name = OsStr::from_bytes(name);
        if let Err(error) = self.0.inval_entry(INodeNo(parent.0), name) {
            tracing::debug!("cannot invalidate the kernel's dentry {name:?}: {error}");
        }
    }
}
