//! A further mount with `write-behind=full` logs changes in a directory of its own, beside any activity. Its link may be
//! slow, so that the activity meets changes that have not arrived. Its client may be killed meanwhile.

use std::time::Duration;

use mortar_common::FsError;

use super::activities::Kind;
use super::excuses::Excuses;
use crate::checker::Anomaly;
use crate::faults::isolate;
use crate::kernel::App;
use crate::os::network::move_away;
use crate::os::scheduler::{now, set_clock_error, sleep};
use crate::pauses;
use crate::plan::{CLIENTS, FULL, OTHER_CLIENT};
use crate::pool::eventually;
use crate::random::Random;
use crate::workload::bursts::Bursts;
use crate::world::World;

/// A change that takes longer has waited for a reply.
const LOGGING_TIME_MAX: Duration = Duration::from_millis(1);
const CHANGES_MIN: usize = 15;
const CHANGES_MAX: usize = 150;
const FURTHER_SLOTS: usize = 4;

/// The calls of a [`Logger`].
#[derive(Clone, Copy, PartialEq)]
enum Work {
    Mixed,
    Creates,
    /// In a set that is being drained, no create is logged.
    Renames,
}

/// The work of one episode.
pub struct Logger<'a> {
    world: &'a World,
    app: App,
    bursts: Bursts<'a>,
    work: Work,
    random: Random,
    outcome: Result<(), Anomaly>,
}

impl<'a> Logger<'a> {
    /// Begins a new tree, on the `mount` of the last episode if that has left one.
    pub fn new(world: &'a World, kind: Kind, mount: Option<App>, mut random: Random) -> Self {
        let new = || App::new(&world.mount_other(FULL));
        let app = mount.unwrap_or_else(new);
        let work = match kind {
            Kind::Migration if random.percent(70) => Work::Renames,
            Kind::Expansion if random.percent(90) => Work::Creates,
            _ => Work::Mixed,
        };
        // The names in the volume's root are spread over all sets and hash slots.
        let root = format!("/logged-{:x}", random.next());
        let mut bursts = Bursts::new(world, &app, &root).unwrap();
        app.list(&root).unwrap();
        if work == Work::Creates {
            // A new replica set takes over only some of the slots.
            let set = world.set_seen_by(&app, &root);
            for _ in 0..FURTHER_SLOTS {
                let prefix = format!("/slot-{:x}-", random.next());
                let made = world.create_in(set, &prefix, |it| world.apps()[0].mkdir(it).unwrap());
                bursts.adopt_directory(&made).unwrap();
            }
            world.sync_disks();
        }
        (0..4).for_each(|_| bursts.create_any(&mut random).unwrap());
        app.fsync_dir("").and_then(|()| bursts.sync(&app)).unwrap();
        move_away(
            OTHER_CLIENT,
            Duration::from_millis(random.pick(&[0, 20, 100, 100])),
        );
        set_clock_error(OTHER_CLIENT, random.pick(&[0, 30, 30, 600, 86_400]));
        Logger {
            world,
            app,
            bursts,
            work,
            random,
            outcome: Ok(()),
        }
    }

    /// Returns the replica set of its directory. Another mount would have to recall that.
    pub fn set(&self) -> u32 {
        self.world.set_seen_by(&self.app, &self.bursts.root)
    }

    /// Changes the tree until the activity `has_ended`, or a call fails. The link may fail right after a change
    /// was logged, and for longer than a lease.
    pub fn run(&mut self, excuses: &Excuses, has_ended: impl Fn() -> bool) {
        let (gap_max, lasts) = (
            self.random.pick(&[10, 30]),
            self.random.millis(1_000..3_000),
        );
        let mut will_fail = self.work != Work::Mixed && self.random.percent(85);
        let may_die = !will_fail && self.random.percent(40);
        if may_die {
            self.app.mount.allow_kills();
        }
        let mut counts = (0..CHANGES_MAX).take_while(|it| *it < CHANGES_MIN || !has_ended());
        self.outcome = std::thread::scope(|scope| {
            counts.try_for_each(|_| {
                sleep(self.random.millis(0..gap_max));
                let began = now();
                self.change()?;
                if may_die && self.random.percent(5) {
                    excuses.pauses.allow(&CLIENTS, pauses::OF_WRITE_LEASE);
                    self.app.mount.kill_client();
                    self.app.mount.restart_client();
                }
                if now() < began + LOGGING_TIME_MAX && std::mem::take(&mut will_fail) {
                    excuses
                        .pauses
                        .allow(&CLIENTS, lasts + pauses::OF_RETRANSMISSION);
                    let cut = isolate(OTHER_CLIENT);
                    scope.spawn(move || {
                        sleep(lasts);
                        drop(cut);
                    });
                }
                Ok(())
            })
        });
    }

    fn change(&mut self) -> Result<(), Anomaly> {
        // After a recall, only a listing tells the mount which names are free.
        if self.random.percent(10) {
            self.app.list(&self.bursts.root)?;
        }
        match self.work {
            Work::Mixed => self.bursts.change(&self.app, &mut self.random),
            Work::Creates => Ok(self.bursts.create_any(&mut self.random)?),
            Work::Renames => Ok(self.bursts.rename_any(&mut self.random)?),
        }
    }

    /// Puts a quota on a directory whose mkdir has just returned.
    pub fn limit_new_directory(&mut self, excuses: &Excuses) {
        if self.outcome.is_err() {
            return;
        }
        self.outcome = self.bursts.mkdir("limited").map_err(Anomaly::from);
        let limited = self.world.pool.volume(&format!(
            "quota v limit-usage {}/limited 1GB",
            self.bursts.root
        ));
        assert!(
            limited.is_ok() || self.outcome.is_err() || excuses.has_pauses(),
            "{limited:?}"
        );
    }

    /// Sends the log, while the disks may still refuse it.
    pub fn flush(&mut self) {
        let synced = self
            .bursts
            .close_journals()
            .and_then(|()| self.bursts.sync(&self.app));
        if self.outcome.is_ok() {
            self.outcome = synced.map_err(Anomaly::from);
        }
        move_away(OTHER_CLIENT, Duration::ZERO);
        set_clock_error(OTHER_CLIENT, 0);
    }

    /// Checks the tree after the recovery, and removes it. Returns the mount, unless that has failed.
    pub fn conclude(mut self, excuses: &Excuses) -> Option<App> {
        let (losses, other) = (
            excuses.losses(),
            App::new(&self.world.mounts[self.random.below(2)]),
        );
        let has_failed = [(); 2].iter().all(|()| self.app.fsync_dir("").is_err());
        let may_fail = excuses.has_restarted_all() || excuses.may_refuse_all();
        let verdict = match self.outcome {
            _ if losses.includes_unsynced => Ok(()),
            _ if has_failed && may_fail => self.bursts.verify_loss(&other),
            Ok(()) if has_failed => Err(Anomaly::Wrong("the log is lost".to_owned())),
            Ok(()) => self.bursts.verify(&other),
            Err(Anomaly::Failed(it))
                if it.error == FsError::NoSpace && excuses.lacks_space() && !has_failed =>
            {
                Ok(())
            }
            Err(Anomaly::Failed(it)) if it.error == FsError::Io && excuses.has_restarted_all() => {
                Ok(())
            }
            Err(anomaly) => Err(anomaly),
        };
        verdict.unwrap_or_else(|it| panic!("the logging mount: {it:?}"));
        eventually("the logged tree is removed", || {
            other
                .empty(&self.bursts.root)
                .and_then(|()| other.remove(&self.bursts.root))
        });
        eventually("the removal is synced", || other.fsync_dir(""));
        (!has_failed && losses.is_empty()).then_some(self.app)
    }
}
