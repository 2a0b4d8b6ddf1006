//! Validates and initializes local directories as bricks, and reverts the initialization.

use std::path::Path;
use std::time::Duration;

use brickd_options::Options;
use brickd_store::brick::{Brick, BrickIdentity, Reserve};
use mortar_common::destruction::Site;
use mortar_common::{BrickId, VolumeId};
use mortar_proto::control::{PrepareBrickReply, PrepareBrickRequest, PrepareStep};
use tracing::info;

use super::{BrickHost, reserve_from_options};

/// Time after which any command that creates bricks has finished or failed.
const UNFINISHED_AFTER: Duration = Duration::from_secs(120);

impl BrickHost {
    /// Executes, on this host, one step of a command that creates or adds bricks. `request` names a
    /// local directory and selects the step:
    /// - check that the directory can become a brick;
    /// - initialize the directory as a brick;
    /// - undo the initialization;
    /// - report the creation time of an existing brick's newest object, so that a new layout can
    ///   take effect after that time.
    ///
    /// Errors are returned in the reply's `refusal` field.
    pub(super) fn prepare_brick_directory(
        &self,
        request: &PrepareBrickRequest,
    ) -> PrepareBrickReply {
        let path = Path::new(&request.path);
        let Some(volume) = VolumeId::from_slice(&request.volume_id) else {
            return PrepareBrickReply {
                refusal: "the brick provisioning request has no valid volume ID".to_owned(),
                ..PrepareBrickReply::default()
            };
        };
        let identity = BrickIdentity {
            volume,
            volume_name: request.volume.clone(),
            brick: BrickId(request.brick),
            set: request.set,
        };
        // While it is open, the path leads to the same file system.
        let _disk = match super::disks::open_disk_of(request.disk, path) {
            Ok(disk) => disk,
            Err(refusal) => {
                return PrepareBrickReply {
                    refusal,
                    ..PrepareBrickReply::default()
                };
            }
        };
        if request.step() == PrepareStep::PrepareCheck {
            self.reclaim_incomplete_brick(path);
        }
        let done = match request.step() {
            PrepareStep::PrepareCheck => Brick::check(path, request.force).and_then(|limits| {
                let beside = (!request.beside.is_empty()).then(|| Path::new(&request.beside));
                beside.map_or(Ok(()), |beside| Brick::check_same_file_system(path, beside))?;
                Ok(Some(limits))
            }),
            PrepareStep::PrepareMake => {
                Brick::initialize(path, &identity, request.force).map(|()| None)
            }
            PrepareStep::PrepareNewest => {
                let newest = self.newest_create(request);
                return PrepareBrickReply {
                    newest_us: newest.as_ref().ok().and_then(|it| it.clock_us),
                    lacks_logs: newest.as_ref().is_ok_and(|it| !it.includes_logs),
                    refusal: newest.err().unwrap_or_default(),
                    ..PrepareBrickReply::default()
                };
            }
            PrepareStep::PrepareUndo => {
                self.wait_for_brick_to_close(identity.brick);
                Brick::deinitialize(path, &identity, request.force).map(|()| None)
            }
        };
        let free_space = match request.step() {
            PrepareStep::PrepareCheck => {
                Brick::free_space_at(path, self.reserve_of(&request.volume))
            }
            PrepareStep::PrepareMake | PrepareStep::PrepareUndo | PrepareStep::PrepareNewest => {
                None
            }
        };
        let (refusal, limits) = match done {
            Ok(limits) => (String::new(), limits),
            Err(refusal) => (refusal.to_string(), None),
        };
        PrepareBrickReply {
            refusal,
            limits,
            room: free_space,
            newest_us: None,
            lacks_logs: false,
        }
    }

    /// Removes the brick metadata that an interrupted command left at `path`, so that the directory
    /// can be reused. Acts only if the brick is unused, older than `UNFINISHED_AFTER` and in no
    /// volume. A failure is only logged.
    fn reclaim_incomplete_brick(&self, path: &Path) {
        let Some(made) = Brick::identity_if_unused(path, UNFINISHED_AFTER) else {
            return;
        };
        let view = self.registry.view();
        let mut bricks = view.volumes.values().flat_map(|volume| &volume.bricks);
        if bricks.any(|brick| brick.id == made.brick.0) {
            return;
        }
        Site::UnusedBrick.record(path.display());
        match Brick::deinitialize(path, &made, false) {
            Ok(()) => {
                info!(path = %path.display(), "removed the metadata of an incompletely created brick; the directory can be \
                 reused")
            }
            Err(failure) => {
                info!(%failure, "cannot remove the metadata of an incompletely created brick")
            }
        }
    }

    /// Returns the disk space that bricks of `volume` must keep free (`storage.reserve`), or the
    /// default if the volume does not exist yet.
    fn reserve_of(&self, volume: &str) -> Reserve {
        let view = self.registry.view();
        let volume = view.volumes.get(volume);
        volume.map_or_else(Reserve::default, |volume| {
            reserve_from_options(&Options::of(volume))
        })
    }
}
