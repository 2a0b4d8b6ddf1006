//! `snapshot diff`: streams the differences between two snapshots, or between one and the present.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use brickd_jobs::volume_tree::changes::CHANGED_MAX;
use brickd_jobs::volume_tree::diff::DiffError;
use mortar_admin_common::wall_clock::now_secs;
use mortar_common::FsError;
use mortar_common::ids::random_id;
use mortar_proto::control::{Difference, Done, SnapshotDiffReply, SnapshotDiffRequest};
use mortar_proto::registry::{Snapshot, Volume};
use tokio::sync::mpsc::{Sender, channel};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::explain;
use crate::commands::{AdminService, Refusal};

/// An empty reply shows this often that the comparison is still running.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// The number of differences in one reply. With the longest paths, they still fit into a message.
const REPLY_DIFFERENCES: usize = 256;

type Reply = Result<SnapshotDiffReply, Status>;
pub(in crate::commands) type DiffReplyStream = ReceiverStream<Reply>;

impl AdminService {
    /// Starts the comparison that `request` asks for, and returns its replies. Dropping them cancels it.
    pub(in crate::commands) fn diff_snapshots(
        &self,
        request: SnapshotDiffRequest,
    ) -> DiffReplyStream {
        let (sender, replies) = channel(1);
        let admin = self.clone();
        mortar_sys::task::spawn(async move { admin.stream_diff(&request, &sender).await });
        ReceiverStream::new(replies)
    }

    async fn stream_diff(&self, request: &SnapshotDiffRequest, sender: &Sender<Reply>) {
        let send = async |reply| sender.send(Ok(reply)).await.is_ok();
        let is_cancelled = Arc::new(AtomicBool::new(false));
        let mut comparison = pin!(self.diff(request, is_cancelled.clone()));
        let outcome = loop {
            match tokio::time::timeout(PROGRESS_INTERVAL, &mut comparison).await {
                Ok(outcome) => break outcome,
                Err(_) => is_cancelled.store(!send(SnapshotDiffReply::default()).await, Relaxed),
            }
        };
        let mut last = SnapshotDiffReply {
            done: Some(Done::default()),
            ..SnapshotDiffReply::default()
        };
        match outcome {
            Ok((differences, requests)) => {
                last.requests = requests;
                for some in differences.chunks(REPLY_DIFFERENCES) {
                    let reply = SnapshotDiffReply {
                        differences: some.to_vec(),
                        ..SnapshotDiffReply::default()
                    };
                    if !send(reply).await {
                        return;
                    }
                }
            }
            Err(Refusal(message)) => {
                last.done = Some(Done {
                    failed: true,
                    message,
                })
            }
        }
        send(last).await;
    }

    /// Returns the differences that `request` asks for, and the number of requests that they took.
    async fn diff(
        &self,
        request: &SnapshotDiffRequest,
        is_cancelled: Arc<AtomicBool>,
    ) -> Result<(Vec<Difference>, u64), Refusal> {
        let name = &request.volume;
        let volume = self.current_volume(name).await?;
        let find = |id| match volume.ready_snapshots().find(|it| it.id == id) {
            Some(found) if found.damaged_sets.is_empty() => Ok(found.clone()),
            Some(found) => Err(Refusal(format!(
                "{} is damaged: compare what its .snaps still shows with diff(1)",
                found.name
            ))),
            None => Err(Refusal::new("the snapshot has just been deleted")),
        };
        let older = find(request.older)?;
        let newer = match request.newer {
            0 => self.present_state(&volume, &older).await?,
            id => find(id)?,
        };
        let temporary = Vec::from_iter((newer.deleted_secs != 0).then_some(newer.id));
        if !newer.has_scope_of(&older) {
            return Err(Refusal::new(
                "the snapshots cover different directories: give two of the same one",
            ));
        }
        if newer.folder().number < older.folder().number {
            return Err(Refusal(format!(
                "{} is older than {}: give the older snapshot first",
                newer.name, older.name
            )));
        }
        let compared = self.with_tree(&volume, "/", move |tree| {
            let differences = tree.diff([&older, &newer], &is_cancelled);
            Ok(differences.map(|it| (it, tree.operations())))
        });
        let compared = compared.await;
        let has_failed = matches!(compared, Ok(Err(DiffError::Read(_))));
        if has_failed && !temporary.is_empty() && self.has_full_disk(name).await {
            return Err(Refusal::new(
                "a disk is too full to keep a temporary snapshot: free space, or name two snapshots",
            ));
        }
        // If this fails, the upkeep deletes it.
        let _ = self.delete_snapshots(name, temporary).await;
        compared?.map_err(|error| match error {
            DiffError::TooLarge => Refusal(format!(
                "more than {CHANGED_MAX} files differ: compare snapshots that are closer in time"
            )),
            DiffError::Read(FsError::Io | FsError::Stale) => Refusal::new(
                "a snapshot has been deleted, or a file in it is unreadable: see 'mortar doctor'",
            ),
            DiffError::Read(error) => explain(name, error),
        })
    }

    /// Returns a snapshot of what `older` covers in `volume`, as it is now. Unless that is the last
    /// round of a secondary, it is deleted from the start, and lingers only while it is read.
    async fn present_state(&self, volume: &Volume, older: &Snapshot) -> Result<Snapshot, Refusal> {
        if let Some(round) = volume.shown_round() {
            return Ok(round.clone());
        }
        let wanted = Snapshot {
            name: format!("diff-{:016x}", random_id()),
            path: older.path.clone(),
            deleted_secs: now_secs(),
            ..Snapshot::default()
        };
        let quota = older.projects.first().copied();
        Box::pin(self.take_snapshot(&volume.name, &wanted, quota)).await
    }
}
