//! The jobs of the control plane that read and change a volume's files: restores, clones, rounds of
//! geo-replication, and the scans and deletions for quotas.

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod volume_tree;
