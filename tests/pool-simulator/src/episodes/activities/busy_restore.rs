//! A user or an administrator interferes with the restore of a directory that mounts go on using.
//! No old file may be lost, and a restore that completes must leave the whole snapshot.

use std::time::Duration;

use crate::kernel::{App, Failed};
use crate::os::scheduler::{now, sleep};
use crate::pool::{PATIENCE, eventually};
use crate::random::Random;
use crate::snapshot_restores::outcome_of;
use crate::snapshots::{assert_same, image};
use crate::world::{TOP, World};

const OUTER: &str = "/top/busy";
const INNER: &str = "/top/busy/inner";
const MOVED: &str = "/top/busy-moved";
const FILES: usize = 24;
/// The job may still replace this many files of a directory while that is being moved away.
const IN_FLIGHT_MAX: usize = 6;

#[derive(Clone, Copy, PartialEq, Debug)]
enum Interference {
    /// The user moves this directory away.
    Move(&'static str),
    /// The user moves it away and creates it again, while a peer is down.
    Recreate(&'static str),
    ForcedAbort,
}

fn count(app: &App, dir: &str, data: &[u8]) -> usize {
    let has_data = |at: &usize| {
        app.load(&format!("{dir}/{at:02}"))
            .is_ok_and(|it| it == data)
    };
    (0..FILES).filter(has_data).count()
}

/// No other fault may strike meanwhile.
pub fn run(world: &World, episode: usize, mut random: Random) {
    let ([app, user, _], pool, name) = (world.apps(), &world.pool, format!("s{episode}"));
    let taken = random.pick(&[OUTER, INNER]);
    let may_lose_peer = world.plan.replicas > 1 && world.plan.peers > 2;
    let interference = match random.below(7) {
        0 => Interference::ForcedAbort,
        1..5 if may_lose_peer => Interference::Recreate(taken),
        _ => Interference::Move(taken),
    };
    let is_overwritten = interference == Interference::ForcedAbort || random.percent(50);
    println!("  {interference:?}");
    let paths = Vec::from_iter((0..FILES).map(|it| format!("{INNER}/{it:02}")));
    app.mkdir(OUTER).and_then(|()| app.mkdir(INNER)).unwrap();
    paths.iter().for_each(|it| app.store(it, b"good").unwrap());
    pool.mortar_on(
        pool.hosts[0],
        &format!("snapshot create {name} v no-timestamp"),
    )
    .unwrap();
    let wanted = image(&app, OUTER).unwrap();
    for path in &paths {
        match is_overwritten {
            true => app.store(path, b"damaged").unwrap(),
            false => app.remove(path).unwrap(),
        }
    }
    app.fsync_dir(INNER).unwrap();

    let runner = pool.primary_of(0);
    pool.mortar_on(
        pool.hosts[0],
        &format!("snapshot restore {name} --directory {OUTER} --no-wait"),
    )
    .unwrap();
    let (watched, deadline) = (random.below(4), now() + PATIENCE);
    while !user.stat(&paths[watched]).is_ok_and(|it| it.size == 4) {
        assert!(
            now() < deadline,
            "the restore does not reach {}",
            paths[watched]
        );
        sleep(Duration::from_millis(1));
    }
    match interference {
        Interference::Move(taken) => user.rename(taken, MOVED).unwrap(),
        Interference::Recreate(taken) => {
            let any = random.pick(pool.joined());
            pool.while_killed(&[random.pick(&[runner, runner, runner, any])], || {
                user.rename(taken, MOVED).unwrap();
                // The job may have been quicker.
                if let Err(failed) = user.mkdir(taken) {
                    assert_eq!(failed.error, mortar_common::FsError::Exists);
                }
            });
        }
        Interference::ForcedAbort => drop(pool.mortar_on(pool.hosts[0], "snapshot abort v force")),
    }
    // This counts in the order of the job, but much faster.
    let moved = match interference {
        Interference::Move(taken) | Interference::Recreate(taken) => {
            INNER.replacen(taken, MOVED, 1)
        }
        Interference::ForcedAbort => INNER.to_owned(),
    };
    let is_restored = |at: &usize| {
        user.stat(&format!("{moved}/{at:02}"))
            .is_ok_and(|it| it.size == 4)
    };
    let restored_by_then = (0..FILES).take_while(is_restored).count();
    let job = outcome_of(world, &name).expect("the job has begun");
    let replaced = Vec::from_iter(
        app.list(TOP)
            .unwrap()
            .into_iter()
            .filter(|it| it.starts_with("busy.before-restore-")),
    );
    if interference != Interference::ForcedAbort {
        assert_eq!(job["state"], "completed", "{job}");
        let restored = count(&app, &moved, b"good");
        assert!(
            restored <= restored_by_then + IN_FLIGHT_MAX,
            "the job has restored {restored} files in a directory that was moved away after {restored_by_then}"
        );
        if restored < FILES {
            assert_same(OUTER, &image(&app, OUTER).unwrap(), &wanted);
        }
    }
    if is_overwritten {
        let places = replaced
            .iter()
            .map(|it| format!("{TOP}/{it}/inner"))
            .chain([moved]);
        let found: usize = places.map(|it| count(&app, &it, b"damaged")).sum();
        assert_eq!(found, FILES, "replaced files are missing after {job}");
    }
    eventually("the directories are removed", || -> Result<(), Failed> {
        for name in app.list(TOP)?.iter().filter(|it| it.contains("busy")) {
            let path = format!("{TOP}/{name}");
            app.empty(&path).and_then(|()| app.remove(&path))?;
        }
        app.fsync_dir(TOP)
    });
}
