//! A large file of a snapshot is cut off on a full volume, which takes several pieces. Something comes in between.
//! The call must not fail halfway for lack of space, and must not continue for a caller that has lost its right.

use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use mortar_common::FsError;

use crate::kernel::Failed;
use crate::os::disk::Disk;
use crate::os::incidents::has_handed_over_since;
use crate::os::network::slow_down_link;
use crate::os::scheduler::{now, observe, sleep};
use crate::pool::eventually;
use crate::random::Random;
use crate::scenarios::take_service_lock;
use crate::world::World;

const MIB: u64 = 1 << 20;
const PATH: &str = "/top/long";
const BYTES: u64 = 20 * MIB;
/// With this much free space, a disk has no room for a copy of the whole file.
const FULL: u64 = 200 * MIB;
/// With this much, it has none for a piece.
const EXHAUSTED: u64 = 150 * MIB;

#[derive(Clone, Copy, PartialEq, Debug)]
enum Interference {
    /// Another program takes the remaining space for a while.
    Exhaustion,
    /// The same, and the primary is killed meanwhile.
    Failover,
    /// Another host breaks the caller's service lock.
    Takeover,
    /// The caller is killed.
    Kill,
}

/// No other fault may strike meanwhile. The volume must have one replica set, and no snapshot.
pub fn run(world: &World, mut random: Random) {
    let ([mut app, other, _], pool) = (world.apps(), &world.pool);
    let hosts = Vec::from_iter(pool.replicas_of(0).iter().map(|it| it.host));
    let interference = match hosts.len() {
        1 => Interference::Exhaustion,
        _ => random.pick(&[
            Interference::Exhaustion,
            Interference::Failover,
            Interference::Takeover,
            Interference::Kill,
        ]),
    };
    println!("  {interference:?}");
    let leave = |bytes| {
        for disk in hosts.iter().map(|it| Disk(*it)) {
            disk.free();
            disk.fill(bytes);
        }
    };
    other.store(PATH, &vec![1; BYTES as usize]).unwrap();
    pool.mortar("snapshot create s-long v no-timestamp")
        .unwrap();
    leave(FULL);
    // The primary learns of it.
    sleep(Duration::from_secs(1));
    let (primary, places) = (pool.primary_of(0), world.places_of(PATH));
    let place = places
        .iter()
        .find(|it| it.starts_with(Disk(primary).path()));
    let stored_bytes = || observe(|| place.unwrap().metadata().unwrap().blocks() * 512);
    let link = [
        primary,
        *hosts.iter().find(|it| **it != primary).unwrap_or(&primary),
    ];
    match interference {
        Interference::Exhaustion | Interference::Failover => {}
        Interference::Takeover => {
            app = app.fork_service(take_service_lock(primary, world.next_service()));
            slow_down_link(link, Duration::from_millis(20));
        }
        Interference::Kill => slow_down_link(link, Duration::from_millis(100)),
    }
    let (file, punches) = (app.open(PATH, libc::O_RDWR).unwrap(), random.percent(40));
    let cut_off = || match punches {
        true => file.fallocate(
            libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE,
            0,
            BYTES,
        ),
        false => file.truncate(0),
    };
    let (mut left, began) = (None, now());
    let outcome = std::thread::scope(|scope| {
        let call = scope.spawn(cut_off);
        while stored_bytes() > BYTES - MIB && !call.is_finished() {
            sleep(Duration::from_micros(200));
        }
        match interference {
            Interference::Exhaustion | Interference::Failover => {
                leave(EXHAUSTED);
                let killed =
                    Vec::from_iter((interference == Interference::Failover).then_some(primary));
                pool.while_killed(&killed, || sleep(random.millis(2_000..5_000)));
                hosts.iter().for_each(|it| Disk(*it).free());
            }
            Interference::Takeover => {
                // If the whole copy has fitted after all, the file is cut off in one step.
                let before = stored_bytes();
                take_service_lock(random.pick(pool.joined()), world.next_service());
                left = Some(stored_bytes());
                assert!(
                    left >= Some(before / 5),
                    "the takeover has waited until only {left:?} bytes are left"
                );
            }
            Interference::Kill => app.kill(),
        }
        call.join().unwrap()
    });
    if interference == Interference::Kill {
        // A change waits for the piece that is in flight.
        other.chmod(PATH, 0o600).unwrap();
        left = Some(stored_bytes());
    }
    slow_down_link(link, Duration::ZERO);
    match (left, outcome) {
        (
            Some(left),
            Ok(())
            | Err(Failed {
                error: FsError::Io | FsError::Interrupted,
                ..
            }),
        ) => {
            sleep(Duration::from_secs(2));
            assert_eq!(
                stored_bytes(),
                left,
                "the call goes on after a {interference:?}"
            );
        }
        (None, Ok(())) => assert!(other.load(PATH).unwrap().iter().all(|it| *it == 0)),
        // The former primary's copy of the first piece may have used up the reserve for removals.
        (_, Err(failed)) if failed.error == FsError::NoSpace && has_handed_over_since(began) => {
            assert!(
                other.load(PATH).unwrap() == vec![1; BYTES as usize],
                "{failed:?} halfway"
            )
        }
        (_, Err(failed)) => panic!("after a {interference:?} in the middle of it, {failed:?}"),
    }
    drop(file);
    hosts.iter().for_each(|it| Disk(*it).free());
    let kept = eventually("the snapshot is read", || {
        other.load("/top/.snaps/s-long/long")
    });
    assert!(kept == vec![1; BYTES as usize], "the snapshot has changed");
    other.remove(PATH).unwrap();
    crate::snapshots::delete_all(world);
    world.sync_disks();
}
