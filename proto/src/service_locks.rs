//! Ties the changes of a service to the lock under which `mortar lock` runs it.
//!
//! The supervisor of the service shows its service lock in its process title. A mount finds it among the
//! ancestors of a caller, and sends it with each change. A primary executes the change only while the
//! service lock exists.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::data::ServiceLockRef;

/// The process name of a supervisor.
pub const SUPERVISOR_NAME: &str = "mortar-lock";

/// The prefix of the names of [`ServiceLockRef::to_xattr`]. The kernel checks no permission for `system.*`.
const XATTR_PREFIX: &str = "system.";

/// The prefix of the names of [`ServiceLockFencing::xattr`].
const FENCING_PREFIX: &str = "system.mortar-fencing:";

/// Whether a mount would tie the changes of a process, and of its descendants, to a lock of some pool.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ServiceLockFencing {
    /// It would.
    Effective,
    /// It cannot see the process in `/proc`.
    Hidden,
    /// Its volume is in another pool.
    Foreign,
}

impl ServiceLockFencing {
    /// Returns the name of the xattr with which a process asks a mount about the locks of `pool`.
    pub fn xattr(pool: u64) -> String {
        format!("{FENCING_PREFIX}{pool:016x}")
    }

    /// Parses the pool id from an xattr name built by [`ServiceLockFencing::xattr`]. Returns `None`
    /// for any other name.
    pub fn pool_of_xattr(name: &[u8]) -> Option<u64> {
        let pool = name.strip_prefix(FENCING_PREFIX.as_bytes())?;
        u64::from_str_radix(str::from_utf8(pool).ok()?, 16).ok()
    }

    /// Encodes this state as the xattr value with which a mount tells a process whether it enforces
    /// service locks.
    pub fn to_value(self) -> &'static [u8] {
        match self {
            ServiceLockFencing::Effective => b"effective",
            ServiceLockFencing::Hidden => b"hidden",
            ServiceLockFencing::Foreign => b"foreign",
        }
    }

    /// Parses an xattr value built by [`ServiceLockFencing::to_value`]. Returns `None` for any
    /// other value.
    pub fn from_value(value: &[u8]) -> Option<ServiceLockFencing> {
        let all = [
            ServiceLockFencing::Effective,
            ServiceLockFencing::Hidden,
            ServiceLockFencing::Foreign,
        ];
        all.into_iter().find(|it| it.to_value() == value)
    }
}

impl ServiceLockRef {
    /// Returns the name of the xattr that a mount reports while it may still receive dirty
    /// memory-mapped pages from the service that holds this lock. Before Linux 6.16, a process can
    /// exit before their writeback has ended.
    pub fn to_xattr(self) -> String {
        format!("{XATTR_PREFIX}{}", self.to_title())
    }

    /// Parses the service lock from an xattr name built by [`ServiceLockRef::to_xattr`]. Returns
    /// `None` for any other name.
    pub fn from_xattr(name: &[u8]) -> Option<ServiceLockRef> {
        let title = name.strip_prefix(XATTR_PREFIX.as_bytes())?;
        ServiceLockRef::from_title(str::from_utf8(title).ok()?)
    }

    /// Returns the first word of the command line of this service lock's supervisor.
    pub fn to_title(self) -> String {
        format!("{SUPERVISOR_NAME}:{:016x}:{:016x}", self.pool, self.id)
    }

    /// Parses the service lock from `title`, the first word of its supervisor's command line.
    /// Returns `None` unless [`ServiceLockRef::to_title`] has built it.
    pub fn from_title(title: &str) -> Option<ServiceLockRef> {
        let numbers = title.strip_prefix(SUPERVISOR_NAME)?.strip_prefix(':')?;
        let (pool, id) = numbers.split_once(':')?;
        Some(ServiceLockRef {
            pool: u64::from_str_radix(pool, 16).ok()?,
            id: u64::from_str_radix(id, 16).ok()?,
        })
    }
}

/// Whether a primary may execute a change that is made under a service lock.
#[derive(Debug)]
pub enum ServiceLockStanding {
    /// It may. The next holder of the lock does not start before this pass is dropped.
    Held(ServiceLockPass),
    /// It may, because the lock is of another pool. This pool cannot know when it ends.
    Foreign,
    /// The service lock has expired, or was released.
    Ended,
    /// The registry cannot tell now, for this reason.
    Unknown(String),
}

/// The registry's confirmation of a service lock. Each clone stands for a change in progress.
#[derive(Clone, Debug, Default)]
pub struct ServiceLockPass {
    valid_until_ms: Arc<AtomicU64>,
}

impl ServiceLockPass {
    /// Returns whether the service lock counts as held at `now_ms`.
    pub fn is_valid(&self, now_ms: u64) -> bool {
        now_ms < self.valid_until_ms.load(Ordering::SeqCst)
    }

    /// Makes this pass (proof that a service lock is held) and its clones valid until at least
    /// `until_ms`.
    pub fn extend(&self, until_ms: u64) {
        self.valid_until_ms.fetch_max(until_ms, Ordering::SeqCst);
    }

    /// Makes this pass (proof that a service lock is held) and its clones invalid.
    pub fn revoke(&self) {
        self.valid_until_ms.store(0, Ordering::SeqCst);
    }

    /// Returns whether a clone of this pass (proof that a service lock is held) exists.
    pub fn is_in_use(&self) -> bool {
        Arc::strong_count(&self.valid_until_ms) > 1
    }
}
