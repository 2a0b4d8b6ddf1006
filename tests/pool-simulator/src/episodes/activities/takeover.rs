//! A lock holder writes until its host is cut off, and another mount takes its lock. Nothing of the holder may
//! arrive afterwards, and its neighbour on the same mount must keep its own lock and data.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mortar_proto::data::{LockKind, LockType};

use super::name_race::DIRECTORIES;
use crate::episodes::excuses::Excuses;
use crate::faults::{both_ways, isolate};
use crate::kernel::{App, Failed, File};
use crate::os::scheduler::sleep;
use crate::random::Random;
use crate::scenarios::take_service_lock;
use crate::world::World;

const NEIGHBOURS_DATA: &[u8] = b"neighbour";

/// What protects the holder's data.
#[derive(Clone, Copy, Debug)]
enum Guard {
    FileLock(LockKind),
    /// The service lock that `mortar lock` takes.
    Service,
}

struct Takeover<'a> {
    world: &'a World,
    guard: Guard,
    /// The lock file, a written file, a mapped file, and the lock file and the data of the neighbour.
    paths: [String; 5],
}

fn open(app: &App, path: &str) -> Result<File, Failed> {
    app.open(path, libc::O_CREAT | libc::O_RDWR)
}

fn lock(app: &App, path: &str, kind: LockKind) -> Result<File, Failed> {
    let file = open(app, path)?;
    file.lock_as(kind, LockType::LockWrite).map(|()| file)
}

/// Runs one takeover in the empty [`DIRECTORIES`].
pub fn run(world: &World, excuses: &Excuses, mut random: Random) {
    let kinds = [LockKind::LockPosix, LockKind::LockFlock];
    let guards = [kinds.map(Guard::FileLock).as_slice(), &[Guard::Service]].concat();
    let names = ["lock", "written", "mapped", "own lock", "own data"];
    let takeover = Takeover {
        world,
        guard: random.pick(&guards),
        paths: names.map(|it| format!("{}/{it}", random.pick(&DIRECTORIES))),
    };
    match takeover.run(&mut random) {
        Ok([before, after]) => assert!(
            before == after || excuses.losses().includes_unsynced,
            "the former holder of {:?} has changed {before:?} to {after:?}",
            takeover.guard
        ),
        Err(failed) => assert!(!excuses.losses().is_empty(), "{failed:?}"),
    }
}

impl Takeover<'_> {
    /// Returns the application that holds the guard, and its lock file if it has one.
    fn take(&self, app: &App, random: &mut Random) -> Result<(App, Option<File>), Failed> {
        match self.guard {
            Guard::FileLock(kind) => Ok((app.clone(), Some(lock(app, &self.paths[0], kind)?))),
            Guard::Service => {
                let service_lock = take_service_lock(
                    random.pick(self.world.pool.joined()),
                    self.world.next_service(),
                );
                Ok((app.fork_service(service_lock), None))
            }
        }
    }

    /// Returns the content of the protected files right after the takeover, and when the holder has ended.
    fn run(&self, random: &mut Random) -> Result<[Vec<Vec<u8>>; 2], Failed> {
        let mut apps = self.world.apps();
        apps.rotate_left(random.below(3));
        let [neighbour, rival, _] = apps;
        let (holder, held) = self.take(&neighbour.fork(), random)?;
        let [written, mapped] = [1, 2].map(|it| open(&holder, &self.paths[it]));
        let (written, mapped) = (written?, mapped?);
        mapped.write(0, &[0]).and_then(|()| mapped.fsync())?;
        let own_lock = lock(&neighbour, &self.paths[3], LockKind::LockPosix)?;
        let own_data = open(&neighbour, &self.paths[4])?;
        // Later writes may be buffered.
        (0..3).try_for_each(|_| own_data.write(0, b"old").and_then(|()| own_data.fsync()))?;
        let read = || Result::from_iter([1, 2].map(|it| rival.load(&self.paths[it])));
        let (has_returned, mut pace) = (AtomicBool::new(false), random.fork());
        let before = std::thread::scope(|scope| {
            scope.spawn(|| {
                let _ = work(&written, &mapped, &has_returned, &mut pace);
                if pace.percent(50) {
                    let _ = mapped.write_back(0, Duration::ZERO);
                }
                drop((held, written));
                let _ = mapped.write_back(0, Duration::ZERO);
            });
            sleep(random.millis(0..100));
            let peers = self.world.pool.joined();
            let first_cut = both_ways(holder.host(), &peers[..random.below(peers.len())]);
            sleep(random.pick(&[0, 0, 1_200]) * Duration::from_millis(1));
            let cut = isolate(holder.host());
            let own_write = scope.spawn(|| own_data.write(0, NEIGHBOURS_DATA));
            let before = self.take(&rival, random).and_then(|_held| read());
            sleep(random.millis(0..500));
            drop(cut);
            sleep(random.pick(&[0, 2_000]) * Duration::from_millis(1));
            drop(first_cut);
            has_returned.store(true, Ordering::Relaxed);
            own_write.join().unwrap().and(before)
        })?;
        drop(mapped);
        own_data.fsync()?;
        own_lock.write(0, NEIGHBOURS_DATA)?;
        Ok([before, read()?])
    }
}

/// Changes both files until that fails, or until its host has returned.
fn work(
    written: &File,
    mapped: &File,
    has_returned: &AtomicBool,
    random: &mut Random,
) -> Result<(), Failed> {
    for count in 1u64.. {
        let is_last = has_returned.load(Ordering::Relaxed);
        mapped.store(0, count as u8)?;
        written.write(0, &count.to_le_bytes())?;
        match random.below(6) {
            _ if is_last => break,
            0 => written.fsync()?,
            1 => mapped.write_back(0, Duration::ZERO)?,
            _ => {}
        }
        sleep(random.millis(0..count.min(20) * 10));
    }
    Ok(())
}
