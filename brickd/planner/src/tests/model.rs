//! The model pool.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use mortar_common::placement::Layout;
use mortar_proto::control::{
    BrickState, ChecksumState, CopyRole, Coverage, DiskState, Relocations,
};
use mortar_proto::data::DiskSpace;
use mortar_proto::layout::to_ranges;
use mortar_proto::registry::command::What;
use mortar_proto::registry::{
    Brick, BrickStatus, ChangeEpoch, Command, Copy, CreateVolume, Disk, Epoch, ForgetBrick,
    Inventory, Peer, PeerSettings, ReplicaSet, SetMovable, View, Volume, VolumeStatus,
};

use crate::{Change, Plan, SetId, Size, Step, Successor, Survey, Timers};

pub const TB: u64 = 1_000_000_000_000;
const BYTES_PER_SEC: u64 = 100_000_000;
const POLL: Duration = Duration::from_secs(3);

#[derive(Clone)]
pub struct Pool {
    pub view: View,
    pub disk_bytes: BTreeMap<u64, u64>,
    /// By set.
    pub data: Vec<u64>,
    pub dead_disks: BTreeSet<u64>,
    pub dead_hosts: BTreeSet<u64>,
    /// The sum of the sizes of all copies, and the time in which any ran.
    pub copied: u64,
    pub copy_time: Duration,
    timers: Timers,
    /// The bytes that each successor lacks.
    copies: BTreeMap<u64, u64>,
    seed: u64,
}

impl Pool {
    /// Creates a pool with an empty volume. `hosts` lists the sizes of their disks in TB.
    pub fn new(hosts: &[Vec<u64>], zones: usize, replica: u32, seed: u64) -> Pool {
        let mut pool = Pool {
            view: View {
                level: mortar_proto::wire::LEVEL,
                inventory: Some(Inventory::default()),
                ..View::default()
            },
            disk_bytes: BTreeMap::new(),
            data: Vec::new(),
            dead_disks: BTreeSet::new(),
            dead_hosts: BTreeSet::new(),
            copied: 0,
            copy_time: Duration::ZERO,
            timers: Timers::default(),
            copies: BTreeMap::new(),
            seed,
        };
        hosts.iter().for_each(|it| pool.add_host(it, zones));
        let mut volume = Volume {
            name: "v".to_owned(),
            replica,
            status: VolumeStatus::VolumeStarted.into(),
            options: HashMap::from([(brickd_options::MANAGED.key.to_owned(), "on".to_owned())]),
            ..Volume::default()
        };
        let survey = pool.survey();
        let count = crate::sets_for(&pool.view, &survey, &volume);
        for (index, disks) in
            (0..).zip(crate::place_sets(&pool.view, &survey, &volume, count).unwrap())
        {
            let bricks = Vec::from_iter(disks.iter().map(|it| pool.new_brick(*it)));
            volume.sets.push(ReplicaSet {
                index,
                bricks: bricks.iter().map(|it| it.id).collect(),
                ..ReplicaSet::default()
            });
            volume.bricks.extend(bricks);
        }
        volume.layout = to_ranges(&Layout::even(count as u32));
        pool.data = vec![0; count];
        for set in &mut volume.sets {
            set.epoch = Some(pool.epoch(1, &set.bricks));
        }
        pool.apply(What::CreateVolume(CreateVolume {
            volume: Some(volume),
        }));
        pool
    }

    /// Returns the next number of splitmix64.
    pub fn random(&mut self) -> u64 {
        self.seed = self.seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.seed ^ self.seed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ mixed >> 31
    }

    pub fn add_host(&mut self, disks: &[u64], zones: usize) {
        let number = self.view.peers.len();
        let peer = number as u64 + 1;
        let record = Peer {
            id: peer,
            host: format!("gfs{peer}"),
            ..Peer::default()
        };
        self.view.peers.insert(peer, record);
        let settings = PeerSettings {
            zone: number
                .checked_rem(zones)
                .map(|it| format!("rack{it}"))
                .unwrap_or_default(),
            ..PeerSettings::default()
        };
        self.inventory().peers.insert(peer, settings);
        for (slot, size) in disks.iter().enumerate() {
            let disk = Disk {
                id: self.random(),
                peer,
                path: format!("/disks/{slot}"),
                ..Disk::default()
            };
            self.disk_bytes.insert(disk.id, size * TB);
            self.inventory().disks.insert(disk.id, disk);
        }
    }

    pub fn inventory(&mut self) -> &mut Inventory {
        self.view.inventory.as_mut().unwrap()
    }

    pub fn volume(&self) -> &Volume {
        &self.view.volumes["v"]
    }

    fn new_brick(&mut self, disk: u64) -> Brick {
        let (id, disk) = (self.random(), self.view.disk(disk).unwrap());
        Brick {
            id,
            peer: disk.peer,
            path: format!("{}/{id}", disk.path),
            disk: disk.id,
            ..Brick::default()
        }
    }

    fn epoch(&mut self, number: u64, bricks: &[u64]) -> Epoch {
        let in_sync = bricks.iter().map(|it| Copy {
            brick: *it,
            incarnation: 1,
        });
        Epoch {
            number,
            id: self.random(),
            in_sync: in_sync.collect(),
            primary: bricks[0],
        }
    }

    #[track_caller]
    pub fn apply(&mut self, what: What) {
        let command = Command { what: Some(what) };
        assert_eq!(
            brickd_registry::apply(&mut self.view, &command).refusal,
            "",
            "{command:?}"
        );
    }

    pub fn is_alive(&self, brick: &Brick) -> bool {
        !self.dead_disks.contains(&brick.disk) && !self.dead_hosts.contains(&brick.peer)
    }

    /// Returns the disks of the staying bricks of each set.
    pub fn disks_of_sets(&self) -> Vec<Vec<u64>> {
        let disks =
            HashMap::<u64, u64>::from_iter(self.volume().bricks.iter().map(|it| (it.id, it.disk)));
        let sets = self.volume().sets.iter();
        Vec::from_iter(sets.map(|set| set.staying().iter().map(|it| disks[it]).collect()))
    }

    /// Returns the used bytes of each disk.
    pub fn used(&self) -> BTreeMap<u64, u64> {
        let mut used = BTreeMap::from_iter(self.disk_bytes.keys().map(|it| (*it, 0)));
        for volume in self.view.volumes.values() {
            let sets = volume
                .sets
                .iter()
                .flat_map(|set| set.bricks.iter().map(|it| (*it, set.index)));
            let sets = HashMap::<u64, u32>::from_iter(sets);
            let members = volume.bricks.iter().map(|it| (it, sets[&it.id]));
            let formers = volume
                .former_bricks
                .iter()
                .map(|it| (it.brick.as_ref().unwrap(), it.set));
            for (brick, set) in members.chain(formers) {
                let lacking = self.copies.get(&brick.id).unwrap_or(&0);
                *used.get_mut(&brick.disk).unwrap() += self.data[set as usize] - lacking;
            }
        }
        used
    }

    /// Writes `bytes`, or until every set has a full disk. Returns what the volume then holds.
    pub fn fill(&mut self, bytes: u64) -> u64 {
        let (sets, mut left) = (self.disks_of_sets(), bytes as f64);
        let mut counts = BTreeMap::<u64, f64>::new();
        sets.iter()
            .flatten()
            .for_each(|it| *counts.entry(*it).or_default() += 1.0);
        while left > 1e6 {
            let used = self.used();
            let free = |disk: &u64| self.disk_bytes[disk].saturating_sub(used[disk]) as f64;
            let weight = |disks: &Vec<u64>| match disks.iter().all(|it| free(it) > 1e6) {
                true => disks
                    .iter()
                    .map(|it| self.disk_bytes[it] as f64 / counts[it])
                    .fold(f64::MAX, f64::min),
                false => 0.0,
            };
            let weights = Vec::from_iter(sets.iter().map(weight));
            let (mut rates, sum) = (BTreeMap::<u64, f64>::new(), weights.iter().sum::<f64>());
            if sum == 0.0 {
                break;
            }
            for (disks, weight) in sets.iter().zip(&weights).filter(|it| *it.1 > 0.0) {
                disks
                    .iter()
                    .for_each(|it| *rates.entry(*it).or_default() += weight);
            }
            let step = rates
                .iter()
                .map(|(disk, rate)| free(disk) / rate)
                .fold(left / sum, f64::min);
            for (size, weight) in self.data.iter_mut().zip(weights) {
                *size += (step * weight) as u64;
            }
            left -= step * sum;
        }
        self.data.iter().sum()
    }

    pub fn survey(&self) -> Survey {
        let (used, mut survey) = (self.used(), Survey::default());
        survey.voters = self.view.peers.len().min(7);
        let space = |bytes| Some(DiskSpace { bytes, objects: 0 });
        for disk in self
            .view
            .disks()
            .filter(|it| !self.dead_hosts.contains(&it.peer))
        {
            let total = self.disk_bytes[&disk.id];
            let state = DiskState {
                problem: if self.dead_disks.contains(&disk.id) {
                    "dead"
                } else {
                    ""
                }
                .to_owned(),
                total: space(total),
                free: space(total.saturating_sub(used[&disk.id])),
                ..DiskState::default()
            };
            survey.disks.insert(disk.id, state);
        }
        for volume in self.view.volumes.values() {
            let bricks =
                HashMap::<u64, &Brick>::from_iter(volume.bricks.iter().map(|it| (it.id, it)));
            for set in &volume.sets {
                let epoch = set.epoch.as_ref().unwrap();
                for brick in set.bricks.iter().map(|it| bricks[it]) {
                    let Some(disk) = survey.disks.get(&brick.disk) else {
                        continue;
                    };
                    let state = BrickState {
                        online: self.is_alive(brick) && brick.status() == BrickStatus::BrickUp,
                        role: if epoch.primary == brick.id {
                            CopyRole::CopyPrimary
                        } else {
                            CopyRole::CopyBackup
                        }
                        .into(),
                        epoch_number: epoch.number,
                        incarnation: 1,
                        bytes_total: self.disk_bytes[&brick.disk],
                        bytes_free: disk.free.unwrap().bytes,
                        relocations: Some(Relocations::default()),
                        checksums: Some(ChecksumState {
                            coverage: Coverage::Complete.into(),
                            scrubbed_epoch: epoch.id,
                            ..ChecksumState::default()
                        }),
                        ..BrickState::default()
                    };
                    survey.bricks.insert(brick.id, state);
                }
                let id = SetId {
                    volume: volume.name.clone(),
                    index: set.index,
                };
                let size = Size {
                    space: space(self.data[set.index as usize]).unwrap(),
                    is_stale: false,
                };
                survey.sizes.insert(id, size);
            }
        }
        survey
    }

    /// Evicts the bricks that do not run, and admits those that are complete.
    fn change_epochs(&mut self) {
        let volume = self.volume().clone();
        let running = volume
            .bricks
            .iter()
            .filter(|it| self.is_alive(it) && it.status() == BrickStatus::BrickUp);
        let running = BTreeSet::from_iter(running.map(|it| it.id));
        for set in &volume.sets {
            let epoch = set.epoch.as_ref().unwrap();
            let mut next = set.bricks.clone();
            next.retain(|it| running.contains(it) && self.copies.get(it).is_none_or(|it| *it == 0));
            next.sort_by_key(|it| (*it != epoch.primary, !epoch.lists(*it)));
            let is_same =
                next.len() == epoch.in_sync.len() && next.iter().all(|it| epoch.lists(*it));
            if next.first().is_some_and(|it| epoch.lists(*it)) && !is_same {
                let next = Some(self.epoch(epoch.number + 1, &next));
                self.apply(What::ChangeEpoch(ChangeEpoch {
                    volume: "v".to_owned(),
                    set: set.index,
                    expect_number: epoch.number,
                    expect_id: epoch.id,
                    next,
                    lone: Vec::new(),
                }));
            }
        }
    }

    pub fn grow(&mut self) {
        let bricks = self.volume().bricks.iter().map(|it| it.id).collect();
        let volume = "v".to_owned();
        self.apply(What::SetMovable(SetMovable { volume, bricks }));
    }

    /// Runs the planner until it has nothing left to do, and shows each step to `check` before it is taken.
    /// Returns the last plan.
    pub fn settle(&mut self, mut check: impl FnMut(&Pool, &Step)) -> Plan {
        let mut elapsed = POLL;
        let mut quiet_polls = 0;
        for _ in 0..20_000 {
            self.change_epochs();
            let survey = self.survey();
            self.timers.advance(&self.view, &survey, elapsed);
            let plan = crate::plan(&self.view, &survey, &self.timers);
            let view = self.view.clone();
            let mut has_acted = false;
            for step in &plan.steps {
                check(self, step);
                has_acted |= self.take(&view, step);
            }
            let copying = self.copying();
            let next_end = copying.iter().map(|it| self.copies[it]).min();
            elapsed = match next_end {
                _ if has_acted => POLL,
                Some(bytes) => Duration::from_secs(bytes.div_ceil(BYTES_PER_SEC)),
                None => Duration::from_secs(1_000),
            };
            quiet_polls = if has_acted || next_end.is_some() {
                0
            } else {
                quiet_polls + 1
            };
            if quiet_polls > 4 {
                return plan;
            }
            self.copy_time += elapsed * u32::from(next_end.is_some());
            for brick in copying {
                let lacking = self.copies.get_mut(&brick).unwrap();
                *lacking = lacking.saturating_sub(elapsed.as_secs() * BYTES_PER_SEC);
            }
        }
        panic!("the planner does not end");
    }

    /// Returns the successors that are being filled.
    fn copying(&self) -> Vec<u64> {
        let volume = self.volume();
        let is_alive = |id| volume.brick(id).is_some_and(|it| self.is_alive(it));
        let served = volume
            .sets
            .iter()
            .filter(|it| !it.filling.is_empty() && is_alive(it.epoch.as_ref().unwrap().primary));
        let targets = served.flat_map(ReplicaSet::copy_targets);
        targets
            .filter(|it| self.copies[it] > 0 && is_alive(*it))
            .collect()
    }

    /// Takes a `step` that was planned for `view`. Returns whether that has changed anything.
    fn take(&mut self, view: &View, step: &Step) -> bool {
        let volume = "v".to_owned();
        match step {
            Step::Change(set, change) => {
                let new = match change {
                    Change::Substitute(_, Successor::OnDisk(disk)) => Some(self.new_brick(*disk)),
                    _ => None,
                };
                if let Some(new) = &new {
                    self.copies.insert(new.id, self.data[set.index as usize]);
                    self.copied += self.data[set.index as usize];
                }
                self.apply(change.command(view, set, new).unwrap());
            }
            Step::Delete(_, brick) => {
                let formers = self.volume().former_bricks.iter().flat_map(|it| &it.brick);
                if !formers
                    .filter(|it| it.id == *brick)
                    .all(|it| self.is_alive(it))
                {
                    return false;
                }
                self.apply(What::ForgetBrick(ForgetBrick {
                    volume,
                    brick: *brick,
                    keeps_record: false,
                }))
            }
            Step::EndGrowth(_) => self.apply(What::SetMovable(SetMovable {
                volume,
                bricks: Vec::new(),
            })),
            Step::Scrub(..)
            | Step::Measure(..)
            | Step::MarkFailed(_)
            | Step::EndMaintenance { .. } => {
                panic!("the model never needs {step:?}")
            }
        }
        true
    }

    /// Returns how much faster the copies were than one at a time.
    pub fn speed_up(&self) -> f64 {
        (self.copied / BYTES_PER_SEC) as f64 / self.copy_time.as_secs_f64()
    }
}
