//! `volume check`: whether the copies of a volume are equal and whole.
//!
//! Each brick tells of its objects, page by page, oldest first, as they lie on the disk (`page`): attributes, sums
//! of xattrs and content, and for a directory a sum of its names. Whoever asks lays the pages of all copies side
//! by side (`compare`), and counts the names of each copy against the links its objects should have (`links`). Then it
//! matches the names of each replica set against the objects of the others (`pointers`), and looks for
//! directories that lie in each other (`cycles`).
//! Memory is bounded whatever the size of the volume. The volume may be in use: what looks wrong is only
//! suspect, and looked at again until it is equal or stays as it is.

mod compare;
mod cycles;
mod links;
mod page;
mod pointers;

pub use compare::{Merge, Row};
pub use cycles::{Nested, Nesting, remote_above};
pub use links::{Counted, LinkSums};
pub use page::page;
pub use pointers::{Name, PointerSums, Unmatched};
