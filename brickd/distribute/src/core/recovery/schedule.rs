//! Tracks which kinds of intent need a recovery pass, so that an idle set never lists them.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// The kinds of intent. Each has its own passes, so a long scan or a set that is down does not delay
/// the other kinds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum IntentKind {
    /// A rename into a directory of another set.
    Rename,
    /// A decision on another set's rename.
    Decision,
    /// A pointer behind a local object of the same name, to an object of this set, or marked by an rmdir.
    Pointer,
    /// A migration into or out of this set.
    Migration,
    /// A deleted pointer whose target is still linked in its home set.
    UnlinkTarget,
    /// An unlink that another set has announced some time ago, and has not sent.
    PendingUnlink,
    /// A generation on the bricks that is behind the registry's, or older than a handover.
    Generation,
}

impl IntentKind {
    /// All kinds.
    pub const ALL: [IntentKind; 7] = [
        IntentKind::Rename,
        IntentKind::Decision,
        IntentKind::Pointer,
        IntentKind::Migration,
        IntentKind::UnlinkTarget,
        IntentKind::PendingUnlink,
        IntentKind::Generation,
    ];
}

/// The state of the recovery passes, by kind of intent.
#[derive(Default)]
pub struct Schedule([Passes; IntentKind::ALL.len()]);

#[derive(Default)]
struct Passes {
    is_requested: AtomicBool,
    is_running: AtomicBool,
    paused_until_ms: AtomicU64,
}

impl Schedule {
    /// Requests recovery passes over all kinds of unfinished cross-set operation. Called on a new
    /// primary, because the previous one may have left any of them.
    pub fn on_takeover(&self) {
        for kind in IntentKind::ALL {
            self.request(kind);
        }
    }

    /// Requests a recovery pass over the unfinished cross-set operations of `kind`. Does not wait
    /// for it.
    pub fn request(&self, kind: IntentKind) {
        self.of(kind).is_requested.store(true, Ordering::Release);
    }

    /// Marks a recovery pass over the unfinished operations of `kind` as running if one is
    /// requested and none is running. Returns whether it did. Only one thread may call this.
    pub(super) fn begin(&self, kind: IntentKind, now: Duration) -> bool {
        let passes = self.of(kind);
        let begins = !passes.is_running.load(Ordering::Acquire)
            && now.as_millis() as u64 >= passes.paused_until_ms.load(Ordering::Acquire)
            && passes.is_requested.swap(false, Ordering::AcqRel);
        passes.is_running.fetch_or(begins, Ordering::AcqRel);
        begins
    }

    /// Delays the next recovery pass over the unfinished operations of `kind` until the time
    /// `until`.
    pub(super) fn pause(&self, kind: IntentKind, until: Duration) {
        let paused_until_ms = &self.of(kind).paused_until_ms;
        paused_until_ms.store(until.as_millis() as u64, Ordering::Release);
    }

    pub(super) fn end(&self, kind: IntentKind) {
        self.of(kind).is_running.store(false, Ordering::Release);
    }

    fn of(&self, kind: IntentKind) -> &Passes {
        &self.0[kind as usize]
    }
}
