//! Random histories of two hosts without a witness. They are partitioned, killed and lose power, and the
//! administrator runs commands that are meant for a lost host. An application on each side syncs files.
//!
//! In the end, the administrator follows `volume status`. All synced data must then be in the volume or in
//! a listed conflict.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mortar_common::FsError;

use super::{QUICK_EVICTION, scenarios};
use crate::faults::isolate;
use crate::kernel::{App, Failed};
use crate::os::network::address_of;
use crate::os::scheduler::sleep;
use crate::plan::PEERS;
use crate::pool::{Pool, eventually};
use crate::random::Random;
use crate::split_brain::{VERSIONS_DIR, partition};
use crate::world::{TOP, World};

scenarios! {
    two_hosts_keep_synced_data { peers: 2, parts: &[QUICK_EVICTION], seeds: 3 }
}

/// How long the pool may recover by itself before the administrator acts.
const INTERVENTION_DELAY: Duration = Duration::from_secs(10);

/// Creates files, appends to a log that both sides share, and replaces a document. Returns each synced
/// record with its path.
fn write_until(stop: &AtomicBool, app: &App, mut random: Random) -> Vec<(String, String)> {
    let (side, mut log, mut document, mut synced) = (app.host().0, 0, String::new(), Vec::new());
    let write = |path: &str, flags, text: &str| {
        let file = app.open(path, libc::O_CREAT | libc::O_WRONLY | flags)?;
        file.write(0, text.as_bytes()).and_then(|()| file.fsync())
    };
    for step in (0..).take_while(|_| !stop.load(Ordering::Relaxed)) {
        let record = format!("<{side} {step}>");
        let mut act = || -> Result<String, Failed> {
            let path = match random.below(10) {
                0..5 => {
                    let dir = format!("{TOP}/{}", random.pick(&[0, step / 10]));
                    // Either side may have created it.
                    drop(app.mkdir(&dir));
                    let path = format!("{dir}/{side}-{step}");
                    write(&path, libc::O_EXCL, &record)?;
                    app.fsync_dir(&dir).map(|()| path)?
                }
                5..8 => {
                    let path = format!("{TOP}/log-{log}");
                    // A log that is in conflict is abandoned.
                    write(&path, libc::O_APPEND, &record).inspect_err(|_| log += 1)?;
                    path
                }
                _ => {
                    let [new, path] = ["new", "document"].map(|it| format!("{TOP}/{it}-{side}"));
                    document += &record;
                    write(&new, libc::O_TRUNC, &document)?;
                    app.rename(&new, &path).map(|()| path)?
                }
            };
            app.fsync_dir(TOP).map(|()| path)
        };
        synced.extend(act().map(|path| (path, record)));
        sleep(random.millis(5..400));
    }
    synced
}

fn probe_from(side: usize) -> String {
    format!("peer probe {}", address_of(PEERS[1 - side]))
}

/// Injects a few events. Returns the probes that `registry recover` has asked for, with their sides.
fn disturb(pool: &Pool, random: &mut Random) -> Vec<(usize, String)> {
    let (bricks, mut probes) = (pool.bricks(), Vec::new());
    // The first files are common to both sides.
    sleep(Duration::from_secs(2));
    let mut cut = random.percent(50).then(partition);
    // A host without power also has no network.
    let mut down = [None, None];
    for _ in 0..random.within(3..7) {
        // Too short to be noticed, in the middle of a failover, or after it.
        let pause = random.pick(&[0..800, 800..4_500, 4_500..9_000]);
        sleep(random.millis(pause));
        let (side, event) = (random.below(2), random.below(100));
        let (host, was_down) = (PEERS[side], event >= 34 && down[side].take().is_some());
        tracing::info!("fault: event {event} on {host:?}, which was down: {was_down}");
        if was_down {
            pool.start(host);
        }
        let run = |words: &str| drop(pool.mortar_on(host, words));
        match event {
            0..34 => cut = (event < 18).then(partition),
            34..80 if was_down => {}
            34..50 => {
                down[side] = Some(None);
                pool.kill(host);
            }
            50..66 => pool.while_stopped(&[host], || {}),
            66..80 => {
                down[side] = Some(Some(isolate(host)));
                pool.power_off(host);
            }
            80..86 => {
                run("registry recover --force");
                probes.push((side, probe_from(side)));
            }
            86..93 => run(&format!("volume start v force {}", bricks[side])),
            93..95 => run(&format!("volume start v force {}", bricks[1 - side])),
            _ => run(&probe_from(side)),
        }
    }
    sleep(random.millis(0..9_000));
    drop(cut);
    for side in (0..2).filter(|it| down[*it].take().is_some()) {
        pool.start(PEERS[side]);
    }
    probes
}

/// Returns the quoted commands in `text` that change something, and have no placeholder.
fn suggested_commands(text: &str) -> impl Iterator<Item = String> {
    let is_skipped = |word: &str| {
        ["status", "info", "check"].contains(&word)
            || word.bytes().all(|it| it.is_ascii_uppercase())
    };
    let quoted = text.split("'mortar ").skip(1);
    quoted
        .filter_map(|rest| Some(rest.split_once('\'')?.0.to_owned()))
        .filter(move |it| !it.split_whitespace().any(is_skipped))
}

/// Runs `commands` and those that `volume status` suggests, each once, until both replicas are in sync.
fn repair(pool: &Pool, mut commands: Vec<(usize, String)>) {
    let mut done = BTreeSet::new();
    eventually("both hosts see two replicas in sync", || {
        sleep(INTERVENTION_DELAY);
        let reports = [0, 1].map(|side| pool.text_on(PEERS[side], "volume status v"));
        let roles = [0, 1].map(|side| pool.text_on(PEERS[side], "volume status v --json"));
        if roles
            .iter()
            .all(|it| it.contains(r#":"primary""#) && it.contains(r#":"backup""#))
        {
            return Ok(());
        }
        for (side, report) in reports.iter().enumerate() {
            commands.extend(suggested_commands(report).map(|it| (side, it)));
        }
        for (side, words) in commands.drain(..).filter(|it| done.insert(it.clone())) {
            drop(pool.mortar_on(PEERS[side], &words));
        }
        Err(reports)
    });
}

fn two_hosts_keep_synced_data(world: &World, random: &mut Random) {
    let (apps, pool, stop) = (world.apps(), &world.pool, &AtomicBool::new(false));
    let synced = std::thread::scope(|scope| {
        let writers = [0, 1].map(|side| {
            let (app, random) = (&apps[side], random.fork());
            scope.spawn(move || write_until(stop, app, random))
        });
        repair(pool, disturb(pool, random));
        stop.store(true, Ordering::Relaxed);
        writers.map(|it| it.join().unwrap()).concat()
    });
    assert!(!synced.is_empty());
    let mut saved = String::new();
    if apps[2].stat(VERSIONS_DIR).map_err(|it| it.error).err() != Some(FsError::NotFound) {
        let listed = pool.run("heal v info split-brain");
        for name in apps[2].list(VERSIONS_DIR).unwrap() {
            assert!(listed.contains(&name), "{name} is not in {listed}");
        }
        saved = world.contents(VERSIONS_DIR).unwrap().concat();
        apps[2].empty(VERSIONS_DIR).unwrap();
    }
    for (path, record) in synced.iter().filter(|it| !saved.contains(&it.1)) {
        for app in &apps[..2] {
            let text = String::from_utf8(app.load(path).unwrap()).unwrap();
            assert!(text.contains(record), "{path} has lost {record}: {text}");
        }
    }
}
