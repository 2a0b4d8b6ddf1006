//! The snapshot commands. The registry lists the snapshots, and each replica set stores its part of
//! each in a directory, the *folder*.

mod create;
pub(super) mod diff;
mod lingering;
mod reconcile;
mod restore;
mod restore_job;
mod schedule;
mod space;
mod space_limit;
pub(super) mod upkeep;

use mortar_admin_common::snapshots::check_name;
use mortar_common::FsError;
use mortar_common::events::{self, Kind};
use mortar_common::placement::SetIndex;
use mortar_proto::control::VolumeSnapshotRequest;
use mortar_proto::control::volume_snapshot_request::What as Request;
use mortar_proto::data::op::Op;
use mortar_proto::data::{FolderList, SnapshotAction, SnapshotOrder, result};
use mortar_proto::registry::change_snapshots::What;
use mortar_proto::registry::{
    ChangeSnapshots, Snapshot, SnapshotIds, SnapshotSettings, SwapSchedule, Volume, command,
};
use mortar_sys::task::join_all;
use prost::Message;

pub(super) use self::restore_job::explain;
use super::{AdminService, ProposeError, Refusal};

/// The reply of each replica set to a snapshot command: the set's index, and its list of snapshot
/// folders or its error.
type Replies = Vec<(u32, Result<FolderList, FsError>)>;

fn order(action: SnapshotAction, snapshot: Option<&Snapshot>) -> SnapshotOrder {
    SnapshotOrder {
        action: action.into(),
        snapshot: snapshot.map(Snapshot::abridged),
        ..SnapshotOrder::default()
    }
}

impl AdminService {
    /// Executes a `mortar snapshot` command, and returns a note for the user, which may be empty.
    /// If the command measures the snapshots' space, `report` receives each replica set's result.
    pub(super) async fn snapshot(
        &self,
        request: VolumeSnapshotRequest,
        report: impl FnOnce(Vec<FolderList>),
    ) -> Result<String, Refusal> {
        let name = &request.volume;
        let (verb, change) = match request.what.ok_or_else(|| {
            Refusal::new("this brickd does not know that snapshot command: upgrade it")
        })? {
            Request::Measure(_) => {
                report(
                    self.measure_snapshots(&self.volume(name)?, &request.doomed)
                        .await,
                );
                return Ok(String::new());
            }
            Request::Create(wanted) => {
                let wanted = Snapshot {
                    round: None,
                    alias_of: None,
                    is_held: false,
                    deleted_secs: 0,
                    due_secs: 0,
                    ..wanted
                };
                check_name(&wanted.name)?;
                self.check_first_snapshot(name, request.force).await?;
                let note = self.create_snapshot(name, &wanted).await?;
                events::record(
                    Kind::Command,
                    &format!("snapshot create {} {name}", wanted.name),
                );
                return Ok(note);
            }
            Request::Delete(named) => {
                let note = match request.force {
                    true => self.delete_snapshots(name, named.ids).await?,
                    false => self.delete_after_readers(name, named.ids).await?,
                };
                events::record(Kind::Command, &format!("snapshot delete in {name}"));
                return Ok(note);
            }
            Request::DescribeRestore(wanted) => return self.describe_restore(name, &wanted).await,
            Request::Restore(wanted) => {
                return self
                    .begin_restore(name, &wanted)
                    .await
                    .map(|()| String::new());
            }
            Request::FillClaim(wanted) => {
                return self
                    .begin_claim(name, &wanted)
                    .await
                    .map(|()| String::new());
            }
            Request::Abort(order) => ("abort", What::AbortMirror(order)),
            Request::Activate(named) => ("activate", What::Activate(named)),
            Request::Deactivate(named) => ("deactivate", What::Deactivate(named)),
            Request::Hold(named) => ("hold", What::Hold(named)),
            Request::Release(named) => ("release", What::Release(named)),
            Request::HardLimit(limit) => ("config", What::HardLimit(limit)),
            Request::AddSchedule(new) | Request::AddExtendedSchedule(new) => (
                "schedule add",
                What::Schedule(SwapSchedule {
                    old: None,
                    new: Some(self.check_schedule(name, new).await?),
                }),
            ),
            Request::DeleteSchedule(job) => {
                let old = self
                    .current_volume(name)
                    .await?
                    .schedules()
                    .iter()
                    .find(|it| it.name == job)
                    .cloned();
                let old = old.ok_or_else(|| {
                    Refusal(format!(
                        "volume {name} has no schedule {job}: see 'mortar snapshot schedule list'"
                    ))
                })?;
                (
                    "schedule delete",
                    What::Schedule(SwapSchedule {
                        old: Some(old),
                        new: None,
                    }),
                )
            }
        };
        self.change_snapshots(name, change).await?;
        events::record(Kind::Command, &format!("snapshot {verb} in {name}"));
        Ok(String::new())
    }

    pub(super) async fn configure_snapshots(
        &self,
        settings: SnapshotSettings,
    ) -> Result<String, Refusal> {
        self.propose(command::What::SetSnapshotSettings(settings))
            .await?;
        Ok(String::new())
    }

    pub(super) async fn change_snapshots(
        &self,
        volume: &str,
        what: What,
    ) -> Result<(), ProposeError> {
        self.propose(command::What::ChangeSnapshots(ChangeSnapshots {
            volume: volume.to_owned(),
            what: Some(what),
        }))
        .await
    }

    /// Deletes the snapshots `ids` of `volume`. Returns a note for the user if a replica set has
    /// yet to learn of that, and otherwise an empty string.
    pub(super) async fn delete_snapshots(
        &self,
        volume: &str,
        ids: Vec<u64>,
    ) -> Result<String, Refusal> {
        if ids.is_empty() {
            return Ok(String::new());
        }
        self.change_snapshots(volume, What::Delete(SnapshotIds { ids }))
            .await?;
        let has_reached_all = self
            .reconcile_snapshots(volume, &[])
            .await
            .is_ok_and(|all| all.iter().all(|it| it.1.is_ok()));
        Ok(if has_reached_all {
            ""
        } else {
            "A replica set is stopped or unavailable. It frees the space when it serves again."
        }
        .to_owned())
    }

    async fn order_set(
        &self,
        volume: &Volume,
        set: u32,
        order: SnapshotOrder,
    ) -> Result<FolderList, FsError> {
        let call = self.with_tree(volume, "/", move |tree| {
            Ok(tree.call_set(SetIndex(set), &Op::SnapshotOrder(Box::new(order))))
        });
        match call.await.map_err(|_| FsError::SetDown)??.ok {
            Some(result::Ok::Bytes(list)) => FolderList::decode(list).map_err(|_| FsError::Io),
            _ => Ok(FolderList::default()),
        }
    }

    /// Sends the snapshot command `order` to all replica sets at once, and returns their replies.
    async fn order_all(&self, volume: &Volume, order: SnapshotOrder) -> Replies {
        let sets = Vec::from_iter(volume.sets.iter().map(|it| it.index));
        let replies = join_all(Vec::from_iter(
            sets.iter()
                .map(|it| self.order_set(volume, *it, order.clone())),
        ))
        .await;
        sets.into_iter().zip(replies).collect()
    }
}
