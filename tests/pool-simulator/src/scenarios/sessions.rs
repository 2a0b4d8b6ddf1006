//! A client loses its session while a change is in flight, or cannot open one.

use std::time::Duration;

use mortar_common::FsError;
use mortar_proto::data::LockType;

use super::{Ending, assert_fails, scenarios};
use crate::faults::isolate;
use crate::kernel::{App, Failed, File, Mount};
use crate::os::network::{Cut, address_of};
use crate::os::scheduler::sleep;
use crate::plan::{CLIENTS, PEERS};
use crate::random::Random;
use crate::world::World;

scenarios! {
    an_evicted_mount_changes_nothing_once_its_lock_is_free { sets: 2, parts: &[super::SPREAD], seeds: 2 }
    a_change_with_an_unknown_outcome_is_repeated_only_if_nobody_can_tell { replicas: 1, parts: &[super::NO_SILENCE] }
    a_change_is_not_repeated_without_its_lock { replicas: 1 }
    a_change_that_starting_replicas_refuse_is_applied_once {}
    a_session_with_an_unknown_set_is_retried_with_pauses { sets: 2, replicas: 1, ending: Ending::Damaged }
}

const PATH: &str = "/top/file";

fn open(world: &World, flags: i32) -> File {
    world.apps()[0]
        .open(PATH, libc::O_CREAT | libc::O_RDWR | flags)
        .unwrap()
}

/// Runs `call`, which must block until `meanwhile` has run.
pub(super) fn during<T: Send>(call: impl FnOnce() -> T + Send, meanwhile: impl FnOnce()) -> T {
    std::thread::scope(|scope| {
        let call = scope.spawn(call);
        sleep(Duration::from_millis(300));
        assert!(!call.is_finished());
        meanwhile();
        call.join().unwrap()
    })
}

fn a_change_with_an_unknown_outcome_is_repeated_only_if_nobody_can_tell(
    world: &World,
    _: &mut Random,
) {
    let ([plain, log], pool) = ([0, libc::O_APPEND].map(|it| open(world, it)), &world.pool);
    let lose_reply = |end_session: &dyn Fn(), call: &(dyn Fn() -> Result<(), Failed> + Sync)| {
        // This opens the connection.
        plain.set_mode(0o600).unwrap();
        let cut = Cut::new([(PEERS[0], CLIENTS[0])]);
        during(call, move || {
            let _cuts = [cut, isolate(CLIENTS[0])];
            end_session();
            // The client gives up its connection, on which the reply is still being retransmitted.
            sleep(Duration::from_secs(15));
        })
    };
    let (eviction, restart) = (|| {}, || pool.kill_and_restart(PEERS[0]));
    assert_fails(
        lose_reply(&eviction, &|| log.write(0, b"one ")),
        FsError::Io,
    );
    assert_fails(lose_reply(&restart, &|| log.write(0, b"two ")), FsError::Io);
    assert_fails(
        lose_reply(&eviction, &|| plain.write(0, b"ONE")),
        FsError::Io,
    );
    assert_fails(lose_reply(&eviction, &|| plain.truncate(7)), FsError::Io);
    lose_reply(&restart, &|| plain.write(0, b"One")).unwrap();
    lose_reply(&eviction, &|| plain.fsync()).unwrap();
    assert_eq!(plain.app.load(PATH).unwrap(), b"One two");

    let reboot = || {
        pool.power_off(PEERS[0]);
        pool.start(PEERS[0]);
    };
    assert_fails(lose_reply(&reboot, &|| plain.fsync()), FsError::Io);
    plain.fsync().unwrap();
}

fn a_change_is_not_repeated_without_its_lock(world: &World, _: &mut Random) {
    let changes: [fn(&File) -> _; 3] = [
        |it| it.write(0, b"no"),
        |it| it.truncate(1),
        |it| it.fallocate(0, 0, 8_192),
    ];
    for change in changes {
        let file = open(world, 0);
        file.lock(LockType::LockWrite).unwrap();
        world.pool.kill(PEERS[0]);
        assert_fails(
            during(|| change(&file), || world.pool.start(PEERS[0])),
            FsError::Io,
        );
        assert_eq!(world.apps()[1].load(PATH).unwrap(), b"");
    }
}

fn a_change_that_starting_replicas_refuse_is_applied_once(world: &World, _: &mut Random) {
    let (log, pool) = (open(world, libc::O_APPEND), &world.pool);
    PEERS.iter().for_each(|it| pool.kill(*it));
    pool.start(PEERS[0]);
    sleep(Duration::from_secs(3));
    let start_others = || PEERS[1..].iter().for_each(|it| pool.start(*it));
    during(|| log.write(0, b"once"), start_others).unwrap();
    assert_eq!(log.app.load(PATH).unwrap(), b"once");
}

fn a_session_with_an_unknown_set_is_retried_with_pauses(world: &World, _: &mut Random) {
    let dir = world.mkdir_in(1, "/top/dir");
    let _cut = Cut::new([(CLIENTS[0], PEERS[1])]);
    let spec = format!("{}:/v", address_of(PEERS[0]));
    let app = App::new(&Mount::new(CLIENTS[0], &spec, "io-timeout=2").unwrap());
    app.list(&dir).unwrap_err();
    drop(["stop v", "delete v"].map(|it| world.pool.run(it)));
    // The log asserts that no thread spins.
    sleep(Duration::from_secs(10));
}

/// The lock is in one replica set, and the journal that it protects in another.
fn an_evicted_mount_changes_nothing_once_its_lock_is_free(world: &World, _: &mut Random) {
    let ([holder, rival, _], paths) = (
        world.apps(),
        [0, 1].map(|it| world.store_in(it, &format!("/top/in{it}-"), b"")),
    );
    let [locked, journal] = paths
        .each_ref()
        .map(|it| holder.open(it, libc::O_RDWR).unwrap());
    locked.lock(LockType::LockWrite).unwrap();
    let listed: serde_json::Value =
        serde_json::from_str(&world.pool.run("status v locks --json")).unwrap();
    let lock = &listed["locks"][0];
    assert_eq!(lock["path"], paths[0]);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            world.pool.run(&format!(
                "evict v {}:{}",
                lock["host"].as_str().unwrap(),
                lock["pid"]
            ))
        });
        scope.spawn(|| {
            while journal.write(0, b"old").is_ok() {
                sleep(Duration::from_millis(1));
            }
        });
        let file = rival.open(&paths[0], libc::O_RDWR).unwrap();
        while file.lock(LockType::LockWrite).is_err() {
            sleep(Duration::from_millis(5));
        }
        rival.store(&paths[1], b"new").unwrap();
    });
    drop((locked, journal));
    assert_eq!(holder.load(&paths[1]).unwrap(), b"new");
}
