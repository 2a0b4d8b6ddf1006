//! Checks that the disk of a new brick is large enough for the data of its replica set.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use mortar_common::BrickId;
use mortar_proto::control::{
    BrickState, CheckAsk, CheckPage, CheckRequest, PrepareBrickRequest, PrepareStep,
};
use mortar_proto::data::DiskSpace;
use mortar_proto::registry::{Peer, Volume};

use super::{AdminService, Refusal};

/// Time limit for summing the space used by a volume's objects. After it, the partial sum decides.
const COUNT_WITHIN: Duration = Duration::from_secs(60);

impl AdminService {
    /// Fails if the data of a replica set does not fit on the disk of the new brick that the
    /// request `new` describes on `peer`. Passes if the sizes are unknown. `who` builds the start
    /// of the error message.
    pub(super) async fn check_room(
        &self,
        volume: &Volume,
        peer: &Peer,
        new: PrepareBrickRequest,
        who: impl FnOnce() -> String,
    ) -> Result<(), Refusal> {
        let set = new.set;
        // The directory's suitability is checked elsewhere. An older release reports no free space.
        let check = PrepareBrickRequest {
            step: PrepareStep::PrepareCheck.into(),
            force: true,
            ..new
        };
        let Some(room) = self.ask_to_prepare(peer, check).await?.room else {
            return Ok(());
        };
        let view = self.registry.view();
        let mut sets = view
            .volumes
            .get(&volume.name)
            .into_iter()
            .flat_map(|it| &it.sets);
        let in_sync = sets
            .find(|it| it.index == set)
            .and_then(|it| it.epoch.as_ref());
        let in_sync: HashSet<u64> = in_sync.map_or_else(HashSet::new, |epoch| {
            epoch.in_sync.iter().map(|copy| copy.brick).collect()
        });
        let states = self.brick_states(&view, &volume.name).await;
        let copies = states
            .values()
            .filter(|state| state.online && in_sync.contains(&state.id));
        // A disk may hold other data besides its brick, so count the objects only if the whole
        // disk's usage does not fit.
        if copies.clone().any(|copy| lacks(room, used(copy)).is_none()) {
            return Ok(());
        }
        for copy in copies {
            if let Some(taken) = self.count(volume, copy, room).await {
                return match lacks(room, taken) {
                    None => Ok(()),
                    Some(what) => Err(Refusal(format!(
                        "{}: volume {} {what}: use a larger disk, or remove files first",
                        who(),
                        volume.name
                    ))),
                };
            }
        }
        Ok(())
    }

    /// Sums the bytes and inodes that the volume's objects use on the replica `copy`. Returns
    /// `None` if the brick does not report them. On timeout, returns the partial sum if it already
    /// exceeds `room`, else `None`.
    async fn count(
        &self,
        volume: &Volume,
        copy: &BrickState,
        room: DiskSpace,
    ) -> Option<DiskSpace> {
        let view = self.registry.view();
        let brick = volume.bricks.iter().find(|it| it.id == copy.id)?;
        let peer = view.peers.get(&brick.peer)?;
        let mut taken = DiskSpace::default();
        let mut request = CheckRequest {
            volume: volume.name.clone(),
            brick: copy.id,
            ask: CheckAsk::CheckProgress.into(),
            taken: true,
            ..CheckRequest::default()
        };
        let started = Instant::now();
        loop {
            let page: CheckPage = match self.check_at(peer, request.clone()).await {
                Ok(page) => page,
                Err(refusal) => {
                    let brick = BrickId(copy.id);
                    tracing::info!(%brick, %refusal, "cannot determine the space used by the brick for the capacity check");
                    return None;
                }
            };
            let more = page.taken?;
            taken.bytes += more.bytes;
            taken.objects += more.objects;
            request.after = page.next;
            if request.after.is_none() {
                return Some(taken);
            }
            if started.elapsed() > COUNT_WITHIN {
                // A partial sum that does not fit is conclusive.
                return lacks(room, taken).map(|_| taken);
            }
        }
    }
}

/// Returns the bytes and inodes in use on a replica's whole disk, including data outside the brick.
fn used(copy: &BrickState) -> DiskSpace {
    DiskSpace {
        bytes: copy.bytes_total.saturating_sub(copy.bytes_free),
        objects: copy.inodes.saturating_sub(copy.inodes_free),
    }
}

/// Returns a message with both sizes if the bytes or inodes in `taken` exceed those in `room`, or
/// `None` if they fit.
fn lacks(room: DiskSpace, taken: DiskSpace) -> Option<String> {
    if taken.bytes > room.bytes {
        return Some(format!(
            "holds {} MiB, but the new disk has only {} MiB available, excluding reserved space",
            taken.bytes.div_ceil(1 << 20),
            room.bytes >> 20
        ));
    }
    (taken.objects > room.objects).then(|| {
        format!(
            "needs {} inodes, but the new disk has only {} available, excluding reserved inodes",
            taken.objects, room.objects
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_sizes_are_told() {
        let space = |bytes: u64, objects| DiskSpace {
            bytes: bytes << 20,
            objects,
        };
        let room = space(300, 1000);
        assert_eq!(lacks(room, space(300, 1000)), None);
        let words = "holds 301 MiB, but the new disk has only 300 MiB available, excluding reserved space";
        assert_eq!(lacks(room, space(301, 2000)).as_deref(), Some(words));
        let words = "needs 1001 inodes, but the new disk has only 1000 available, excluding reserved \
             inodes";
        assert_eq!(lacks(room, space(300, 1001)).as_deref(), Some(words));
        let uncounted = space(300, u64::MAX);
        assert_eq!(lacks(uncounted, space(300, 1 << 40)), None);
    }
}
