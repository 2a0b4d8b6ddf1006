//! Cache coherence and locks between mounts.

mod mixed_fuse_loops;
mod stale_dentries;
mod two_mounts;
