//! The client process of a mount is killed, and its successor continues.

use std::time::Duration;

use libc::{O_APPEND, O_CREAT, O_EXCL, O_RDONLY, O_RDWR, O_TRUNC, O_WRONLY};
use mortar_common::FsError;
use mortar_proto::data::LockType;

use super::sessions::during;
use super::{NO_LEASES, SPREAD, assert_fails, scenarios};
use crate::faults::{Fault, ServerFault};
use crate::kernel::App;
use crate::os::scheduler::sleep;
use crate::plan::{CLIENTS, PEERS};
use crate::random::Random;
use crate::workload::Workload;
use crate::world::World;

scenarios! {
    each_change_is_applied_once_wherever_its_client_dies {}
    each_change_is_applied_once_wherever_its_client_dies as spread { sets: 3, parts: &[SPREAD] }
    changes_are_applied_once_during_failovers_and_a_drain { sets: 3, parts: &[SPREAD] }
    workloads_see_no_kill { sets: 2, parts: &[SPREAD] }
    workloads_see_no_kill as without_leases { mount_options: NO_LEASES }
    opens_locks_and_mappings_outlive_the_client { sets: 2 }
    the_kernel_serves_no_name_that_was_removed_during_a_restart {}
    moves_during_a_restart_make_no_cycle { sets: 2 }
    a_delayed_release_frees_no_file_that_is_open_again { mount_options: NO_LEASES }
    a_lock_that_was_lost_stays_lost { sets: 2, parts: &[SPREAD] }
    a_loss_is_reported_wherever_the_client_dies { replicas: 1 }
}

/// One seed kills the client at every so many locks.
const STRIDE: u64 = 24;

fn apps(world: &World) -> [App; 3] {
    world.mounts[0].allow_kills();
    world.apps()
}

pub(super) fn restart(app: &App) {
    app.mount.kill_client();
    app.mount.restart_client();
}

/// Kills the client of `app` in the middle of calls.
struct Killer<'a> {
    app: &'a App,
    random: &'a mut Random,
    locks: u64,
    has_killed: bool,
}

impl Killer<'_> {
    /// Repeats `round` with later and later kills, until its calls complete before.
    fn sweep(app: &App, random: &mut Random, round: impl Fn(&mut Killer<'_>)) {
        let mut killer = Killer {
            app,
            locks: random.within(0..STRIDE),
            random,
            has_killed: true,
        };
        while std::mem::take(&mut killer.has_killed) {
            round(&mut killer);
            killer.locks += STRIDE.max(killer.locks / 4);
        }
        assert!(killer.locks >= 2 * STRIDE, "no call was interrupted");
    }

    /// Runs `call`, and then `meanwhile` while the client is dead. The successor may die in its replay.
    fn run_with<T: Send>(
        &mut self,
        call: impl FnOnce() -> T + Send,
        meanwhile: impl FnOnce(),
    ) -> T {
        let (mount, mut meanwhile) = (&self.app.mount, Some(meanwhile));
        mount.set_trap(Some(self.locks));
        std::thread::scope(|scope| {
            // The kernel sends RELEASE after the call has returned.
            let call = scope.spawn(|| (call(), sleep(Duration::from_millis(50))).0);
            while mount.wait_for_trap(|| call.is_finished()) {
                self.has_killed = true;
                mount.kill_client();
                meanwhile.take().into_iter().for_each(|it| it());
                mount.set_trap(self.random.percent(25).then(|| self.random.within(0..100)));
                mount.restart_client();
            }
            mount.set_trap(None);
            call.join().unwrap()
        })
    }

    fn run<T: Send>(&mut self, call: impl FnOnce() -> T + Send) -> T {
        self.run_with(call, || ())
    }
}

fn each_change_is_applied_once_wherever_its_client_dies(world: &World, random: &mut Random) {
    let [app, other, _] = &apps(world);
    let there = world.mkdir_in(world.plan.sets as u32 - 1, "/top/there");
    let (moved, linked) = (&format!("{there}/d"), &format!("{there}/f"));
    Killer::sweep(app, random, |killer| {
        killer.run(|| app.mkdir("/top/d")).unwrap();
        let log = killer
            .run(|| app.open("/top/f", O_CREAT | O_EXCL | O_WRONLY | O_APPEND))
            .unwrap();
        killer.run(|| log.write(0, b"once")).unwrap();
        assert_eq!(other.load("/top/f").unwrap(), b"once");
        let file = killer.run(|| app.open("/top/f", O_RDWR)).unwrap();
        let punch = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
        let overwrites: [(&(dyn Fn() -> _ + Sync), &[u8]); 4] = [
            (&|| file.write(0, b"ON"), b"ONce"),
            (&|| file.truncate(1), b"o"),
            (&|| file.fallocate(punch, 0, 1), b"\0nce"),
            (&|| app.open("/top/f", O_WRONLY | O_TRUNC).map(drop), b""),
        ];
        for (change, mut expected) in overwrites {
            other.store("/top/f", b"once").unwrap();
            killer
                .run_with(change, || {
                    if other.load("/top/f").unwrap() == expected {
                        expected = b"newer";
                        other.store("/top/f", expected).unwrap();
                    }
                })
                .unwrap();
            assert_eq!(
                [other, app].map(|it| it.load("/top/f").unwrap()),
                [expected; 2]
            );
        }
        killer.run(|| file.lock(LockType::LockWrite)).unwrap();
        killer.run(|| file.close()).unwrap();
        killer.run(|| app.link("/top/f", linked)).unwrap();
        killer.run(|| app.rename("/top/d", moved)).unwrap();
        killer
            .run(|| app.rename_with("/top/f", moved, libc::RENAME_EXCHANGE))
            .unwrap();
        assert_eq!(other.stat(moved).unwrap().nlink, 2);
        assert_eq!(other.stat("/top/f").unwrap().file_type(), libc::S_IFDIR);
        assert!(
            world
                .pool
                .run("status v locks --json")
                .contains("\"locks\":[]")
        );
        app.remove(moved).unwrap();
        drop(log);
        [linked, "/top/f"]
            .iter()
            .for_each(|it| killer.run(|| app.remove(it)).unwrap());
    });
}

fn changes_are_applied_once_during_failovers_and_a_drain(world: &World, random: &mut Random) {
    let mut own = random.fork();
    std::thread::scope(|scope| {
        let changes =
            scope.spawn(|| each_change_is_applied_once_wherever_its_client_dies(world, random));
        for round in (0..12).take_while(|_| !changes.is_finished()) {
            sleep(own.millis(2_000..5_000));
            match round {
                4 => world.remove_set(0),
                _ => Fault::Server(own.pick(&PEERS), ServerFault::Kill)
                    .run(world, own.millis(0..1_000)),
            }
        }
    });
}

fn workloads_see_no_kill(world: &World, random: &mut Random) {
    world.mounts.iter().for_each(|it| it.allow_kills());
    let (faults, own) = (
        CLIENTS.map(|it| Fault::KillClient(it, random.next())),
        random.fork(),
    );
    std::thread::scope(|scope| {
        scope.spawn(|| Workload::SharedLog.run(world, "/top/log", own));
        world.under_load(random, || {
            faults
                .iter()
                .for_each(|it| it.run(world, Duration::from_secs(4)))
        });
    });
}

fn opens_locks_and_mappings_outlive_the_client(world: &World, _: &mut Random) {
    let [app, other, _] = &apps(world);
    let paths = ["/top/locked", "/top/mapped", "/top/leased"];
    paths
        .iter()
        .for_each(|it| other.store(it, b"data").unwrap());
    // After the grace period, and with leases on the files.
    sleep(Duration::from_secs(10));
    let [locked, mapped] = [0, 1].map(|it| app.open(paths[it], O_RDWR).unwrap());
    locked.lock(LockType::LockWrite).unwrap();
    locked.read().unwrap();
    mapped.store(0, b'D').unwrap();
    let leased = app.open(paths[2], O_RDONLY).unwrap();
    app.mount.kill_client();
    other.remove(paths[2]).unwrap();
    other
        .open(paths[1], O_WRONLY | O_APPEND)
        .unwrap()
        .write(0, b"more")
        .unwrap();
    app.mount.restart_client();
    let rival = other.open(paths[0], O_RDWR).unwrap();
    during(
        || rival.lock(LockType::LockWrite),
        || locked.lock(LockType::LockUnlock).unwrap(),
    )
    .unwrap();
    during(
        || locked.lock(LockType::LockWrite),
        || {
            restart(app);
            rival
                .write(0, b"DATA")
                .and_then(|()| rival.close())
                .unwrap();
        },
    )
    .unwrap();
    locked
        .store(0, b'x')
        .and_then(|()| locked.write_back(0, Duration::ZERO))
        .unwrap();
    assert_eq!(other.load(paths[0]).unwrap(), b"xATA");
    mapped
        .set_mode(0o600)
        .and_then(|()| mapped.write_back(0, Duration::ZERO))
        .unwrap();
    assert_eq!(other.load(paths[1]).unwrap(), b"Datamore");
    sleep(Duration::from_secs(3));
    assert_eq!(leased.read().unwrap(), b"data");
}

fn the_kernel_serves_no_name_that_was_removed_during_a_restart(world: &World, _: &mut Random) {
    let [app, other, _] = &apps(world);
    other.store("/top/f", b"").unwrap();
    sleep(Duration::from_secs(5));
    app.stat("/top/f").unwrap();
    restart(app);
    other.remove("/top/f").unwrap();
    assert_fails(app.stat("/top/f"), FsError::NotFound);
}

fn moves_during_a_restart_make_no_cycle(world: &World, _: &mut Random) {
    let [app, other, _] = &apps(world);
    let [one, two] = [0, 1].map(|it| world.mkdir_in(it, &format!("/top/in{it}-")));
    let [below_one, below_two] =
        [(1, &one), (0, &two)].map(|(set, it)| world.mkdir_in(set, &format!("{it}/below{set}-")));
    app.mount.set_trap(Some(0));
    let outcome = during(
        || app.rename(&one, &format!("{below_two}/one")),
        || {
            app.mount.kill_client();
            other.rename(&two, &format!("{below_one}/two")).unwrap();
            app.mount.restart_client();
        },
    );
    assert_fails(outcome, FsError::NotFound);
}

fn a_delayed_release_frees_no_file_that_is_open_again(world: &World, _: &mut Random) {
    let [app, other, _] = &apps(world);
    other.store("/top/f", b"data").unwrap();
    sleep(Duration::from_secs(10));
    let busy = [0, 1, 2].map(|it| app.open(&format!("/top/{it}"), O_CREAT | O_WRONLY).unwrap());
    let file = app.open("/top/f", O_WRONLY).unwrap();
    // Other changes occupy the slots that the successor will use.
    let delay = |ms| crate::os::network::delay_requests(CLIENTS[0], Duration::from_millis(ms));
    delay(200);
    std::thread::scope(|scope| {
        busy.iter()
            .for_each(|it| drop(scope.spawn(|| it.truncate(1).unwrap())));
        sleep(Duration::from_millis(20));
        delay(3_000);
        drop(file);
    });
    sleep(Duration::from_millis(50));
    delay(0);
    restart(app);
    let file = app.open("/top/f", O_WRONLY).unwrap();

    sleep(Duration::from_secs(10));
    other.remove("/top/f").unwrap();
    sleep(Duration::from_secs(3));
    file.write(0, b"open").unwrap();
}

fn a_lock_that_was_lost_stays_lost(world: &World, _: &mut Random) {
    let [app, other, _] = &apps(world);
    let paths = [0, 1].map(|it| world.store_in(it, &format!("/top/in{it}-"), b""));
    let [locked, journal] = paths.each_ref().map(|it| app.open(it, O_RDWR).unwrap());
    locked.lock(LockType::LockWrite).unwrap();
    let cut = crate::faults::isolate(CLIENTS[0]);
    let write = during(
        || journal.write(0, b"old"),
        || {
            app.mount.kill_client();
            other
                .open(&paths[0], O_RDWR)
                .unwrap()
                .lock(LockType::LockWrite)
                .unwrap();
            sleep(Duration::from_secs(3));
            other.store(&paths[1], b"new").unwrap();
            app.mount.restart_client();
            drop(cut);
        },
    );
    assert_fails(write, FsError::Io);
    restart(app);
    [locked, journal]
        .iter()
        .for_each(|it| assert_fails(it.write(0, b"old"), FsError::Io));
    assert_eq!(app.load(&paths[1]).unwrap(), b"new");
}

fn a_loss_is_reported_wherever_the_client_dies(world: &World, random: &mut Random) {
    let [app, ..] = &apps(world);
    app.commit("f");
    Killer::sweep(app, random, |killer| {
        app.store("/top/f", b"unsynced").unwrap();
        app.mount.kill_client();
        world.pool.power_off(PEERS[0]);
        world.pool.start(PEERS[0]);
        app.mount.restart_client();
        let file = killer.run(|| app.open("/top/f", O_RDONLY)).unwrap();
        assert_fails(killer.run(|| file.fsync()), FsError::Io);
        file.fsync().unwrap();
    });
}
