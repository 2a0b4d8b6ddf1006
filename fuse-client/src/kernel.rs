//! The FUSE kernel interface: dispatches kernel requests to [`Fs`] and sends the replies.
//!
//! Two interchangeable request loops pass [`request::Request`]s to the same [`handler`] and send
//! its [`reply::Reply`]s: the built-in loop over /dev/fuse ([`own`], the default), and one based on
//! the fuser crate ([`fuser`], the only module that uses the crate), for systems whose FUSE the
//! built-in loop does not support.
//!
//! | | `own` | `fuser` (`-o fuse-loop=fuser`) |
//! |---|---|---|
//! | blocked lock requests are interrupted | by FUSE_INTERRUPT | by polling `/proc` for signals |
//! | flock and fcntl locks | independent | treated as one kind |
//! | setuid bits are cleared | according to the kernel's flags | by inference from the caller |
//! | `O_TMPFILE` | creates an orphan that can be linked later | unsupported |
//! | locks are free on this mount after close(2) | at once (request order is known) | usually after 2 ms |
//! | asynchronous direct I/O | concurrent (`ASYNC_DIO`) | serialized |
//! | a crash of the client | is a pause | ends the mount |
//!
//! fuser does not expose the order in which the chunks of an asynchronous append arrived, which is
//! why it must serialize asynchronous direct I/O.

mod buffered_writes;
mod convert;
mod fuser;
mod handler;
mod mounting;
mod own;
mod permissions;
mod prune;
mod reply;
mod reply_filter;
mod request;
mod stale;
mod user_namespace;
mod write_protection;

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use crate::fs::Fs;
use crate::fs::credentials::proc_shows_all_callers;
use crate::fs::invalidations::KernelCache;
use crate::options::{FuseLoop, Idmap, MountOptions};
use fuser::FuserLoop;
use own::OwnLoop;
use prune::Pruner;
use user_namespace::IdMap;

pub(crate) use handler::abort_on_other_panics;
pub use handler::{Handler, RequestHandler};
pub(crate) use mounting::is_unmounted;
pub use mounting::{LoopError, Mounted, Unmounter, mount};
pub(crate) use own::{Inbox, ReaderRole};
pub use reply::{Reply, Responder};
pub use request::{Operation, Request};

const DEVICE: &str = "/dev/fuse";
/// Number of worker threads that read and serve FUSE requests.
const THREADS: usize = 16;
/// Maximum payload of one WRITE request. The READ limit is `fs::READ_BYTES_MAX`.
const MAX_WRITE_BYTES: usize = 1 << 20;
/// Maximum number of background requests (read-ahead, asynchronous I/O) in flight in the kernel.
const MAX_BACKGROUND: u16 = 128;

/// An initialized FUSE request loop, ready to run.
pub struct Loop {
    engine: Engine,
    /// Duplicate of the /dev/fuse descriptor, used to detect the unmount.
    pub(crate) device: OwnedFd,
    pub(crate) fs: Arc<Fs>,
    /// The capabilities that the built-in loop has negotiated.
    pub(crate) init_flags: u64,
    unmounter: Unmounter,
}

enum Engine {
    Own(OwnLoop<Handler>),
    Fuser(FuserLoop),
}

/// Completes the FUSE_INIT handshake on a new mount, raises the mount's kernel read-ahead, and
/// returns the request loop, ready to run. `options` selects the built-in loop or the fuser
/// crate's.
///
/// # Errors
/// Fails if the loop cannot be initialized. The volume is then unmounted.
pub(crate) fn init_loop(
    mounted: Mounted,
    fs: Arc<Fs>,
    options: &MountOptions,
    memory: Option<&'static crate::keeper::memory::Memory>,
) -> Result<Loop, LoopError> {
    let Mounted { device, unmounter } = mounted;
    let ids = IdMap::of_this_process(options.owners);
    // A user namespace and root squashing check every request by the ids of its caller.
    let idmap = match options.idmap {
        _ if ids.is_some() => Idmap::Refused,
        Some(given) => given,
        None if fs.squashes_root() || !proc_shows_all_callers() => Idmap::Refused,
        None => Idmap::Allowed,
    };
    tracing::debug!("idmapped mounts: {idmap:?}");
    let start = || match options.fuse_loop {
        FuseLoop::Own => {
            let inbox = memory
                .map(|it| Inbox::open(it, &device, mortar_client::session::Exit::Imposed))
                .transpose()?
                .unwrap_or_default();
            let flags = own::handshake(&device, options.listing, idmap)?;
            Loop::own(
                Mounted {
                    device,
                    unmounter: unmounter.clone(),
                },
                fs,
                options,
                flags,
                inbox,
            )
        }
        FuseLoop::Fuser => {
            let handler = Handler::new(fs.clone(), options).translating(ids);
            let engine = Engine::Fuser(FuserLoop::start(
                device.try_clone()?,
                handler,
                options.listing,
            )?);
            Ok(Loop {
                engine,
                device,
                fs,
                init_flags: 0,
                unmounter: unmounter.clone(),
            })
        }
    };
    start()
        .inspect(|_| unmounter.raise_read_ahead())
        .map_err(|error| {
            unmounter.unmount();
            LoopError(format!("FUSE initialization (FUSE_INIT) failed: {error}"))
        })
}

impl Loop {
    /// Creates the built-in loop of a mount whose handshake has yielded `init_flags`.
    pub(crate) fn own(
        Mounted { device, unmounter }: Mounted,
        fs: Arc<Fs>,
        options: &MountOptions,
        init_flags: u64,
        inbox: Inbox,
    ) -> io::Result<Loop> {
        let handler =
            Handler::new(fs.clone(), options).translating(IdMap::of_this_process(options.owners));
        let engine = Engine::Own(OwnLoop::new(
            device.try_clone()?,
            handler,
            inbox,
            fs.store(),
        )?);
        if init_flags & own::DIRECT_IO_ALLOW_MMAP != 0 {
            fs.cached_pages().allow_direct_reads();
        }
        Ok(Loop {
            engine,
            device,
            fs,
            init_flags,
            unmounter,
        })
    }

    /// Returns the handle through which the built-in FUSE loop can be paused, or `None` for the
    /// fuser crate's loop.
    pub(crate) fn reader_role(&self) -> Option<Arc<ReaderRole>> {
        match &self.engine {
            Engine::Own(own) => Some(own.reader_role()),
            Engine::Fuser(_) => None,
        }
    }

    /// Returns a handle with which another thread can unmount the volume.
    pub fn unmounter(&self) -> Unmounter {
        self.unmounter.clone()
    }

    /// Serves FUSE requests and sends cache invalidations to the kernel until the volume is
    /// unmounted. The unmount also stops the file system, which ends requests that are blocked on
    /// an unavailable brick.
    ///
    /// # Errors
    /// Fails if a thread cannot be spawned or a worker thread fails.
    pub fn run(self) -> io::Result<()> {
        let Loop {
            engine, device, fs, ..
        } = self;
        fs.recalls()
            .start(own::recall_notifier(device.try_clone()?))?;
        let pruner = Pruner::new(device.try_clone()?);
        // Stop the file system on unmount. Otherwise a request blocked on an unavailable brick
        // would keep its thread, and so the process, alive although nobody waits for the reply.
        let watched_fs = fs.clone();
        mortar_sys::spawn("watch", move || {
            mounting::wait_for_unmount(&device);
            watched_fs.stop();
        })?;
        match engine {
            Engine::Own(own) => run_with_invalidator(&fs, own.notifier(), pruner, || own.run()),
            Engine::Fuser(fuser) => {
                run_with_invalidator(&fs, fuser.notifier(), pruner, || fuser.run())
            }
        }
    }
}

/// Calls `run` (the request loop) while a background thread sends cache invalidations to the kernel
/// and evicts inodes through `pruner`. When `run` returns, stops `fs`, joins that thread and
/// returns the result of `run`.
fn run_with_invalidator(
    fs: &Fs,
    kernel: impl KernelCache + Send + Sync + 'static,
    mut pruner: Pruner,
    run: impl FnOnce() -> io::Result<()>,
) -> io::Result<()> {
    let kernel = Arc::new(kernel);
    let dentries = fs.dentry_invalidations().clone();
    let notifier = kernel.clone();
    mortar_sys::spawn("dentries", move || dentries.serve(&*notifier, drop))?;
    let notes = fs.invalidations().clone();
    let thread = mortar_sys::spawn("notes", move || {
        notes.serve(&*kernel, |node| pruner.evict(node))
    })?;
    let outcome = run();
    fs.stop();
    let _ = thread.join();
    outcome
}
