//! Two sides that both went on alone, made one again.
//!
//! With two voters that can happen: the link between two hosts is cut and each has clients. When they meet, one
//! side goes on (the *base*), the other is closed as it is. Its brick then merges: as an ordinary client of the
//! volume it brings what it changed alone to the base, as ordinary requests, while the base serves.
//!
//! - What the base did not change too is simply brought. A file is made whole and durable in the folder of
//!   versions (`/.split-brain`) first and then renamed to its place, so no reader ever sees half of it.
//! - What was appended is appended, and a small file that a program of the closed side has open is overwritten. Both
//!   keep the file's id: the program goes on with it. Who has another replaced file open gets EIO, so that nobody
//!   writes to what nobody sees.
//! - Clients of the closed side wait at the base until the merge is done (`replica/split/returning.rs`).
//! - What both changed is a conflict: the other side's version stays in the folder of versions, under a name
//!   that says of which file and from which brick ([`version`]). That entry *is* the conflict; while it is
//!   there, the file answers EIO. It is an ordinary file: it is replicated, healed, and outlives failovers. A
//!   decision is one rename over the file, or one unlink.
//! - Nothing is taken away that the base changed: the base itself refuses that, under the locks of the request
//!   ([`crate::heal::Marks::would_lose`], EREMCHG). Adding is never refused. Directories are joined, and
//!   removed only when they are empty; what one side removed and the other changed stays.
//!
//! - A request that a client sent to both sides, as it had no answer from the first, is no change of one side.
//!   The copies tell each other of such requests before they merge (`replica/absent/resent.rs`).
//!
//! Only when all of that is durable at the base does the other brick count as an ancestor, and is healed over.
//! Then it hands over the list of what it changed alone, which is marked too, and keeps that list until it is
//! in sync.
//!
//! A merge may be cut off anywhere:
//! - While it brings something, the closed brick is not touched. The merge begins anew, and finds in place what
//!   is there already, because the ids of what is brought follow from the epoch.
//! - If the base loses its power, what it had not synced is brought again. The end of a merge counts only in
//!   the life of the base in which the merge began (`MergeEnd.incarnation`).
//! - If the base's next epoch is not committed, the merge begins anew and finds nothing to do.
//! - If the heal is cut off, it begins anew, with the same list.
//!
//! The list of what was changed alone is not believed after the host, or the mount that holds the brick, was
//! started anew. That is so at each start in a new container. Then all that the copy has touched counts as
//! changed, and what differs there is a conflict.
//!
//! Nothing is merged with `cluster.split-unit volume`, with three copies, or when the operator names a
//! `source-brick` without a file before the merge. Then the brick that is named goes on, and the other one is
//! healed from it.

pub mod base;
pub mod decide;
pub mod merge;
pub mod resolve;
pub mod stage;
pub mod version;

#[cfg(test)]
pub(crate) mod tests;
