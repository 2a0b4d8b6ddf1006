//! Implements a replica's external interface: the registry, peer links and connections to other
//! replicas.

use std::io;
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use brickd_distribute::VolumePorts;
use brickd_options::merges_split_brain;
use brickd_replica::core::{ProposalOutcome, RegistryView, Siblings};
use brickd_replica::link::{self, ConnectTarget};
use brickd_replica::{Ports, ReplicaSettings};
use mortar_common::placement::SetIndex;
use mortar_common::{BrickId, Gfid, PeerId, StillWanted, VolumeId};
use mortar_net::Socket;
use mortar_proto::data::{self, EpochRef, Hello, Op, link_message};
use mortar_proto::frame::FrameError;
use mortar_proto::registry::command::What;
use mortar_proto::registry::{
    AddMisplaced, AllowDirectoryMoves, ChangeEpoch, Command, Epoch, Misplaced, MoveRoot, Peer,
    RaiseGeneration, ReplicaSet, View, Volume,
};
use mortar_proto::service_locks::ServiceLockStanding;
use tracing::{debug, info};

use super::BrickHost;

/// Implementation of [`Ports`] and [`VolumePorts`] for one local brick.
pub(super) struct SetPorts {
    host: Weak<BrickHost>,
    volume: String,
    set: SetId,
    /// Brick of the local replica.
    brick: BrickId,
}

/// Identifies a replica set by volume ID, because a deleted and re-created volume has the same name
/// but a new ID.
#[derive(Clone, Copy)]
struct SetId {
    volume: VolumeId,
    index: u32,
}

impl SetId {
    fn volume<'v>(&self, view: &'v View, name: &str) -> Option<&'v Volume> {
        let volume = view.volumes.get(name)?;
        (VolumeId::from_slice(&volume.id) == Some(self.volume)).then_some(volume)
    }

    fn set<'v>(&self, view: &'v View, name: &str) -> Option<&'v ReplicaSet> {
        let mut sets = self.volume(view, name)?.sets.iter();
        sets.find(|set| set.index == self.index)
    }
}

impl BrickHost {
    /// Proposes a registry command, and blocks until it is applied or refused.
    pub(super) fn commit(&self, what: What) -> Result<(), String> {
        let proposal = self.registry.propose(Command { what: Some(what) });
        match self.control.block_on(proposal) {
            Ok(outcome) if outcome.refusal.is_empty() => Ok(()),
            Ok(outcome) => Err(outcome.refusal),
            Err(error) => Err(error.to_string()),
        }
    }
}

impl SetPorts {
    pub(super) fn new(host: &Arc<BrickHost>, setting: &ReplicaSettings) -> Arc<Self> {
        Arc::new(SetPorts {
            host: Arc::downgrade(host),
            volume: setting.volume_name.clone(),
            set: SetId {
                volume: setting.volume,
                index: setting.set,
            },
            brick: setting.me,
        })
    }

    /// Proposes a registry command, and returns the reason if it is not confirmed.
    fn commit(&self, what: What) -> Result<(), String> {
        let host = self.host.upgrade().ok_or("brickd is shutting down")?;
        host.commit(what)
    }

    fn peer_of(&self, brick: BrickId) -> Option<Peer> {
        let host = self.host.upgrade()?;
        let view = host.registry.view();
        let volume = self.set.volume(&view, &self.volume)?;
        let brick = volume
            .bricks
            .iter()
            .find(|candidate| candidate.id == brick.0)?;
        view.peers.get(&brick.peer).cloned()
    }

    fn current_set_view(&self) -> Option<RegistryView> {
        let host = self.host.upgrade()?;
        let view = host.registry.view();
        let volume = self.set.volume(&view, &self.volume)?;
        host.view_of_set(&view, volume, self.set.index, self.brick)
    }
}

impl Ports for SetPorts {
    fn propose(
        &self,
        expect: EpochRef,
        next: &Epoch,
        lone: &[Epoch],
        wanted: StillWanted,
    ) -> ProposalOutcome {
        let Some(host) = self.host.upgrade() else {
            return ProposalOutcome::NoQuorum;
        };
        let command = Command {
            what: Some(What::ChangeEpoch(ChangeEpoch {
                volume: self.volume.clone(),
                set: self.set.index,
                expect_number: expect.number,
                expect_id: expect.id,
                next: Some(next.clone()),
                lone: lone.to_vec(),
            })),
        };
        match host.registry.propose_while(command, wanted) {
            Ok(outcome) if outcome.refusal.is_empty() => ProposalOutcome::Committed,
            Ok(outcome) => {
                info!(
                    volume = self.volume,
                    outcome.refusal,
                    "the registry rejected this replica's proposal of a new epoch for its \
                         replica set"
                );
                match self.read_registry() {
                    Some(view) => ProposalOutcome::Refused(view.epoch),
                    None => ProposalOutcome::NoQuorum,
                }
            }
            Err(error) => {
                debug!(volume = self.volume, %error, "the proposal of a new replica set epoch was not confirmed by the registry");
                ProposalOutcome::NoQuorum
            }
        }
    }

    fn read_registry(&self) -> Option<RegistryView> {
        let host = self.host.upgrade()?;
        match host.registry.barrier_blocking() {
            Ok(_) => self.current_set_view().map(|view| RegistryView {
                linearizable: true,
                ..view
            }),
            Err(error) => {
                debug!(volume = self.volume, %error, "cannot get the replica set's current epoch: linearizable read of the \
                     registry failed");
                None
            }
        }
    }

    fn standing_of(&self, service_lock: data::ServiceLockRef) -> ServiceLockStanding {
        match self.host.upgrade() {
            Some(host) => host.registry.standing_of(service_lock),
            None => ServiceLockStanding::Unknown("brickd is shutting down".to_owned()),
        }
    }

    fn wall_clocks_of_peers(&self) -> Option<Vec<SystemTime>> {
        match self.host.upgrade() {
            Some(host) => host.registry.wall_clocks_of_peers(),
            None => Some(Vec::new()),
        }
    }

    fn auto_merges_split_brain(&self) -> bool {
        let Some(host) = self.host.upgrade() else {
            return false;
        };
        let view = host.registry.view();
        let volume = self.set.volume(&view, &self.volume);
        volume.is_some_and(merges_split_brain)
    }

    fn siblings(&self) -> Siblings {
        let Some(host) = self.host.upgrade() else {
            return Siblings::None;
        };
        let view = host.registry.view();
        let volume = self.set.volume(&view, &self.volume);
        volume.map_or(Siblings::None, |volume| {
            host.siblings(&view, volume, self.set.index)
        })
    }

    fn notify_siblings(&self) {
        let Some(host) = self.host.upgrade() else {
            return;
        };
        let view = host.registry.view();
        if let Some(volume) = self.set.volume(&view, &self.volume) {
            host.notify_siblings(&view, volume, self.set.index);
        }
    }

    fn connect(&self, to: BrickId, mut hello: Hello) -> Result<(Socket, Hello), FrameError> {
        let unknown = || {
            io::Error::new(
                io::ErrorKind::NotFound,
                format!("cannot find the peer that hosts brick {to}"),
            )
        };
        let peer = self.peer_of(to).ok_or_else(unknown)?;
        let host = self.host.upgrade().ok_or_else(unknown)?;
        let me = host.me();
        hello.from_peer = me.0;
        let target = ConnectTarget {
            host: peer.host,
            port: peer.port,
            from_peer: me,
            from_process: host.links().process(),
            dialer: host.dialer(),
        };
        link::open(&target, &hello)
    }

    fn send(&self, to: BrickId, message: link_message::What) {
        let (Some(host), Some(peer)) = (self.host.upgrade(), self.peer_of(to)) else {
            return;
        };
        if PeerId(peer.id) == host.me() {
            host.deliver_link_message(message);
        } else {
            host.links().send(PeerId(peer.id), message);
        }
    }

    fn last_in_sync(&self, brick: BrickId, before: u64) -> Option<EpochRef> {
        let host = self.host.upgrade()?;
        let view = host.registry.view();
        let set = self.set.set(&view, &self.volume)?;
        set.last_in_sync(brick.0, before).map(|epoch| EpochRef {
            number: epoch.number,
            id: epoch.id,
        })
    }

    fn bricks(&self) -> Vec<BrickId> {
        self.current_set_view()
            .map_or_else(Vec::new, |view| view.bricks)
    }

    fn outgoing_count(&self) -> usize {
        let view = self.host.upgrade().map(|it| it.registry.view());
        let volume = view
            .as_ref()
            .and_then(|it| self.set.volume(it, &self.volume));
        let set = volume.and_then(|it| it.set(self.set.index));
        set.map_or(0, |it| it.outgoing.len())
    }

    fn name_of(&self, brick: BrickId) -> String {
        let Some(host) = self.host.upgrade() else {
            return brick.to_string();
        };
        let view = host.registry.view();
        let found = self.set.volume(&view, &self.volume).and_then(|volume| {
            let found = volume
                .bricks
                .iter()
                .find(|candidate| candidate.id == brick.0)?;
            let peer = view.peers.get(&found.peer)?;
            Some(format!("{}:{}", peer.host, found.path))
        });
        found.unwrap_or_else(|| brick.to_string())
    }
}

impl VolumePorts for SetPorts {
    fn record_misplaced(&self, layout_version: u64, gfids: &[Gfid]) -> Result<(), String> {
        let object = |gfid: &Gfid| Misplaced {
            gfid_hi: gfid.hi,
            gfid_lo: gfid.lo,
            set: self.set.index,
        };
        self.commit(What::AddMisplaced(AddMisplaced {
            volume: self.volume.clone(),
            expect_layout_version: layout_version,
            objects: gfids.iter().map(object).collect(),
        }))
    }

    fn allow_file_moves(&self) -> Result<(), String> {
        let view = self.host.upgrade().map(|it| it.registry.view());
        let volume = view.as_ref().and_then(|it| it.volumes.get(&self.volume));
        // A new layout version would make the `add-brick` fail.
        if volume.is_some_and(|it| it.layout_fenced) {
            return Err(format!("the layout of volume {} is changing", self.volume));
        }
        self.commit(What::AllowDirectoryMoves(AllowDirectoryMoves {
            volume: self.volume.clone(),
        }))
    }

    fn move_root(&self, to: SetIndex) -> Result<(), String> {
        self.commit(What::MoveRoot(MoveRoot {
            volume: self.volume.clone(),
            from: self.set.index,
            to: to.0,
        }))
    }

    fn raise_generation(&self, generation: u64) -> Result<(), String> {
        self.commit(What::RaiseGeneration(RaiseGeneration {
            volume: self.volume.clone(),
            set: self.set.index,
            generation,
        }))
    }

    fn is_set_in_sync(&self, set: SetIndex) -> bool {
        let Some(host) = self.host.upgrade() else {
            return false;
        };
        let view = host.registry.view();
        let volume = self.set.volume(&view, &self.volume);
        let set = volume.and_then(|it| it.sets.iter().find(|found| found.index == set.0));
        set.is_some_and(|set| {
            let in_sync = set.epoch.as_ref().map_or(0, |epoch| epoch.in_sync.len());
            in_sync >= set.bricks.len()
        })
    }

    fn request_set(
        &self,
        set: SetIndex,
        ops: Vec<Op>,
        payload: &[u8],
        timeout: Duration,
    ) -> Option<Vec<data::Result>> {
        let volume = (self.set.volume, &*self.volume);
        let host = self.host.upgrade()?;
        Some(
            host.call_replica_set(
                volume,
                set,
                (ops, payload, mortar_client::session::Requester::ReplicaSet),
                timeout,
            )?
            .results,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn set_is_found_by_volume_id_and_index_not_by_position() {
        let set = |index| ReplicaSet {
            index,
            ..ReplicaSet::default()
        };
        let volume = Volume {
            id: vec![7; 16],
            sets: vec![set(2), set(0)],
            ..Volume::default()
        };
        let view = View {
            volumes: [("v01".to_owned(), volume)].into(),
            ..View::default()
        };
        let find = |id, index, name| {
            let volume = VolumeId([id; 16]);
            let set = SetId { volume, index }.set(&view, name);
            set.map(|set| set.index)
        };
        assert_eq!(find(7, 0, "v01"), Some(0));
        assert_eq!(find(7, 2, "v01"), Some(2));
        assert_eq!(find(7, 1, "v01"), None);
        assert_eq!(find(7, 0, "v02"), None);
        assert_eq!(
            find(8, 0, "v01"),
            None,
            "same volume name, different volume ID"
        );
    }
}
