//! Self-heal: tracks the changes that an offline replica misses, and resynchronizes it under live
//! I/O.
//!
//! On every in-sync replica, the driver of the replica set (`replica`) keeps an [`UnsyncedChanges`]
//! with the changes since the last confirmed sync of each partner (another replica of the set).
//! When a partner is evicted, these changes seed its heal log, [`HealLog`]. Every later change is
//! added to the log before it is acknowledged.
//!
//! When the partner returns, the primary (the heal source) runs a [`healer`] for it (the heal
//! target). Heal changes travel in the same ordered stream as client changes, and
//! [`HealLog::route_change`] decides which client changes the target can already apply. When no
//! dirty records remain, the driver switches the target to in sync.

pub mod checksums;
pub mod dirty;
pub(crate) mod dirty_spans;
pub mod footprint;
pub mod heal_log;
pub mod healer;
pub mod journal;
pub mod links;
pub mod port;
pub mod progress;
pub mod query;
pub mod ranges;
pub mod record;
pub mod scrub;
pub mod unsynced;

pub use dirty::{CompareScope, DirtyRecords};
pub use dirty_spans::DirtySpans;
pub use heal_log::{HealLog, Verdict};
pub use healer::Healer;
pub use journal::{LogTrust, PageCacheId};
pub use port::{HealError, HealPort, Key, TargetLost};
pub use progress::{HealControl, Progress};
pub use query::serve_query;
pub use unsynced::UnsyncedChanges;
