//! Cache coherence and locks between mounts.

mod lost_names;
mod mixed_loops;
mod two_mounts;
