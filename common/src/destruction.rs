//! The places at which Mortar frees or overwrites data that no client has asked it to remove.
//!
//! Each verifies its precondition directly before it acts, also in the release build.
//! `development/freed-data.md` lists the preconditions. Each also logs a debug event, by which the
//! simulator measures its coverage.

use std::fmt::Display;

use crate::FsError;

macro_rules! sites {
    ($($name:ident: $data:literal,)*) => {
        /// One row of the table in `development/freed-data.md`.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum Site {
            $(#[doc = $data] $name,)*
        }

        impl Site {
            /// All sites, in the order of that table.
            pub const ALL: &[Site] = &[$(Site::$name),*];

            /// Returns a description of the data that this place in the code frees or overwrites,
            /// as listed in `development/freed-data.md`.
            pub fn data(self) -> &'static str {
                match self {
                    $(Site::$name => $data,)*
                }
            }
        }
    };
}

sites! {
    UnlinkedFile: "an unlinked file",
    LeakedFile: "a file that a crash has leaked",
    PointerTarget: "the remote target of a pointer",
    AbortedCopies: "the copies of an aborted migration",
    MigratedOriginals: "the originals of a migration",
    SupersededObject: "the objects of a restored set",
    ForwardedCopy: "the copy left by a migration of release 0.2.0",
    RefusedRenameLink: "the link that a refused rename has added",
    RenameTarget: "the target of a delayed rename",
    RefusedCreate: "a new object that only some replicas could store",
    HealTarget: "files and directory entries on a heal target",
    MergedRemoval: "objects that one side of a split-brain removed",
    StagedCopy: "a copy that a merge has staged",
    LinkedConflict: "a file in conflict that has several hard links",
    DiscardedSide: "one side of a split-brain",
    DifferingRange: "a range that differs between replicas, in a scrub or before a copy",
    FailedReservation: "the blocks of a failed reservation",
    BadBlock: "an unreadable block",
    PartlyCoveredBlock: "an unreadable block that a change partly covers",
    ClaimDirectory: "the directory of a Kubernetes claim",
    DeletedSnapshot: "the history of a deleted snapshot",
    UnseenBlocks: "the blocks of a removed file that no snapshot shows",
    NeedlessCopies: "the blocks that were saved for a refused change",
    CorruptVersion: "a saved state that no replica in sync can read",
    RestoredEntry: "what a restore replaces",
    ReplicatedEntry: "what a round of geo-replication replaces",
    UnusedBrick: "`.mortar` of a partly initialized brick",
    FormerBrick: "the directory of a former brick",
}

impl Site {
    /// Logs that the data `subject` is being freed or overwritten. The caller must have just
    /// verified that this is safe.
    pub fn record(self, subject: impl Display) {
        tracing::debug!(site = self.data(), %subject, "freeing or overwriting data");
    }

    /// Logs that the data `subject` is about to be freed or overwritten, provided that the
    /// precondition for this still `holds`. Use it for a decision that was made earlier: the caller
    /// has evaluated the precondition again, and only a bug can have made it false.
    ///
    /// # Errors
    /// EIO unless the precondition `holds`. The caller must then keep the data.
    pub fn confirm(self, holds: bool, subject: impl Display) -> Result<(), FsError> {
        if !holds {
            tracing::error!(
                data = self.data(),
                %subject,
                "kept data that was about to be freed or overwritten, because a safety check has \
                 failed. This is a bug: please report it with this log"
            );
            return Err(FsError::Io);
        }
        self.record(subject);
        Ok(())
    }
}
