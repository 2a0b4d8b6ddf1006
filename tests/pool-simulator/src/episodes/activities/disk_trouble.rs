//! Disks and hosts of a managed volume die for good, return or flap, and administrators retire, grow and reboot.
//! In the end every replica set is redundant, or the planner's reason is true.
//!
//! A lost host is cut off instead of killed, so that any strike can still choose it.

use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use super::silent_damage::SilentDamage;
use crate::episodes::excuses::Excuses;
use crate::faults::isolate;
use crate::managed::{POLL, PlanLine, REBUILD_DELAY, disk_name, wait_for_steps};
use crate::os::disk::{self, Disk};
use crate::os::network::address_of;
use crate::os::scheduler::{now, observe, sleep};
use crate::os::{Host, log};
use crate::pool::{PATIENCE, Pool, Replica, eventually};
use crate::random::Random;
use crate::world::World;

/// A reason that lasts this long is not the passing effect of a strike.
const LASTING: Duration = Duration::from_secs(18);

#[derive(Clone, Copy, PartialEq, Debug)]
enum Trouble {
    LostHost,
    /// It returns at any time, also during its rebuild.
    AbsentHost,
    FlappingHost,
    DeadDisk,
    UnmountedDisk,
    ZoneOutage,
    Retirement,
    Growth,
    Replacement,
    Maintenance,
}

const TROUBLES: [Trouble; 13] = [
    Trouble::LostHost,
    Trouble::LostHost,
    Trouble::AbsentHost,
    Trouble::AbsentHost,
    Trouble::FlappingHost,
    Trouble::DeadDisk,
    Trouble::UnmountedDisk,
    Trouble::ZoneOutage,
    Trouble::Retirement,
    Trouble::Retirement,
    Trouble::Growth,
    Trouble::Replacement,
    Trouble::Maintenance,
];

/// Ends a fault.
type Cure = Box<dyn FnOnce() + Send>;

pub struct DiskTrouble {
    trouble: Trouble,
    host: Host,
    disk: PathBuf,
    /// The volume's bricks before it.
    bricks: Vec<String>,
    cures: Mutex<Vec<Cure>>,
    /// A host that is lost during the first copy, and returns soon.
    second: Option<Host>,
    damage: Option<SilentDamage>,
    random: Random,
}

/// A crashed brick waits ten minutes for the absent one before it verifies its files alone.
const IN_DOUBT: &str = "the files of a crashed brick";

fn is_lasting(line: &PlanLine) -> bool {
    line.outlook == "blocked" || line.text.contains(IN_DOUBT)
}

fn cut_off(pool: &Pool, host: Host) -> Cure {
    pool.lost.lock().unwrap().push(host);
    let cut = isolate(host);
    Box::new(move || drop(cut))
}

impl DiskTrouble {
    /// Begins the trouble at the brick `victim`, and waits until the planner is at some step of its work.
    pub fn prepare(
        world: &World,
        victim: &Replica,
        damage: Option<SilentDamage>,
        mut random: Random,
    ) -> Self {
        let (pool, host) = (&world.pool, victim.host);
        let mut disks = Disk(host).both_paths().into_iter();
        let others = pool.joined().iter().copied().filter(|it| *it != host);
        let mut this = DiskTrouble {
            trouble: random.pick(&TROUBLES),
            host,
            disk: disks.find(|it| victim.path.starts_with(it)).unwrap(),
            bricks: pool.bricks(),
            cures: Mutex::default(),
            second: random.any(others).filter(|_| random.percent(20)),
            damage,
            random: random.fork(),
        };
        if this.trouble == Trouble::ZoneOutage && pool.zone_of(host).len() == 1 {
            this.trouble = Trouble::LostHost;
        }
        println!(
            "  {:?} of {}, then {:?}",
            this.trouble,
            this.name(),
            this.second
        );
        let cures = this.begin(pool, victim, &mut random);
        *this.cures.lock().unwrap() = cures;
        let limit = match this.trouble {
            Trouble::Maintenance | Trouble::FlappingHost => POLL,
            _ => REBUILD_DELAY + 4 * POLL,
        };
        wait_for_steps(random.pick(&[0, 1, 1, 1, 2, 3]), limit);
        this
    }

    /// Returns whether a set may be without any replica for a while.
    pub fn has_second_loss(&self) -> bool {
        self.second.is_some()
    }

    /// Returns what `disk retire` and `disk purge` call the victim.
    fn name(&self) -> String {
        match self.trouble {
            Trouble::DeadDisk | Trouble::UnmountedDisk | Trouble::Growth => {
                disk_name(self.host, &self.disk)
            }
            _ => address_of(self.host).to_string(),
        }
    }

    fn begin(&self, pool: &Pool, victim: &Replica, random: &mut Random) -> Vec<Cure> {
        let (host, name) = (self.host, self.name());
        // The pool may have no room for it, or have just lost its leader.
        let try_to = |words: String| drop(pool.mortar(&words));
        match self.trouble {
            Trouble::LostHost | Trouble::AbsentHost => return vec![cut_off(pool, host)],
            Trouble::ZoneOutage => {
                return pool
                    .zone_of(host)
                    .into_iter()
                    .map(|it| cut_off(pool, it))
                    .collect();
            }
            Trouble::DeadDisk => return vec![Box::new(disk::break_down(&self.disk))],
            Trouble::UnmountedDisk => {
                return vec![Box::new(
                    pool.while_killed(&[host], || disk::unmount(&self.disk)),
                )];
            }
            Trouble::FlappingHost => {}
            Trouble::Retirement => try_to(format!("disk retire {name}")),
            Trouble::Growth => {
                // The disk is emptied first, so that it is as good as new.
                try_to(format!("disk retire {name}"));
                wait_for_steps(random.below(8), 10 * POLL);
                try_to(format!("disk retire {name} stop"));
                try_to("volume grow v".to_owned());
            }
            Trouble::Replacement => try_to(format!(
                "volume replace-brick v {victim} {} commit force",
                pool.new_brick(host)
            )),
            Trouble::Maintenance => {
                pool.command(&format!("peer maintenance {name} start"));
                return vec![cut_off(pool, host)];
            }
        }
        Vec::new()
    }

    fn cure(&self, pool: &Pool) {
        let cures = std::mem::take(&mut *self.cures.lock().unwrap());
        cures.into_iter().for_each(|cure| cure());
        pool.lost.lock().unwrap().clear();
        if self.trouble == Trouble::DeadDisk {
            eventually("the failed bricks are started", || {
                pool.volume("start v force")
            });
        }
    }

    fn has_bricks(&self, pool: &Pool) -> bool {
        let prefix = self.name() + if self.name().contains('/') { "/" } else { ":" };
        pool.bricks().iter().any(|it| it.starts_with(&prefix))
    }

    pub fn run(&self, world: &World, excuses: &Excuses) {
        let (pool, mut random) = (&world.pool, self.random.clone());
        if let Some(second) = self.second.filter(|_| self.trouble != Trouble::ZoneOutage) {
            excuses.record_strike();
            let _cut = isolate(second);
            sleep(random.millis(0..2 * REBUILD_DELAY.as_millis() as u64));
        }
        match self.trouble {
            Trouble::AbsentHost => sleep(random.millis(0..6_000)),
            Trouble::FlappingHost => {
                for _ in 0..random.within(1..4) {
                    let cut = isolate(self.host);
                    sleep(random.millis(5_000..14_000));
                    drop(cut);
                    sleep(random.millis(0..5_000));
                }
            }
            Trouble::ZoneOutage | Trouble::Maintenance => {
                sleep(REBUILD_DELAY + 2 * POLL);
                let (bricks, lost) = (pool.bricks(), pool.lost.lock().unwrap().clone());
                // The planner knows of a host only by its bricks.
                let is_known = |host: &Host| self.bricks.iter().any(|it| pool.host_of(it) == *host);
                let mut own = self
                    .bricks
                    .iter()
                    .filter(|it| lost.contains(&pool.host_of(it)));
                assert!(
                    !lost.iter().all(is_known) || own.all(|it| bricks.contains(it)),
                    "{:?} has caused a rebuild",
                    self.trouble
                );
            }
            Trouble::LostHost | Trouble::DeadDisk | Trouble::UnmountedDisk => {
                let reasons = self.wait_for_planner(pool);
                reasons
                    .iter()
                    .for_each(|it| self.check_reason(world, it, excuses));
                if reasons.is_empty() && !self.has_bricks(pool) {
                    return;
                }
            }
            Trouble::Retirement | Trouble::Growth | Trouble::Replacement => sleep(4 * POLL),
        }
        self.cure(pool);
    }

    /// Waits until the plan is empty, or only has lasting reasons to do nothing. Returns those.
    fn wait_for_planner(&self, pool: &Pool) -> Vec<PlanLine> {
        let (deadline, mut last) = (now() + PATIENCE, (now(), Vec::new()));
        loop {
            sleep(POLL);
            let Ok(plan) = pool.plan() else { continue };
            if plan != last.1 {
                last = (now(), plan);
            } else if plan.is_empty() && now() >= last.0 + 2 * POLL
                || plan.iter().any(is_lasting) && now() >= last.0 + LASTING
            {
                return plan;
            }
            assert!(now() < deadline, "the planner does not end: {:?}", last.1);
        }
    }

    fn check_reason(&self, world: &World, line: &PlanLine, excuses: &Excuses) {
        let has = |text| line.text.contains(text);
        let is_true = if has("has no primary") {
            let status = world
                .pool
                .volume("status v --check")
                .unwrap_or_else(|it| it);
            status.contains("no primary")
        } else if has(IN_DOUBT) {
            let status = world.pool.command("volume bitrot v scrub status --json");
            status.contains("\"in_doubt\":true")
                || world.pool.plan().is_ok_and(|it| !it.contains(line))
        } else if has("no checksums") {
            // Damage can cost an object its checksum, and a crash the record that all have one.
            let status = world.pool.command("volume bitrot v scrub status --json");
            status.contains("partial") || world.pool.plan().is_ok_and(|it| !it.contains(line))
        } else if has("damaged") {
            self.damage.is_some()
        } else if has("is available") {
            world.plan.replicas == 3 && world.plan.peers == 3
        } else {
            // Others wait for a set that is blocked.
            line.outlook != "blocked" && (self.damage.is_some() || excuses.strikes() > 0)
        };
        assert!(is_true, "the planner's reason is wrong: {}", line.text);
    }

    /// Brings the hardware back or replaces it, checks what is left, and purges the former bricks.
    pub fn conclude(mut self, world: &World, excuses: &Excuses) {
        let (pool, name) = (&world.pool, self.name());
        let is_rebuilt = !self.cures.lock().unwrap().is_empty();
        let is_wiped = is_rebuilt && self.random.percent(50);
        self.cure(pool);
        if is_wiped {
            let is_lost = |it: &PathBuf| self.trouble == Trouble::LostHost || *it == self.disk;
            let disks = Disk(self.host).both_paths().into_iter().filter(is_lost);
            log::allowing_unclean_stops(|| {
                pool.while_stopped(&[self.host], || {
                    disks.for_each(|it| Disk(self.host).install(&it))
                })
            });
        }
        match self.trouble {
            Trouble::Maintenance => drop(pool.command(&format!("peer maintenance {name} stop"))),
            Trouble::Retirement if self.random.percent(50) => self.wait_for_planner(pool).clear(),
            _ => {}
        }
        // That also ends a retirement.
        pool.add_disks(&[self.host], "--replace");
        if let Some(damage) = self.damage.take() {
            damage.conclude(world, excuses);
        }
        pool.wait_until_planned(world.plan.replicas);
        if is_rebuilt && !is_wiped {
            sleep(POLL);
            let own = self.bricks.iter().filter_map(|it| it.split_once(':'));
            let paths = own
                .map(|it| Path::new(it.1))
                .filter(|it| it.starts_with(&self.disk));
            for path in paths {
                assert!(
                    observe(|| path.exists()),
                    "{} was deleted unasked",
                    path.display()
                );
            }
        }
        // It may have nothing to purge.
        drop(pool.mortar(&format!("disk purge {}", address_of(self.host))));
    }
}
