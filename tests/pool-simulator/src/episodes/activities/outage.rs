//! A program without any lock writes on a mount with `x-mortar.takeover-after`, and ignores all errors. Its host is cut off for
//! so long that another may replace it. Nothing of it may arrive afterwards, but a new program must work there.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::name_race::DIRECTORIES;
use crate::episodes::excuses::Excuses;
use crate::faults::isolate;
use crate::kernel::{App, Failed};
use crate::os::scheduler::{now, sleep};
use crate::pauses;
use crate::plan::CLIENTS;
use crate::pool::eventually;
use crate::random::Random;
use crate::world::World;

const MOUNT_OPTIONS: [&str; 3] = [
    "x-mortar.takeover-after=10",
    "x-mortar.takeover-after=10,entry-timeout=60,attribute-timeout=60",
    "x-mortar.takeover-after=10,entry-timeout=60,attribute-timeout=60",
];
/// Exceeds that time, and the longest timeout of a session.
const OUTAGE: Duration = Duration::from_secs(14);

/// What happens to the pool during the outage. Each may keep a primary from timing it.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Meanwhile {
    Nothing,
    /// The file's primary is killed again and again, so that the session never times out.
    Failovers,
    /// A new replica set takes the place of this many.
    Replacement(usize),
}

impl Meanwhile {
    fn run(self, world: &World, set: u32, excuses: &Excuses) {
        let (pool, end) = (&world.pool, now() + OUTAGE);
        match self {
            Meanwhile::Nothing => {}
            Meanwhile::Failovers => {
                for _ in 0..2 {
                    sleep(OUTAGE / 3);
                    excuses.pauses.allow(&CLIENTS, pauses::UNBOUNDED);
                    if world.plan.replicas == 1 {
                        excuses.allow_restart_of_all();
                    }
                    pool.wait_healed();
                    pool.kill_and_restart(pool.primary_of(set));
                }
            }
            Meanwhile::Replacement(sets) => {
                let bricks = pool.new_set(0, world.plan.replicas);
                pool.run(&format!("add-brick v {bricks} force"));
                (0..sets as u32).for_each(|it| world.remove_set(it));
            }
        }
        sleep(end.saturating_sub(now()));
    }
}

/// Runs in the empty [`DIRECTORIES`].
pub fn run(world: &World, excuses: &Excuses, meanwhile: Meanwhile, mut random: Random) {
    match outlast_takeover(world, (meanwhile, excuses), &mut random) {
        Ok([before, after]) => assert!(
            before == after || excuses.losses().includes_unsynced,
            "a replaced program has changed {before:?} to {after:?}"
        ),
        Err(failed) => assert!(!excuses.losses().is_empty(), "{failed:?}"),
    }
}

/// Returns the content and the mode of a file at the end of the outage, and when the program has ended.
fn outlast_takeover(
    world: &World,
    (meanwhile, excuses): (Meanwhile, &Excuses),
    random: &mut Random,
) -> Result<[(Vec<u8>, u32); 2], Failed> {
    let mount = world.mount_other(random.pick(&MOUNT_OPTIONS));
    mount.allow_kills();
    let (replaced, rival) = (App::new(&mount), world.any_app(random));
    let path = format!("{}/state", random.pick(&DIRECTORIES));
    rival.store(&path, b"state")?;
    replaced.stat(&path)?;
    let read = || Ok((rival.load(&path)?, rival.stat(&path)?.mode));
    let (set, mut calls) = (world.set_of(&path), [(); 2].map(|()| random.below(5)));
    if random.percent(60) {
        calls[1] = calls[0];
    }
    println!("  calls {calls:?} and {meanwhile:?}");
    // An open of a file that is already open does not block.
    let open = || replaced.open(&path, libc::O_RDWR);
    let file = calls.contains(&0).then(open).transpose()?;
    let lead = random.millis(0..100);
    let first_call = u32::from(random.percent(60)) * (lead + Duration::from_millis(1));
    let (is_stopped, mut pace) = (AtomicBool::new(false), random.fork());
    let before = std::thread::scope(|scope| {
        scope.spawn(|| {
            sleep(first_call);
            for count in (0u32..).take_while(|_| !is_stopped.load(Ordering::Relaxed)) {
                let _ = match pace.pick(&calls) {
                    0 => file
                        .iter()
                        .try_for_each(|it| it.write(0, &count.to_le_bytes())),
                    1 => replaced.chmod(&path, count % 0o777),
                    2 | 3 => open().and_then(|mapped| {
                        mapped.store(0, count as u8)?;
                        mapped.write_back(0, Duration::ZERO)
                    }),
                    _ => replaced.store(&path, &count.to_le_bytes()),
                };
                sleep(pace.millis(0..100));
            }
        });
        sleep(lead);
        let (cut, crashes) = (isolate(replaced.host()), random.percent(30));
        sleep(random.millis(0..300));
        if crashes {
            mount.kill_client();
        }
        meanwhile.run(world, set, excuses);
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
