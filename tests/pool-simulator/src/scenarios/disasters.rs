//! Random faults between replica sets, on hosts with wrong clocks. After each, every file must be where
//! its owner left it. Then one set is restored or lost, and the files of the others must survive.

mod owner;

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use super::{Ending, scenarios};
use crate::faults::ServerFault;
use crate::kernel::{App, Mount};
use crate::os::disk::{self, Backup};
use crate::os::network::address_of;
use crate::os::scheduler::{set_clock_error, sleep};
use crate::plan::{CLIENTS, PEERS};
use crate::pool::{Pool, Replica, eventually};
use crate::random::Random;
use crate::world::World;
use owner::{Found, Owner, identify};

scenarios! {
    faults_between_sets_destroy_nothing { sets: 2, ending: Ending::Damaged }
    faults_between_sets_destroy_nothing as with_timeouts { sets: 2, replicas: 1, mount_options: "io-timeout=3", ending: Ending::Damaged }
}

pub(super) const REGISTRY_BACKUP: &str = "/run/pool.json";

#[derive(Clone, Copy, Debug)]
enum Event {
    Server(ServerFault),
    KillSet,
    AddSet,
    Rebalance,
    /// Copies the bricks of the set that the disaster will hit.
    BackUpSet,
    /// All data directories are lost, and the registry is restored from its first backup.
    OldRegistry,
}

fn draw_events(random: &mut Random) -> Vec<Event> {
    let [cut, kill] = [ServerFault::CutFromPeers, ServerFault::Kill].map(Event::Server);
    let mut fault = || random.pick(&[cut, kill, Event::KillSet]);
    let mut events = vec![cut, fault(), fault()];
    for (event, percent) in [
        (Event::BackUpSet, 100),
        (Event::AddSet, 70),
        (Event::Rebalance, 40),
        (Event::OldRegistry, 60),
    ] {
        if random.percent(percent) {
            events.insert(random.below(events.len() + 1), event);
        }
    }
    events
}

pub(super) fn restore_registry(pool: &Pool) {
    pool.while_killed(pool.hosts, || {
        pool.hosts
            .iter()
            .for_each(|&it| fs::remove_dir_all(disk::home(it).join("data")).unwrap())
    });
    pool.run_on(
        pool.hosts[0],
        &format!("registry restore {REGISTRY_BACKUP}"),
    );
    for host in &pool.hosts[1..] {
        pool.run_on(pool.hosts[0], &format!("peer probe {}", address_of(*host)));
    }
}

fn while_down<T>(pool: &Pool, set: &[Replica], work: impl FnOnce() -> T) -> T {
    pool.while_killed(&Vec::from_iter(set.iter().map(|it| it.host)), work)
}

fn walk(app: &App) -> Found {
    let mut found = Found::default();
    found.walk(app, "");
    found
}

fn faults_between_sets_destroy_nothing(world: &World, random: &mut Random) {
    let (apps, pool) = (world.apps(), &world.pool);
    for host in [PEERS, CLIENTS].concat() {
        set_clock_error(host, random.pick(&[0, 120, -120, 10_800, -10_800]));
    }
    pool.run_on(PEERS[0], &format!("registry backup {REGISTRY_BACKUP}"));
    let (victim, mut backups) = (pool.replicas_of(random.pick(&[0, 1])), Vec::new());
    let mut owners = [0, 1].map(|it| Owner {
        app: apps[it].clone(),
        random: random.fork(),
        places: Default::default(),
    });
    for event in draw_events(random) {
        let lasts = random.millis(1_000..8_000);
        let inject = || {
            sleep(random.millis(500..2_000));
            tracing::info!("fault: {event:?} for {lasts:?}");
            match event {
                Event::Server(fault) => fault.run(&world.pool, random.pick(&PEERS), lasts),
                Event::KillSet => while_down(pool, &pool.replicas_of(random.pick(&[0, 1])), || {
                    sleep(lasts)
                }),
                Event::AddSet => {
                    _ = pool.run(&format!(
                        "add-brick v {} force",
                        pool.new_set(2, victim.len())
                    ))
                }
                Event::Rebalance => {
                    _ = [
                        "set v cluster.rebal-min-file-size 0",
                        "rebalance v start force",
                    ]
                    .map(|it| pool.run(it))
                }
                Event::BackUpSet => while_down(pool, &victim, || {
                    backups.extend(victim.iter().map(|it| Backup::of(it.path.clone())))
                }),
                Event::OldRegistry => restore_registry(pool),
            }
            sleep(Duration::from_secs(2));
            pool.wait_healed();
        };
        std::thread::scope(|scope| {
            let fault = std::sync::Arc::new(scope.spawn(inject));
            for (owner, fault) in owners.iter_mut().zip(std::iter::repeat(fault)) {
                // Each ends with a successful change.
                scope.spawn(move || {
                    while !owner.step() || !fault.is_finished() {
                        sleep(owner.random.millis(10..150));
                    }
                });
            }
        });
        eventually(&format!("all is in place after {event:?}"), || {
            world.mounts[2].drop_caches();
            let found = walk(&apps[2]);
            found
                .errors
                .first()
                .map_or(Ok(()), |it| Err(format!("{it:?}")))?;
            owners.iter().try_for_each(|it| it.verify(&found))
        });
    }

    // It may have completed, or never have begun.
    drop(pool.volume("rebalance v stop"));
    let in_victim = stored(pool, |path| {
        victim.iter().any(|it| path.starts_with(&it.path))
    });
    let known = owners.iter().flat_map(|it| &it.places);
    let files = known.filter(|it| it.0.starts_with('f') && !it.1.contains(&None));
    let survivors = &BTreeSet::from_iter(files.map(|it| it.0.clone())) - &in_victim;
    match random.percent(50) {
        true => while_down(pool, &victim, || {
            backups.into_iter().for_each(Backup::restore)
        }),
        false => abandon(pool, &victim, random),
    }
    pool.wait_healed();
    verify_survivors(pool, &survivors);
}

/// Returns the ids of the complete files on the bricks.
fn stored(pool: &Pool, is_wanted: impl Fn(&std::path::PathBuf) -> bool) -> BTreeSet<String> {
    let paths = pool.stored_files().into_iter().filter(is_wanted);
    BTreeSet::from_iter(paths.filter_map(|it| identify(&fs::read(it).unwrap())))
}

fn abandon(pool: &Pool, set: &[Replica], random: &mut Random) {
    while_down(pool, set, || {
        set.iter()
            .for_each(|it| fs::remove_dir_all(&it.path).unwrap())
    });
    let bricks = Vec::from_iter(set.iter().map(Replica::to_string));
    if random.percent(50) {
        pool.run(&format!("remove-brick v {} force", bricks.join(" ")));
        return;
    }
    for brick in &bricks {
        pool.run(&format!("reset-brick v {brick} start"));
    }
    for brick in &bricks {
        pool.run(&format!("reset-brick v {brick} {brick} commit force"));
    }
}

fn verify_survivors(pool: &Pool, survivors: &BTreeSet<String>) {
    let spec = format!("{}:/v", address_of(PEERS[0]));
    let app = App::new(&eventually("a mount", || Mount::new(CLIENTS[2], &spec, "")));
    // A restore can create a directory cycle, which the quarantine does not show.
    let has_cycle = || {
        let report = pool.text_on(PEERS[0], "volume check v");
        report.contains("its own ancestor") && !report.contains("no directory entry refers")
    };
    eventually("all survivors are in place or in quarantine", || {
        sleep(Duration::from_secs(10));
        let found = walk(&app).places;
        let missing = survivors.iter().find(|it| !found.contains_key(*it));
        missing.filter(|_| !has_cycle()).map_or(Ok(()), Err)
    });
    assert_eq!(survivors - &stored(pool, |_| true), BTreeSet::new());
    for number in 0..8 {
        app.mkdir(&format!("/new{number}")).unwrap();
        app.store(&format!("/new{number}/file"), b"new").unwrap();
    }
}
