//! Cache coherence and locks between mounts.

mod lost_names;
mod two_mounts;
