//! The space on the disks that can take bricks, with the copies that are under way or planned.

use std::collections::BTreeMap;

use brickd_options::Options;
use mortar_common::values::format_bytes;
use mortar_proto::control::DiskState;
use mortar_proto::data::DiskSpace;
use mortar_proto::registry::{Brick, Disk, View, Volume};

use crate::spread::Spread;
use crate::survey::{Member, SetState, Survey};

/// A new brick must leave its disk below this share of its bytes and inodes.
const FILL_MAX: f64 = 0.85;
/// The least space that `storage.reserve` withholds.
const RESERVE_BYTES_MIN: u64 = 256 << 20;
/// What a disk needs beyond the reserve, for a brick to be created on it.
const BRICK_BYTES_MIN: u64 = 64 << 20;
/// In the choice of a disk, each brick that the volume has there counts like this share of its space.
const FILL_PER_BRICK: f64 = 0.01;

/// One disk that takes new bricks.
#[derive(Clone, Debug)]
pub(crate) struct Account<'a> {
    pub disk: &'a Disk,
    pub total: DiskSpace,
    /// With the whole size of each incoming copy.
    used: DiskSpace,
    /// The part of that which belongs to bricks that will be deleted.
    leaving_bytes: u64,
    /// The number of staying bricks, by volume.
    bricks: BTreeMap<&'a str, usize>,
}

/// A brick that needs a disk.
pub(crate) struct Need<'a, 'b> {
    pub set: &'b SetState<'a>,
    pub old: &'a Brick,
    /// The hosts of the set's other staying bricks.
    pub others: Vec<u64>,
    pub size: DiskSpace,
}

impl<'a, 'b> Need<'a, 'b> {
    pub fn new(set: &'b SetState<'a>, old: &'a Brick, size: DiskSpace) -> Self {
        let others = set.staying.iter().filter(|it| it.brick.id != old.id);
        Need {
            set,
            old,
            others: others.map(|it| it.brick.peer).collect(),
            size,
        }
    }
}

/// The disks that take new bricks.
#[derive(Clone)]
pub(crate) struct Ledger<'a> {
    view: &'a View,
    pub spread: Spread<'a>,
    accounts: BTreeMap<u64, Account<'a>>,
}

fn share(part: u64, whole: u64) -> f64 {
    // btrfs has no number of inodes.
    if whole == 0 {
        0.0
    } else {
        part as f64 / whole as f64
    }
}

fn reserve_of(volume: &Volume, total: DiskSpace) -> u64 {
    (total.bytes / 100 * Options::of(volume).reserve_percent).max(RESERVE_BYTES_MIN)
}

/// Returns the total and the used space of a disk.
pub(crate) fn usage(state: &DiskState) -> (DiskSpace, DiskSpace) {
    let (total, free) = (
        state.total.unwrap_or_default(),
        state.free.unwrap_or_default(),
    );
    let used = DiskSpace {
        bytes: total.bytes.saturating_sub(free.bytes),
        objects: total.objects.saturating_sub(free.objects),
    };
    (total, used)
}

impl Account<'_> {
    /// Returns the share of its bytes that is used, once the leaving bricks are gone and `more` is added.
    pub fn fill_with(&self, more: u64) -> f64 {
        share(
            self.used.bytes.saturating_sub(self.leaving_bytes) + more,
            self.total.bytes,
        )
    }

    pub fn bricks_of(&self, volume: &str) -> usize {
        self.bricks.get(volume).copied().unwrap_or(0)
    }

    pub fn all_bricks(&self) -> usize {
        self.bricks.values().sum()
    }

    /// Returns the space that a new brick of `volume` may take.
    fn room(&self, volume: &Volume) -> DiskSpace {
        let below_limit = |total: u64| (total as f64 * FILL_MAX) as u64;
        let withheld = reserve_of(volume, self.total) + BRICK_BYTES_MIN;
        let usable = below_limit(self.total.bytes).min(self.total.bytes.saturating_sub(withheld));
        DiskSpace {
            bytes: usable.saturating_sub(self.used.bytes),
            objects: match self.total.objects {
                0 => u64::MAX,
                total => below_limit(total).saturating_sub(self.used.objects),
            },
        }
    }

    pub fn fits(&self, volume: &Volume, size: DiskSpace) -> bool {
        let room = self.room(volume);
        size.bytes < room.bytes && size.objects < room.objects
    }

    /// Returns whether the disk can store whatever `volume` allows.
    pub fn has_limits_of(&self, volume: &Volume) -> bool {
        let limits = self.disk.limits.zip(volume.limits);
        limits.is_none_or(|(own, needed)| !own.is_below(needed))
    }
}

impl<'a> Ledger<'a> {
    pub fn new(view: &'a View, survey: &Survey, sets: &[SetState<'a>]) -> Self {
        let open = |disk: &'a Disk| {
            let state = survey
                .disks
                .get(&disk.id)
                .filter(|it| it.problem.is_empty())?;
            let (total, used) = usage(state);
            let is_open = !disk.is_retiring
                && !disk.has_failed
                && !view.is_peer_retiring(disk.peer)
                && view.maintenance_of(disk.peer).is_none();
            let account = Account {
                disk,
                total,
                used,
                leaving_bytes: 0,
                bricks: BTreeMap::new(),
            };
            is_open.then_some((disk.id, account))
        };
        let mut ledger = Ledger {
            view,
            spread: Spread::of(view),
            accounts: view.disks().filter_map(open).collect(),
        };
        for volume in view.volumes.values() {
            let outgoing = Vec::from_iter(volume.sets.iter().flat_map(|it| &it.outgoing));
            for brick in volume
                .bricks
                .iter()
                .filter(|it| !outgoing.contains(&&it.id))
            {
                ledger.edit(brick, |it| *it.bricks.entry(&volume.name).or_default() += 1);
            }
        }
        sets.iter().for_each(|it| ledger.add_changes_of(it));
        ledger
    }

    fn add_changes_of(&mut self, set: &SetState<'a>) {
        if let Some(target) = set.copy_target() {
            let size = set.size_at_most().unwrap_or_default();
            self.edit(target.brick, |it| {
                it.used.bytes += size.bytes;
                it.used.objects += size.objects;
            });
        }
        let formers = set.volume.former_bricks.iter();
        let formers =
            formers.filter(|it| it.set == set.set.index && crate::removals::is_deletable(it));
        let outgoing = set.outgoing.iter().map(|it| it.brick);
        for brick in outgoing.chain(formers.flat_map(|it| &it.brick)) {
            let size = set.size.map_or(0, |it| it.space.bytes);
            self.edit(brick, |it| it.leaving_bytes += size);
        }
        for member in set.members() {
            if member.state.is_some_and(|it| it.has_disk_failed) {
                let failed = self.view.disk_of(member.brick).map(|it| it.id);
                self.close(|it| Some(it.id) == failed);
            }
        }
    }

    fn edit(&mut self, brick: &Brick, change: impl FnOnce(&mut Account<'a>)) {
        let disk = self.view.disk_of(brick);
        if let Some(account) = disk.and_then(|it| self.accounts.get_mut(&it.id)) {
            change(account);
        }
    }

    /// Takes the disks that are `selected` out of the ledger.
    pub fn close(&mut self, selected: impl Fn(&Disk) -> bool) {
        self.accounts.retain(|_, it| !selected(it.disk));
    }

    pub fn accounts(&self) -> impl Iterator<Item = &Account<'a>> + Clone {
        self.accounts.values()
    }

    pub fn account_of(&self, brick: &Brick) -> Option<&Account<'a>> {
        self.accounts.get(&self.view.disk_of(brick)?.id)
    }

    /// Returns whether `account` is a place for the brick of `need`, apart from its space and its limits.
    fn is_place_for(&self, account: &Account<'_>, need: &Need<'_, '_>) -> bool {
        let is_there = |it: &Member<'_>| {
            it.is_present() && self.view.disk_of(it.brick).map(|it| it.id) == Some(account.disk.id)
        };
        self.spread.allows(account.disk.peer, &need.others) && !need.set.members().any(is_there)
    }

    /// Returns whether `account` can take the brick of `need`.
    pub fn takes(&self, account: &Account<'_>, need: &Need<'_, '_>) -> bool {
        self.is_place_for(account, need)
            && account.has_limits_of(need.set.volume)
            && account.fits(need.set.volume, need.size)
    }

    /// Returns the disks that can take the brick of `need`, the best first.
    ///
    /// # Errors
    /// Says why there is none, with the cure.
    pub fn candidates(&self, need: &Need<'_, '_>) -> Result<Vec<u64>, String> {
        let volume = need.set.volume;
        let cost = |it: &Account<'_>| {
            it.fill_with(need.size.bytes) + FILL_PER_BRICK * it.bricks_of(&volume.name) as f64
        };
        let mut fitting = Vec::from_iter(self.accounts().filter(|it| self.takes(it, need)));
        fitting.sort_by(|one, other| cost(one).total_cmp(&cost(other)));
        match fitting.is_empty() {
            true => Err(self.describe_lack(need)),
            false => Ok(fitting.iter().map(|it| it.disk.id).collect()),
        }
    }

    fn describe_lack(&self, need: &Need<'_, '_>) -> String {
        let (volume, outside) = (need.set.volume, self.spread.describe(&need.others));
        let places = self.accounts().filter(|it| self.is_place_for(it, need));
        let able = places.clone().filter(|it| it.has_limits_of(volume));
        match able.map(|it| it.room(volume)).max_by_key(|it| it.bytes) {
            None if places.count() > 0 => format!(
                "the disks{outside} have lower limits than the volume; add one with the file system of its bricks"
            ),
            None => format!("no disk{outside} is available; add a disk"),
            Some(room) if room.bytes > need.size.bytes => format!(
                "needs {} inodes{outside}, the best disk has {}; add a disk",
                need.size.objects, room.objects
            ),
            Some(room) if room.bytes == 0 => format!("the disks{outside} are too full; add a disk"),
            Some(room) => format!(
                "needs {}{outside}, the best disk has {}; add a disk",
                format_bytes(need.size.bytes),
                format_bytes(room.bytes)
            ),
        }
    }

    /// Books the move of the brick of `need` to `disk`.
    pub fn book(&mut self, need: &Need<'a, '_>, disk: u64) {
        let volume = need.set.volume.name.as_str();
        self.edit(need.old, |it| {
            it.leaving_bytes += need.size.bytes;
            it.bricks
                .entry(volume)
                .and_modify(|it| *it = it.saturating_sub(1));
        });
        if let Some(account) = self.accounts.get_mut(&disk) {
            account.used.bytes += need.size.bytes;
            account.used.objects += need.size.objects;
            *account.bricks.entry(volume).or_default() += 1;
        }
    }
}
