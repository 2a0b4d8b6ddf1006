//! Keeps the mapping of a handle for direct I/O current.
//!
//! The kernel revalidates its pages before a buffered read, but not before a direct one. So the client
//! drops them when a direct read returns a newer version.

use mortar_sys::Mutex;

/// The oldest content version that a page fault through such a handle has cached.
#[derive(Debug, Default)]
pub struct DirectMapping(Mutex<Option<u64>>);

impl DirectMapping {
    /// Records that a page fault has read the file at content version `version`. Only the oldest
    /// such version is kept.
    pub fn record_fault(&self, version: u64) {
        let mut oldest = self.0.lock();
        *oldest = Some(oldest.map_or(version, |it| it.min(version)));
    }

    /// Returns whether a page fault has cached anything.
    pub fn has_faults(&self) -> bool {
        self.0.lock().is_some()
    }

    /// Returns whether a page fault has read the file at a content version other than `version`,
    /// and clears that record if so. The caller must then invalidate all pages of the file.
    pub fn take_if_outdated(&self, version: u64) -> bool {
        self.0.lock().take_if(|it| *it != version).is_some()
    }
}
