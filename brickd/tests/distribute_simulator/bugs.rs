//! The planted faults, and how they alter the commands of a primary.

use brickd::distribute::core::recovery::IntentKind;
use brickd::distribute::core::{LocalSet, migration, op};
use brickd::replica::primary::plan::error_reply;
use mortar_common::name::QUARANTINE_DIR;
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid, pointer};
use mortar_proto::data::change::Step;
use mortar_proto::data::migrate::Action;
use mortar_proto::data::op::Op as OpKind;
use mortar_proto::data::{self, GfidList, Migrate, Op, RenameMode, Unlink, result};

use super::set::Primary;

/// A fault planted in the commands, to prove that the checks detect it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Bug {
    /// A rename intent is not durable before the destination set is asked.
    UnsyncedIntent,
    /// A pointer's target is unlinked before the pointer's deletion is durable.
    UnsyncedDeletion,
    /// A new pointer is not durable, although a synced file or a migration relies on it.
    UnsyncedPointer,
    /// A migrating file is unlinked before its copy is durable.
    UnsyncedCopy,
    /// A set replies to another set's link, mkdir or unlink before it is durable.
    UnsyncedRemoteLink,
    /// A migration is committed or activated, but not durably.
    UnsyncedCommit,
    /// The target set serves a complete copy before the source has committed its migration.
    EarlyActivation,
    /// A cutover does not wait for renames and migrations that concern its pointers.
    NoInterlock,
    /// Writes during a migration are not copied again.
    UntrackedWrites,
    /// A retransmitted request is executed again.
    NoReplyCache,
    /// A set that does not reply is taken to have lost the object.
    SilenceMeansGone,
    /// A delayed rename replaces whatever has its new name by then.
    LateRenameReplaces,
    /// The destination set keeps no decision on a rename.
    NoDecision,
    /// Directories are moved without locks.
    NoMoveLocks,
    /// The move of a killed caller can take effect after its locks are released.
    LocksEndWithCaller,
    /// Pointers cannot be exchanged, and leave no whiteout.
    NoExchange,
    /// A pointer is looked for only in the set that created it.
    TrustsBackReference,
    /// An object without a pointer is freed, as by the sweep of release 0.2.0.
    SweepFrees,
    /// The quarantine has a name that users may take.
    QuarantineCollides,
    /// A cutover waits for pending renames while its objects are frozen.
    CutoverWaitsForRenames,
    /// A listing is not repeated after a pointer was collapsed under it.
    ListingNotRepeated,
    /// A root alias is an ordinary directory entry.
    AliasIsEntry,
    /// A restored set serves objects that have migrated since its backup.
    NoGeneration,
    /// Intents of this kind are never recovered.
    NoRecovery(IntentKind),
}

impl Primary {
    /// Returns whether the planted bug skips `fsync`.
    pub fn skips_fsync(&self, fsync: &data::FsyncStep) -> bool {
        let gfid = fsync.gfid.unwrap_or_default();
        let is_deleted = self.sessions(|sessions| sessions.is_orphan(gfid));
        let records = migration::list_records(self).unwrap();
        match self.world.bug {
            Some(Bug::UnsyncedIntent) => gfid == Gfid::RENAME_INTENTS,
            Some(Bug::UnsyncedDeletion) => is_deleted,
            Some(Bug::UnsyncedPointer) => {
                let is_symlink = self
                    .store()
                    .object(gfid)
                    .is_ok_and(|it| it.mode & libc::S_IFMT == libc::S_IFLNK);
                is_symlink && !is_deleted
            }
            Some(Bug::UnsyncedCommit) => {
                gfid == Gfid::MIGRATIONS && records.iter().any(|it| it.phase.is_outgoing())
            }
            Some(Bug::UnsyncedCopy) => records.iter().any(|it| !it.phase.is_outgoing()),
            Some(Bug::UnsyncedRemoteLink) => gfid.is_link_dir(),
            Some(_) | None => false,
        }
    }

    /// Alters a step as the planted bug does.
    pub fn plant_in_step(&self, step: &mut Step) {
        if let (Some(Bug::AliasIsEntry), Step::Create(create)) = (self.world.bug, step)
            && create.parent == Some(Gfid::ROOT)
            && !create.target.is_empty()
        {
            create.gfid = create.gfid.map(|it| Gfid {
                lo: it.lo << 2,
                ..it
            });
        }
    }

    /// Sends a request to the set `to`, as altered by `bug`.
    pub async fn request_with(
        &self,
        bug: Bug,
        to: SetIndex,
        mut ops: Vec<Op>,
        payload: &[u8],
    ) -> Option<Vec<data::Result>> {
        let (count, gone) = (ops.len(), || Some(vec![error_reply(FsError::Stale)]));
        let lists_busy = matches!(&ops[0].op, Some(OpKind::Migrate(it)) if matches!(it.action, Some(Action::ListBusy(_))));
        match (bug, ops[0].op.as_mut()?) {
            (Bug::EarlyActivation, _) => ops.extend(ops.iter().find_map(activation_of)),
            (Bug::NoInterlock, _) if lists_busy => return Some(vec![data::Result::default()]),
            (Bug::CutoverWaitsForRenames, _) if lists_busy => {
                let idle = Some(result::Ok::Bytes(Default::default()));
                while self.send(to, ops.clone(), payload).await?[0].ok != idle {}
            }
            (Bug::SilenceMeansGone, OpKind::Getattr(_)) => {
                return self.send(to, ops, payload).await.or_else(gone);
            }
            (Bug::LateRenameReplaces, OpKind::Arrive(it))
                if it.how() == RenameMode::RenameReplace =>
            {
                it.replaces = None
            }
            (Bug::NoDecision, OpKind::Arrive(it)) if it.how() != RenameMode::RenameExchange => {
                it.intent = None
            }
            (Bug::TrustsBackReference, OpKind::Getattr(get)) => {
                let links = self.world.links(self.index()).into_iter();
                let mut pointers =
                    links.filter_map(|(name, it)| pointer::pointer_to(it, name.as_bytes()));
                if pointers.any(|(id, hint)| Some(id) == get.gfid && hint != to.0) {
                    return gone();
                }
            }
            (Bug::SweepFrees, OpKind::Rename(it)) => {
                let (parent, name, gfid) = (it.from_parent, it.from_name.clone(), it.gfid);
                ops[0] = op(OpKind::Unlink(Unlink { parent, name, gfid }));
            }
            (Bug::QuarantineCollides, OpKind::Lookup(it))
                if it.name.starts_with(QUARANTINE_DIR.as_bytes()) =>
            {
                it.name = format!("set{}", self.index().0).into();
            }
            _ => {}
        }
        let results = self.send(to, ops, payload).await?;
        Some(results.into_iter().take(count).collect())
    }
}

/// Returns the operation that activates the copies which `seal` completes, if it completes any.
fn activation_of(seal: &Op) -> Option<Op> {
    let Some(OpKind::Migrate(Migrate {
        id,
        action: Some(Action::Seal(_)),
    })) = seal.op
    else {
        return None;
    };
    let action = Some(Action::Activate(GfidList::default()));
    Some(op(OpKind::Migrate(Migrate { id, action })))
}
