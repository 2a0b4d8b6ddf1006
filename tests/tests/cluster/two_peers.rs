//! Pools of two peers without a witness: split-brain, merge and recovery.

mod split_brain;
mod two_hosts;
