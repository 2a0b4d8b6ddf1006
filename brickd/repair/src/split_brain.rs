//! Split-brain merge: reconciles two replicas that both continued standalone.
//!
//! With two voters, a split-brain occurs when the network between the two hosts is partitioned and
//! each has clients. When the hosts reconnect, one replica keeps serving (the *surviving replica*,
//! or survivor) and the other is fenced with its data intact. The fenced replica then acts as an
//! ordinary client of the volume and applies its standalone changes to the survivor through
//! ordinary requests, while the survivor stays online.
//!
//! - A file that only the fenced replica changed is copied. It is first made complete and durable
//!   in the *versions directory* (`/.split-brain`) and then renamed into place, so no reader sees a
//!   partial file.
//! - Appended data is appended, and a small file that an application has open on the fenced replica
//!   is overwritten in place. Both keep the gfid, so the application can continue. Open handles of
//!   any other replaced file return EIO, so that nothing is written to an unreachable file.
//! - Clients of the fenced replica block at the survivor until the merge is complete
//!   (`brickd/replica/src/split_brain/merge_wait.rs`).
//! - A file that both replicas changed is a conflict. The fenced replica's version stays in the
//!   versions directory, under a name that identifies the file and the brick ([`version`]). That
//!   entry *is* the conflict: while it exists, the file returns EIO. It is an ordinary file, so it
//!   is replicated and healed and survives failovers. Resolving a conflict takes one rename over
//!   the file, or one unlink.
//! - No change of the survivor is lost: the survivor itself rejects such a request, under the
//!   request's locks ([`crate::heal::DirtyRecords::would_lose`], EREMCHG). Additions are never rejected.
//!   Directories are merged, and removed only when empty. An object that one replica removed and
//!   the other changed is kept.
//! - A request that a client retried on the second replica after getting no reply from the first
//!   does not count as a one-sided change. The replicas exchange such requests before the merge
//!   (`brickd/replica/src/heal_tracker/retried_requests.rs`).
//!
//! Only when all of this is durable on the survivor does the fenced brick count as an ancestor and
//! get overwritten by a heal. It then hands over its log of standalone changes, which are marked
//! dirty too, and keeps that log until it is in sync.
//!
//! A merge can be interrupted at any point:
//! - Copying does not modify the fenced brick. The merge restarts and recognizes the objects
//!   already copied, because their gfids are derived from the epoch.
//! - If the survivor loses power, unsynced data is copied again. The end of a merge is valid only
//!   in the survivor's incarnation in which the merge began (`MergeEnd.incarnation`).
//! - If the survivor's next epoch is not committed, the merge restarts and finds nothing to do.
//! - An interrupted heal restarts with the same log.
//!
//! The log of standalone changes is not trusted after a reboot of the host or a remount of the
//! brick's file system, which includes every start in a new container. Everything that the replica
//! has touched then counts as changed, and any difference there is a conflict.
//!
//! No merge takes place with `cluster.split-unit volume`, with three replicas, or if the
//! administrator names a `source-brick` without a file before the merge. The named brick then
//! survives and the other is healed from it.

pub(crate) mod decide;
mod linked_file;
pub mod merge;
pub mod resolve;
pub mod routed;
pub mod stage;
pub mod survivor;
pub mod version;

#[cfg(test)]
pub(crate) mod tests;
