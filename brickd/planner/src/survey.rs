//! What the hosts have reported, and what follows from it for each replica set.
//!
//! Only a reply counts as health. A brick that the epoch lists is never absent, whoever cannot reach it.

use std::collections::{BTreeMap, HashMap};

use mortar_proto::control::{BrickState, ChecksumState, CopyReason, CopyRole, DiskState};
use mortar_proto::data::DiskSpace;
use mortar_proto::registry::{Brick, BrickStatus, ReplicaSet, View, Volume};

use crate::started_volumes;

/// A copy is given up if its disk gets fuller than this.
const FILL_OVERFULL: f64 = 0.95;

/// A replica set of the pool.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct SetId {
    /// The name of its volume.
    pub volume: String,
    /// Its number there.
    pub index: u32,
}

/// The measured data of a replica set, with its history.
#[derive(Clone, Copy, Debug)]
pub struct Size {
    /// What one replica takes.
    pub space: DiskSpace,
    /// It is old enough to be measured again.
    pub is_stale: bool,
}

/// The state of the hosts at one time.
#[derive(Clone, Default, Debug)]
pub struct Survey {
    /// By brick id. The bricks of a silent host are missing.
    pub bricks: HashMap<u64, BrickState>,
    /// By disk id, likewise.
    pub disks: HashMap<u64, DiskState>,
    /// The sets that have been measured.
    pub sizes: BTreeMap<SetId, Size>,
    /// The volumes with a round of geo-replication that is in progress and overdue.
    pub late_volumes: Vec<String>,
    /// The number of the registry's voters.
    pub voters: usize,
}

/// What a member of a replica set can be relied on for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Condition {
    /// The epoch lists it, and it says that it runs.
    InSync,
    /// The epoch lists it, but it does not say so.
    Unconfirmed,
    /// It runs, but the epoch does not list it.
    Healing,
    /// It has changes that no other replica has.
    SplitBrain,
    /// It has been stopped through the registry.
    Stopped,
    Absent,
}

/// A brick of a replica set.
#[derive(Clone, Copy, Debug)]
pub struct Member<'a> {
    /// Its record in the registry.
    pub brick: &'a Brick,
    pub(crate) state: Option<&'a BrickState>,
    pub(crate) condition: Condition,
}

/// A replica set of a started volume, with the reports of its members.
#[derive(Clone, Debug)]
pub struct SetState<'a> {
    /// Its volume.
    pub volume: &'a Volume,
    /// Its record in the registry.
    pub set: &'a ReplicaSet,
    pub(crate) staying: Vec<Member<'a>>,
    /// The members whose places others have taken.
    pub outgoing: Vec<Member<'a>>,
    pub(crate) size: Option<Size>,
}

impl Member<'_> {
    /// Returns whether it runs.
    pub fn is_present(&self) -> bool {
        self.state.is_some_and(|it| it.online) && self.condition != Condition::Stopped
    }

    /// Returns whether it is in sync, and has confirmed that it runs.
    pub fn is_in_sync(&self) -> bool {
        self.condition == Condition::InSync
    }

    pub(crate) fn checksums(&self) -> Option<ChecksumState> {
        self.state?.checksums
    }

    /// Returns whether its disk is too full for the heal that it needs. That counts as an absence.
    pub(crate) fn cannot_heal(&self) -> bool {
        self.condition == Condition::Healing && self.is_overfull()
    }

    /// Returns whether its disk is too full for a copy to go on.
    pub(crate) fn is_overfull(&self) -> bool {
        let is_above =
            |total: u64, free| total.saturating_sub(free) as f64 > FILL_OVERFULL * total as f64;
        self.state
            .filter(|it| it.bytes_total > 0)
            .is_some_and(|it| {
                is_above(it.bytes_total, it.bytes_free)
                    || is_above(it.inodes, it.inodes_free)
                    || it.bytes_free <= it.bytes_reserved
            })
    }
}

impl Survey {
    pub(crate) fn has_two_voters(&self, view: &View) -> bool {
        (view.peers.len() == 2 || self.voters == 2)
            && !mortar_sys::is_planted("plan-with-two-peers")
    }

    /// Returns the replica sets of all started volumes.
    pub fn sets<'a>(&'a self, view: &'a View) -> Vec<SetState<'a>> {
        let volumes = started_volumes(view).into_iter();
        volumes.flat_map(|it| self.sets_of(it)).collect()
    }

    /// Returns the replica sets of `volume`.
    pub fn sets_of<'a>(&'a self, volume: &'a Volume) -> Vec<SetState<'a>> {
        let bricks = HashMap::<u64, &Brick>::from_iter(volume.bricks.iter().map(|it| (it.id, it)));
        let of_set = |set: &'a ReplicaSet| {
            let members = |ids: &[u64]| {
                let known = ids.iter().filter_map(|it| bricks.get(it));
                known.map(|it| self.member(set, it)).collect()
            };
            let id = SetId {
                volume: volume.name.clone(),
                index: set.index,
            };
            SetState {
                volume,
                set,
                staying: members(set.staying()),
                outgoing: members(&set.outgoing),
                size: self.sizes.get(&id).copied(),
            }
        };
        volume.sets.iter().map(of_set).collect()
    }

    fn member<'a>(&'a self, set: &ReplicaSet, brick: &'a Brick) -> Member<'a> {
        let state = self.bricks.get(&brick.id);
        let running = state.filter(|it| it.online);
        let mut listed = set.epoch.iter().flat_map(|it| &it.in_sync);
        let condition = match (listed.find(|it| it.brick == brick.id), running) {
            (_, Some(state)) if state.reason() == CopyReason::ReasonSplitBrain => {
                Condition::SplitBrain
            }
            (Some(listed), Some(state))
                if listed.incarnation == state.incarnation
                    && brick.status() == BrickStatus::BrickUp =>
            {
                Condition::InSync
            }
            (Some(_), _) => Condition::Unconfirmed,
            (None, _) if brick.status() == BrickStatus::BrickDown => Condition::Stopped,
            (None, Some(_)) => Condition::Healing,
            (None, None) => Condition::Absent,
        };
        Member {
            brick,
            state,
            condition,
        }
    }
}

impl<'a> SetState<'a> {
    /// Returns its name.
    pub fn id(&self) -> SetId {
        SetId {
            volume: self.volume.name.clone(),
            index: self.set.index,
        }
    }

    /// Returns the staying members, and then the outgoing ones.
    pub fn members(&self) -> impl Iterator<Item = &Member<'a>> + Clone {
        self.staying.iter().chain(&self.outgoing)
    }

    pub(crate) fn replica(&self) -> usize {
        self.volume.replica.max(1) as usize
    }

    /// Returns the primary, if it has confirmed that it serves in the registry's epoch.
    pub fn primary(&self) -> Option<&Member<'a>> {
        let epoch = self.set.epoch.as_ref()?;
        self.members().find(|member| {
            member.brick.id == epoch.primary
                && member.is_in_sync()
                && member.state.is_some_and(|it| {
                    it.role() == CopyRole::CopyPrimary
                        && it.epoch_number == epoch.number
                        && it.relocations.is_some()
                })
        })
    }

    /// Returns whether the set has fewer replicas in sync than its volume asks for.
    pub(crate) fn is_degraded(&self) -> bool {
        self.set.in_sync_count() < self.replica()
    }

    /// Returns whether all staying bricks are in sync, and have confirmed that they run.
    pub(crate) fn is_redundant(&self) -> bool {
        self.staying.iter().all(Member::is_in_sync)
    }

    /// Returns the successor that is being copied.
    pub fn copy_target(&self) -> Option<&Member<'a>> {
        let mut staying = self.staying.iter();
        staying.find(|it| self.set.filling.contains(&it.brick.id))
    }

    /// Returns why none of its members may change now.
    pub(crate) fn obstacle(&self) -> Option<String> {
        let name = &self.volume.name;
        let mut states = self.members().filter_map(|it| it.state);
        if self
            .members()
            .any(|it| it.condition == Condition::SplitBrain)
        {
            Some(format!(
                "it is in split-brain: see 'mortar volume heal {name} info split-brain'"
            ))
        } else if states.any(|it| it.has_later_definition) {
            Some("a brick has a newer definition than the registry: see 'mortar doctor'".to_owned())
        } else if self.primary().is_none() {
            Some("it has no primary: see 'mortar doctor'".to_owned())
        } else if self
            .members()
            .flat_map(|it| it.state)
            .any(|it| it.is_behind)
        {
            Some("it is being reconciled with the other sets".to_owned())
        } else {
            None
        }
    }

    /// Returns why a former brick of the set may hold the only intact copy of something.
    pub fn doubt(&self) -> Option<String> {
        let lack = (!self.is_redundant()).then(|| "not all its bricks are in sync".to_owned());
        self.obstacle().or(lack).or_else(|| self.damage())
    }

    /// Returns what is known to be damaged in the set, with its cure.
    pub(crate) fn damage(&self) -> Option<String> {
        let (name, checksums) = (&self.volume.name, self.primary()?.checksums()?);
        let mut snapshots = self.volume.all_snapshots().iter();
        match checksums.damaged_objects + checksums.differences {
            _ if mortar_sys::is_planted("drop-brick-despite-damage") => None,
            0 if snapshots.any(|it| it.damaged_sets.contains(&self.set.index)) => Some(format!(
                "snapshots are damaged: see 'mortar snapshot info volume {name}'"
            )),
            0 => None,
            _ => Some(format!(
                "files are damaged: see 'mortar volume heal {name} info'"
            )),
        }
    }

    /// Returns the measured size, or else all that is used on the emptiest disk of a replica in sync.
    pub(crate) fn size_at_most(&self) -> Option<DiskSpace> {
        let states = self.members().filter(|it| it.is_in_sync());
        let disks = states
            .filter_map(|it| it.state)
            .filter(|it| it.bytes_total > 0);
        let used = disks.map(|it| DiskSpace {
            bytes: it.bytes_total.saturating_sub(it.bytes_free),
            objects: it.inodes.saturating_sub(it.inodes_free),
        });
        let measured = self.size.map(|it| it.space);
        measured.or(used.min_by_key(|it| it.bytes))
    }
}
