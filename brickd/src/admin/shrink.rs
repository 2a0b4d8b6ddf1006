//! `volume remove-brick V BRICK… start|stop|commit` while peers or clients of release 0.2.0 are
//! present. They cannot follow a drain (`drain.rs`), so the whole set moves to the disks of other bricks.
//!
//! The set temporarily gets a second group of replicas, in directories next to other bricks.
//! Self-heal fills them while the volume stays in use, like any replica that was never in sync. So
//! open, locked and hard-linked files need no special handling, and redundancy never drops. The old
//! replicas are then removed.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};

use mortar_common::BrickId;
use mortar_proto::control::{
    BrickState, HealAction, PrepareBrickRequest, PrepareStep, RemoveBrickStep, VolumeHealRequest,
    VolumeRemoveBrickRequest,
};
use mortar_proto::registry::command::What;
use mortar_proto::registry::{Brick, BrickStatus, Limits, MoveSet, ReplicaSet, View, Volume};

use super::bricks::{self, BrickSpec};
use super::provisioning::{PlannedBrick, Provisioning};
use super::replace::OutgoingBrick;
use super::replica_count::check_no_set_moving;
use super::{AdminService, Refusal};

/// A planned replica, and the existing brick whose disk it will share.
pub(super) struct MoveTarget<'a> {
    pub planned: PlannedBrick,
    pub beside: &'a Brick,
}

impl AdminService {
    pub(super) async fn move_set(
        &self,
        request: VolumeRemoveBrickRequest,
    ) -> Result<String, Refusal> {
        let volume = self.volume(&request.volume)?;
        let replica = volume.replica.max(1);
        if request.replica != 0 && request.replica != replica {
            return Err(Refusal(format!(
                "to change the replica count to {} from {replica}, end the command with 'force'",
                request.replica
            )));
        }
        let specs = bricks::parse(&request.bricks)?;
        let named = specs
            .iter()
            .map(|spec| self.outgoing_brick(&volume.name, &spec.to_string()))
            .collect::<Result<Vec<OutgoingBrick>, Refusal>>()?;
        let set = self.set_with_exactly(&volume, &named)?;
        let is_drain = set.drain != 0;
        match request.step() {
            RemoveBrickStep::RemoveStart if is_drain => Err(Refusal(format!(
                "replica set {} of volume {} is already being removed: 'status' shows the progress",
                set.index, volume.name
            ))),
            RemoveBrickStep::RemoveStart => match check_no_set_moving(&volume).is_ok()
                && self.can_move_directories(&volume).await
            {
                true => self.start_drain(&volume, set).await,
                false => self.start_move(&volume, set).await,
            },
            RemoveBrickStep::RemoveStop if is_drain => self.stop_drain(&volume, set).await,
            RemoveBrickStep::RemoveStop => self.stop_move(&volume, set).await,
            RemoveBrickStep::RemoveCommit if set.replaced != 0 => {
                self.finish_replacement(&volume, set).await
            }
            RemoveBrickStep::RemoveCommit if is_drain => {
                self.commit_drain(&volume, set, &named).await
            }
            RemoveBrickStep::RemoveCommit => self.commit_move(&volume, set, &named).await,
            RemoveBrickStep::RemoveCopies => Err(Refusal::new("specify start, stop or commit")),
        }
    }

    /// Returns the replica set that consists of exactly the bricks given on the command line
    /// (`named`), and fails if there is none. If `remove-brick` is moving a set, only its old
    /// bricks count, not the destination bricks.
    pub(super) fn set_with_exactly<'a>(
        &self,
        volume: &'a Volume,
        named: &[OutgoingBrick],
    ) -> Result<&'a ReplicaSet, Refusal> {
        let ids: BTreeSet<u64> = named.iter().map(|one| one.brick.id).collect();
        let mut sets = volume.sets.iter();
        let set = sets
            .find(|set| set.bricks.iter().any(|id| ids.contains(id)))
            .ok_or_else(|| Refusal::new("the given bricks do not belong to any replica set"))?;
        let (own, _) = volume.old_and_new_bricks(set);
        if own.iter().copied().collect::<BTreeSet<u64>>() == ids {
            return Ok(set);
        }
        Err(Refusal(format!(
            "specify all bricks of exactly one replica set; replica set {} of volume {} consists \
             of: {}",
            set.index,
            volume.name,
            self.brick_names(volume, own).join(" ")
        )))
    }

    async fn start_move(&self, volume: &Volume, set: &ReplicaSet) -> Result<String, Refusal> {
        let (name, index) = (&volume.name, set.index);
        if volume.sets.len() < 2 {
            return Err(Refusal(format!(
                "volume {name} has no other replica set to move the files to: use 'mortar volume \
                 replace-brick' to move a single brick"
            )));
        }
        let (_, new) = volume.old_and_new_bricks(set);
        if !new.is_empty() {
            return Err(Refusal(format!(
                "replica set {index} of volume {name} is already being moved: 'status' shows the \
                 progress"
            )));
        }
        // Two concurrent moves could count on the same free space.
        check_no_set_moving(volume)?;
        let view = self.registry.view();
        if volume.replica > 1 && view.peers.len() == 2 {
            return Err(Refusal::new(
                "moving a replica set temporarily needs more than two replicas, which a two-peer \
                 pool does not allow: add a third peer first, which needs no brick ('mortar peer \
                 probe HOST')",
            ));
        }
        let states = self.brick_states(&view, name).await;
        let targets = choose_move_targets(&view, volume, set, &states)?;
        let freed = disks_of(set, &states);
        let stays = targets.iter().any(|target| {
            let beside = states.get(&target.beside.id);
            beside.is_some_and(|brick| freed.contains(&disk_of(brick)))
        });
        let mut provisioning = Provisioning::for_volume(volume, Vec::new(), true)?;
        let mut limits = Limits::default();
        for MoveTarget { planned, beside } in targets {
            limits = limits.intersect(
                self.check_move_target(volume, &provisioning, &planned, beside)
                    .await?,
            );
            provisioning.planned.push(planned);
        }
        let command = MoveSet {
            volume: name.clone(),
            set: index,
            add: provisioning
                .planned
                .iter()
                .map(PlannedBrick::brick)
                .collect(),
            remove: Vec::new(),
            limits: Some(limits),
            replaces: 0,
        };
        self.provision_bricks(&provisioning, What::MoveSet(command))
            .await?;
        let new: Vec<String> = provisioning
            .planned
            .iter()
            .map(|it| it.spec.to_string())
            .collect();
        tracing::info!(volume = name, set = index, to = ?new, "remove-brick started: self-heal \
            copies the replica set to replacement bricks; the old bricks stay in use until \
            'commit'");
        let mut message = format!(
            "replica set {index} is being moved to {}. 'status' shows the progress; when the \
             move is complete, 'commit' releases the old bricks. The set itself can be removed only \
             after all peers and clients are upgraded.",
            new.join(" and ")
        );
        if stays {
            message.push_str(
                "\nThis move will not free a disk, because the volume has no bricks on other \
                 disks. To free one, run 'stop', add bricks on other disks with 'mortar volume \
                 add-brick', and start again.",
            );
        }
        Ok(message)
    }

    /// Checks that the `planned` brick can be created on the same disk as the existing brick
    /// `beside`, and that the disk has room for the data to be moved. Returns the limits of that
    /// disk's file system.
    async fn check_move_target(
        &self,
        volume: &Volume,
        provisioning: &Provisioning,
        planned: &PlannedBrick,
        beside: &Brick,
    ) -> Result<Limits, Refusal> {
        let request = provisioning.request(planned, PrepareStep::PrepareCheck);
        let limits = self
            .check_sibling_dir(request.clone(), planned, beside)
            .await?;
        let error_prefix = || {
            format!(
                "{} is too small for replica set {}",
                planned.spec, planned.set
            )
        };
        self.check_capacity(volume, &planned.peer, request, error_prefix)
            .await?;
        Ok(limits)
    }

    /// Checks that the `planned` brick can be created on the same disk as the existing brick
    /// `beside`. Returns that file system's limits.
    pub(super) async fn check_sibling_dir(
        &self,
        request: PrepareBrickRequest,
        planned: &PlannedBrick,
        beside: &Brick,
    ) -> Result<Limits, Refusal> {
        let check = PrepareBrickRequest {
            beside: beside.path.clone(),
            ..request
        };
        let checked = self.prepare_on(&planned.peer, check).await;
        let checked = checked.map_err(|why| {
            Refusal(format!(
                "cannot create another brick next to {}:{}: {why}. Run 'mortar volume add-brick' \
                 with subdirectories of disks that have more free space, then retry. On a \
                 replicated volume, you can instead move each brick with 'mortar volume \
                 replace-brick'",
                planned.peer.host, beside.path
            ))
        })?;
        Ok(checked.limits.unwrap_or_default())
    }

    async fn stop_move(&self, volume: &Volume, set: &ReplicaSet) -> Result<String, Refusal> {
        let new = self.move_target_names(volume, set)?;
        self.check_old_replicas_in_sync(volume, set).await?;
        let new_bricks = new
            .iter()
            .map(|name| self.outgoing_brick(&volume.name, name))
            .collect::<Result<Vec<OutgoingBrick>, Refusal>>()?;
        self.remove_replicas_from_set(volume, set, &new_bricks)
            .await?;
        Ok(format!(
            "the move of replica set {} is cancelled. The data copied so far remains in {} and \
             can be deleted.",
            set.index,
            new.join(" and ")
        ))
    }

    /// Checks that the `remove-brick` move of replica set `set` can be cancelled: all its old
    /// bricks must be in sync. First starts any old brick that is stopped, as after an interrupted
    /// `remove-brick commit`.
    async fn check_old_replicas_in_sync(
        &self,
        volume: &Volume,
        set: &ReplicaSet,
    ) -> Result<(), Refusal> {
        let (old, _) = volume.old_and_new_bricks(set);
        let old = volume.bricks.iter().filter(|brick| old.contains(&brick.id));
        for brick in old
            .clone()
            .filter(|it| it.status() == BrickStatus::BrickDown)
        {
            self.set_brick_status(&volume.name, brick.id, BrickStatus::BrickUp)
                .await?;
        }
        let missing: Vec<u64> = old
            .map(|brick| brick.id)
            .filter(|id| !set.is_in_sync(*id))
            .collect();
        match missing.is_empty() {
            true => Ok(()),
            false => Err(Refusal(format!(
                "cannot cancel the move yet: {} is out of sync and being healed. Run 'stop' \
                 again when 'mortar volume heal {} info' lists nothing, or run 'commit' to finish \
                 the move",
                self.brick_names(volume, &missing).join(" and "),
                volume.name
            ))),
        }
    }

    async fn commit_move(
        &self,
        volume: &Volume,
        set: &ReplicaSet,
        outgoing: &[OutgoingBrick],
    ) -> Result<String, Refusal> {
        self.move_target_names(volume, set)?;
        let (_, new) = volume.old_and_new_bricks(set);
        let is_out_of_sync = |id: &u64| !set.is_in_sync(*id);
        let missing: Vec<u64> = new.iter().copied().filter(is_out_of_sync).collect();
        if !missing.is_empty() {
            return Err(Refusal(format!(
                "the data has not been fully copied to {} yet: 'status' shows the progress",
                self.brick_names(volume, &missing).join(" and ")
            )));
        }
        self.check_undamaged(volume, set).await?;
        let left = self.remove_replicas_from_set(volume, set, outgoing).await?;
        let freed: Vec<String> = outgoing.iter().map(|it| it.spec.to_string()).collect();
        let are = if freed.len() == 1 { "is" } else { "are" };
        let message = format!(
            "{} {are} no longer in use. The old data has not been deleted.",
            freed.join(" and ")
        );
        Ok(match left.is_empty() {
            true => message,
            false => format!("{message} {left}"),
        })
    }

    /// Fails if the replica set's bricks report files with unreadable blocks or bad checksums.
    /// `remove-brick` must then keep the old bricks, which may hold the only intact version. Bricks
    /// that do not reply count as undamaged.
    pub(super) async fn check_undamaged(
        &self,
        volume: &Volume,
        set: &ReplicaSet,
    ) -> Result<(), Refusal> {
        let request = VolumeHealRequest {
            volume: volume.name.clone(),
            action: HealAction::HealInfoSummary.into(),
            ..VolumeHealRequest::default()
        };
        let reports = self.heal_volume(request).await.bricks;
        let of_set = volume.bricks.iter().zip(reports);
        let of_set = of_set.filter(|(brick, _)| set.bricks.contains(&brick.id));
        match of_set.map(|(_, report)| report.unreadable).sum::<u64>() {
            0 => Ok(()),
            damaged => Err(Refusal(format!(
                "{damaged} files are damaged, and an old brick may hold their only intact \
                 version: replace or remove the files that 'mortar volume heal {} info' lists, \
                 then commit again",
                volume.name
            ))),
        }
    }

    pub(super) async fn remove_replicas_from_set(
        &self,
        volume: &Volume,
        set: &ReplicaSet,
        outgoing: &[OutgoingBrick],
    ) -> Result<String, Refusal> {
        let ids: Vec<u64> = outgoing.iter().map(|it| it.brick.id).collect();
        for one in outgoing {
            self.check_safe_to_remove(one, &ids).await?;
        }
        let command = MoveSet {
            volume: volume.name.clone(),
            set: set.index,
            add: Vec::new(),
            remove: ids,
            limits: None,
            replaces: 0,
        };
        let left = self
            .stop_and_remove_bricks(outgoing, What::MoveSet(command))
            .await?;
        let names: Vec<String> = outgoing.iter().map(|it| it.spec.to_string()).collect();
        tracing::info!(volume = volume.name, set = set.index, bricks = ?names, "remove-brick: replicas removed from the replica set");
        Ok(left)
    }

    /// Returns the `HOST:/PATH` of each brick that `set` is being moved to. Fails if no move is in
    /// progress.
    fn move_target_names(&self, volume: &Volume, set: &ReplicaSet) -> Result<Vec<String>, Refusal> {
        match volume.old_and_new_bricks(set) {
            (_, []) => Err(Refusal(format!(
                "replica set {} of volume {} is not being moved: run 'start' first",
                set.index, volume.name
            ))),
            (_, new) => Ok(self.brick_names(volume, new)),
        }
    }

    pub(super) fn brick_names(&self, volume: &Volume, ids: &[u64]) -> Vec<String> {
        let view = self.registry.view();
        let named = volume.bricks.iter().filter(|brick| ids.contains(&brick.id));
        let name = |brick: &Brick| {
            let peer = view.peers.get(&brick.peer);
            format!("{}:{}", peer.map_or("?", |peer| &peer.host), brick.path)
        };
        named.map(name).collect()
    }
}

/// Chooses where `remove-brick` moves the replicas of `set`. Each goes into a new directory next to
/// an online brick of another set. Prefers disks that `set` does not use, distinct hosts, and the
/// most free space. Fails if too few such bricks are online, or if offline hosts would leave the
/// set on fewer hosts than now.
pub(super) fn choose_move_targets<'a>(
    view: &View,
    volume: &'a Volume,
    set: &ReplicaSet,
    states: &HashMap<u64, BrickState>,
) -> Result<Vec<MoveTarget<'a>>, Refusal> {
    let leaving = volume
        .sets
        .iter()
        .filter(|it| it.index == set.index || it.drain != 0);
    let freed: BTreeSet<_> = leaving.flat_map(|it| disks_of(it, states)).collect();
    let others = volume
        .bricks
        .iter()
        .filter(|brick| !set.bricks.contains(&brick.id));
    let mut others: Vec<(&Brick, &BrickState)> = others
        .filter_map(|brick| Some((brick, states.get(&brick.id)?)))
        .filter(|(_, state)| state.online)
        .collect();
    // A disk that is being freed is the last choice.
    others.sort_by_key(|(_, state)| (freed.contains(&disk_of(state)), Reverse(state.bytes_free)));
    let mut hosts = BTreeSet::new();
    let (first, mut second): (Vec<_>, Vec<_>) = others
        .into_iter()
        .partition(|(brick, _)| hosts.insert(brick.peer));
    let replica = volume.replica.max(1) as usize;
    check_host_spread(view, volume, set, &hosts)?;
    let disks: BTreeSet<_> = first.iter().map(|(_, state)| disk_of(state)).collect();
    second.sort_by_key(|(_, state)| disks.contains(&disk_of(state)));
    let targets: Vec<MoveTarget<'_>> = first
        .into_iter()
        .chain(second)
        .take(replica)
        .filter_map(|(beside, _)| {
            let peer = view.peers.get(&beside.peer)?.clone();
            let id = BrickId::random();
            let spec = BrickSpec {
                host: peer.host.clone(),
                path: sibling_path(&beside.path, set.index, id),
            };
            let planned = PlannedBrick {
                peer,
                spec,
                id,
                set: set.index,
            };
            Some(MoveTarget { planned, beside })
        })
        .collect();
    match targets.len() == replica {
        true => Ok(targets),
        false => Err(Refusal(format!(
            "moving replica set {} needs the disks of {replica} bricks of other sets, but only \
             {} are online: check 'mortar volume status {}'",
            set.index,
            targets.len(),
            volume.name
        ))),
    }
}

/// Checks that offline hosts will not force `remove-brick` to move replica set `set` onto fewer
/// hosts than it spans now. The possible destinations are the hosts of the volume's other sets, and
/// `online_peers` holds the ids of those that are online. The check always passes if all of them
/// are online.
fn check_host_spread(
    view: &View,
    volume: &Volume,
    set: &ReplicaSet,
    online_peers: &BTreeSet<u64>,
) -> Result<(), Refusal> {
    let hosts_of = |is_own: bool| -> BTreeSet<u64> {
        let bricks = volume.bricks.iter();
        let bricks = bricks.filter(|brick| set.bricks.contains(&brick.id) == is_own);
        bricks.map(|brick| brick.peer).collect()
    };
    let (now, others) = (hosts_of(true), hosts_of(false));
    if online_peers.len() >= now.len().min(others.len()) {
        return Ok(());
    }
    let offline = others.difference(online_peers);
    let offline: Vec<&str> = offline
        .map(|peer| view.peers.get(peer).map_or("?", |peer| &peer.host))
        .collect();
    Err(Refusal(format!(
        "the replicas of set {} would be on fewer hosts than now, because no brick on {} is \
         online: check 'mortar volume status {}'",
        set.index,
        offline.join(" and "),
        volume.name
    )))
}

/// Returns the (host, device) pairs of the disks that hold the bricks of `set`.
fn disks_of(set: &ReplicaSet, states: &HashMap<u64, BrickState>) -> BTreeSet<(String, String)> {
    let states = set.bricks.iter().filter_map(|id| states.get(id));
    states.map(disk_of).collect()
}

/// Returns the (host, device) pair that identifies a brick's disk.
fn disk_of(brick: &BrickState) -> (String, String) {
    (brick.host.clone(), brick.device.clone())
}

/// Returns the directory for a new replica next to the brick at `path`: `PATH.set<set>-<4 hex
/// digits of id>`. An existing suffix of that form is replaced, so that paths do not grow with each
/// move.
fn sibling_path(path: &str, set: u32, id: BrickId) -> String {
    let is_move_suffix = |end: &str| {
        let (set, id) = end.split_once('-').unwrap_or_default();
        let is_set = !set.is_empty() && set.bytes().all(|it| it.is_ascii_digit());
        is_set && id.len() == 4 && id.bytes().all(|it| it.is_ascii_hexdigit())
    };
    let plain = match path.rsplit_once(".set") {
        Some((plain, end)) if is_move_suffix(end) => plain,
        _ => path,
    };
    format!("{plain}.set{set}-{:04x}", id.0 as u16)
}

#[cfg(test)]
mod tests {
    use mortar_proto::registry::Peer;

    use super::*;

    /// Returns the ids of the bricks next to which replica set `set` would be placed. `bricks`
    /// lists (peer id, free bytes), two per set; 0 free bytes means offline.
    fn chosen(bricks: &[(u64, u64)], set: usize) -> Result<Vec<u64>, Refusal> {
        let brick = |(at, (peer, _)): (usize, &(u64, u64))| Brick {
            id: at as u64 + 1,
            peer: *peer,
            path: format!("/b{at}"),
            ..Brick::default()
        };
        let volume = Volume {
            replica: 2,
            bricks: bricks.iter().enumerate().map(brick).collect(),
            sets: (0..bricks.len() as u64 / 2)
                .map(|index| ReplicaSet {
                    index: index as u32,
                    bricks: vec![index * 2 + 1, index * 2 + 2],
                    ..ReplicaSet::default()
                })
                .collect(),
            ..Volume::default()
        };
        let peer = |id: u64| Peer {
            host: format!("gfs{id}"),
            ..Peer::default()
        };
        let peers = bricks.iter().map(|(id, _)| (*id, peer(*id)));
        let view = View {
            peers: peers.collect(),
            ..View::default()
        };
        let state = |(at, (peer, free)): (usize, &(u64, u64))| {
            let state = BrickState {
                host: format!("gfs{peer}"),
                device: format!("/dev/{free}"),
                bytes_free: *free,
                online: *free > 0,
                ..BrickState::default()
            };
            (at as u64 + 1, state)
        };
        let states = bricks.iter().enumerate().map(state).collect();
        let targets = choose_move_targets(&view, &volume, &volume.sets[set], &states)?;
        Ok(targets.iter().map(|target| target.beside.id).collect())
    }

    #[test]
    fn paths_do_not_grow_with_each_move() {
        let beside = |path| sibling_path(path, 2, BrickId(0x12_00ab));
        assert_eq!(beside("/b"), "/b.set2-00ab");
        assert_eq!(beside("/b.set1-85e6"), "/b.set2-00ab");
        assert_eq!(beside("/b.set1-old"), "/b.set1-old.set2-00ab");
        assert_eq!(beside("/b.sets"), "/b.sets.set2-00ab");
    }

    #[test]
    fn set_moves_to_the_emptiest_disks_on_distinct_hosts() {
        let hosts = [(1, 10), (2, 20), (3, 50), (3, 40), (4, 5), (5, 5)];
        assert_eq!(chosen(&hosts, 2).unwrap(), [3, 2]);
        // Two hosts: the disk that is being freed is not chosen.
        assert_eq!(
            chosen(&[(1, 10), (2, 10), (1, 90), (2, 90)], 1).unwrap(),
            [1, 2]
        );
        // All other bricks are on one host.
        assert_eq!(
            chosen(&[(1, 10), (1, 20), (2, 90), (3, 90)], 1).unwrap(),
            [2, 1]
        );
        // On one host, distinct disks are preferred.
        let one_host = [(1, 10), (1, 10), (1, 9), (1, 9), (2, 90), (3, 90)];
        assert_eq!(chosen(&one_host, 2).unwrap(), [1, 3]);
        let refusal = chosen(&[(1, 10), (1, 0), (3, 90), (4, 90)], 1).unwrap_err();
        assert!(refusal.0.contains("but only 1 are online"), "{refusal}");
    }

    #[test]
    fn offline_hosts_do_not_reduce_the_host_spread() {
        let bricks = [(1, 90), (2, 90), (3, 0), (4, 10), (3, 0), (4, 20)];
        let refusal = chosen(&bricks, 0).unwrap_err();
        assert!(
            refusal.0.contains("because no brick on gfs3 is online"),
            "{refusal}"
        );
    }
}
