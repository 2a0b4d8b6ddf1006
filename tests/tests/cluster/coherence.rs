//! Cache coherence and locks between mounts.

mod mixed_fuse_loops;
mod page_cache;
mod stale_dentries;
mod two_mounts;
