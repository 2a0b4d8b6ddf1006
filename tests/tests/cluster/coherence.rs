//! Cache coherence and locks between mounts.

mod async_writes;
mod mixed_fuse_loops;
mod nearby_reads;
mod old_kernel;
mod page_cache;
mod stale_dentries;
mod two_mounts;
