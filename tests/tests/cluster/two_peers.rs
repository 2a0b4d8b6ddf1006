//! Pools of two peers without a witness: split-brain, merge and recovery.

mod host_loss;
mod split_brain;
