//! Support for volumes of several replica sets.

pub(super) mod dangling_pointers;
pub(super) mod homes;
pub(super) mod migrated_files;
pub(super) mod placement;
pub(super) mod rename_lock;
pub(super) mod root_fallback;
