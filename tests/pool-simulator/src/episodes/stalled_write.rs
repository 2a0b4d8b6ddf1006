//! A lock holder writes to a file whose primary is frozen. It then gives up, is killed or is cut off, and another mount takes
//! its lock. The write lies in the primary's socket, and must not take effect after that.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mortar_proto::data::{LockKind, LockType};

use crate::faults::isolate;
use crate::kernel::App;
use crate::os::incidents::evictions;
use crate::os::scheduler::{now, sleep};
use crate::pool::eventually;
use crate::random::Random;
use crate::world::World;

const MOUNT_OPTIONS: [&str; 3] = ["", "io-timeout=1", "io-timeout=3"];
/// The number of files among which the lock file is chosen.
const CANDIDATES: usize = 5;
const OLD: &[u8] = b"old";
/// Longer than the takeover of a silent mount's lock.
const FREEZE_MS_MAX: u64 = 16_000;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How the holder gives up its lock.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Ending {
    Close,
    Kill,
    Partition,
}

/// No other fault may strike meanwhile.
pub fn run(world: &World, mut random: Random) {
    let holder = App::new(&world.mount_other(random.pick(&MOUNT_OPTIONS)));
    // The third mount may be that of a subdirectory.
    let rival = App::new(&world.mounts[random.below(2)]);
    let kind = random.pick(&[LockKind::LockPosix, LockKind::LockFlock]);
    let ending = random.pick(&[Ending::Close, Ending::Kill, Ending::Partition]);
    let open = |app: &App, path: &str| app.open(path, libc::O_CREAT | libc::O_RDWR).unwrap();
    // New names in the volume's root are spread over all replica sets.
    let paths = [(); CANDIDATES].map(|()| format!("/stalled-{:x}", random.next()));
    let hosts = paths.each_ref().map(|path| {
        drop(open(&holder, path));
        world.pool.primary_of(world.set_seen_by(&holder, path))
    });
    // Only a lock on another host can be taken over during the freeze.
    let other = hosts.iter().position(|it| *it != hosts[0]).unwrap_or(1);
    let (path, lock_path, primary) = (&paths[0], &paths[other], world.pool.process(hosts[0]));
    let (held, data) = (open(&holder, lock_path), open(&holder, path));
    let (wanted, evictions_before) = (open(&rival, lock_path), evictions());
    held.lock_as(kind, LockType::LockWrite).unwrap();
    // Later writes may be buffered.
    (0..3).for_each(|_| data.write(0, OLD).and_then(|()| data.fsync()).unwrap());

    let mut held = Some(held);
    let (is_frozen, has_lock) = (AtomicBool::new(true), AtomicBool::new(false));
    let (delay, lasts) = (
        random.millis(0..3_500),
        random.millis(FREEZE_MS_MAX / 2..FREEZE_MS_MAX),
    );
    primary.stop();
    sleep(delay);
    let expected = std::thread::scope(|scope| {
        scope.spawn(|| {
            let _ = data.write(0, b"new");
            held.take_if(|_| ending != Ending::Partition);
        });
        let successor = scope.spawn(|| {
            wanted.lock_as(kind, LockType::LockWrite).unwrap();
            has_lock.store(true, Ordering::Relaxed);
            // Without a failover, nobody can have applied the write yet.
            match is_frozen.load(Ordering::Relaxed) && evictions() == evictions_before {
                true => OLD.to_vec(),
                false => rival.load(path).unwrap(),
            }
        });
        sleep(random.millis(0..100));
        let cut = (ending == Ending::Partition).then(|| isolate(holder.host()));
        if ending == Ending::Kill {
            holder.kill();
        }
        let deadline = now() + lasts;
        while now() < deadline && !has_lock.load(Ordering::Relaxed) {
            sleep(POLL_INTERVAL);
        }
        is_frozen.store(false, Ordering::Relaxed);
        primary.resume();
        let expected = successor.join().unwrap();
        drop(cut);
        expected
    });
    drop((held, data, wanted));
    sleep(Duration::from_secs(1));
    let found = rival.load(path).unwrap();
    assert!(
        found == expected,
        "after a {ending:?}, the former holder of a {kind:?} has changed {expected:?} to {found:?}"
    );
    for path in &paths {
        eventually("a file is removed", || rival.remove(path));
    }
    eventually("the removals are synced", || rival.fsync_dir(""));
}
