//! A model of the Linux VFS and its FUSE driver, above the shipped request handler.
//!
//! It caches dentries, attributes and pages by the kernel's rules, and takes the same locks, so that the
//! client's invalidations matter and can block. It checks no permissions.

mod client;
mod files;
mod inode;
mod mappings;
mod names;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Weak};
use std::time::Duration;

use clap::Parser;
use fuse_client::cache::{Attrs, NodeId};
use fuse_client::fs::InFlight;
use fuse_client::fs::invalidations::{KernelCache, PageRange};
use fuse_client::fs::{AddOutcome, DirSink, Entry, Interrupt, ListedEntry, RecallNotifier};
use fuse_client::kernel::{Operation, Reply, Request, Responder};
use fuse_client::options::{CommandLine, MountOptions};
use mortar_common::FsError;
use mortar_proto::data::{Caller, ServiceLockRef};
use mortar_sys::Mutex;

use crate::os::Host;
use crate::os::applications::{self, Application};
use crate::os::scheduler::{self, Process};
use crate::pool::KEY_DIR;
pub use files::File;
use inode::Inode;

/// Few entries fit into a READDIR reply, so that listings take several.
const ENTRIES_PER_REPLY: usize = 7;

/// One mount, and its client process.
pub struct Mount {
    /// Runs the applications and the kernel.
    process: Process,
    root: Arc<Inode>,
    /// The path of `root` in the volume. The paths of all system calls begin with it.
    directory: &'static str,
    connection: Arc<Connection>,
    /// The number of system calls that are in their retry after ESTALE.
    retried_calls: AtomicU64,
}

/// The kernel's side of `/dev/fuse`.
struct Connection {
    client: client::Client,
    kernel: Process,
    inodes: Mutex<BTreeMap<NodeId, Weak<Inode>>>,
    attr_version: AtomicU64,
    /// How long the notification that raises a size takes.
    store_time: Mutex<Duration>,
    /// Whether that notification has raised the size, and waits for the page.
    is_extension_blocked: AtomicBool,
}

/// A single-threaded application on one mount. Its methods are system calls.
#[derive(Clone)]
pub struct App {
    pub mount: Arc<Mount>,
    /// How long each of its requests waits until the client reads it.
    pub queue_time: Duration,
    /// How long each read is preempted before it looks at the page cache.
    pub read_delay: Duration,
    /// How long it is preempted after each reply.
    pub resume_delay: Duration,
    /// Whether a notification overtakes each of its replies, so that the kernel discards the attributes.
    pub is_overtaken: bool,
    pub user: u32,
    pid: u32,
}

/// A system call that has failed.
#[derive(Debug)]
pub struct Failed {
    pub call: String,
    pub error: FsError,
    pub host: Host,
    /// When the call began, or when its descriptor was opened.
    pub since: Duration,
}

impl Mount {
    /// Mounts the volume `spec` on `host` with the mount options `options`.
    pub fn new(host: Host, spec: &str, options: &str) -> Result<Arc<Mount>, String> {
        Mount::of_directory(host, (spec, ""), options)
    }

    /// Like [`Mount::new`], for one `directory` of the volume.
    pub fn of_directory(
        host: Host,
        (spec, directory): (&str, &'static str),
        options: &str,
    ) -> Result<Arc<Mount>, String> {
        let spec = &format!("{spec}{directory}");
        let options = &format!("key-dir={KEY_DIR},{options}");
        let line = CommandLine::parse_from(["mount.mortar", spec, "/mnt", "-o", options]);
        let options = MountOptions::from_command_line(&line).map_err(|it| it.to_string())?;
        let process = Process::new(host);
        process.run(|| {
            let connection = Arc::new(Connection {
                client: client::Client::new(options, Process::new(host)),
                kernel: process,
                inodes: Mutex::default(),
                attr_version: AtomicU64::new(1),
                store_time: Mutex::default(),
                is_extension_blocked: AtomicBool::new(false),
            });
            connection.start_client()?;
            let root = Inode::root(&connection);
            Ok(Arc::new(Mount {
                process,
                root,
                directory,
                connection,
                retried_calls: AtomicU64::new(0),
            }))
        })
    }

    /// Delays each notification that raises a size by `time`.
    pub fn delay_stores(&self, time: Duration) {
        *self.connection.store_time.lock() = time;
    }

    /// Evicts all unused dentries and inodes, as memory pressure does.
    pub fn drop_caches(&self) {
        self.process.run(|| self.root.evict_children());
    }
}

impl App {
    pub fn new(mount: &Arc<Mount>) -> Self {
        App::start(mount, Application::default())
    }

    fn start(mount: &Arc<Mount>, application: Application) -> Self {
        App {
            mount: mount.clone(),
            queue_time: Duration::ZERO,
            read_delay: Duration::ZERO,
            resume_delay: Duration::ZERO,
            is_overtaken: false,
            user: 0,
            pid: applications::start(application),
        }
    }

    /// Starts another application on the same mount.
    pub fn fork(&self) -> App {
        App::new(&self.mount)
    }

    /// Starts another application on the same mount, as `mortar lock` does under `service_lock`.
    pub fn fork_service(&self, service_lock: ServiceLockRef) -> App {
        let supervisor = Application {
            title: Some(service_lock.to_title()),
            ..Application::default()
        };
        App::start(&self.mount, supervisor).fork_child()
    }

    /// Starts an application of `user` on the same mount.
    pub fn fork_as(&self, user: u32) -> App {
        App {
            user,
            ..self.fork()
        }
    }

    /// Starts a container on the same mount.
    pub fn fork_container(&self) -> App {
        let init = Application {
            is_in_container: true,
            ..Application::default()
        };
        App::start(&self.mount, init)
    }

    /// Starts a child process.
    pub fn fork_child(&self) -> App {
        let child = Application {
            parent: self.pid,
            is_in_container: applications::get(self.pid).is_in_container,
            ..Application::default()
        };
        App::start(&self.mount, child)
    }

    /// Makes the system call in progress give up as soon as the client notices.
    pub fn kill(&self) {
        applications::kill(self.pid);
    }

    pub fn host(&self) -> Host {
        self.mount.process.host()
    }

    /// Runs the system call `call` so that it stalls when the mount is frozen.
    fn syscall<T>(
        &self,
        call: String,
        since: Duration,
        body: impl FnOnce() -> Result<T, FsError>,
    ) -> Result<T, Failed> {
        self.mount.process.run(|| {
            tracing::debug!("{}: {call}", self.pid);
            let result = body();
            tracing::debug!("{}: {call} = {:?}", self.pid, result.as_ref().map(drop));
            result.map_err(|error| Failed {
                call,
                error,
                host: self.host(),
                since,
            })
        })
    }

    fn request(&self, node: NodeId, op: Operation<'_>) -> Result<Reply, FsError> {
        self.request_with_listing(node, op).map(|it| it.0)
    }

    /// Sends a request, and waits for the reply.
    fn request_with_listing(
        &self,
        node: NodeId,
        op: Operation<'_>,
    ) -> Result<(Reply, Vec<Listed>), FsError> {
        let ((sender, receiver), name) = (channel(), op.name());
        tracing::debug!("{}:   {name} {node:x?}", self.pid);
        if !self.queue_time.is_zero() {
            scheduler::sleep(self.queue_time);
        }
        let caller = Caller {
            pid: self.pid,
            uid: self.user,
            ..Caller::default()
        };
        self.mount
            .connection
            .send(Request { caller, node, op }, sender);
        let reply = receiver.recv().expect("a request got no reply");
        scheduler::preempt();
        if !self.resume_delay.is_zero() {
            scheduler::sleep(self.resume_delay);
        }
        tracing::debug!("{}:   {name} = {}", self.pid, Brief(&reply.0));
        match reply {
            (Reply::Error(error), _) => Err(error),
            reply => Ok(reply),
        }
    }

    /// Returns a value by which a reply is later recognized as overtaken.
    fn attr_version(&self) -> u64 {
        match self.is_overtaken {
            true => 0,
            false => self.mount.connection.attr_version.load(Ordering::Relaxed),
        }
    }

    /// Returns the attributes of `inode`, from the cache if they are valid.
    fn attributes(&self, inode: &Inode, has_handle: bool) -> Result<Attrs, FsError> {
        if let Some(attrs) = inode.valid_attributes() {
            return Ok(attrs);
        }
        let version = self.attr_version();
        let Reply::Attrs(attrs, timeout) =
            self.request(inode.node, Operation::GetAttr { has_handle })?
        else {
            panic!("GETATTR returned no attributes");
        };
        inode.change_attributes(attrs, timeout, Some(version));
        Ok(attrs)
    }

    /// Fetches the attributes that a permission check needs.
    fn check_permission(&self, inode: &Inode) -> Result<(), FsError> {
        match inode.has_valid_mode() {
            true => Ok(()),
            false => self.attributes(inode, false).map(drop),
        }
    }
}

/// Shows a reply in the log.
struct Brief<'a>(&'a Reply);

impl std::fmt::Display for Brief<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.0 {
            Reply::Data(data) => write!(f, "{} bytes", data.len()),
            Reply::Attrs(attrs, timeout)
            | Reply::Entry(Entry {
                attrs,
                attr_timeout: timeout,
                ..
            })
            | Reply::Created {
                entry:
                    Entry {
                        attrs,
                        attr_timeout: timeout,
                        ..
                    },
                ..
            } => {
                let Attrs {
                    ino,
                    size,
                    nlink,
                    data_counter,
                    home,
                    ..
                } = attrs;
                write!(
                    f,
                    "{ino:x} in set {home}, {size} bytes, {nlink} links, version {data_counter}, for {timeout:?}"
                )
            }
            other => write!(f, "{other:?}"),
        }
    }
}

/// An entry of a READDIRPLUS reply.
struct Listed {
    name: String,
    cookie: u64,
    entry: Option<Entry>,
}

type ReplySender = Sender<(Reply, Vec<Listed>)>;

struct Response {
    id: u64,
    caller: u32,
    in_flight: Arc<InFlight>,
    connection: Arc<Connection>,
    sender: ReplySender,
    listing: Vec<Listed>,
}

impl DirSink for Response {
    fn add(&mut self, listed: ListedEntry<'_>) -> AddOutcome {
        if self.listing.len() == ENTRIES_PER_REPLY {
            return AddOutcome::Full;
        }
        self.listing.push(Listed {
            name: String::from_utf8_lossy(listed.name).into_owned(),
            cookie: listed.cookie,
            entry: listed.plus.map(|(node, attrs)| Entry {
                node,
                attrs,
                entry_timeout: listed.timeout,
                attr_timeout: listed.timeout,
            }),
        });
        AddOutcome::Added
    }
}

impl Responder for Response {
    fn dir_buffer(&mut self) -> &mut dyn DirSink {
        self
    }

    fn interrupt_flag(&mut self) -> Option<Arc<Interrupt>> {
        Some(applications::get(self.caller).killed)
    }

    fn in_flight(&self) -> Option<Arc<InFlight>> {
        Some(self.in_flight.clone())
    }

    fn complete_in_place(self, reply: &mut Reply) {
        let _exempt = crate::os::costs::exempt();
        self.complete(std::mem::replace(reply, Reply::Done));
    }

    fn complete(self, reply: Reply) {
        let _exempt = crate::os::costs::exempt();
        scheduler::preempt();
        self.connection.client.record_answer(self.id);
        self.sender.send((reply, self.listing)).unwrap();
    }
}

impl Connection {
    fn inode(&self, node: NodeId) -> Option<Arc<Inode>> {
        self.inodes.lock().get(&node)?.upgrade()
    }

    fn next_attr_version(&self) -> u64 {
        self.attr_version.fetch_add(1, Ordering::Relaxed) + 1
    }
}

impl std::fmt::Debug for Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the kernel model")
    }
}

impl KernelCache for Connection {
    fn invalidate_attributes(&self, node: NodeId) {
        self.recall_attributes(node);
    }

    fn invalidate_pages(&self, node: NodeId, range: PageRange) {
        tracing::debug!("notify: {node:x?} {range:?}");
        self.in_kernel(|| {
            if let Some(inode) = self.inode(node) {
                inode.invalidate_attributes();
                let end = if range.len == 0 {
                    u64::MAX
                } else {
                    range.offset.saturating_add(range.len)
                };
                inode.drop_pages(range.offset..end);
            }
        });
    }

    fn invalidate_dentry(&self, parent: NodeId, name: &[u8]) {
        tracing::debug!("notify: {parent:x?} {}", name.escape_ascii());
        self.in_kernel(|| {
            if let Some(parent) = self.inode(parent) {
                let _locked = parent.rwsem.lock();
                parent.remove_child(&String::from_utf8_lossy(name));
            }
        });
    }
}

impl RecallNotifier for Connection {
    fn recall_attributes(&self, node: NodeId) -> bool {
        tracing::debug!("notify: {node:x?} attributes");
        self.in_kernel(|| {
            self.inode(node)
                .inspect(|it| it.invalidate_attributes())
                .is_some()
        })
    }

    fn recall_dentry(&self, parent: NodeId, name: &[u8]) {
        self.invalidate_dentry(parent, name);
    }

    fn extend_to(&self, node: NodeId, offset: u64) {
        tracing::debug!("notify: {node:x?} includes {offset}");
        let time = *self.store_time.lock();
        if !time.is_zero() {
            scheduler::sleep(time);
        }
        self.in_kernel(|| {
            if let Some(inode) = self.inode(node) {
                inode.record_write(offset + 1);
                self.is_extension_blocked.store(true, Ordering::Relaxed);
                drop(inode.lock_pages(inode::pages_of(&(offset..offset + 1))));
                self.is_extension_blocked.store(false, Ordering::Relaxed);
            }
        });
    }

    fn is_extension_blocked(&self) -> bool {
        self.is_extension_blocked.load(Ordering::Relaxed)
    }
}
