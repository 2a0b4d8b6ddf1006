//! Finds the service locks under which a caller runs. See `proto/src/service_locks.rs`.
//!
//! The supervisor of `mortar lock` stays an ancestor of every process of its command. That also
//! holds across mount namespaces and nested PID namespaces, and needs no message to the mount.

use std::sync::OnceLock;

use mortar_proto::data::{Caller, ServiceLockRef};
use mortar_proto::service_locks::{SUPERVISOR_NAME, ServiceLockFencing};
use mortar_sys::{HashMap, Mutex, now_ms};

use super::processes::{DEPTH_MAX, Status, is_proc_ours};
use crate::fs::credentials::{UNKNOWN_ID, with_ids};
use crate::fs::file_io::handles::{File, Handles, OpenPurpose};
use crate::fs::restart::unsent::Author;

/// How long a thread id is taken for the same thread. The kernel reuses one only after all others.
const CACHE_MS: u64 = 1_000;
/// The cache is emptied at this size.
const CACHED_MAX: usize = 4_096;
/// How often a search starts again because an ancestor has exited. Its children then have a new
/// parent.
const SEARCHES_MAX: usize = 4;

/// The process of a caller, and its service locks.
#[derive(Clone, Debug, Default)]
pub(in crate::fs) struct Origin {
    pub process: u32,
    /// The real uid of the thread.
    pub user: Option<u32>,
    pub service_locks: Vec<ServiceLockRef>,
    /// If the process is in a container: its first ancestor there, or else itself.
    pub container: Option<u32>,
}

impl Origin {
    /// Returns a description of a request's origin that names only `thread`. Does not search
    /// `/proc` for the thread's process, or for the `mortar lock` locks under which it runs.
    pub fn of_thread(thread: u32) -> Origin {
        Origin {
            process: thread,
            ..Origin::default()
        }
    }
}

/// The origins of the recent callers and of their ancestors, by thread, each with the time of its
/// search.
#[derive(Debug, Default)]
pub(in crate::fs) struct Callers {
    cache: Mutex<HashMap<u32, (Origin, u64)>>,
    are_visible: OnceLock<bool>,
}

impl Callers {
    /// Returns whether `/proc` shows the processes that access the mount, so that their service
    /// locks (those of `mortar lock`) can be found.
    pub(super) fn are_visible(&self) -> bool {
        *self.are_visible.get_or_init(is_proc_ours)
    }

    fn cached(&self, thread: u32) -> Option<Origin> {
        let now_ms = now_ms();
        let cache = self.cache.lock();
        let (origin, found_ms) = cache.get(&thread)?;
        (now_ms < found_ms + CACHE_MS).then(|| origin.clone())
    }

    fn store(&self, thread: u32, origin: Origin) {
        let now_ms = now_ms();
        let mut cache = self.cache.lock();
        if cache.len() >= CACHED_MAX {
            cache.clear();
        }
        cache.insert(thread, (origin, now_ms));
    }

    fn search(&self, thread: u32) -> Option<Origin> {
        let mut lineage = Vec::new();
        let mut origin = Origin::default();
        let mut next = thread;
        while next != 0 && lineage.len() < DEPTH_MAX {
            if let Some(ancestor) = self.cached(next).filter(|_| next != thread) {
                origin = ancestor;
                break;
            }
            let Some(status) = Status::of(next) else {
                // With `hidepid`, the ancestors of other users are invisible.
                let (child, _) = lineage.last()?;
                (Status::of(*child)?.parent == next).then_some(())?;
                break;
            };
            let id = std::mem::replace(&mut next, status.parent);
            lineage.push((id, status));
        }
        for (id, status) in lineage.into_iter().rev() {
            if status.name == SUPERVISOR_NAME {
                origin.service_locks.extend(ServiceLockRef::from_title(
                    &mortar_sys::title_of_process(id).ok()?,
                ));
            }
            (origin.process, origin.user) = (status.process, status.user);
            origin.container =
                (origin.container).or(status.is_in_container.then_some(status.process));
            self.store(id, origin.clone());
        }
        Some(origin)
    }

    /// Returns the process of `caller` and the service locks (those of `mortar lock`) under which
    /// it runs. A caller that `/proc` does not show gets no service locks.
    pub(in crate::fs) fn origin_of(&self, caller: Caller) -> Origin {
        let thread = caller.pid;
        let unknown = || Origin::of_thread(thread);
        if thread == 0 || !self.are_visible() {
            return unknown();
        }
        self.cached(thread).unwrap_or_else(|| {
            let found = (0..SEARCHES_MAX).find_map(|_| self.search(thread));
            found.unwrap_or_else(|| {
                self.store(thread, unknown());
                unknown()
            })
        })
    }

    /// Returns the process of `caller`, and its file system uid or else its real uid.
    pub(in crate::fs) fn author_of(&self, caller: Caller) -> Author {
        let origin = self.origin_of(caller);
        // The kernel may send no uid, and `with_ids` is too slow for every write.
        let user = origin.user.filter(|_| caller.uid == UNKNOWN_ID);
        Author {
            process: origin.process,
            user: user.unwrap_or_else(|| with_ids(caller).uid),
        }
    }

    /// Returns whether a primary may refuse a change of `caller` because a service lock (that of
    /// `mortar lock`) under which it runs has ended. Such a change must not be acknowledged before
    /// it is sent.
    pub(in crate::fs) fn is_under_service_lock(&self, caller: Caller) -> bool {
        !self.origin_of(caller).service_locks.is_empty()
    }

    /// Returns whether `caller` runs under a service lock (that of `mortar lock`), and `file` was
    /// opened under one too. Only then do all holders of a file lock taken through `file` run under
    /// one: a descriptor that was opened outside the service may be shared with other programs.
    pub(super) fn is_lock_of_service(&self, caller: Caller, file: &File) -> bool {
        let is_opened_in_service = || match file.is_writable {
            true => !file.service_locks.is_empty(),
            false => file
                .opener
                .is_some_and(|pid| self.is_under_service_lock(Caller { pid, ..caller })),
        };
        self.is_under_service_lock(caller) && is_opened_in_service()
    }

    /// Returns whether this mount could fence a command that `caller` starts under a service lock
    /// (that of `mortar lock`) in the pool `pool`. That requires that `pool` is `own_pool`, the
    /// pool of the mount's volume, and that `/proc` shows the caller.
    pub(in crate::fs) fn fencing_of(
        &self,
        caller: Caller,
        pool: u64,
        own_pool: u64,
    ) -> ServiceLockFencing {
        if pool != own_pool {
            ServiceLockFencing::Foreign
        } else if self.are_visible() && Status::of(caller.pid).is_some() {
            ServiceLockFencing::Effective
        } else {
            ServiceLockFencing::Hidden
        }
    }
}

impl Handles {
    /// Returns whether the kernel may still write back pages that were dirtied by a command running
    /// under `service_lock`, a lock of `mortar lock`.
    pub(in crate::fs) fn may_have_pages_of(&self, service_lock: ServiceLockRef) -> bool {
        let files = self.all_files();
        files.iter().any(|it| {
            it.purpose == OpenPurpose::ReadWrite && it.service_locks.contains(&service_lock)
        })
    }
}
