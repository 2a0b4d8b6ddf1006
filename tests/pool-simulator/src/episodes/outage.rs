//! A program without any lock writes on a mount with `x-mortar.takeover-after`, and ignores all errors. Its host is cut off for
//! so long that another may replace it. Nothing of it may arrive afterwards, but a new program must work there.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::excuses::Excuses;
use super::name_race::DIRECTORIES;
use crate::faults::isolate;
use crate::kernel::{App, Failed};
use crate::os::scheduler::sleep;
use crate::pool::eventually;
use crate::random::Random;
use crate::world::World;

const MOUNT_OPTIONS: [&str; 2] = [
    "x-mortar.takeover-after=10",
    "x-mortar.takeover-after=10,entry-timeout=60,attribute-timeout=60",
];
/// Exceeds that time, and the longest timeout of a session.
const OUTAGE: Duration = Duration::from_secs(14);

/// Runs in the empty [`DIRECTORIES`].
pub fn run(world: &World, excuses: &Excuses, mut random: Random) {
    match outlast_takeover(world, &mut random) {
        Ok([before, after]) => assert!(
            before == after || excuses.losses().includes_unsynced,
            "a replaced program has changed {before:?} to {after:?}"
        ),
        Err(failed) => assert!(!excuses.losses().is_empty(), "{failed:?}"),
    }
}

/// Returns the content and the mode of a file at the end of the outage, and when the program has ended.
fn outlast_takeover(world: &World, random: &mut Random) -> Result<[(Vec<u8>, u32); 2], Failed> {
    let mount = world.mount_other(random.pick(&MOUNT_OPTIONS));
    mount.allow_kills();
    let (replaced, rival) = (App::new(&mount), world.any_app(random));
    let path = format!("{}/state", random.pick(&DIRECTORIES));
    let file = replaced.open(&path, libc::O_CREAT | libc::O_RDWR)?;
    let read = || Ok((rival.load(&path)?, rival.stat(&path)?.mode));
    let (is_stopped, mut pace) = (AtomicBool::new(false), random.fork());
    let before = std::thread::scope(|scope| {
        scope.spawn(|| {
            for count in (0u32..).take_while(|_| !is_stopped.load(Ordering::Relaxed)) {
                let _ = match pace.below(4) {
                    0 => file.write(0, &count.to_le_bytes()),
                    1 => replaced.chmod(&path, count % 0o777),
                    2 => replaced.open(&path, libc::O_RDWR).and_then(|mapped| {
                        mapped.store(0, count as u8)?;
                        mapped.write_back(0, Duration::ZERO)
                    }),
                    _ => replaced.store(&path, &count.to_le_bytes()),
                };
                sleep(pace.millis(0..100));
            }
        });
        sleep(random.millis(0..100));
        let (cut, crashes) = (isolate(replaced.host()), random.percent(50));
        sleep(random.millis(0..300));
        if crashes {
            mount.kill_client();
        }
        sleep(OUTAGE);
        let before = read();
        drop(cut);
        if crashes {
            mount.restart_client();
        }
        eventually("a new program can write", || {
            replaced.fork().store(&format!("{path}.new"), b"new")
        });
        sleep(Duration::from_millis(300));
        is_stopped.store(true, Ordering::Relaxed);
        before
    })?;
    Ok([before, read()?])
}
