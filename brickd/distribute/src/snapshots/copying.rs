//! Serves the queries of the jobs that copy snapshots: restores, clones and geo-replication.

use std::collections::BTreeSet;
use std::time::Duration;

use brickd_replica::HistoryFailure;
use brickd_replica::primary::scrub::{ScrubError, Verifier};
use brickd_snapshots::folder_counter;
use mortar_common::history::HistoryName;
use mortar_common::{FsError, Gfid, ProjectId};
use mortar_proto::data::snapshot_read::What;
use mortar_proto::data::{FolderList, Object, SnapshotRead};
use mortar_proto::registry::Snapshot;
use mortar_sys::{Mutex, now_ms};

use crate::Distributor;
use crate::core::list_entries;
use crate::core::recovery::{self, IntentKind};

/// Maximum number of idle verifiers that are kept for reuse. Each has a connection to every backup.
const IDLE_VERIFIERS_MAX: usize = 32;
/// How long the snapshot of a geo-replication copy waits for deferred unlinks. It is less than the
/// timeout of a request.
const UNLINKS_MS_MAX: u64 = 7_000;
/// How long any other snapshot waits for deferred unlinks. It corrects the link counts itself.
const UNLINKS_MS_SHORT: u64 = 1_000;
const UNLINKS_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A pool of idle verifiers, which compare file data between the replicas.
#[derive(Default)]
pub struct Verifiers(Mutex<Vec<Verifier>>);

impl Verifiers {
    /// Drops all idle verifiers, which closes their connections.
    pub fn clear(&self) {
        let _idle = std::mem::take(&mut *self.0.lock());
    }
}

impl Distributor {
    /// Checks that the replicas agree on the data, hole or size that the snapshot `read` would
    /// return from a file without checksums. Fails with EIO if that part is damaged. A scrub's
    /// later repair is not saved for snapshots, so it would never reach a copy made from a corrupt
    /// block.
    pub(super) fn verify_for_copy(&self, read: &SnapshotRead) -> Result<(), HistoryFailure> {
        if !matches!(
            read.what,
            Some(What::Data(_) | What::Seek(_) | What::Header(_))
        ) || self.replica.integrity().is_fully_covered()
        {
            return Ok(());
        }
        let replica = &self.replica;
        let Some((file, range)) = self.with_other_sets(|others| {
            replica
                .snapshots()
                .read_history(others, ProjectId::NONE, |it| it.base_of(read))
        })?
        else {
            return Ok(());
        };
        if replica.integrity().covers(file, &(0..u64::MAX)) {
            return Ok(());
        }
        let mut verifier = self.verifiers.0.lock().pop().unwrap_or_default();
        verifier.forget_verified();
        let is_repaired = |()| !replica.damaged_files().contains(file);
        let verified = match read.what {
            Some(What::Data(_)) => verifier.verify(replica, file, range, None).map(is_repaired),
            Some(What::Seek(_)) => verifier.verify_holes(replica, file, range).map(is_repaired),
            Some(_) | None => verifier.has_one_size(replica, file),
        };
        let is_sound = match verified {
            Ok(is_sound) => is_sound,
            Err(ScrubError::NoVersions) => false,
            Err(_) => return Err(FsError::Again.into()),
        };
        let mut idle = self.verifiers.0.lock();
        if idle.len() < IDLE_VERIFIERS_MAX {
            idle.push(verifier);
        }
        drop(idle);
        is_sound.then_some(()).ok_or(FsError::Io.into())
    }

    /// Waits a limited time for the currently pending unlinks of files whose directory entry
    /// another replica set has removed. Otherwise the new `snapshot` would keep files that it does
    /// not show. Such unlinks also arise when geo-replication renames a file by a link and an
    /// unlink.
    pub(super) fn finish_unlinks(&self, snapshot: &Snapshot) {
        let until_ms = match snapshot.round.is_some_and(|it| it.is_copy) {
            true => now_ms() + UNLINKS_MS_MAX,
            false => now_ms() + UNLINKS_MS_SHORT,
        };
        let deferred = || self.sessions(|it| it.deferred_unlinks());
        let awaited = BTreeSet::from_iter(deferred());
        while now_ms() < until_ms
            && !self.replica.is_stopped()
            && deferred().iter().any(|it| awaited.contains(it))
        {
            if recovery::begin_if_due(self, IntentKind::UnlinkTarget) {
                self.in_background(|this| recovery::recover(this, IntentKind::UnlinkTarget));
            }
            mortar_sys::sleep(UNLINKS_POLL_INTERVAL);
        }
    }

    /// Returns this replica set's snapshot directories with their change counters, and the objects
    /// whose saved snapshot files are migrating. A saved file whose migration starts or ends during
    /// the call is either among the latter, or changes a counter.
    pub(super) fn folders_with_counters(&self) -> Result<FolderList, HistoryFailure> {
        let mut list = FolderList {
            migrating: self.migrating_history()?,
            ..self.folders()?
        };
        for folder in &mut list.folders {
            folder.counter =
                folder_counter(self.store(), folder.number()).map_err(|_| FsError::Again)?;
        }
        list.migrating.extend(self.migrating_history()?);
        Ok(list)
    }

    /// Returns the objects whose saved snapshot files are in migration records.
    fn migrating_history(&self) -> Result<Vec<Gfid>, HistoryFailure> {
        let mut owners = Vec::new();
        for record in list_entries(self, Gfid::MIGRATIONS, Gfid::MIGRATIONS)?
            .iter()
            .filter(|it| it.is_dir())
            .flat_map(|it| it.gfid)
        {
            owners.extend(
                list_entries(self, record, record)?
                    .iter()
                    .filter_map(|it| Some(HistoryName::from_link(&it.name)?.owner)),
            );
        }
        Ok(owners)
    }

    /// Returns the attributes of those of `gfids` that this replica set stores.
    pub(super) fn locate_objects(&self, gfids: &[Gfid]) -> Result<Vec<Object>, HistoryFailure> {
        self.with_other_sets(|others| {
            gfids
                .iter()
                .filter_map(|gfid| {
                    self.replica
                        .snapshots()
                        .read_history(others, ProjectId::NONE, |it| it.locate(*gfid))
                        .transpose()
                })
                .collect()
        })
    }
}
