//! Reports on this host's disks, marks new ones, and deletes former bricks.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use brickd_store::brick::{BRICKS_DIR, Decider, ManagedDisk};
use mortar_common::BrickId;
use mortar_common::destruction::Site;
use mortar_proto::control::local_disk_request::What;
use mortar_proto::control::{DeleteBrick, Deletion, DiskState, LocalDiskReply, LocalDiskRequest};
use mortar_proto::registry::{Disk, Remains, View};

use super::BrickHost;
use super::settings::brick_identity;

/// How long one request deletes files.
const DELETION_SLICE: Duration = Duration::from_secs(20);
/// Maximum number of unknown directories that a report names for one disk.
const UNKNOWN_MAX: usize = 100;

/// Opens the disk `id`, on which the brick `path` is placed. Returns `None` if `id` is 0.
pub(super) fn open_disk_of(id: u64, path: &Path) -> Result<Option<ManagedDisk>, String> {
    if id == 0 {
        return Ok(None);
    }
    let top = path.ancestors().nth(2).unwrap_or(path);
    let opened = ManagedDisk::open(top, id);
    opened
        .map(Some)
        .map_err(|why| format!("the disk {} cannot be used: {why}", top.display()))
}

fn report(view: &View, disk: &Disk) -> DiskState {
    let state = ManagedDisk::open(Path::new(&disk.path), disk.id).and_then(|it| it.state());
    let mut state = state.unwrap_or_else(|why| DiskState {
        problem: why.to_string(),
        ..DiskState::default()
    });
    let bricks = view.volumes.values().flat_map(|volume| {
        let formers = volume.former_bricks.iter().flat_map(|it| &it.brick);
        volume.bricks.iter().chain(formers)
    });
    let local = bricks.filter(|it| it.peer == disk.peer);
    let known = HashSet::<&str>::from_iter(local.filter_map(|it| it.path.rsplit('/').next()));
    state.unknown.retain(|it| !known.contains(it.as_str()));
    state.unknown.sort();
    state.unknown.truncate(UNKNOWN_MAX);
    DiskState {
        id: disk.id,
        ..state
    }
}

impl BrickHost {
    /// Returns the directories among the bricks on this host's disks that `view` does not list.
    pub(super) fn unlisted_bricks(&self, view: &View) -> Vec<PathBuf> {
        let local = view.disks().filter(|it| it.peer == self.me().0);
        let on_disk = |disk: &Disk| {
            let bricks = Path::new(&disk.path).join(BRICKS_DIR);
            report(view, disk)
                .unknown
                .into_iter()
                .map(move |it| bricks.join(it))
        };
        local.flat_map(on_disk).collect()
    }

    pub(super) fn serve_disk_request(&self, request: &LocalDiskRequest) -> LocalDiskReply {
        let mut reply = LocalDiskReply::default();
        let outcome = match &request.what {
            None => Err("this brickd does not know the request".to_owned()),
            Some(What::Report(_)) => {
                let (view, me) = (self.registry.view(), self.me().0);
                let local = view.disks().filter(|it| it.peer == me);
                reply.disks = local.map(|it| report(&view, it)).collect();
                Ok(())
            }
            Some(What::Inspect(path)) => ManagedDisk::inspect(Path::new(path), request.force)
                .map(|it| reply.disks.push(it))
                .map_err(|it| it.to_string()),
            Some(What::Mark(disk)) => {
                ManagedDisk::mark(Path::new(&disk.path), disk.id).map_err(|it| it.to_string())
            }
            Some(What::Unmark(disk)) => ManagedDisk::open(Path::new(&disk.path), disk.id)
                .and_then(|it| it.unmark(Path::new(&disk.path)))
                .map_err(|it| it.to_string()),
            Some(What::Delete(deletion)) => self
                .delete_former_brick(deletion, request.force)
                .map(|it| reply.set_deletion(it)),
        };
        reply.refusal = outcome.err().unwrap_or_default();
        reply
    }

    /// Deletes the directory of a former brick, if a current view of the registry still allows that.
    fn delete_former_brick(&self, request: &DeleteBrick, force: bool) -> Result<Deletion, String> {
        let view = self.control.block_on(self.registry.barrier());
        let view = view.map_err(|it| it.to_string())?;
        let unlisted = || "the registry does not list it as a former brick of this host".to_owned();
        let volume = view.volumes.get(&request.volume).ok_or_else(unlisted)?;
        let mut formers = volume.former_bricks.iter();
        let (former, brick) = formers
            .find_map(|it| Some((it, it.brick.as_ref().filter(|it| it.id == request.brick)?)))
            .filter(|(_, it)| it.peer == self.me().0 && volume.brick(it.id).is_none())
            .ok_or_else(unlisted)?;
        let is_dispensable = match (former.remains(), volume.set(former.set)) {
            // The files of a removed set have migrated.
            (Remains::Partial, _) | (Remains::Redundant, None) => true,
            (Remains::Redundant, Some(set)) => set.staying().iter().all(|it| set.is_in_sync(*it)),
            (Remains::Skipped, _) => false,
            (Remains::Unique, _) => mortar_sys::is_planted("delete-absent-brick"),
        };
        let decider = match request.is_purge {
            true if force => Decider::AdministratorWithForce,
            true => Decider::Administrator,
            false if is_dispensable && view.pause() == mortar_proto::registry::Pause::None => {
                Decider::Planner
            }
            false => return Err("its replica set may still need it".to_owned()),
        };
        let path = Path::new(&brick.path);
        let disk = open_disk_of(brick.disk, path)?.ok_or("a command has named its path")?;
        let name = brick.path.rsplit('/').next().unwrap_or_default();
        self.wait_for_brick_to_close(BrickId(brick.id));
        Site::FormerBrick.record(path.display());
        let identity = brick_identity(volume, brick, former.set);
        disk.delete_brick(
            (name, &identity),
            decider,
            mortar_sys::now() + DELETION_SLICE,
        )
        .map_err(|it| it.to_string())
    }
}
