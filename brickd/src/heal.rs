//! Self-heal: tracks the changes that an offline replica misses, and resynchronizes it under live
//! I/O.
//!
//! On every in-sync replica, the driver of the replica set (`replica`) keeps a [`Recent`] with the
//! changes since the last confirmed sync of each partner (another replica of the set). When a
//! partner is evicted, these changes seed its heal log, [`PartnerMarks`]. Every later change is
//! added to the log before it is acknowledged.
//!
//! When the partner returns, the primary (the heal source) runs a [`healer`] for it (the heal
//! target). Heal changes travel in the same ordered stream as client changes, and
//! [`PartnerMarks::judge`] decides which client changes the target can already apply. When no dirty
//! records remain, the driver switches the target to in sync.

pub mod checksums;
pub mod healer;
pub mod journal;
pub mod links;
pub mod marks;
pub mod partner;
pub mod port;
pub mod progress;
pub mod query;
pub mod ranges;
pub mod recent;
pub mod record;
pub mod scrub;
pub mod touch;
pub mod touched;

pub use healer::Healer;
pub use journal::{Trust, Writer};
pub use marks::{Marks, Scope};
pub use partner::{PartnerMarks, Verdict};
pub use port::{Gone, HealError, HealPort, Key};
pub use progress::{HealControl, Progress};
pub use query::answer;
pub use recent::Recent;
pub use touched::Touched;

#[cfg(test)]
pub(crate) mod tests;
