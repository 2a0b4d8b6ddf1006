//! Repairs what releases up to 0.2.0 have left on the bricks: unfinished migrations, and internal
//! directories that everybody can read.

pub(in crate::core::recovery) mod forwarding;
mod internal_dirs;

pub use self::internal_dirs::restrict_internal_dirs;
