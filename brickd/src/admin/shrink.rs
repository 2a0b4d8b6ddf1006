//! `volume remove-brick V BRICK… start|stop|commit`: a replica set moves to the disks of other bricks, and its own
//! disks are free.
//!
//! The set gets as many copies again, beside other bricks. The heal fills them while programs work on, like any
//! copy that was never in sync. So files that are open, locked or linked move like all others, and no file has
//! fewer copies meanwhile. Then the old copies go.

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
use super::copies::check_settled;
use super::making::{Making, Planned};
use super::replace::Leaving;
use super::{AdminService, Refusal};

/// A new copy, and the brick beside which it is made.
pub(super) struct Place<'a> {
    pub planned: Planned,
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
                "to keep {} copies instead of {replica} end the command with 'force'",
                request.replica
            )));
        }
        let specs = bricks::parse(&request.bricks)?;
        let named = specs
            .iter()
            .map(|spec| self.leaving(&volume.name, &spec.to_string()))
            .collect::<Result<Vec<Leaving>, Refusal>>()?;
        let set = self.set_of(&volume, &named)?;
        match request.step() {
            RemoveBrickStep::RemoveStart => self.start_move(&volume, set).await,
            RemoveBrickStep::RemoveStop => self.stop_move(&volume, set).await,
            RemoveBrickStep::RemoveCommit => self.commit_move(&volume, set, &named).await,
            RemoveBrickStep::RemoveCopies => Err(Refusal::new("say start, stop or commit")),
        }
    }

    /// The replica set that has these bricks and no others, but for the copies that it gets.
    pub(super) fn set_of<'a>(
        &self,
        volume: &'a Volume,
        named: &[Leaving],
    ) -> Result<&'a ReplicaSet, Refusal> {
        let ids: BTreeSet<u64> = named.iter().map(|one| one.brick.id).collect();
        let mut sets = volume.sets.iter();
        let set = sets
            .find(|set| set.bricks.iter().any(|id| ids.contains(id)))
            .ok_or_else(|| Refusal::new("these bricks are in no replica set"))?;
        let (own, _) = volume.old_and_new(set);
        if own.iter().copied().collect::<BTreeSet<u64>>() == ids {
            return Ok(set);
        }
        Err(Refusal(format!(
            "one whole replica set moves at a time, and replica set {} of volume {} has these bricks: {}",
            set.index,
            volume.name,
            self.names_of(volume, own).join(" ")
        )))
    }

    async fn start_move(&self, volume: &Volume, set: &ReplicaSet) -> Result<String, Refusal> {
        let (name, index) = (&volume.name, set.index);
        if volume.sets.len() < 2 {
            return Err(Refusal(format!(
                "volume {name} has no other replica set to which the files could move: 'mortar volume replace-brick' \
                 moves a single brick"
            )));
        }
        let (_, new) = volume.old_and_new(set);
        if !new.is_empty() {
            return Err(Refusal(format!(
                "replica set {index} of volume {name} moves already: 'status' shows how far it is"
            )));
        }
        // Two could find the same room.
        check_settled(volume)?;
        let view = self.registry.view();
        if volume.replica > 1 && view.peers.len() == 2 {
            return Err(Refusal::new(
                "with two peers a replica set cannot have more than two copies, which it needs while it moves: probe \
                 a third peer first, which needs no brick ('mortar peer probe HOST')",
            ));
        }
        let states = self.brick_states(&view, name).await;
        let places = places(&view, volume, set, &states)?;
        let freed = disks_of(set, &states);
        let stays = places.iter().any(|place| {
            let beside = states.get(&place.beside.id);
            beside.is_some_and(|brick| freed.contains(&disk_of(brick)))
        });
        let mut making = Making::for_volume(volume, Vec::new(), true)?;
        let mut limits = Limits::default();
        for Place { planned, beside } in places {
            limits = limits.of_both(self.check_place(volume, &making, &planned, beside).await?);
            making.planned.push(planned);
        }
        let command = MoveSet {
            volume: name.clone(),
            set: index,
            add: making.planned.iter().map(Planned::brick).collect(),
            remove: Vec::new(),
            limits: Some(limits),
        };
        self.take_in(&making, What::MoveSet(command)).await?;
        let new: Vec<String> = making
            .planned
            .iter()
            .map(|it| it.spec.to_string())
            .collect();
        tracing::info!(volume = name, set = index, to = ?new, "a replica set moves");
        let mut words = format!(
            "replica set {index} moves to {}. 'status' shows how far it is; then 'commit' frees its old bricks.",
            new.join(" and ")
        );
        if stays {
            words.push_str(
                "\nNo disk is free then: the volume has no bricks on other ones. To free a disk say 'stop', give the \
                 volume bricks on other disks with 'mortar volume add-brick', and begin again.",
            );
        }
        Ok(words)
    }

    /// Whether a new copy fits there.
    async fn check_place(
        &self,
        volume: &Volume,
        making: &Making,
        planned: &Planned,
        beside: &Brick,
    ) -> Result<Limits, Refusal> {
        let request = making.request(planned, PrepareStep::PrepareCheck);
        let limits = self.check_beside(request.clone(), planned, beside).await?;
        let who = || format!("{} cannot take replica set {}", planned.spec, planned.set);
        self.check_room(volume, &planned.peer, request, who).await?;
        Ok(limits)
    }

    /// Whether a new brick can be made on the disk of another one.
    pub(super) async fn check_beside(
        &self,
        request: PrepareBrickRequest,
        planned: &Planned,
        beside: &Brick,
    ) -> Result<Limits, Refusal> {
        let check = PrepareBrickRequest {
            beside: beside.path.clone(),
            ..request
        };
        let checked = self.prepare(&planned.peer, check).await;
        let checked = checked.map_err(|why| {
            Refusal(format!(
                "there is no place for another brick beside {}:{}: {why}. Add bricks in subdirectories of \
                 disks with more free space ('mortar volume add-brick') and start again, or, with several replicas, \
                 move each brick with 'mortar volume replace-brick'",
                planned.peer.host, beside.path
            ))
        })?;
        Ok(checked.limits.unwrap_or_default())
    }

    async fn stop_move(&self, volume: &Volume, set: &ReplicaSet) -> Result<String, Refusal> {
        let new = self.new_copies(volume, set)?;
        self.check_old_copies(volume, set).await?;
        let coming = new
            .iter()
            .map(|name| self.leaving(&volume.name, name))
            .collect::<Result<Vec<Leaving>, Refusal>>()?;
        self.take_copies_out(volume, set, &coming).await?;
        Ok(format!(
            "replica set {} stays where it is. What was copied is left in {}, and can be removed.",
            set.index,
            new.join(" and ")
        ))
    }

    /// A commit that was cut off has stopped old bricks: they are whole again before the new ones go.
    async fn check_old_copies(&self, volume: &Volume, set: &ReplicaSet) -> Result<(), Refusal> {
        let (old, _) = volume.old_and_new(set);
        let old = volume.bricks.iter().filter(|brick| old.contains(&brick.id));
        for brick in old
            .clone()
            .filter(|it| it.status() == BrickStatus::BrickDown)
        {
            self.set_brick(&volume.name, brick.id, BrickStatus::BrickUp)
                .await?;
        }
        let missing: Vec<u64> = old
            .map(|brick| brick.id)
            .filter(|id| !set.is_in_sync(*id))
            .collect();
        match missing.is_empty() {
            true => Ok(()),
            false => Err(Refusal(format!(
                "{} lacks changes, and is being healed: say 'stop' again when 'mortar volume heal {} info' lists \
                 nothing, or 'commit'",
                self.names_of(volume, &missing).join(" and "),
                volume.name
            ))),
        }
    }

    async fn commit_move(
        &self,
        volume: &Volume,
        set: &ReplicaSet,
        leaving: &[Leaving],
    ) -> Result<String, Refusal> {
        self.new_copies(volume, set)?;
        let (_, new) = volume.old_and_new(set);
        let lacks = |id: &u64| !set.is_in_sync(*id);
        let missing: Vec<u64> = new.iter().copied().filter(lacks).collect();
        if !missing.is_empty() {
            return Err(Refusal(format!(
                "not everything is on {} yet: 'status' shows how far it is",
                self.names_of(volume, &missing).join(" and ")
            )));
        }
        self.check_undamaged(volume, set).await?;
        let left = self.take_copies_out(volume, set, leaving).await?;
        let freed: Vec<String> = leaving.iter().map(|it| it.spec.to_string()).collect();
        let are = if freed.len() == 1 { "is" } else { "are" };
        let words = format!(
            "{} {are} free. What was there is still in the folder.",
            freed.join(" and ")
        );
        Ok(match left.is_empty() {
            true => words,
            false => format!("{words} {left}"),
        })
    }

    /// The new bricks lack the lost ranges of a damaged file, which an old one may still hold.
    async fn check_undamaged(&self, volume: &Volume, set: &ReplicaSet) -> Result<(), Refusal> {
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
                "{damaged} files are damaged, and an old brick may hold their only sound version: replace or \
                 remove the files that 'mortar volume heal {} info' lists, then commit again",
                volume.name
            ))),
        }
    }

    async fn take_copies_out(
        &self,
        volume: &Volume,
        set: &ReplicaSet,
        leaving: &[Leaving],
    ) -> Result<String, Refusal> {
        let ids: Vec<u64> = leaving.iter().map(|it| it.brick.id).collect();
        for one in leaving {
            self.check_not_needed(one, &ids).await?;
        }
        let command = MoveSet {
            volume: volume.name.clone(),
            set: set.index,
            add: Vec::new(),
            remove: ids,
            limits: None,
        };
        let left = self.take_out(leaving, What::MoveSet(command)).await?;
        let names: Vec<String> = leaving.iter().map(|it| it.spec.to_string()).collect();
        tracing::info!(volume = volume.name, set = set.index, bricks = ?names, "copies removed");
        Ok(left)
    }

    /// The copies to which the set moves, as `HOST:/PATH`.
    fn new_copies(&self, volume: &Volume, set: &ReplicaSet) -> Result<Vec<String>, Refusal> {
        match volume.old_and_new(set) {
            (_, []) => Err(Refusal(format!(
                "replica set {} of volume {} does not move: begin with 'start'",
                set.index, volume.name
            ))),
            (_, new) => Ok(self.names_of(volume, new)),
        }
    }

    fn names_of(&self, volume: &Volume, ids: &[u64]) -> Vec<String> {
        let view = self.registry.view();
        let named = volume.bricks.iter().filter(|brick| ids.contains(&brick.id));
        let name = |brick: &Brick| {
            let peer = view.peers.get(&brick.peer);
            format!("{}:{}", peer.map_or("?", |peer| &peer.host), brick.path)
        };
        named.map(name).collect()
    }
}

/// Where the new copies of a set lie: beside the bricks whose disks have most room, each on another host if that
/// can be.
pub(super) fn places<'a>(
    view: &View,
    volume: &'a Volume,
    set: &ReplicaSet,
    states: &HashMap<u64, BrickState>,
) -> Result<Vec<Place<'a>>, Refusal> {
    let freed = disks_of(set, states);
    let others = volume
        .bricks
        .iter()
        .filter(|brick| !set.bricks.contains(&brick.id));
    let mut others: Vec<(&Brick, &BrickState)> = others
        .filter_map(|brick| Some((brick, states.get(&brick.id)?)))
        .filter(|(_, state)| state.online)
        .collect();
    // A disk that is to be free is the last choice.
    others.sort_by_key(|(_, state)| (freed.contains(&disk_of(state)), Reverse(state.bytes_free)));
    let mut hosts = BTreeSet::new();
    let (first, mut second): (Vec<_>, Vec<_>) = others
        .into_iter()
        .partition(|(brick, _)| hosts.insert(brick.peer));
    let replica = volume.replica.max(1) as usize;
    check_hosts(view, volume, set, &hosts)?;
    let disks: BTreeSet<_> = first.iter().map(|(_, state)| disk_of(state)).collect();
    second.sort_by_key(|(_, state)| disks.contains(&disk_of(state)));
    let places: Vec<Place<'_>> = first
        .into_iter()
        .chain(second)
        .take(replica)
        .filter_map(|(beside, _)| {
            let peer = view.peers.get(&beside.peer)?.clone();
            let id = BrickId::random();
            let spec = BrickSpec {
                host: peer.host.clone(),
                path: path_beside(&beside.path, set.index, id),
            };
            let planned = Planned {
                peer,
                spec,
                id,
                set: set.index,
            };
            Some(Place { planned, beside })
        })
        .collect();
    match places.len() == replica {
        true => Ok(places),
        false => Err(Refusal(format!(
            "replica set {} needs {replica} other bricks beside which it can lie, and {} answer: look at 'mortar \
             volume status {}'",
            set.index,
            places.len(),
            volume.name
        ))),
    }
}

/// A host that does not answer must not be the reason why copies come to lie on fewer hosts than before.
fn check_hosts(
    view: &View,
    volume: &Volume,
    set: &ReplicaSet,
    answer: &BTreeSet<u64>,
) -> Result<(), Refusal> {
    let hosts_of = |is_own: bool| -> BTreeSet<u64> {
        let bricks = volume.bricks.iter();
        let bricks = bricks.filter(|brick| set.bricks.contains(&brick.id) == is_own);
        bricks.map(|brick| brick.peer).collect()
    };
    let (now, others) = (hosts_of(true), hosts_of(false));
    if answer.len() >= now.len().min(others.len()) {
        return Ok(());
    }
    let silent = others.difference(answer);
    let silent: Vec<&str> = silent
        .map(|peer| view.peers.get(peer).map_or("?", |peer| &peer.host))
        .collect();
    Err(Refusal(format!(
        "the copies of replica set {} would lie on fewer hosts than now, as no brick of {} answers: look at 'mortar \
         volume status {}'",
        set.index,
        silent.join(" and "),
        volume.name
    )))
}

/// The disks of a set.
fn disks_of(set: &ReplicaSet, states: &HashMap<u64, BrickState>) -> BTreeSet<(String, String)> {
    let states = set.bricks.iter().filter_map(|id| states.get(id));
    states.map(disk_of).collect()
}

/// Its host and device.
fn disk_of(brick: &BrickState) -> (String, String) {
    (brick.host.clone(), brick.device.clone())
}

/// The folder of a new copy. Beside one that was made so it is not called after that.
fn path_beside(path: &str, set: u32, id: BrickId) -> String {
    let named_so = |end: &str| {
        let (set, id) = end.split_once('-').unwrap_or_default();
        let is_set = !set.is_empty() && set.bytes().all(|it| it.is_ascii_digit());
        is_set && id.len() == 4 && id.bytes().all(|it| it.is_ascii_hexdigit())
    };
    let plain = match path.rsplit_once(".set") {
        Some((plain, end)) if named_so(end) => plain,
        _ => path,
    };
    format!("{plain}.set{set}-{:04x}", id.0 as u16)
}

#[cfg(test)]
mod tests {
    use mortar_proto::registry::Peer;

    use super::*;

    /// Brick `id` of each host with the room on its disk, two a set.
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
        let places = places(&view, &volume, &volume.sets[set], &states)?;
        Ok(places.iter().map(|place| place.beside.id).collect())
    }

    #[test]
    fn names_do_not_grow_with_each_move() {
        let beside = |path| path_beside(path, 2, BrickId(0x12_00ab));
        assert_eq!(beside("/b"), "/b.set2-00ab");
        assert_eq!(beside("/b.set1-85e6"), "/b.set2-00ab");
        assert_eq!(beside("/b.set1-old"), "/b.set1-old.set2-00ab");
        assert_eq!(beside("/b.sets"), "/b.sets.set2-00ab");
    }

    #[test]
    fn a_set_moves_to_the_disks_with_most_room_on_different_hosts() {
        let hosts = [(1, 10), (2, 20), (3, 50), (3, 40), (4, 5), (5, 5)];
        assert_eq!(chosen(&hosts, 2).unwrap(), [3, 2]);
        // Two hosts: the disk that is to be free is not taken.
        assert_eq!(
            chosen(&[(1, 10), (2, 10), (1, 90), (2, 90)], 1).unwrap(),
            [1, 2]
        );
        // The others are all on one host.
        assert_eq!(
            chosen(&[(1, 10), (1, 20), (2, 90), (3, 90)], 1).unwrap(),
            [2, 1]
        );
        // … and not on one disk.
        let one_host = [(1, 10), (1, 10), (1, 9), (1, 9), (2, 90), (3, 90)];
        assert_eq!(chosen(&one_host, 2).unwrap(), [1, 3]);
        let refusal = chosen(&[(1, 10), (1, 0), (3, 90), (4, 90)], 1).unwrap_err();
        assert!(refusal.0.contains("and 1 answer"), "{refusal}");
    }

    #[test]
    fn copies_do_not_come_to_one_host_because_others_are_silent() {
        let bricks = [(1, 90), (2, 90), (3, 0), (4, 10), (3, 0), (4, 20)];
        let refusal = chosen(&bricks, 0).unwrap_err();
        assert!(
            refusal.0.contains("as no brick of gfs3 answers"),
            "{refusal}"
        );
    }
}
