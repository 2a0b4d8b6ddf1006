//! The write of a lock holder is held up. The holder then gives up, is killed or is cut off, and another mount takes
//! its lock. What has not reached a disk by then must never take effect.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mortar_proto::data::{LockKind, LockType};

use crate::faults::isolate;
use crate::kernel::{App, File};
use crate::os::Host;
use crate::os::incidents::has_handed_over_since;
use crate::os::network::{Cut, slow_down_link};
use crate::os::scheduler::{now, observe, sleep};
use crate::pauses::OF_HANDOVER;
use crate::pool::eventually;
use crate::random::Random;
use crate::scenarios::take_service_lock;
use crate::world::World;

const MOUNT_OPTIONS: [&str; 3] = ["", "io-timeout=1", "io-timeout=3"];
/// The number of files among which the lock file is chosen.
const CANDIDATES: usize = 5;
const OLD: &[u8] = b"old";
/// Longer than the takeover of a silent mount's lock.
const STALL_MAX: Duration = Duration::from_secs(14);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// What holds the write up.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Stall {
    FrozenPrimary,
    SlowLink,
    /// The primary waits for the lease of an unreachable reader.
    SilentReader,
    /// The replies to the holder are lost, beginning with the grant of its lock.
    LostReplies,
}

/// How the holder loses its lock.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Ending {
    Close(LockKind),
    Kill(LockKind),
    Partition(LockKind),
    /// Another host breaks its service lock.
    Break,
}

fn draw(random: &mut Random) -> (Stall, Ending) {
    let kind = random.pick(&[
        LockKind::LockPosix,
        LockKind::LockFlock,
        LockKind::LockFlock,
    ]);
    let stalls = [Stall::FrozenPrimary, Stall::SlowLink, Stall::SilentReader];
    match random.below(14) {
        0..3 | 12.. => (Stall::FrozenPrimary, Ending::Close(kind)),
        3 => (random.pick(&stalls), Ending::Kill(kind)),
        4 | 5 => (Stall::FrozenPrimary, Ending::Partition(kind)),
        6 | 7 => (Stall::LostReplies, Ending::Partition(kind)),
        _ => (random.pick(&stalls), Ending::Break),
    }
}

impl Stall {
    /// Begins to hold up the writes of `holder` to `path` at `primary`. Returns the function that ends it.
    fn begin<'a>(
        self,
        world: &'a World,
        (holder, primary): (Host, Host),
        path: &str,
    ) -> Box<dyn FnOnce() + 'a> {
        let cut = match self {
            Stall::FrozenPrimary => {
                let process = world.pool.process(primary);
                process.stop();
                return Box::new(move || process.resume());
            }
            Stall::SlowLink => {
                slow_down_link([holder, primary], Duration::from_millis(700));
                return Box::new(move || slow_down_link([holder, primary], Duration::ZERO));
            }
            Stall::SilentReader => {
                let [_, reader, _] = world.apps();
                (0..3).for_each(|_| drop(reader.load(path).unwrap()));
                isolate(reader.host())
            }
            Stall::LostReplies => Cut::new(world.pool.joined().iter().map(|it| (*it, holder))),
        };
        Box::new(move || drop(cut))
    }
}

fn open(app: &App, path: &str) -> File {
    app.open(path, libc::O_CREAT | libc::O_RDWR).unwrap()
}

/// No other fault may strike meanwhile.
pub fn run(world: &World, mut random: Random) {
    let (stall, ending) = draw(&mut random);
    println!("  {stall:?} and {ending:?}");
    let ([rival, ..], peers) = (world.apps(), world.pool.joined());
    let options = match stall {
        Stall::LostReplies => "",
        // Without a timeout, a close just waits.
        _ if matches!(ending, Ending::Close(_)) => random.pick(&MOUNT_OPTIONS[1..]),
        Stall::FrozenPrimary | Stall::SlowLink | Stall::SilentReader => random.pick(&MOUNT_OPTIONS),
    };
    let mut holder = App::new(&world.mount_other(options));
    let kind = match ending {
        Ending::Close(kind) | Ending::Kill(kind) | Ending::Partition(kind) => Some(kind),
        Ending::Break => {
            holder = holder.fork_service(take_service_lock(peers[0], world.next_service()));
            None
        }
    };
    let began = now();
    // New names in the volume's root are spread over all replica sets.
    let paths = [(); CANDIDATES].map(|()| format!("/stalled-{:x}", random.next()));
    let hosts = paths.each_ref().map(|path| {
        rival.store(path, b"").unwrap();
        world.pool.primary_of(world.set_of(path))
    });
    // Only a lock on another host can be taken over during a freeze.
    let other = hosts.iter().position(|it| *it != hosts[0]).unwrap_or(1);
    let (path, places) = (&paths[0], world.places_of(&paths[0]));
    let (held, data) = (open(&holder, &paths[other]), open(&holder, path));
    let wanted = open(&rival, &paths[other]);
    let lock = |file: &File| kind.map_or(Ok(()), |it| file.lock_as(it, LockType::LockWrite));
    // This waits for the grace period after an earlier restart.
    lock(&open(&rival, &paths[other])).unwrap();
    match stall {
        // This opens the connection.
        Stall::LostReplies => held.set_mode(0o600).unwrap(),
        Stall::FrozenPrimary | Stall::SlowLink | Stall::SilentReader => lock(&held).unwrap(),
    }
    // Later writes may be buffered.
    (0..3).for_each(|_| data.write(0, OLD).and_then(|()| data.fsync()).unwrap());

    let end_stall = stall.begin(world, (holder.host(), hosts[0]), path);
    // The frozen replica may be a backup by now. Its primary then orders the write, and makes readers wait for it.
    let may_be_ordered =
        stall == Stall::FrozenPrimary && has_handed_over_since(began - OF_HANDOVER);
    // Only a write that comes at once is buffered.
    if stall == Stall::FrozenPrimary
        && random.percent(if world.has_write_behind() { 20 } else { 60 })
    {
        sleep(random.pick(&[1_500, 3_000]) * Duration::from_millis(1));
    }
    let peer = random.any(peers.iter().copied().filter(|it| *it != hosts[0]));
    let (mut held, has_lock) = (Some(held), AtomicBool::new(false));
    let stored = std::thread::scope(|scope| {
        scope.spawn(|| {
            if stall != Stall::LostReplies || held.as_ref().is_some_and(|it| lock(it).is_ok()) {
                let _ = data.write(0, b"new");
            }
            held.take_if(|_| matches!(ending, Ending::Close(_) | Ending::Kill(_)));
        });
        sleep(random.millis(10..100));
        let cut = matches!(ending, Ending::Partition(_)).then(|| isolate(holder.host()));
        if let Ending::Kill(_) = ending {
            holder.kill();
        }
        let successor = scope.spawn(|| {
            lock(&wanted).unwrap();
            if ending == Ending::Break {
                take_service_lock(peer.unwrap_or(peers[0]), world.next_service());
            }
            has_lock.store(true, Ordering::Relaxed);
            if may_be_ordered {
                return vec![eventually("the successor reads", || rival.load(path))];
            }
            observe(|| Vec::from_iter(places.iter().map(|it| std::fs::read(it).unwrap())))
        });
        let deadline = now() + STALL_MAX;
        while now() < deadline && !has_lock.load(Ordering::Relaxed) {
            sleep(POLL_INTERVAL);
        }
        end_stall();
        let stored = successor.join().unwrap();
        // The holder gives up the connection on which its grant is still being retransmitted.
        if stall == Stall::LostReplies && random.percent(70) {
            sleep(STALL_MAX);
        }
        drop(cut);
        sleep(Duration::from_secs(if stall == Stall::LostReplies {
            5
        } else {
            1
        }));
        // It may be waiting for the lock.
        holder.kill();
        stored
    });
    drop((held, data));
    sleep(Duration::from_secs(1));
    let found = rival.load(path).unwrap();
    assert!(
        stored.contains(&found),
        "after {stall:?} and {ending:?}, the former holder has changed {stored:?} to {found:?}"
    );
    drop(wanted);
    for path in &paths {
        eventually("a file is removed", || rival.remove(path));
    }
    eventually("the removals are synced", || rival.fsync_dir(""));
}
