//! `volume check`: verifies that the replicas of a volume are identical and internally consistent.
//!
//! Each brick reports its on-disk objects page by page, oldest first (`page`): attributes,
//! checksums of xattrs and content, and for a directory a checksum of its entries. The coordinator
//! merges the pages of all replicas (`compare`) and checks the directory entries of each replica
//! against its link counts (`links`). It then matches the pointers of each replica set against the
//! objects of the other sets (`pointers`) and looks for directory cycles (`cycles`).
//!
//! Memory use is bounded regardless of volume size. The volume may be in use, so a mismatch is only
//! a suspect: it is rechecked until it disappears or proves stable.

mod compare;
mod cycles;
mod links;
mod page;
mod pointers;

pub use compare::{PageMerger, Row};
pub use cycles::{NestedPointer, NestingGraph, enclosing_remote_dir, split_at_link};
pub use links::{LinkCounts, LinkSums};
pub use page::page;
pub use pointers::{PointerKey, PointerMatcher, PointerSums};
